//! Gives the commands the code of the agent, the runtime and the image store.

use std::fs::File;
use std::io::{self, BufRead, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;

use agent::doctor;
use agent::drills::local;
use agent::start::reset::{self, ResetError};
use api::skein_v1::Drill;
use api::skein_v1::doctor::Finding;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use commands::CommandError;
use commands::platform::{NodePaths, Pending, Platform, ResetPreview};
use images::Confinement;
use nix::fcntl::{OFlag, open};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::Mode;
use nix::unistd::{getegid, geteuid};

use crate::agent_command::Agent;
use crate::runtime_program;

/// The platform of a Linux node.
pub struct Node;

/// Runs one of the processes that the agent starts, if the arguments name one. No thread may exist yet.
pub fn run_helper() -> Option<ExitCode> {
    runtime::use_builtin_name_services();

    // skein passes only valid UTF-8 to its own subprocesses. Their parsers reject anything else as an unknown argument.
    let mut args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    match args.next()?.as_str() {
        "shim" | "oci" | "nfs-helper" => Some(runtime_program::execute()),
        runtime::helper::COMMAND => Some(agent::start::volume_helper::main(args)),
        _ => None,
    }
}

fn config_of(NodePaths { data, run, cgroup_parent }: NodePaths) -> agent::Config {
    agent::Config { data, run, cgroup_parent, ..agent::Config::default() }
}

impl Platform for Node {
    fn can_be_node(&self) -> bool {
        true
    }

    fn agent_flags(&self, command: Command) -> Command {
        Agent::augment_args(command)
    }

    fn run_agent(&self, flags: &ArgMatches) -> Result<ExitCode, CommandError> {
        Agent::from_arg_matches(flags).map_err(|error| CommandError::InvalidValue(error.to_string()))?.run()
    }

    fn supported_clusters(&self) -> String {
        let (oldest, newest) = agent::cluster_versions();
        format!("cluster versions {oldest} to {newest}")
    }

    fn running_drill(&self, run: &Path) -> Option<Drill> {
        local::running(run).map(|drill| drill.current())
    }

    fn end_drill(&self, run: &Path) -> io::Result<()> {
        local::end(run)
    }

    fn check_machine(&self, reason: String) -> Pending<'_, Vec<(String, Vec<Finding>)>> {
        Box::pin(async move { Ok(doctor::check_unjoined(&agent::Config::default(), Err(reason)).await) })
    }

    fn check_peer(&self, mesh: SocketAddr) -> Pending<'_, Vec<Finding>> {
        Box::pin(async move {
            let api_port = agent::config::API_PORT;
            let peer = doctor::Peer {
                name: mesh.ip().to_string(),
                mesh,
                api_port,
                overlay: None,
                has_ingress: false,
            };
            Ok(peer.examine().await)
        })
    }

    fn preview_reset(&self, paths: NodePaths) -> Pending<'_, ResetPreview> {
        Box::pin(async move {
            let config = config_of(paths);
            match reset::preview(&config).await {
                Ok(warnings) => Ok(ResetPreview::Warnings(warnings)),
                Err(ResetError::AgentRunning) => Ok(ResetPreview::AgentRunning(config.socket())),
                Err(error) => Err(io::Error::other(error.to_string())),
            }
        })
    }

    fn reset(&self, paths: NodePaths) -> Pending<'_, ()> {
        Box::pin(async move {
            let config = agent::Config { runtime_program: runtime_program::seal()?, ..config_of(paths) };
            let result = reset::reset(&config, commands::warn).await;
            result.map(drop).map_err(|error| io::Error::other(error.to_string()))
        })
    }

    fn memory_file(&self) -> io::Result<File> {
        Ok(memfd_create(c"compose", MFdFlags::MFD_CLOEXEC)?.into())
    }

    fn extract(
        &self,
        archive: &mut dyn BufRead,
        directory: &Path,
        name: &Path,
        keeps_owners: bool,
    ) -> io::Result<()> {
        let directory =
            open(directory, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
        let owner = (!keeps_owners).then(|| (geteuid().as_raw(), getegid().as_raw()));
        images::extract(archive, &Confinement::Local { directory: &directory, name }, owner).map(drop)
    }

    fn export(&self, source: &Path, name: &Path, to: &mut dyn Write) -> io::Result<()> {
        let source = open(source, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
        images::export(source, name, to)
    }

    fn unpack_context(&self, file: File, directory: &Path) -> io::Result<bool> {
        // The builder's code keeps owners and file capabilities, which only root can set.
        if geteuid().is_root() {
            images::build::unpack_context(file, directory)
        } else {
            portable::archive::extract_if_archive(file, directory)
        }
    }

    fn download<'a>(&self, url: &'a str, to: &'a mut File) -> Pending<'a, ()> {
        Box::pin(async move { http_client::download(url, to).await })
    }
}
