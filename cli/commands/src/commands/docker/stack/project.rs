//! Reads a project through the installed Compose, and provides its images and files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use api::skein_v1::ImageDetails;
use clap::{Args, Parser};
use docker_compat::stack::{Build, Service, Source};
use serde_json::Value;

use crate::client::{Client, ClientError};
use crate::commands::docker::images::Logins;
use crate::commands::docker::{build, compose, images};
use crate::commands::{CommandError, if_allowed};

/// The files that Compose looks for, in the working directory and then in its parents.
const DEFAULT_FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

#[derive(Debug, Args)]
pub struct Project {
    /// Compose file, or '-' for standard input (repeatable) [default: compose.yaml].
    #[arg(short = 'c', long, value_name = "FILE")]
    compose_file: Vec<PathBuf>,
    /// File with the variables of the Compose file (repeatable) [default: .env].
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Also deploy the services of this profile (repeatable).
    #[arg(long)]
    profile: Vec<String>,
}

impl Project {
    /// The directory of the first Compose file, in which Compose resolves relative paths.
    pub fn folder(&self) -> Result<PathBuf, CommandError> {
        let working_directory = std::env::current_dir()?;
        let listed_files = std::env::var_os("COMPOSE_FILE").filter(|list| !list.is_empty());
        let listed_file = listed_files.and_then(|list| std::env::split_paths(&list).next());

        // For '-', this yields the working directory.
        if let Some(file) = self.compose_file.first().or(listed_file.as_ref()) {
            let path = working_directory.join(file);
            return Ok(path.parent().unwrap_or(&working_directory).into());
        }

        let has_project = |directory: &&Path| DEFAULT_FILES.iter().any(|name| directory.join(name).exists());
        Ok(working_directory.ancestors().find(has_project).unwrap_or(&working_directory).into())
    }

    pub fn load(&self, name: &str) -> Result<Value, CommandError> {
        let mut command = compose::program()?;
        command.args(["--project-name", name]);
        for file in &self.compose_file {
            command.arg("--file").arg(file);
        }
        for file in &self.env_file {
            command.arg("--env-file").arg(file);
        }
        for profile in &self.profile {
            command.arg("--profile").arg(profile);
        }

        let output = command
            .args(["config", "--format", "json"])
            .stdin(Stdio::inherit())
            .stderr(Stdio::inherit())
            .output()?;

        if !output.status.success() {
            return Err(CommandError::Failed(
                "Compose could not read the project: see its message above".into(),
            ));
        }

        from_json(&output.stdout)
    }
}

/// Reads the output of `compose config`.
pub fn from_json(output: &[u8]) -> Result<Value, CommandError> {
    serde_json::from_str(&String::from_utf8_lossy(output)).map_err(|error| {
        CommandError::Failed(format!("Compose printed invalid JSON ({error}): install version 2 or later"))
    })
}

pub fn read(source: Source<'_>) -> Result<Vec<u8>, String> {
    match source {
        Source::File(path) => std::fs::read(path).map_err(|error| format!("{path}: {error}")),
        Source::Variable(name) => std::env::var_os(name)
            .map(|value| value.into_encoded_bytes())
            .ok_or_else(|| format!("environment variable {name} is not set; use 'sudo -E' to preserve it")),
    }
}

/// Builds first, because a service may use the image of another.
pub async fn provide_images(
    client: &Client,
    namespace: &str,
    services: &[Service],
    may_build: bool,
    logins: Logins,
) -> Result<(), CommandError> {
    for service in services.iter().filter(|_| may_build) {
        if let Some(build) = &service.build {
            eprintln!("Building {}", service.name);
            run_build(client, namespace, build).await?;
        }
    }

    for service in services.iter().filter(|service| service.build.is_none() || !may_build) {
        // Otherwise the node pulls it, as for any pod.
        match if_allowed(images::ensure_present(client, &service.image, service.pull, false, logins).await) {
            Err(CommandError::Client(error @ ClientError::Api { .. })) if logins == Logins::None => {
                return Err(CommandError::Failed(format!(
                    "{error}\nThe console does not use your registry logins. If the image needs one, use 'skein stack deploy'."
                )));
            }
            result => result?,
        };
    }

    Ok(())
}

async fn run_build(client: &Client, namespace: &str, build: &Build) -> Result<(), CommandError> {
    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        build: build::Build,
    }

    let mut words = vec!["skein build".to_string(), format!("--namespace={namespace}")];
    let inline_dockerfile = tempfile::NamedTempFile::new()?;
    if let Some(text) = &build.dockerfile {
        std::fs::write(&inline_dockerfile, text)?;
        words.push(format!("--file={}", inline_dockerfile.path().display()));
    }

    let line = CommandLine::try_parse_from(words.iter().chain(&build.arguments));
    line.map_err(|error| CommandError::Failed(format!("invalid build: {error}")))?.build.run(client).await
}

/// The digest and the `Config` of each image that the cluster has.
pub async fn inspect_images(
    client: &Client,
    namespace: &str,
    services: &[Service],
) -> Result<BTreeMap<String, (String, Value)>, CommandError> {
    let mut images_by_name = BTreeMap::new();
    for Service { image: name, .. } in services {
        match client.fetch(&images::own::details_path(client, namespace, name).await?).await {
            Ok(ImageDetails { image, mut config, .. }) => {
                images_by_name.insert(
                    name.clone(),
                    (docker_compat::image::registry_digest(&image).into(), config["config"].take()),
                );
            }
            Err(ClientError::Api { code: 404, .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }

    Ok(images_by_name)
}
