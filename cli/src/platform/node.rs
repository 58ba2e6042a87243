//! What the command line does with the code of the agent, the runtime and the image store.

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
use images::Confinement;
use nix::fcntl::{OFlag, open};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::Mode;
use nix::unistd::{getegid, geteuid};

use super::{NodePaths, ResetPreview};

pub const CAN_BE_NODE: bool = true;

/// Runs one of the processes that the agent starts, if the arguments name one. No thread may exist yet.
pub fn run_helper() -> Option<ExitCode> {
    runtime::use_builtin_name_services();

    // skein passes only valid UTF-8 to its own subprocesses. Their parsers reject anything else as an unknown argument.
    let mut args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    match args.next()?.as_str() {
        "shim" => Some(runtime::shim::main(args)),
        "nfs-helper" => Some(runtime::nfs::main(args)),
        runtime::helper::COMMAND => Some(agent::start::volume_helper::main(args)),
        "oci" => Some(runtime::oci::main(args)),
        _ => None,
    }
}

/// For `skein version`.
pub fn supported_clusters() -> String {
    let (oldest, newest) = agent::cluster_versions();
    format!("cluster versions {oldest} to {newest}")
}

/// This machine's drill, given the agent's run directory.
pub fn running_drill(run: &Path) -> Option<Drill> {
    local::running(run).map(|drill| drill.current())
}

pub fn end_drill(run: &Path) -> io::Result<()> {
    local::end(run)
}

/// The findings of a machine whose agent cannot be asked, for this reason.
pub async fn check_machine(reason: String) -> io::Result<Vec<(String, Vec<Finding>)>> {
    Ok(doctor::check_unjoined(&agent::Config::default(), Err(reason)).await)
}

/// The findings about the way from this machine to a member.
pub async fn check_peer(mesh: SocketAddr) -> io::Result<Vec<Finding>> {
    let api_port = agent::config::API_PORT;
    let peer =
        doctor::Peer { name: mesh.ip().to_string(), mesh, api_port, overlay: None, has_ingress: false };
    Ok(peer.examine().await)
}

fn config_of(NodePaths { data, run, cgroup_parent }: NodePaths) -> agent::Config {
    agent::Config { data, run, cgroup_parent, ..agent::Config::default() }
}

pub async fn preview_reset(paths: NodePaths) -> io::Result<ResetPreview> {
    let config = config_of(paths);
    match reset::preview(&config).await {
        Ok(warnings) => Ok(ResetPreview::Warnings(warnings)),
        Err(ResetError::AgentRunning) => Ok(ResetPreview::AgentRunning(config.socket())),
        Err(error) => Err(io::Error::other(error.to_string())),
    }
}

pub async fn reset(paths: NodePaths) -> io::Result<()> {
    let result = reset::reset(&config_of(paths), crate::output::warn).await;
    result.map(drop).map_err(|error| io::Error::other(error.to_string()))
}

/// A file that never touches a disk.
pub fn memory_file() -> io::Result<File> {
    Ok(memfd_create(c"compose", MFdFlags::MFD_CLOEXEC)?.into())
}

/// Extracts an untrusted archive into a directory. Every entry must be `name` or below it.
pub fn extract(archive: impl BufRead, directory: &Path, name: &Path, keeps_owners: bool) -> io::Result<()> {
    let directory = open(directory, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let owner = (!keeps_owners).then(|| (geteuid().as_raw(), getegid().as_raw()));
    images::extract(archive, &Confinement::Local { directory: &directory, name }, owner).map(drop)
}

/// Writes a file, a directory or a symbolic link as an archive, under `name`.
pub fn export(source: &Path, name: &Path, to: impl Write) -> io::Result<()> {
    let source = open(source, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty())?;
    images::export(source, name, to)
}

/// Unpacks a build context into an empty directory. Returns `false` if the file is not an archive.
pub fn unpack_context(file: File, directory: &Path) -> io::Result<bool> {
    // The builder's code keeps owners and file capabilities, which only root can set.
    if geteuid().is_root() {
        images::build::unpack_context(file, directory)
    } else {
        portable::archive::extract_if_archive(file, directory)
    }
}

pub async fn download(url: &str, to: &mut File) -> io::Result<()> {
    http_client::download(url, to).await
}
