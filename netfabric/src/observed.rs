//! The observed kernel state: skein's objects, and the few foreign ones that affect planning. Foreign objects
//! never appear where a plan could delete them.
//!
//! `absorb` applies an action to this state. That keeps it current between full observations, and serves as
//! the fake kernel in the planner's tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;

use crate::action::{Action, Transaction};
use crate::desired::{Desired, Endpoint, Holds, LocalPod, Network, Protocol};
use crate::docker::{FilterTable, Iptables};
use crate::encryption::Device;
use crate::net::{Ipv4Net, LinkName, Mac};
use crate::table::{Element, RuleId};

/// The kernel's state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// Every local address and its interface, including foreign ones.
    pub underlays: BTreeMap<IpAddr, Underlay>,
    /// The drivers of the interface that has the node's address, and of those below it.
    pub underlay_drivers: BTreeSet<String>,
    /// Our overlay devices whose TX checksum offload is off.
    pub without_offload: BTreeSet<LinkName>,
    /// The relevant values below `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    /// Our interfaces.
    pub links: BTreeMap<LinkName, Link>,
    /// Foreign interfaces that use a name we may need.
    pub taken_names: BTreeSet<LinkName>,
    /// Our addresses: on our overlay devices and, identified by label, on `lo` and the host's interfaces.
    pub addresses: BTreeSet<(LinkName, Ipv4Addr)>,
    /// Our routes in the main table.
    pub routes: BTreeMap<Ipv4Net, Route>,
    /// Our routing rules.
    pub routing_rules: BTreeSet<RoutingRule>,
    /// All other routing rules, in the order in which the kernel applies them.
    pub foreign_rules: Vec<ForeignRule>,
    /// The iptables `filter` tables that have Docker's chains or ours.
    pub filter_tables: BTreeMap<Iptables, FilterTable>,
    /// Permanent neighbour entries on our interfaces.
    pub neighbours: BTreeMap<(LinkName, Ipv4Addr), Mac>,
    /// Forwarding entries on our overlay devices.
    pub forwarding: BTreeMap<(LinkName, Mac), Ipv4Addr>,
    /// The pods' ends of our veths.
    pub pods: BTreeMap<LinkName, PodEnd>,
    /// The settings of our WireGuard devices.
    pub tunnels: BTreeMap<LinkName, Device>,
    /// Our nft table, if it exists.
    pub table: Option<Table>,
    /// Tracked connections that were translated to an endpoint and have not been answered (or are UDP).
    pub flows: BTreeSet<Flow>,
    /// Whether such a connection to a stable address leads to a pod that is no longer behind it.
    pub has_flows_to_former_backends: bool,
    /// UDP frontends with endpoints that a tracked flow bypasses.
    pub bypassed_frontends: BTreeSet<Frontend>,
    /// The blocks of dead nodes whose connections have been dropped.
    pub disconnected_blocks: BTreeSet<Ipv4Net>,
    pub host: HostTraits,
}

/// The properties of the host that our rules depend on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostTraits {
    /// Whether rules can match on a listening socket (the nft_socket module).
    pub has_socket_match: bool,
    /// Whether another program's rules need VXLAN packets to be tracked.
    pub tracks_overlay: bool,
}

/// A host interface that can carry the overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Underlay {
    pub link: LinkName,
    pub mtu: u32,
    /// The prefix length of the address.
    pub prefix_length: u8,
}

/// One of our interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub mac: Mac,
    pub mtu: u32,
    /// Administratively up.
    pub up: bool,
    /// The interface kind, with the settings that cannot be changed in place.
    pub kind: LinkKind,
}

/// The kinds of interfaces that we create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkKind {
    /// One end of a pair.
    Veth,
    /// An overlay device.
    Vxlan { vni: u32, local: Option<IpAddr>, port: u16, learning: bool },
    /// A WireGuard device.
    Wireguard,
    /// Created by another program with our name and group.
    Other,
}

/// One of our routes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// Directly to a pod.
    Pod { link: LinkName, source: Ipv4Addr },
    /// To a peer's block, through its overlay address.
    Overlay { link: LinkName, via: Ipv4Addr, source: Ipv4Addr },
    /// Through an interface, only to give the node's own packets a source address before they are translated.
    Source { link: LinkName, source: Ipv4Addr },
    /// The network's unassigned addresses.
    Unreachable,
}

/// One of our routing rules, which looks up a range in the main table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoutingRule {
    pub to: Ipv4Net,
    pub priority: u32,
}

impl fmt::Display for RoutingRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "to {} with priority {}", self.to, self.priority)
    }
}

