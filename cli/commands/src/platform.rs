//! The operations that differ between the build for Linux nodes and a client (docs/decisions/0345-client-only-build.md).
//!
//! `cli/src/node.rs` implements them for a node.

mod client_only;

use std::fs::File;
use std::io::{self, BufRead, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use api::skein_v1::Drill;
use api::skein_v1::doctor::Finding;
use clap::{ArgMatches, Command};
use futures_util::future::LocalBoxFuture;

use crate::CommandError;
pub use client_only::ClientOnly;

/// The result of an asynchronous operation.
pub type Pending<'a, T> = LocalBoxFuture<'a, io::Result<T>>;

/// What the commands do with the code of the agent, the runtime and the image store.
pub trait Platform: Sync {
    fn can_be_node(&self) -> bool;

    /// Adds the flags of `skein agent`.
    fn agent_flags(&self, command: Command) -> Command;

    /// Runs `skein agent` with the values of those flags.
    fn run_agent(&self, flags: &ArgMatches) -> Result<ExitCode, CommandError>;

    /// For `skein version`.
    fn supported_clusters(&self) -> String;

    /// This machine's drill, given the agent's run directory.
    fn running_drill(&self, run: &Path) -> Option<Drill>;

    fn end_drill(&self, run: &Path) -> io::Result<()>;

    /// The findings of a machine whose agent cannot be asked, for this reason.
    fn check_machine(&self, reason: String) -> Pending<'_, Vec<(String, Vec<Finding>)>>;

    /// The findings about the way from this machine to a member.
    fn check_peer(&self, mesh: SocketAddr) -> Pending<'_, Vec<Finding>>;

    fn preview_reset(&self, paths: NodePaths) -> Pending<'_, ResetPreview>;

    fn reset(&self, paths: NodePaths) -> Pending<'_, ()>;

    /// A file that never touches a disk.
    fn memory_file(&self) -> io::Result<File>;

    /// Extracts an untrusted archive into a directory. Every entry must be `name` or below it.
    fn extract(
        &self,
        archive: &mut dyn BufRead,
        directory: &Path,
        name: &Path,
        keeps_owners: bool,
    ) -> io::Result<()>;

    /// Writes a file, a directory or a symbolic link as an archive, under `name`.
    fn export(&self, source: &Path, name: &Path, to: &mut dyn Write) -> io::Result<()>;

    /// Unpacks a build context into an empty directory. Returns `false` if the file is not an archive.
    fn unpack_context(&self, file: File, directory: &Path) -> io::Result<bool>;

    fn download<'a>(&self, url: &'a str, to: &'a mut File) -> Pending<'a, ()>;
}

pub(crate) fn current() -> &'static dyn Platform {
    crate::binary::current().platform
}

/// What `skein version` says in place of the cluster versions.
pub(crate) const CLIENT_ONLY: &str = "client only";

/// The error of something that a client-only build lacks.
pub(crate) fn needs_node(what: &str) -> String {
    format!("{what} needs a Linux node, and this build of skein is only a client: run it as root on a node")
}

/// The places that `skein node reset` cleans.
pub struct NodePaths {
    pub data: PathBuf,
    pub run: PathBuf,
    pub cgroup_parent: String,
}

/// What this machine's files tell about a reset.
pub enum ResetPreview {
    Warnings(Vec<String>),
    /// The agent on this socket has the files open, and must be asked instead.
    AgentRunning(PathBuf),
}
