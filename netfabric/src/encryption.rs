//! The desired state of the WireGuard devices that carry the overlay, and the addresses inside them.
//!
//! A node sends encrypted when its VXLAN forwarding entries name its peers' tunnel addresses. Those are routed
//! only through a WireGuard device, so a missing device or key drops packets instead of exposing them.

pub mod probe;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::desired::NodeName;
use crate::net::{Ipv4Net, LinkName, TUNNEL_LINK_PREFIX};

/// The addresses inside both devices. The range is reserved (RFC 1112), so no cluster network overlaps it.
pub(crate) const TUNNEL_RANGE: Ipv4Net = Ipv4Net::around(Ipv4Addr::new(247, 114, 0, 0), 15);
/// The bytes that WireGuard adds to a packet over IPv4.
pub(crate) const WIREGUARD_OVERHEAD: u32 = 60;

/// How the overlay travels between nodes. By default, in clear text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Encryption {
    /// The devices that receive. There are two while keys are rotated.
    pub tunnels: Vec<Tunnel>,
    /// The device that sends, or `None` for clear text.
    pub sends_through: Option<Slot>,
    /// Whether VXLAN outside the devices is dropped.
    pub refuses_clear_text: bool,
    /// A unique number for this node and each peer, from which tunnel addresses are derived.
    pub numbers: BTreeMap<NodeName, u16>,
}

/// One WireGuard device. All nodes have the same slot and port for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnel {
    pub slot: Slot,
    pub port: u16,
    pub private_key: PrivateKey,
    pub public_key: PublicKey,
    /// Nodes without a key here cannot be reached through this device.
    pub peers: BTreeMap<NodeName, PublicKey>,
}

/// Identifies one of a node's two WireGuard devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slot {
    First,
    Second,
}

impl Slot {
    pub(crate) fn link(self) -> LinkName {
        LinkName::foreign(format!("{TUNNEL_LINK_PREFIX}{}", self as u8))
    }

    pub(crate) fn range(self) -> Ipv4Net {
        Ipv4Net::around(self.address(0), 16)
    }

    /// The tunnel address of the node with this number.
    pub fn address(self, number: u16) -> Ipv4Addr {
        (TUNNEL_RANGE.address().to_bits() | ((self as u32) << 16) | u32::from(number)).into()
    }
}

impl Encryption {
    pub(crate) fn address(&self, slot: Slot, node: &NodeName) -> Option<Ipv4Addr> {
        self.numbers.get(node).map(|number| slot.address(*number))
    }

    /// Where VXLAN packets for this peer go. `None` if nothing may be sent.
    pub(crate) fn destination(&self, peer: &NodeName, underlay: Ipv4Addr) -> Option<Ipv4Addr> {
        self.sends_through.map_or(Some(underlay), |slot| self.address(slot, peer))
    }

    /// The MTU overhead of encryption. It applies as soon as a device exists, even before it is used for sending.
    pub(crate) fn overhead(&self) -> u32 {
        if self.tunnels.is_empty() { 0 } else { WIREGUARD_OVERHEAD }
    }
}

/// An X25519 private key, which never appears in logs.
#[derive(Clone, PartialEq, Eq)]
pub struct PrivateKey(pub [u8; 32]);

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(private key)")
    }
}

/// An X25519 public key. Messages show its first bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PublicKey(pub [u8; 32]);

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0[..6]))
    }
}

/// The observed settings of a WireGuard device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    pub(crate) public_key: Option<PublicKey>,
    pub(crate) port: u16,
    pub(crate) peers: BTreeMap<PublicKey, DevicePeer>,
}

/// The settings of one peer on a WireGuard device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DevicePeer {
    pub(crate) endpoint: Option<SocketAddr>,
    /// The ranges that it may send from, as address and prefix length.
    pub(crate) allowed: Vec<(IpAddr, u8)>,
}
