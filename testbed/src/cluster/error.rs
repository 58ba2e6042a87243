//! Why a cluster could not be started, queried or changed.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use scenario::cluster::NodeState;

use crate::host::HostError;
use crate::namespace::ToolError;
use crate::process::CommandFailed;
use crate::testbed::TestbedError;

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("there is no node {name}: the nodes are {known}")]
    UnknownNode { name: String, known: String },
    #[error("{node} {}", explain(node, *state))]
    State { node: String, state: NodeState },
    #[error("no node matches the target '{0}' for this fault: check 'status'")]
    NoTarget(String),
    #[error("invalid fault: {0}")]
    InvalidFault(String),
    #[error("no node has a running agent: start them with 'heal --all'")]
    NoAgent,
    #[error("no skein binary next to this program or on PATH: install skein, or set SKEIN_BIN")]
    NoSkein,
    #[error("cannot run {program}: {source}; install the package that Debian calls {package}")]
    MissingProgram { program: &'static str, package: &'static str, source: io::Error },
    #[error("timed out after {timeout:?} waiting for {what}: {last_error}")]
    Timeout { what: String, timeout: Duration, last_error: String },
    /// An unexpected response.
    #[error("{0}")]
    Unexpected(String),
    #[error("{node}: {failed}")]
    Command { node: String, failed: CommandFailed },
    #[error("{path}: {source}")]
    File { path: PathBuf, source: io::Error },
    #[error("cannot {what}: {source}")]
    Io { what: &'static str, source: io::Error },
    #[error(transparent)]
    Testbed(#[from] TestbedError),
}

fn explain(node: &str, state: NodeState) -> String {
    match state {
        NodeState::Running => "is already running".to_owned(),
        NodeState::AgentStopped => format!("has a stopped agent: start it with 'start {node}'"),
        NodeState::Paused => format!("is paused: resume it with 'resume {node}'"),
        NodeState::Down => format!("is down: start it with 'start {node}'"),
        NodeState::Removed => "was removed: create a new node with 'add'".to_owned(),
    }
}

impl From<HostError> for ClusterError {
    fn from(error: HostError) -> ClusterError {
        TestbedError::from(error).into()
    }
}

impl From<ToolError> for ClusterError {
    fn from(error: ToolError) -> ClusterError {
        TestbedError::from(error).into()
    }
}

pub fn file_error(path: &Path) -> impl Fn(io::Error) -> ClusterError {
    move |source| ClusterError::File { path: path.to_owned(), source }
}

pub fn io_error(what: &'static str) -> impl Fn(io::Error) -> ClusterError {
    move |source| ClusterError::Io { what, source }
}
