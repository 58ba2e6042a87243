//! Names of the cluster, answered on every node from its own state.
//!
//! `records` decides what a name means (pure), `forward` asks other servers for everything outside of the cluster, and
//! `server` speaks the protocol. Must not know where the records come from.

mod forward;
pub(crate) mod records;
mod server;

pub use records::{NamedEndpoint, NamedPod, NamedPort, NamedService, Records, ServiceAddresses};
pub use server::{DnsServer, ServeError, Sockets};

/// The cluster's domain.
pub const DOMAIN: &str = "cluster.local";

/// The name of its name server.
pub const SERVER: &str = "ns.dns.cluster.local";
/// The longest message over UDP: it passes every network in one piece.
const UDP_PAYLOAD: u16 = 1232;
