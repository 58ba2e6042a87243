//! The one place that decides what only the build for Linux nodes can do (docs/decisions/0345-client-only-build.md).
//!
//! `build.rs` sets `cfg(node)` for Linux with the default feature `node`. The two modules have the same functions.

#[cfg(not(node))]
mod client_only;
#[cfg(node)]
mod node;

use std::path::PathBuf;

#[cfg(not(node))]
pub use client_only::*;
#[cfg(node)]
pub use node::*;

/// What `skein version` says in place of the cluster versions.
pub const CLIENT_ONLY: &str = "client only";

/// The error of something that a client-only build lacks.
pub fn needs_node(what: &str) -> String {
    format!("{what} needs a Linux node, and this build of skein is only a client: run it as root on a node")
}

/// The places that `skein node reset` cleans.
#[cfg_attr(not(node), expect(dead_code, reason = "only a node is reset"))]
pub struct NodePaths {
    pub data: PathBuf,
    pub run: PathBuf,
    pub cgroup_parent: String,
}

/// What this machine's files tell about a reset.
#[cfg_attr(not(node), expect(dead_code, reason = "only a node is reset"))]
pub enum ResetPreview {
    Warnings(Vec<String>),
    /// The agent on this socket has the files open, and must be asked instead.
    AgentRunning(PathBuf),
}
