//! Chaos scenarios, as `skein-testbed run` plays them on a test cluster and `skein chaos run` on an installed one.
//!
//! This crate reads the file, sends the probes, follows the timeline and writes the report. It reaches the cluster
//! only through [`cluster::Cluster`].

pub mod checks;
pub mod clock;
pub mod cluster;
pub mod document;
pub mod fault;
pub mod file;
#[doc(hidden)]
pub mod fuzzing;
pub mod observer;
pub mod play;
pub mod probe;
pub mod process;
pub mod readiness;
pub mod report;
pub mod session;
pub mod step;
