//! The agent that runs on every node. This crate starts its parts, which are the crates in the directories beside `src`.
//!
//! Decisions are made in synchronous cores, such as those of `agent_cores`, and the drivers around them do the I/O. The
//! parts are layered, as listed in ARCHITECTURE.md.

pub mod start;

use std::pin::Pin;

pub use agent_cluster::client_runtime;
pub use agent_cluster::config::{self, Config};
pub use agent_cluster::mesh::stand_in;
pub use agent_cores::timing;
pub use agent_operations::monitor::census;
pub use agent_operations::{doctor, drills};
pub use start::RunError;

/// Boxed, because an `async fn` is compiled in the crate that awaits it, and this one contains the agent.
type Running = Pin<Box<dyn Future<Output = Result<(), RunError>>>>;

/// Runs the agent until it is stopped.
pub fn run(config: Config) -> Running {
    Box::pin(start::run(config))
}

/// The oldest and the newest cluster version that this binary supports.
pub fn cluster_versions() -> (raft_store::Version, raft_store::Version) {
    (raft_store::Supported::OURS.oldest, raft_store::Supported::OURS.newest)
}
