//! Pod networks, Services, Ingresses, policies, DNS and the addresses of nodes.

pub mod acme;
pub mod addresses;
pub mod connections;
pub mod default_isolation;
pub mod distant_nodes;
pub mod encryption;
pub mod fabric;
pub mod floating_addresses;
pub mod gateway;
pub mod gateway_addresses;
pub mod ingress;
pub mod ipv6;
pub mod joins;
pub mod k3s;
pub mod networks;
pub mod policies;
pub mod ports;
pub mod published_addresses;
pub mod ranges;
pub mod readdressing;
pub mod routed_pools;
pub mod services;
mod slow_links;
pub mod two_networks;
