//! The desired state of the node's network, which is the planner's input. The agent builds it from the
//! cluster's objects.

mod holds;
mod services;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use crate::net::{Ipv4Net, LinkName, Mac};
use crate::observed::Frontend;
pub use holds::{Hold, Holds};
pub use services::{PrivatePorts, Services, StableAddresses};

/// The number of other nodes' DNS servers that act as fallbacks for this node's.
const DNS_FALLBACKS: usize = 2;

/// The number of a network, used in the names of its device and chains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NetworkId(pub u32);

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub String);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                Self(text.to_owned())
            }
        }
    };
}

text_id!(
    /// A node's name.
    NodeName
);
text_id!(
    /// A pod's unique id: the name of its interface is derived from it.
    PodUid
);
text_id!(
    /// A Service's name in reports (`namespace/name`).
    ServiceId
);

/// The desired network configuration of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Desired {
    pub node: LocalNode,
    /// The networks on this node. The first is the default network, which the node itself belongs to.
    pub networks: Vec<Network>,
    /// The other nodes. VXLAN traffic from any other address is dropped.
    pub peers: Vec<Peer>,
    /// The pods of this node, once for each of their interfaces.
    pub pods: Vec<LocalPod>,
    /// The traffic allowed for the pods that a NetworkPolicy selects.
    pub filters: Vec<Filter>,
    /// Sources outside the cluster that may reach pods and Service addresses directly.
    pub allowed_sources: Vec<Ipv4Net>,
    /// All services, with the endpoints that should get new connections.
    pub services: Services,
    /// The Service address range. Traffic to an address in it that belongs to no Service is rejected.
    pub service_cidr: Ipv4Net,
    /// Local addresses that serve NodePorts and host ports.
    pub node_port_addresses: BTreeSet<Ipv4Addr>,
    /// Host addresses in these ranges also serve NodePorts and host ports, while they are assigned to an interface.
    pub node_port_ranges: Vec<Ipv4Net>,
    /// The UDP port of the overlay.
    pub vxlan_port: u16,
    pub checksum_offload: ChecksumOffload,
    pub encryption: crate::encryption::Encryption,
    /// The pod blocks and own addresses of nodes that are confirmed dead. The connections that Services have translated to
    /// them are ended once.
    pub dead_blocks: BTreeSet<Ipv4Net>,
    /// The pods' DNS addresses. With `None`, neither address is configured.
    pub dns: Option<DnsAddresses>,
}

/// Whether the VXLAN devices leave the checksums of outgoing packets to the network card.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChecksumOffload {
    /// Off with a driver that is known to corrupt checksums, and otherwise unchanged.
    #[default]
    Auto,
    On,
    Off,
}

/// This node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalNode {
    /// MAC addresses are derived from the name.
    pub name: NodeName,
    /// The address at which other nodes reach this one. It must be assigned to an interface.
    pub underlay: IpAddr,
}

/// A network and this node's address block in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    pub id: NetworkId,
    /// Used in messages.
    pub name: String,
    /// The pod address range. Networks do not overlap.
    pub cidr: Ipv4Net,
    /// The VXLAN id.
    pub vni: u32,
    /// The address range for this node's pods.
    pub block: Ipv4Net,
    /// This node's own address in the network, the first of `block`.
    pub overlay: Ipv4Addr,
    pub options: NetworkOptions,
}

/// The options in which a network can differ from the default network.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkOptions {
    /// Its pods cannot open connections to outside the network, and have no host ports.
    pub is_internal: bool,
    /// A gateway address that every node has in addition to its overlay address.
    pub gateway: Option<Ipv4Addr>,
    /// User-assigned pod addresses, each with its pod's node. They may be in any node's block.
    pub fixed: BTreeMap<Ipv4Addr, NodeName>,
}

/// Another node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// MAC addresses are derived from the name.
    pub name: NodeName,
    /// The address at which the peer is reached.
    pub underlay: IpAddr,
    /// The peer's address block in each network.
    pub networks: Vec<PeerNetwork>,
    /// Whether its DNS server may be used as a fallback. False once the peer is suspected to have failed.
    pub serves_dns: bool,
}

/// A peer's addresses in one network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerNetwork {
    pub id: NetworkId,
    /// The address range for the peer's pods.
    pub block: Ipv4Net,
    /// The peer's own address in the network.
    pub overlay: Ipv4Addr,
}

/// A pod of this node in one of its networks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalPod {
    pub uid: PodUid,
    /// An address from this node's block of the network, or a fixed one.
    pub address: Ipv4Addr,
    /// Its network namespace, as a file to open (`/proc/PID/ns/net` or a bind mount).
    pub netns: PathBuf,
    /// Ports on this node's addresses that are forwarded to the pod.
    pub host_ports: Vec<HostPort>,
    pub interface: Interface,
}

/// One of a pod's interfaces. The lowest-numbered one provides the default route.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Interface {
    /// The number after `eth`.
    pub number: u16,
    /// By default, derived from the address.
    pub mac: Option<Mac>,
}

impl LocalPod {
    /// The host side of the interface.
    pub(crate) fn link(&self) -> LinkName {
        match self.interface.number {
            0 => LinkName::of_pod(&self.uid.0),
            number => LinkName::of_pod(&format!("{}/{number}", self.uid)),
        }
    }
}

/// Which side opens a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// A peer opens the connection.
    Ingress,
    /// The pod opens the connection.
    Egress,
}

