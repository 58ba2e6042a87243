//! The kinds that skein serves: their schema, defaults, validation, selectors, patches, tables, discovery
//! documents and manifests.
//!
//! The crate does no I/O. Callers pass in the time and randomness.

pub mod alternatives;
pub mod annotations;
pub mod api_address;
pub mod balancer;
pub mod bind;
pub mod canonical;
pub mod certificates;
pub mod containers;
pub mod conversion;
pub mod cron;
pub mod data_references;
pub mod decode;
pub mod defaults;
pub mod definitions;
pub mod devices;
pub mod discovery;
pub mod dns;
pub mod document;
pub mod duration;
pub mod errors;
pub mod first_status;
pub mod fitness;
pub mod gateway;
pub mod go_template;
pub mod hold;
pub mod indexes;
pub mod ingress;
pub mod jsonpath;
pub mod keys;
mod kind;
pub mod kinds;
pub mod limit_range;
pub mod managed;
pub mod manifest;
pub mod members;
pub mod memory;
pub mod names;
pub mod needs;
pub mod network;
pub mod nfs;
pub mod node_warnings;
pub mod object;
pub mod openapi;
pub mod patch;
pub mod pod_security;
pub mod pod_spec;
pub mod policies;
pub mod prefix;
pub mod priority;
pub mod protobuf;
pub mod quantity;
pub mod quota;
pub mod reference;
pub mod replication;
pub mod resize;
pub mod resources;
pub mod runtime_class;
pub mod schema;
pub mod selector;
pub mod service_accounts;
pub mod signing_requests;
pub mod skein_v1;
pub mod stacks;
pub mod tables;
pub mod tmpfs;
pub mod typed;
pub mod unsupported_fields;
pub mod validate;
pub mod volume_directory;
pub mod volume_usage;
pub mod webhooks;
pub mod written;

pub use errors::{ApiError, Cause};
pub use kinds::{KINDS, Kind};
pub use object::Object;

/// The Kubernetes release whose API skein follows, as `/version` and discovery report it.
pub const KUBERNETES_VERSION: &str = "v1.35.0";

/// This binary's CPU architecture, as Kubernetes and images name it.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// The annotation that turns fencing off (`false`) or on (`true`) for a pod, or for the pods of a workload.
pub const FENCING: &str = "skein.dev/fencing";
