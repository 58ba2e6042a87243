//! Programs a node's network, DNS and Ingress proxy from the cluster's objects.

pub mod ingress;
pub mod network;