/// All connections that a pod may have in one direction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    /// The pod's address.
    pub pod: Ipv4Addr,
    pub direction: Direction,
    /// A connection must match one of these.
    pub allowed: Vec<Allowed>,
}

/// A set of allowed peers and ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowed {
    /// The peers' addresses, in any order.
    pub peers: Vec<RangeInclusive<Ipv4Addr>>,
    /// Whether the peers include the Ingress proxies.
    pub proxies: bool,
    /// Protocol numbers with port ranges, in any order. `None` allows all.
    pub ports: Option<Vec<(u8, RangeInclusive<u16>)>>,
}

/// A port that only this node forwards to one of its pods.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostPort {
    pub protocol: Protocol,
    /// The port on the node's addresses.
    pub port: u16,
    /// The port of the pod.
    pub target: u16,
    /// Restricts the port to this address, instead of all NodePort addresses.
    pub address: Option<Ipv4Addr>,
}

impl HostPort {
    /// The frontend that receives this port's connections.
    pub(crate) fn frontend(&self) -> Frontend {
        let protocol = self.protocol;
        let port = self.port;
        match self.address {
            Some(address) => Frontend::Vip { address, protocol, port },
            None => Frontend::NodePort { protocol, port },
        }
    }
}

/// The layer 4 protocols that Services support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    /// The name in nft rules and messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
        }
    }

    /// The number in the IP header.
    pub const fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
        }
    }
}

/// A service with a virtual address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The name used in reports.
    pub id: ServiceId,
    pub vip: Ipv4Addr,
    pub ports: Vec<ServicePort>,
    /// The allowed clients and their routing.
    pub traffic: Traffic,
}

/// How a Service's connections are routed. By default, from any client to any endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Pods in other networks cannot reach the virtual address.
    pub network: Option<NetworkId>,
    /// A client gets the same endpoint until it has made no connection for this long.
    pub affinity_seconds: Option<u32>,
    /// The virtual address routes only to this node's endpoints.
    pub internal_local: bool,
    /// NodePorts and a held load balancer address route only to this node's endpoints, which see the client's
    /// address. Without any, a NodePort routes the clients on this node to all endpoints.
    pub external_local: bool,
    /// The load balancer address, on the nodes' own network.
    pub balancer: Option<Balancer>,
}

/// A load balancer's address. Every node translates it for its own clients, and one holds it for external clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Balancer {
    pub address: Ipv4Addr,
    /// Whether this node holds the address.
    pub held: bool,
    /// The fabric does not assign the address to an interface. The agent announces it, by answering ARP or
    /// through [`crate::routed`].
    pub by_agent: bool,
    /// Clients from other ranges get no response. `None` allows all.
    pub sources: Option<Vec<Ipv4Net>>,
}

impl Desired {
    /// Clears [`Peer::serves_dns`] where it has no effect. The state then stays equal, and needs no pass, when a peer
    /// that is not a fallback is suspected.
    pub fn retain_dns_fallbacks(&mut self) {
        let fallbacks: BTreeSet<Ipv4Addr> =
            self.networks.iter().flat_map(|network| self.dns_fallbacks(network.id)).collect();

        for peer in &mut self.peers {
            peer.serves_dns &= peer.networks.iter().any(|network| fallbacks.contains(&network.overlay));
        }
    }

    /// The other nodes' DNS servers that stand in for this node's in a network: the next in a ring ordered by name.
    /// That spreads the load of a restart, and a peer's failure concerns only the nodes just before it.
    pub(crate) fn dns_fallbacks(&self, id: NetworkId) -> Vec<Ipv4Addr> {
        let mut ring: Vec<&Peer> = self.peers.iter().filter(|peer| peer.serves_dns).collect();
        // The nodes after this one come first.
        ring.sort_by_key(|&peer| (peer.name < self.node.name, &peer.name));

        let parts = ring.into_iter().filter_map(|peer| peer.networks.iter().find(|network| network.id == id));
        parts.map(|network| network.overlay).take(DNS_FALLBACKS).collect()
    }

    /// Whether the Service's network exists on this node.
    pub(crate) fn serves(&self, service: &Service) -> bool {
        service.traffic.network.is_none_or(|id| self.networks.iter().any(|network| network.id == id))
    }

    /// The served Services that have a load balancer address.
    pub(crate) fn load_balancers(&self) -> impl Iterator<Item = (&Service, &Balancer)> {
        let served = self.services.balanced().filter(|service| self.serves(service));
        served.filter_map(|service| Some((service, service.traffic.balancer.as_ref()?)))
    }
}

/// A port of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePort {
    pub protocol: Protocol,
    /// The port at the virtual address.
    pub port: u16,
    /// The port on every node's own addresses.
    pub node_port: Option<u16>,
    /// The endpoints that get new connections, in any order. Without any, connections are refused.
    pub endpoints: Vec<Endpoint>,
    /// The endpoints on this node, for a `Local` traffic policy. They need not be among `endpoints`.
    pub local: Vec<Endpoint>,
}

/// A backend of a Service.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// The pod's (or node's) address.
    pub address: Ipv4Addr,
    pub port: u16,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.address, self.port)
    }
}

impl fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The two addresses in every pod's resolv.conf.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DnsAddresses {
    /// This node's own server: on `lo`, without NAT or connection tracking. While it is down, this acts like `fallback`.
    pub local: Ipv4Addr,
    /// Forwards port 53 to the DNS servers of two other nodes, at their overlay addresses, and port 5000 to
    /// the registry of one.
    pub fallback: Ipv4Addr,
}
