//! skein's nftables table: the names of its sets and maps, and the nft syntax of its elements and chains. The
//! layout is described in docs/formats/netfabric.md.

pub(crate) mod layout;
pub(crate) mod read;
pub(crate) mod script;

use std::fmt;
use std::net::Ipv4Addr;

use crate::desired::{Endpoint, NetworkId};
use crate::net::{LinkName, fnv64};
use crate::observed::Frontend;

/// The table's name, in family `inet`.
pub const TABLE_NAME: &str = "skein";
/// An empty chain that names the version of the sets, maps and hooks. A table with another version is
/// recreated. (nft 1.0.6 does not list a table's comment in its JSON.)
pub const VERSION: &str = "version_2";
/// The name prefix of version chains.
pub const VERSION_PREFIX: &str = "version_";
/// The name prefix of the chains for session affinity.
pub const STICKY_PREFIX: &str = "sticky_";
/// The bits that hold the slot in the first field of a slot map's key. The field has the type `mark`, but packet
/// marks are not involved.
pub const SLOT_MASK: u32 = 0x0fff_0000;
/// The bit offset of the slot number in that field.
pub const SLOT_SHIFT: u32 = 16;
/// The maximum number of endpoints per Service port that receive connections.
pub const MAX_SLOTS: usize = 1024;

/// Identifies a rule by the hash of its text, which is stored in the rule's comment.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RuleId(pub String);

impl RuleId {
    /// The ID of the rule with this text.
    pub fn from_text(rule: &str) -> Self {
        Self(format!("{:016x}", fnv64(&[rule.as_bytes()])))
    }
}

impl fmt::Debug for RuleId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A chain and its rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    pub name: String,
    /// The hook (`type … priority …`), if this is a base chain.
    pub hook: Option<&'static str>,
    /// Its rules in nft's syntax.
    pub rules: Vec<String>,
}

impl Chain {
    /// The rule IDs expected when the chain is read back.
    pub fn rule_ids(&self) -> Vec<RuleId> {
        self.rules.iter().map(|rule| RuleId::from_text(rule)).collect()
    }
}

/// An element of one of our sets or maps.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// `peers`: a node's underlay address.
    Peer(Ipv4Addr),
    /// `node_addresses`: an address that serves NodePorts.
    NodeAddress(Ipv4Addr),
    /// `pod_sources`: the only source address allowed from this interface.
    PodSource(LinkName, Ipv4Addr),
    /// `hairpin`: a pod's address as both source and destination, and the source address to use when it
    /// reaches itself through a Service.
    Hairpin(Ipv4Addr, Ipv4Addr),
    /// `vip_draw`, `port_draw`: the number of endpoints to select from.
    EndpointCount(Frontend, u16),
    /// `vip_endpoints`, `port_endpoints`: the endpoint in a slot.
    Slot(Frontend, u16, Endpoint),
    /// `vip_empty`, `port_empty`: a frontend without endpoints. A NodePort may still have some for this node's own clients.
    Empty(Frontend),
    /// `vip_sticky`, `port_sticky`: a frontend with session affinity.
    Sticky(Frontend),
    /// `homes`: the network of a Service outside the default network; `None` for all networks.
    ServiceNetwork(Ipv4Addr, Option<NetworkId>),
    /// `balanced`: a load balancer's address.
    LoadBalancer(Ipv4Addr),
    /// `private_ports`: a port of the overlay address that is closed to all but one peer.
    PrivatePort(u16),
    /// `private_peers`: that peer's overlay address, and the port.
    PrivatePeer(Ipv4Addr, u16),
}

impl Element {
    /// Whether it belongs to one frontend or virtual address. These variants must stay next to each other.
    pub const fn belongs_to_a_service(&self) -> bool {
        matches!(
            self,
            Self::EndpointCount(..)
                | Self::Slot(..)
                | Self::Empty(_)
                | Self::Sticky(_)
                | Self::ServiceNetwork(..)
        )
    }

