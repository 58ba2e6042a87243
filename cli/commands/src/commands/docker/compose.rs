//! `skein compose`: runs the installed Docker Compose against this node's Engine API.

mod arguments;
mod builds;
mod inline;
mod request;
mod services;

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use serde_json::Value;

use super::buildx::settings::variable;
use crate::client::Client;
use crate::commands::CommandError;
use arguments::Arguments;
use request::Request;

#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub struct Compose {
    /// The arguments of 'docker compose'.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// The command that runs Compose: on its own, or as a plugin of Docker's CLI.
pub fn program() -> Result<Command, CommandError> {
    find_program(|name| Command::new(name))
}

/// Compose with an empty environment, so that a file cannot refer to the variables of this process.
pub fn program_without_environment() -> Result<Command, CommandError> {
    find_program(|name| {
        let mut command = Command::new(find_in_path(name).unwrap_or_else(|| name.into()));
        command.env_clear();
        command
    })
}

pub fn find_in_path(name: &str) -> Option<PathBuf> {
    let directories = std::env::var_os("PATH")?;
    let mut paths = std::env::split_paths(&directories).map(|directory| directory.join(name));
    paths.find(|path| path.is_absolute() && path.is_file())
}

fn find_program(new_command: impl Fn(&str) -> Command) -> Result<Command, CommandError> {
    let candidates: [&[&str]; 4] = [
        &["docker", "compose"],
        &["docker-compose"],
        &["/usr/libexec/docker/cli-plugins/docker-compose"],
        &["/usr/local/lib/docker/cli-plugins/docker-compose"],
    ];

    let command = |words: &[&str]| {
        let mut command = new_command(words[0]);
        command.args(&words[1..]);
        command
    };

    let is_installed = |words: &&[&str]| {
        command(words)
            .arg("version")
            .stdin(Stdio::null())
            .output()
            .is_ok_and(|output| output.status.success())
    };

    candidates.into_iter().find(is_installed).map(command).ok_or_else(|| {
        CommandError::NotFound(
            "Docker Compose is not installed: install version 2 or later, such as the package docker-compose (Debian 13, Fedora, openSUSE, Arch), docker-compose-v2 (Ubuntu) or docker-compose-plugin. It needs no Docker daemon".into(),
        )
    })
}

impl Compose {
    /// Replaces this process, unless nothing is left for Compose to do.
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let socket = client.socket().map(|socket| Path::new(socket).with_file_name("docker.sock")).ok_or_else(|| {
            CommandError::Failed("a Compose project runs on the node that has its files: run 'skein compose' there, as root".into())
        })?;
        let mut compose = program()?;
        compose.env("DOCKER_HOST", format!("unix://{}", socket.display()));
        compose.env_remove("DOCKER_CONTEXT").env_remove("DOCKER_TLS_VERIFY");

        let buildkit = variable("DOCKER_BUILDKIT").unwrap_or_else(|| "0".into());
        let is_classic = matches!(buildkit.as_str(), "0" | "false");
        compose.env("DOCKER_BUILDKIT", buildkit);

        let Some(arguments) = Arguments::parse(&self.arguments).filter(Arguments::may_build) else {
            return Err(compose.args(self.arguments).exec().into());
        };
        let request = Request::parse(&arguments.command);

        // It holds the files that Compose is about to read.
        let mut project = inline::Project::open(&compose, arguments)?;

        // The user's command reports an invalid project.
        let Some(mut model) = project.model(&request.services)? else {
            return Err(project.command()?.exec().into());
        };

        let mut changes = Value::Null;
        if is_classic {
            let built = builds::run(&project, &model, &request, &socket).await?;
            if !built.is_empty() {
                if request.only_builds() {
                    return Ok(());
                }
                request.remove_build_flags(&mut project.arguments.command);
            }
            if !request.only_builds() {
                changes = services::keep_images(&mut model, &built);
            }
        }

        project.override_builds(model, &request.services, &changes)?;
        Err(project.command()?.exec().into())
    }
}
