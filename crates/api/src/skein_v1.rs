//! The routes and bodies of skein's own API under `/skein/v1`, shared by the agent and the command line.
//!
//! The two may be of different releases. Unknown fields are therefore ignored, a field that is added needs a
//! default, and a field's name and type never change. Stored objects and documents of other formats stay JSON.

mod authentication;
mod backups;
mod builds;
mod cluster;
pub mod copies;
mod diagnosis;
mod diagnostics;
pub mod disk_usage;
pub mod doctor;
mod drills;
mod encryption;
mod endpoint;
mod image_retention;
mod images;
mod needs;
mod notifications;
pub mod obstacles;
pub mod pruning;
mod rebalancing;
mod reboots;
pub mod recovery;
mod remote_builds;
mod replicated;
mod rotation;
mod secret_comparisons;
mod stack_updates;
#[cfg(test)]
mod tests;
mod tokens;
pub mod usage;
mod users;
mod volumes;

pub use authentication::*;
pub use backups::*;
pub use builds::*;
pub use cluster::*;
pub use diagnosis::*;
pub use diagnostics::*;
pub use drills::*;
pub use encryption::*;
pub use endpoint::*;
pub use image_retention::*;
pub use images::*;
pub use needs::*;
pub use notifications::*;
pub use rebalancing::*;
pub use reboots::*;
pub use remote_builds::*;
pub use replicated::*;
pub use rotation::*;
pub use secret_comparisons::*;
pub use stack_updates::*;
pub use tokens::*;
pub use users::*;
pub use volumes::*;
