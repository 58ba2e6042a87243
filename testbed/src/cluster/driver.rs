//! The interface between a cluster and the driver that runs its nodes.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use scenario::fault::Percent;
use serde::{Deserialize, Serialize};

use super::error::ClusterError;
use crate::host::Host;
use crate::process::{self, Output};

pub const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DriverKind {
    /// Linux namespaces on this machine's kernel. Starts in seconds.
    #[default]
    Namespaces,
    /// Virtual machines, each with its own kernel and systemd.
    Qemu,
}

/// Runs nodes. A `Host` gives a node's name, address, switch port and directory.
pub trait Driver: Send + Sync {
    /// Returns when the node can run commands. Its disk is created at the first boot.
    fn power_on(&self, host: &Host) -> Result<(), ClusterError>;
    /// Cuts the power: peers get no FIN, RST or ICMP error, and what was not synced is lost.
    fn power_off(&self, host: &Host) -> Result<(), ClusterError>;
    fn is_on(&self, host: &Host) -> bool;
    fn set_paused(&self, host: &Host, paused: bool) -> Result<(), ClusterError>;
    fn start_agent(&self, host: &Host) -> Result<(), ClusterError>;
    fn stop_agent(&self, host: &Host) -> Result<(), ClusterError>;
    /// Zero restores full speed.
    fn slow_disk(&self, host: &Host, delay: Duration) -> Result<(), ClusterError>;
    /// Limits the node to this share of one core. `None` restores full speed.
    fn slow_cpu(&self, host: &Host, share: Option<Percent>) -> Result<(), ClusterError>;
    fn run(
        &self,
        host: &Host,
        argv: &[&str],
        stdin: &[u8],
        timeout: Duration,
    ) -> Result<Output, ClusterError>;
    /// The command line for an interactive command, or for a shell if `command` is empty.
    fn shell(&self, host: &Host, command: &[String]) -> Result<Vec<String>, ClusterError>;
    /// A path on this machine that connects to the agent's socket.
    fn socket(&self, host: &Host) -> Option<PathBuf>;
    /// The factor for timeouts.
    fn slowdown(&self) -> u32;
    /// Shows a node's progress, if this driver is slow enough to keep the user waiting.
    fn report(&self, _host: &Host, _progress: &str) {}

    /// The standard output of a command that must succeed.
    fn run_ok(
        &self,
        host: &Host,
        argv: &[&str],
        stdin: &[u8],
        timeout: Duration,
    ) -> Result<String, ClusterError> {
        let output = self.run(host, argv, stdin, timeout)?;
        output.ok().map_err(|failed| ClusterError::Command { node: host.name().to_owned(), failed })
    }
}

/// Runs a program of this machine for a node.
pub fn run_tool(
    host: &Host,
    program: &'static str,
    package: &'static str,
    prepare: impl FnOnce(&mut Command) -> &mut Command,
) -> Result<(), ClusterError> {
    let mut command = Command::new(program);
    prepare(&mut command);
    let output = process::run(command, program.to_owned(), &[], TIMEOUT);
    let output = output.map_err(|source| ClusterError::MissingProgram { program, package, source })?;
    output.ok().map(drop).map_err(|failed| ClusterError::Command { node: host.name().to_owned(), failed })
}

/// Creates a node's directory, which only root may enter: it holds the cluster's keys.
pub fn create_directory(host: &Host) -> Result<(), ClusterError> {
    use std::os::unix::fs::DirBuilderExt;
    let path = host.directory();
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&path)
        .map_err(super::error::file_error(&path))
}

/// A node keeps its hardware address across boots, so its peers' ARP caches stay valid.
pub fn hardware_address(host: &Host) -> String {
    format!("52:54:00:4d:00:{:02x}", host.address().octets()[3])
}
