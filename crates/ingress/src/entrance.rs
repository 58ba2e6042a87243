//! Tells at which address a connection has arrived.
//!
//! The node translates a Gateway's address to the proxy's port 80 or 443, and the kernel remembers the original.

use std::collections::HashMap;
use std::net::SocketAddrV4;
use std::sync::Arc;

use api::balancer::Range;
use socket2::SockRef;
use tokio::net::TcpStream;

/// Routes and certificates apply at only one entrance.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Entrance {
    /// The Ingress address, and those of the nodes.
    Shared,
    /// The address of the Gateway with this `NAMESPACE/NAME`.
    Gateway(Arc<str>),
}

impl Entrance {
    pub fn of_gateway(namespace: &str, name: &str) -> Entrance {
        Entrance::Gateway(format!("{namespace}/{name}").into())
    }
}

#[derive(Default)]
pub struct Entrances {
    /// The addresses and ports of load balancers.
    pub by_destination: HashMap<SocketAddrV4, Entrance>,
    pub pools: Vec<Range>,
}

impl Entrances {
    /// `None` for an unknown address of a pool. The packet rules change independently of the proxy, so it may be a
    /// Gateway's, and must not lead to the shared routes.
    pub(crate) fn of(&self, destination: Option<SocketAddrV4>) -> Option<&Entrance> {
        let Some(destination) = destination else { return Some(&Entrance::Shared) };
        let is_pooled = || self.pools.iter().any(|range| range.contains(destination.ip()));

        match self.by_destination.get(&destination) {
            None if !is_pooled() => Some(&Entrance::Shared),
            entrance => entrance,
        }
    }
}

/// The address and port that the client has connected to, if the node has translated that address.
pub fn original_destination(stream: &TcpStream) -> Option<SocketAddrV4> {
    let original = SockRef::from(stream).original_dst_v4().ok()?.as_socket_ipv4()?;
    (stream.local_addr().ok()?.ip() != *original.ip()).then_some(original)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_address_of_a_pool_has_no_entrance() {
        let own = Entrance::of_gateway("shop", "edge");
        let entrances = Entrances {
            by_destination: [("192.0.2.1:80".parse().unwrap(), own.clone())].into(),
            pools: Vec::from_iter(api::balancer::range("192.0.2.0/29")),
        };

        assert_eq!(entrances.of(None), Some(&Entrance::Shared));
        for (destination, expected) in [
            ("192.0.2.1:80", Some(&own)),
            ("192.0.2.1:81", None),
            ("192.0.2.2:80", None),
            ("192.0.2.9:80", Some(&Entrance::Shared)),
        ] {
            assert_eq!(entrances.of(destination.parse().ok()), expected, "{destination}");
        }
    }
}
