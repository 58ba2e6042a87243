//! The Kubernetes, Docker and skein APIs, the registry, and the requests of other nodes.

mod docker;
#[doc(hidden)]
pub mod fuzzing;
pub mod server;
