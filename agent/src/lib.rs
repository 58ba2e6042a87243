//! What every machine runs: membership, mesh, API server, controllers, scheduler, pod worker; joins the other crates.
//!
//! Decides in synchronous cores ([`members::membership`], [`members::liveness`], [`node::worker::plan`]); drivers around them do the IO.

pub mod clock;
mod context;
mod controllers;
pub mod doctor;
#[doc(hidden)]
pub mod fuzzing;
pub mod keyring;
pub mod members;
pub mod mesh;
mod node;
mod objects;
pub mod recovery;
pub mod server;
pub mod start;
mod store;
#[cfg(test)]
mod testing;
pub mod timing;

pub use node::images::copies::report as copies;
pub use start::config::Config;
pub use start::{RunError, run};

/// The oldest and the newest cluster version that this binary supports.
pub fn cluster_versions() -> (raft_store::Version, raft_store::Version) {
    (raft_store::Supported::OURS.oldest, raft_store::Supported::OURS.newest)
}