    /// The set or map it belongs to.
    pub const fn set_name(&self) -> &'static str {
        match self {
            Self::Peer(_) => "peers",
            Self::NodeAddress(_) => "node_addresses",
            Self::PodSource(..) => "pod_sources",
            Self::Hairpin(..) => "hairpin",
            Self::EndpointCount(Frontend::Vip { .. }, _) => "vip_draw",
            Self::EndpointCount(Frontend::NodePort { .. }, _) => "port_draw",
            Self::Slot(Frontend::Vip { .. }, ..) => "vip_endpoints",
            Self::Slot(Frontend::NodePort { .. }, ..) => "port_endpoints",
            Self::Empty(Frontend::Vip { .. }) => "vip_empty",
            Self::Empty(Frontend::NodePort { .. }) => "port_empty",
            Self::Sticky(Frontend::Vip { .. }) => "vip_sticky",
            Self::Sticky(Frontend::NodePort { .. }) => "port_sticky",
            Self::ServiceNetwork(..) => "homes",
            Self::LoadBalancer(_) => "balanced",
            Self::PrivatePort(_) => "private_ports",
            Self::PrivatePeer(..) => "private_peers",
        }
    }

    /// Its key as nft writes it.
    pub fn key(&self) -> String {
        match self {
            Self::Peer(address)
            | Self::NodeAddress(address)
            | Self::ServiceNetwork(address, _)
            | Self::LoadBalancer(address) => address.to_string(),
            Self::PodSource(link, address) => format!("{link} . {address}"),
            Self::PrivatePort(port) => port.to_string(),
            Self::PrivatePeer(address, port) => format!("{address} . {port}"),
            Self::Hairpin(pod, _) => format!("{pod} . {pod}"),
            Self::EndpointCount(frontend, _) | Self::Empty(frontend) | Self::Sticky(frontend) => {
                frontend_key(*frontend)
            }
            Self::Slot(frontend, slot, _) => {
                format!("0x{:08x} . {}", u32::from(*slot) << SLOT_SHIFT, frontend_key(*frontend))
            }
        }
    }

    /// What the key maps to, if it is in a map.
    pub fn value(&self) -> Option<String> {
        match self {
            Self::Hairpin(_, source) => Some(source.to_string()),
            Self::EndpointCount(_, count) => Some(format!("jump {}", draw_chain_name(*count))),
            Self::Slot(_, _, endpoint) => Some(format!("{} . {}", endpoint.address, endpoint.port)),
            Self::Sticky(frontend) => Some(format!("jump {}", sticky_chain_name(*frontend))),
            Self::ServiceNetwork(_, network) => Some(format!("goto {}", home_chain_name(*network))),
            Self::Peer(_)
            | Self::NodeAddress(_)
            | Self::LoadBalancer(_)
            | Self::PodSource(..)
            | Self::PrivatePort(_)
            | Self::PrivatePeer(..)
            | Self::Empty(_) => None,
        }
    }
}

fn frontend_key(frontend: Frontend) -> String {
    match frontend {
        Frontend::Vip { address, protocol, port } => format!("{address} . {} . {port}", protocol.name()),
        Frontend::NodePort { protocol, port } => format!("{} . {port}", protocol.name()),
    }
}

/// The chain that implements session affinity for a frontend.
pub fn sticky_chain_name(frontend: Frontend) -> String {
    format!("{STICKY_PREFIX}{}", frontend_key(frontend).replace(" . ", "_"))
}

/// The chain that lets only this network's pods through to a service.
pub fn home_chain_name(network: Option<NetworkId>) -> String {
    network.map_or("home_all".into(), |network| format!("home_{}", network.0))
}

/// The chain that randomly selects one of `count` slots.
pub fn draw_chain_name(count: u16) -> String {
    format!("draw_{count}")
}

/// The chain that translates to the endpoint in this slot.
pub fn slot_chain_name(slot: u16) -> String {
    format!("slot_{slot}")
}
