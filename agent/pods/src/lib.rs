//! Runs a node's pods and image builds.

pub mod builds;
pub mod pods;
