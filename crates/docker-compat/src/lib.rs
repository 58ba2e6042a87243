//! Docker's view of a container: its create request becomes a pod, and the pod becomes its inspect response.
//!
//! The crate does no I/O. The agent supplies what it knows of the cluster, and stores the result.

pub mod create;
pub mod detach_keys;
pub mod devices;
pub mod driver;
pub mod engine;
pub mod events;
pub mod filters;
pub mod image;
pub mod inspect;
pub mod labels;
pub mod lookup;
pub mod mounts;
pub mod network;
pub mod ports;
pub mod progress;
pub mod request_form;
pub mod size;
pub mod stack;
pub mod state;
pub mod wording;

pub use bollard_stubs::models;
