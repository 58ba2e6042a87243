//! MAC addresses and interface names, and how skein derives its own, so that every node computes the same
//! values independently.

use std::fmt;
use std::net::Ipv4Addr;

pub use api::prefix::Ipv4Net;

/// An Ethernet address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// The placeholder for an interface without a MAC address.
    pub const NONE: Self = Self([0; 6]);
    /// The MAC address of every pod's gateway, which is the host side of its veth.
    pub const GATEWAY: Self = Self([0x02, 0x73, 0x6b, 0x00, 0x00, 0x01]);

    /// The address of a pod's interface.
    pub fn of_pod(address: Ipv4Addr) -> Self {
        let [a, b, c, d] = address.octets();
        Self([0x02, 0x73, a, b, c, d])
    }

    /// The address of a node's VXLAN device. Every node can derive it for every other node.
    pub fn of_overlay(node: &str, network: u32) -> Self {
        // Only the low two bytes of the network's number are hashed.
        let hash = fnv64(&[node.as_bytes(), b"/", &network.to_be_bytes()[2..]]).to_be_bytes();
        // 0x06 makes it a locally administered unicast address.
        Self([0x06, hash[0], hash[1], hash[2], hash[3], hash[4]])
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The name of an interface of this node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LinkName(String);

/// The name prefix of the host side of pods' veths.
pub const POD_LINK_PREFIX: &str = "skp";
/// The name prefix of VXLAN devices.
pub const OVERLAY_LINK_PREFIX: &str = "skx";
/// The name prefix of WireGuard devices. Firewall rules for the VXLAN devices match them too.
pub const TUNNEL_LINK_PREFIX: &str = "skxwg";
/// The interface of the routed addresses that the agent is renewing.
pub const ACTIVE_LINK: &str = "skr-active";
/// The interface of all routed addresses that this node holds.
pub const STANDBY_LINK: &str = "skr-standby";
/// The label suffix of addresses that skein adds to the host's own interfaces.
pub const HELD_LABEL_SUFFIX: &str = ":sk";

/// Whether an interface of this name, or an address with this label, is ours.
pub fn is_our_link(name: &str) -> bool {
    let is_label = name.ends_with(HELD_LABEL_SUFFIX) || name == LOOPBACK_LABEL;
    is_label
        || is_routed_link(name)
        || name.starts_with(POD_LINK_PREFIX)
        || name.starts_with(OVERLAY_LINK_PREFIX)
}

/// Whether an interface of this name, or an address with this label, belongs to [`crate::routed`]. The fabric
/// treats those neither as its own nor as the host's.
pub fn is_routed_link(name: &str) -> bool {
    name == ACTIVE_LINK || name == STANDBY_LINK
}

/// The link group of all skein interfaces ("sk"). Together with the name, it identifies an interface as ours.
pub const LINK_GROUP: u32 = 0x736b;
/// The link group of pods' interfaces that are down, and about to be deleted together.
pub const DISCARDED_LINK_GROUP: u32 = 0x736b_0001;
/// The protocol number that marks skein's routes and routing rules.
pub const ROUTE_PROTOCOL: u8 = 0x53;
/// The sysctl without which packets are not forwarded.
pub const FORWARDING_SYSCTL: &str = "net/ipv4/ip_forward";
/// A number that the kernel only stores. Like the forwarding setting, it lasts until the next boot.
pub const TAG_SYSCTL: &str = "net/ipv4/conf/lo/tag";
/// The value of [`TAG_SYSCTL`] once skein has turned forwarding on: `0x736b`.
pub const FORWARDING_TAG: &str = "29547";
/// The label of addresses that we put on `lo`.
pub const LOOPBACK_LABEL: &str = "lo:skein";
/// The gateway address in every pod. No interface has it; a permanent neighbour entry resolves it.
pub const POD_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// The bytes that VXLAN adds to a packet over IPv4.
pub const VXLAN_OVERHEAD: u32 = 50;

impl LinkName {
    /// Wraps a name that comes from the kernel or the operator.
    pub fn foreign(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    /// The host side of a pod's veth.
    pub fn of_pod(uid: &str) -> Self {
        let hash = fnv64(&[uid.as_bytes()]) & 0xfff_ffff_ffff;
        Self(format!("{POD_LINK_PREFIX}{hash:011x}"))
    }

    /// The VXLAN device of a network.
    pub fn of_overlay(network: u32) -> Self {
        Self(format!("{OVERLAY_LINK_PREFIX}{network}"))
    }

    /// `lo`.
    pub fn loopback() -> Self {
        Self("lo".to_owned())
    }

    /// The name as the kernel reports it.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it is `lo`.
    pub fn is_loopback(&self) -> bool {
        self.0 == "lo"
    }

    /// Whether the name has the prefix of pods' veths.
    pub fn is_pod(&self) -> bool {
        self.0.starts_with(POD_LINK_PREFIX)
    }

    /// Whether the name has the prefix of skein's VXLAN devices.
    pub fn is_overlay(&self) -> bool {
        self.0.starts_with(OVERLAY_LINK_PREFIX) && !self.is_tunnel()
    }

    /// Whether the name has the prefix of skein's WireGuard devices.
    pub fn is_tunnel(&self) -> bool {
        self.0.starts_with(TUNNEL_LINK_PREFIX)
    }

    /// Whether the name has any of skein's prefixes.
    pub fn is_ours(&self) -> bool {
        self.is_pod() || self.is_overlay() || self.is_tunnel()
    }
}

impl fmt::Display for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for LinkName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// FNV-1a. It is implemented here because derived names must stay the same across releases.
pub(crate) fn fnv64(parts: &[&[u8]]) -> u64 {
    parts.iter().flat_map(|part| part.iter()).fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names_fit_the_kernel() {
        assert!(LinkName::of_pod("2b6cbb2e-9a1c-4b5e-8f10-1f3a2a0a9f11").as_str().len() <= 15);
        assert!(LinkName::of_overlay(u32::MAX).as_str().len() <= 15);
    }

    #[test]
    fn derived_macs_are_unicast_and_local() {
        for mac in [Mac::GATEWAY, Mac::of_pod(Ipv4Addr::new(10, 42, 1, 2)), Mac::of_overlay("a", 0)] {
            assert_eq!(mac.0[0] & 3, 2, "{mac}");
        }
        assert_ne!(Mac::of_overlay("a", 0), Mac::of_overlay("b", 0));
    }
}
