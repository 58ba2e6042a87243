//! The agent that runs on every node: membership, mesh, API server, controllers, scheduler and pod worker. It
//! ties the other crates together.
//!
//! Decisions are made in synchronous cores ([`members::membership`], [`members::liveness`],
//! [`pods::plan`]), and the drivers around them do the I/O. The modules are layered, as listed in
//! ARCHITECTURE.md.

mod access;
mod backups;
mod builds;
pub mod clock;
mod cluster;
pub mod config;
mod controllers;
mod disks;
pub mod docker;
pub mod doctor;
pub mod drills;
mod events;
#[doc(hidden)]
pub mod fuzzing;
mod hardware;
pub mod identity;
mod images;
mod ingress;
pub mod keyring;
pub mod members;
pub mod mesh;
mod metrics;
mod monitor;
mod network;
mod node;
mod notifications;
mod objects;
mod pods;
pub mod recovery;
mod replication;
mod restart;
pub mod server;
pub mod start;
mod store;
#[cfg(test)]
mod testing;
pub mod timing;
mod volume_moves;
mod volumes;
mod webhooks;

pub use config::Config;
pub use control::directory as volume_directory;
pub use images::copies::report as copies;
pub use start::{RunError, run};

/// The oldest and the newest cluster version that this binary supports.
pub fn cluster_versions() -> (raft_store::Version, raft_store::Version) {
    (raft_store::Supported::OURS.oldest, raft_store::Supported::OURS.newest)
}
