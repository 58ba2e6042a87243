//! Finds the addresses and routes of a host that a cluster's range would take over, and proposes a free range.
//!
//! Everything here is pure. [`HostNetwork::read`] and [`is_vxlan_port_taken`] query the kernel.

use std::fmt;
use std::net::Ipv4Addr;

pub use crate::kernel::host::is_vxlan_port_taken;
use crate::net::Ipv4Net;

/// The ranges that proposals are taken from, in order. Docker's default networks and home routers' subnets
/// come last.
const PRIVATE_RANGES: [([u8; 4], [u8; 4]); 5] = [
    ([10, 42, 0, 0], [10, 255, 255, 255]),
    ([172, 24, 0, 0], [172, 31, 255, 255]),
    ([10, 0, 0, 0], [10, 255, 255, 255]),
    ([172, 16, 0, 0], [172, 31, 255, 255]),
    ([192, 168, 0, 0], [192, 168, 255, 255]),
];

/// A host's IPv4 configuration, without skein's own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNetwork {
    pub addresses: Vec<HostAddress>,
    pub routes: Vec<HostRoute>,
}

/// An address of an interface, with the prefix length of its subnet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostAddress {
    pub link: String,
    pub address: Ipv4Addr,
    pub length: u8,
}

/// A route in any table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRoute {
    pub to: Ipv4Net,
    pub link: Option<String>,
}

/// What a range overlaps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Overlap {
    /// An address or its connected subnet, which the host would be cut off from.
    Subnet(HostAddress),
    /// Another route. The host cannot use it for destinations in the range, or pods cannot use these addresses.
    Route(HostRoute),
}

impl HostAddress {
    fn subnet(&self) -> Ipv4Net {
        Ipv4Net::around(self.address, self.length)
    }
}

impl HostNetwork {
    /// Everything that `range` overlaps, subnets first. Default routes do not count, including the two halves
    /// with which a VPN overrides one.
    pub fn overlaps(&self, range: Ipv4Net) -> Vec<Overlap> {
        let subnets = self.addresses.iter().filter(|address| address.subnet().overlaps(&range));
        let routes = self.routes.iter().filter(|route| {
            let is_connected = || self.addresses.iter().any(|address| address.subnet() == route.to);
            route.to.length() > 1 && route.to.overlaps(&range) && !is_connected()
        });
        subnets.cloned().map(Overlap::Subnet).chain(routes.cloned().map(Overlap::Route)).collect()
    }

    /// A private range with this prefix length that overlaps neither `taken` nor a subnet, and if possible no route.
    pub fn free_range(&self, length: u8, taken: Ipv4Net) -> Option<Ipv4Net> {
        let size = 1u32.checked_shl(32 - u32::from(length))?;
        let candidates = PRIVATE_RANGES.into_iter().flat_map(|(first, last)| {
            let first = u32::from_be_bytes(first);
            let last = u32::from_be_bytes(last);
            let starts = (first.next_multiple_of(size)..=last).step_by(size as usize);
            starts
                .filter(move |start| last - start >= size - 1)
                .map(|start| Ipv4Net::around(start.into(), length))
        });

        let mut usable = candidates.filter(|range| {
            !range.overlaps(&taken) && self.addresses.iter().all(|address| !address.subnet().overlaps(range))
        });

        usable.clone().find(|range| self.overlaps(*range).is_empty()).or_else(|| usable.next())
    }
}

impl fmt::Display for Overlap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Subnet(HostAddress { link, address, length }) => write!(f, "{address}/{length} on {link}"),
            Self::Route(HostRoute { to, link: Some(link) }) => write!(f, "the route to {to} through {link}"),
            Self::Route(HostRoute { to, link: None }) => write!(f, "the route to {to}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    fn host(addresses: &[([u8; 4], u8)], routes: &[&str]) -> HostNetwork {
        let address = |(octets, length): &([u8; 4], u8)| HostAddress {
            link: "eth0".into(),
            address: (*octets).into(),
            length: *length,
        };

        HostNetwork {
            addresses: addresses.iter().map(address).collect(),
            routes: routes.iter().map(|to| HostRoute { to: net(to), link: Some("wg0".into()) }).collect(),
        }
    }

    #[test]
    fn subnets_and_routes_overlap_but_default_routes_do_not() {
        let routes = ["0.0.0.0/0", "0.0.0.0/1", "10.42.7.0/24", "10.0.0.0/8", "192.168.0.0/16"];
        let overlaps =
            host(&[([10, 42, 7, 5], 24), ([10, 44, 0, 1], 32)], &routes).overlaps(net("10.42.0.0/16"));
        let overlaps: Vec<String> = overlaps.iter().map(ToString::to_string).collect();
        assert_eq!(overlaps, ["10.42.7.5/24 on eth0", "the route to 10.0.0.0/8 through wg0"]);
        assert_eq!(host(&[([10, 1, 0, 5], 8)], &[]).overlaps(net("10.42.0.0/16")).len(), 1, "a wider subnet");
    }

    #[test]
    fn proposed_range_avoids_subnets_and_routes() {
        let free = |host: HostNetwork, length| host.free_range(length, net("10.43.0.0/16"));
        assert_eq!(free(host(&[([10, 42, 7, 5], 24)], &[]), 16), Some(net("10.44.0.0/16")));
        assert_eq!(free(host(&[], &[]), 12), Some(net("10.48.0.0/12")));
        assert_eq!(free(host(&[], &["10.0.0.0/8"]), 16), Some(net("172.24.0.0/16")));

        let vpn = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"];
        assert_eq!(free(host(&[], &vpn), 16), Some(net("10.42.0.0/16")));
        assert_eq!(free(host(&[], &[]), 8), None);
    }
}