/// A routing rule of the kernel or of another program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForeignRule {
    pub priority: u32,
    pub role: RuleRole,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleRole {
    /// Looks up every packet in the table of local addresses.
    LocalTable,
    /// Looks up every packet in the main table.
    MainTable,
    /// Applies only to packets in a VRF, which may use the cluster's ranges for other hosts.
    Vrf,
    /// Any other rule. It may divert the cluster's traffic.
    Policy,
}

/// The end of a veth that is inside a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodEnd {
    /// The namespace in which it was looked up.
    pub netns: PathBuf,
    pub number: u16,
    pub mac: Mac,
    pub address: Ipv4Addr,
    pub mtu: u32,
    /// The metric of its routes.
    pub metric: u32,
    /// Its network's range, if another interface's default route could take precedence.
    pub range: Option<Ipv4Net>,
}

impl PodEnd {
    pub fn name(&self) -> String {
        format!("eth{}", self.number)
    }

    pub fn for_pod(pod: &LocalPod, network: &Network, mtu: u32) -> Self {
        // The default route of an internal network is the last resort. It leads to DNS and Services.
        let metric = u32::from(pod.interface.number) + (u32::from(network.options.is_internal) << u16::BITS);
        Self {
            netns: pod.netns.clone(),
            number: pod.interface.number,
            mac: pod.interface.mac.unwrap_or(Mac::of_pod(pod.address)),
            address: pod.address,
            mtu,
            metric,
            range: (metric > 0).then_some(network.cidr),
        }
    }
}

/// Our nft table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The version of its sets, maps and hooks: the name of an empty chain.
    pub version: String,
    /// The rules of each chain.
    pub chains: BTreeMap<String, Vec<RuleId>>,
    /// The elements of its sets and maps.
    pub elements: BTreeSet<Element>,
    /// The maps that only earlier releases use, with their elements.
    pub retired_maps: BTreeMap<String, BTreeSet<Element>>,
    /// The holds that were last written. Some may have expired.
    pub holds: Holds,
    /// Whether the table had holds when it was read. Their times cannot be compared.
    pub has_unknown_holds: bool,
}

/// Where connections to a service arrive.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Frontend {
    /// A virtual address.
    Vip { address: Ipv4Addr, protocol: Protocol, port: u16 },
    /// A port on the node's own addresses: a Service's NodePort on every node, or a pod's host port on its
    /// node.
    NodePort { protocol: Protocol, port: u16 },
}

impl Frontend {
    pub const fn protocol(self) -> Protocol {
        match self {
            Self::Vip { protocol, .. } | Self::NodePort { protocol, .. } => protocol,
        }
    }
}

impl fmt::Display for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Vip { address, protocol, port } => write!(f, "{address}:{port}/{}", protocol.name()),
            Self::NodePort { protocol, port } => write!(f, "node port {port}/{}", protocol.name()),
        }
    }
}

impl fmt::Debug for Frontend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A translation that tracked connections may still carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flow {
    /// The original destination.
    pub frontend: Frontend,
    /// The translated destination.
    pub endpoint: Endpoint,
}

impl Observed {
    /// The addresses that serve NodePorts and host ports.
    pub fn node_port_addresses(&self, desired: &Desired) -> BTreeSet<Ipv4Addr> {
        let in_range = self.underlays.keys().filter_map(|address| match *address {
            IpAddr::V4(address) => {
                desired.node_port_ranges.iter().any(|range| range.contains(address)).then_some(address)
            }
            IpAddr::V6(_) => None,
        });

        in_range.chain(desired.node_port_addresses.iter().copied()).collect()
    }

