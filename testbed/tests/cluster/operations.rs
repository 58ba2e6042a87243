//! What operators do: adding and removing nodes, diagnosis, monitoring, drills and upgrades.

mod census;
mod cluster_file;
mod costs;
pub mod diagnostics;
pub mod doctor;
pub mod drain;
pub mod drills;
mod finished_pods;
pub mod host_setup;
pub mod kubelet;
pub mod members;
pub mod monitoring;
pub mod notifications;
mod overload;
mod problems;
pub mod real_machines;
mod reboots;
pub mod released;
mod retention;
pub mod scenario_drills;
pub mod upgrade_command;
mod witness;
