//! What every part of the agent needs: flags, the node's identity, the mesh, the store and the keyring.

pub mod client_limits;
pub mod client_runtime;
pub mod clock;
pub mod cluster;
pub mod config;
pub mod events;
#[doc(hidden)]
pub mod fuzzing;
pub mod hardware;
pub mod identity;
pub mod keyring;
pub mod memory;
pub mod mesh;
pub mod metrics;
pub mod restart;
pub mod slots;
pub mod store;
#[doc(hidden)]
pub mod testing;