    /// Applies the effect of a successful action.
    pub fn absorb(&mut self, action: &Action) {
        match action.clone() {
            Action::SetSysctl { path, value } => {
                self.sysctls.insert(path, value);
            }
            Action::CreateOverlay { link, vni, local, port, mac, mtu } => {
                let kind = LinkKind::Vxlan { vni, local: Some(local), port, learning: false };
                self.links.insert(link, Link { mac, mtu, up: true, kind });
            }
            Action::SetChecksumOffload { link, on: true } => {
                self.without_offload.remove(&link);
            }
            Action::SetChecksumOffload { link, on: false } => {
                self.without_offload.insert(link);
            }
            Action::RepairLink { link, mac, mtu } => {
                if mac.is_some() {
                    self.neighbours.retain(|(entry_link, _), _| *entry_link != link);
                }

                if let Some(state) = self.links.get_mut(&link) {
                    state.mac = mac.unwrap_or(state.mac);
                    state.mtu = mtu.unwrap_or(state.mtu);
                    state.up = true;
                }
            }
            Action::DeleteLink { link } => self.remove_link(&link),
            Action::AddAddress { link, address } => {
                self.addresses.insert((link, address));
            }
            Action::DeleteAddress { link, address } => {
                self.addresses.remove(&(link, address));
            }
            Action::PutRoute { to, route, .. } => {
                self.routes.insert(to, route);
            }
            Action::DeleteRoute { to, .. } => {
                self.routes.remove(&to);
            }
            Action::AddRoutingRule(rule) => {
                self.routing_rules.insert(rule);
            }
            Action::DeleteRoutingRule(rule) => {
                self.routing_rules.remove(&rule);
            }
            Action::UpdateForwardChain { variant, update } => {
                self.filter_tables.entry(variant).or_default().absorb(update);
            }
            Action::PutNeighbour { link, address, mac } => {
                self.neighbours.insert((link, address), mac);
            }
            Action::DeleteNeighbour { link, address } => {
                self.neighbours.remove(&(link, address));
            }
            Action::PutForwarding { link, mac, to } => {
                self.forwarding.insert((link, mac), to);
            }
            Action::DeleteForwarding { link, mac, .. } => {
                self.forwarding.remove(&(link, mac));
            }
            Action::AttachPod { link, end } => {
                let host_end = Link { mac: Mac::GATEWAY, mtu: end.mtu, up: true, kind: LinkKind::Veth };
                self.links.insert(link.clone(), host_end);
                self.pods.insert(link, end);
            }
            Action::ResizePod { link, end } => {
                self.pods.insert(link, end);
            }
            Action::CreateTunnel { link, mtu } => {
                self.tunnels.insert(link.clone(), Device::default());
                self.links.insert(link, Link { mac: Mac::NONE, mtu, up: true, kind: LinkKind::Wireguard });
            }
            Action::SetTunnelKey { link, public_key, port, .. } => {
                let device = self.tunnels.entry(link).or_default();
                device.public_key = Some(public_key);
                device.port = port;
            }
            Action::PutTunnelPeer { link, key, peer } => {
                self.tunnels.entry(link).or_default().peers.insert(key, peer);
            }
            Action::DeleteTunnelPeer { link, key } => {
                self.tunnels.entry(link).or_default().peers.remove(&key);
            }
            Action::Table(transaction) => self.absorb_transaction(transaction),
            Action::SetHolds(holds) => {
                if let Some(table) = &mut self.table {
                    table.holds = holds;
                    table.has_unknown_holds = false;
                }
            }
            Action::DeleteConnections { flows, dead } => {
                for flow in &flows {
                    self.flows.remove(flow);
                }
                self.disconnected_blocks.extend(dead);
            }
            Action::DeleteFlowsToFormerBackends => self.has_flows_to_former_backends = false,
            Action::DeleteBypassingFlows { frontends } => {
                self.bypassed_frontends.retain(|frontend| !frontends.contains(frontend))
            }
        }
    }

    /// Deleting an interface also deletes everything that depends on it, including the routes through other
    /// interfaces that have its address as their source.
    fn remove_link(&mut self, link: &LinkName) {
        self.routes.retain(|_, route| {
            !matches!(route, Route::Pod { source, .. } if self.addresses.contains(&(link.clone(), *source)))
        });

        self.links.remove(link);
        self.pods.remove(link);
        self.tunnels.remove(link);
        self.without_offload.remove(link);
        self.addresses.retain(|(entry_link, _)| entry_link != link);
        self.neighbours.retain(|(entry_link, _), _| entry_link != link);
        self.forwarding.retain(|(entry_link, _), _| entry_link != link);
        self.routes.retain(|_, route| route.link() != Some(link));
    }

    fn absorb_transaction(&mut self, transaction: Transaction) {
        if transaction.recreate {
            self.table = Some(Table { version: crate::table::VERSION.to_owned(), ..Table::default() });
        }

        let table = self.table.get_or_insert_default();
        for chain in &transaction.put_chains {
            table.chains.insert(chain.name.clone(), chain.rule_ids());
        }

        for name in &transaction.delete_chains {
            table.chains.remove(name);
        }

        for name in &transaction.delete_maps {
            table.retired_maps.remove(name);
        }

        for element in &transaction.remove {
            table.elements.remove(element);
        }

        table.elements.extend(transaction.add);
    }
}

impl Route {
    /// The outgoing interface.
    pub fn link(&self) -> Option<&LinkName> {
        match self {
            Self::Pod { link, .. } | Self::Overlay { link, .. } | Self::Source { link, .. } => Some(link),
            Self::Unreachable => None,
        }
    }
}
