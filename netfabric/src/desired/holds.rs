//! Holds: TCP connections that wait for a Service's next endpoint instead of being refused.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Instant;

use super::Endpoint;

/// Each hold with the time at which the kernel ends it.
pub type Holds = BTreeMap<Hold, Instant>;

/// The connections that wait. Their first packet gets no response, so the client's kernel sends it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// Those to a port of a virtual or load balancer address.
    Port {
        address: Ipv4Addr,
        port: u16,
    },
    NodePort(u16),
    /// Those to any port of a stable address.
    Address(Ipv4Addr),
    /// Exempts one client from a [`Hold::Address`].
    Exemption {
        client: Ipv4Addr,
        address: Ipv4Addr,
    },
    /// Those that a new endpoint refuses, because its server does not listen yet.
    StartingEndpoint(Endpoint),
    /// The same for every port of a pod.
    StartingPod(Ipv4Addr),
}
