//! The Kubernetes API, as kubectl and other clients use it.

pub mod admission;
pub mod binding;
pub mod conformance;
pub mod create;
pub mod custom_resources;
pub mod go_clients;
pub mod kubectl_streams;
pub mod openapi;
pub mod requests;
pub mod server_side_apply;
pub mod store_stream;
pub mod stream_endings;
pub mod watch;
