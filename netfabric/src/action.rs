//! The planner's output, an ordered list of kernel changes, and the report of a reconciliation pass. Each
//! action is self-contained, so applying it does not need the desired state.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};

use crate::desired::{Holds, NetworkId, NodeName, PodUid, ServiceId};
use crate::docker::{self, ChainUpdate, Iptables};
use crate::encryption::{DevicePeer, PrivateKey, PublicKey};
use crate::net::{Ipv4Net, LinkName, Mac};
use crate::observed::{Flow, Frontend, PodEnd, Route, RoutingRule};
use crate::table::{Chain, Element};

/// The ordered changes of a pass, and the items already known to be impossible to configure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    pub steps: Vec<Step>,
    /// Items of the desired state that cannot be configured.
    pub refused: Vec<Failure>,
}

/// One change and its subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The subject that a failure is attributed to.
    pub subject: Subject,
    pub action: Action,
}

/// A change to the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write a value below /proc/sys.
    SetSysctl { path: String, value: String },
    /// Create a VXLAN device and bring it up.
    CreateOverlay { link: LinkName, vni: u32, local: IpAddr, port: u16, mac: Mac, mtu: u32 },
    /// Turn an interface's TX checksum offload on or off.
    SetChecksumOffload { link: LinkName, on: bool },
    /// Repair one of our interfaces in place, and bring it up. Setting the MAC, even to the same value, makes
    /// the kernel drop the interface's neighbour entries.
    RepairLink { link: LinkName, mac: Option<Mac>, mtu: Option<u32> },
    /// Delete one of our interfaces. Deleting a veth also deletes its peer.
    DeleteLink { link: LinkName },
    /// Add a /32 address to an interface.
    AddAddress { link: LinkName, address: Ipv4Addr },
    /// Remove an address from an interface.
    DeleteAddress { link: LinkName, address: Ipv4Addr },
    /// Add one of our routes or, with `replace`, replace an older one.
    PutRoute { to: Ipv4Net, route: Route, replace: bool },
    /// Remove one of our routes.
    DeleteRoute { to: Ipv4Net, route: Route },
    /// Add a routing rule.
    AddRoutingRule(RoutingRule),
    /// Remove one of our routing rules.
    DeleteRoutingRule(RoutingRule),
    /// Replace or remove the iptables chain that skein needs beside Docker.
    UpdateForwardChain { variant: Iptables, update: ChainUpdate },
    /// Add or replace a permanent neighbour entry.
    PutNeighbour { link: LinkName, address: Ipv4Addr, mac: Mac },
    /// Remove a neighbour entry.
    DeleteNeighbour { link: LinkName, address: Ipv4Addr },
    /// Add or replace the forwarding entry for a MAC.
    PutForwarding { link: LinkName, mac: Mac, to: Ipv4Addr },
    /// Remove a forwarding entry.
    DeleteForwarding { link: LinkName, mac: Mac, to: Ipv4Addr },
    /// Create a veth pair with one end in the pod, and configure its address, gateway and default route.
    AttachPod { link: LinkName, end: PodEnd },
    /// Change the MTU of the pod's end of a veth to that of `end`, without disturbing its connections.
    ResizePod { link: LinkName, end: PodEnd },
    /// Create a WireGuard device without a key, and bring it up.
    CreateTunnel { link: LinkName, mtu: u32 },
    /// Set a WireGuard device's key and port. A new key ends all its sessions.
    SetTunnelKey { link: LinkName, private_key: PrivateKey, public_key: PublicKey, port: u16 },
    /// Add or change a WireGuard peer.
    PutTunnelPeer { link: LinkName, key: PublicKey, peer: DevicePeer },
    /// Remove a WireGuard peer, which ends its session at once.
    DeleteTunnelPeer { link: LinkName, key: PublicKey },
    /// One nft transaction.
    Table(Transaction),
    /// Replace all holds.
    SetHolds(Holds),
    /// Delete the tracked connections of these flows, so that their next packet is translated again, and end those to
    /// dead nodes.
    DeleteConnections { flows: Vec<Flow>, dead: Vec<Ipv4Net> },
    /// Delete the tracked UDP flows that began before these frontends had endpoints, and so bypass them.
    DeleteBypassingFlows { frontends: BTreeSet<Frontend> },
    /// Delete the UDP flows and unanswered connections to stable addresses that lead to a pod which is no longer behind them.
    DeleteFlowsToFormerBackends,
}

impl Action {
    /// Describes what is wrong with a kernel that needs this action.
    pub fn differences(&self) -> Vec<String> {
        vec![match self {
            Self::SetSysctl { path, value } => format!("{} is not {value}", path.replace('/', ".")),
            Self::CreateOverlay { link, .. } | Self::CreateTunnel { link, .. } => {
                format!("interface {link} is missing")
            }
            Self::SetChecksumOffload { link, on } => {
                format!("TX checksum offload of {link} is not {}", if *on { "on" } else { "off" })
            }
            Self::RepairLink { link, mtu: Some(mtu), .. } => format!("the MTU of {link} is not {mtu}"),
            Self::RepairLink { link, mac: Some(mac), .. } => format!("the MAC of {link} is not {mac}"),
            Self::RepairLink { link, .. } => format!("interface {link} is down"),
            Self::DeleteLink { link } => format!("interface {link} is stale or misconfigured"),
            Self::AddAddress { link, address } => format!("address {address} is missing on {link}"),
            Self::DeleteAddress { link, address } => format!("address {address} on {link} is stale"),
            Self::PutRoute { to, replace: true, .. } => format!("the route to {to} has the wrong target"),
            Self::PutRoute { to, .. } => format!("the route to {to} is missing"),
            Self::DeleteRoute { to, .. } => format!("the route to {to} is stale"),
            Self::AddRoutingRule(rule) => format!("the routing rule {rule} is missing"),
            Self::DeleteRoutingRule(rule) => format!("the routing rule {rule} is stale"),
            Self::UpdateForwardChain { variant, update } => {
                let fault =
                    if update.rules.is_some() { "is missing, outdated or not last" } else { "is stale" };
                format!("chain {} of {} {fault}", docker::CHAIN, variant.program())
            }
            Self::PutNeighbour { link, address, mac } => {
                format!("neighbour {address} on {link} is not {mac}")
            }
            Self::DeleteNeighbour { link, address } => format!("neighbour {address} on {link} is stale"),
            Self::PutForwarding { link, mac, to } => {
                format!("the forwarding entry for {mac} to {to} is missing on {link}")
            }
            Self::DeleteForwarding { link, mac, to } => {
                format!("the forwarding entry for {mac} to {to} on {link} is stale")
            }
            Self::AttachPod { end: PodEnd { number, address, .. }, .. } => {
                format!("the pod's eth{number} is missing {address}, its gateway or its routes")
            }
            Self::ResizePod { end, .. } => format!("the MTU of the pod's {} is not {}", end.name(), end.mtu),
            Self::SetTunnelKey { link, port, .. } => format!("{link} lacks its key or port {port}"),
            Self::PutTunnelPeer { link, key, .. } => {
                format!("key {key:?} is missing or misconfigured on {link}")
            }
            Self::DeleteTunnelPeer { link, key } => format!("key {key:?} on {link} belongs to no node"),
            Self::Table(transaction) => return transaction.differences(),
            // Holds and tracked connections are transient, so they are not configuration differences.
            Self::SetHolds(_)
            | Self::DeleteConnections { .. }
            | Self::DeleteBypassingFlows { .. }
            | Self::DeleteFlowsToFormerBackends => return Vec::new(),
        }]
    }
}

/// An atomic nft transaction on our table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    /// Delete our table first, if it exists.
    pub recreate: bool,
    /// Chains to create or to rewrite.
    pub put_chains: Vec<Chain>,
    /// Chains to delete, which are no longer referenced.
    pub delete_chains: Vec<String>,
    /// Maps to delete, which are no longer referenced.
    pub delete_maps: Vec<String>,
    /// Elements to delete, before any is added.
    pub remove: Vec<Element>,
    /// Elements to add.
    pub add: Vec<Element>,
}

impl Transaction {
    fn differences(&self) -> Vec<String> {
        if self.recreate {
            return vec!["the table is missing or has a different version".into()];
        }

        let describe = |element: &Element, fault: &str| {
            let value = element.value().map(|value| format!(" : {value}")).unwrap_or_default();
            format!("{}{value} is {fault} in {}", element.key(), element.set_name())
        };
        let chain_differences = self
            .put_chains
            .iter()
            .map(|chain| format!("chain {} is missing or has different rules", chain.name));

        chain_differences
            .chain(self.delete_chains.iter().map(|name| format!("chain {name} is stale")))
            .chain(self.delete_maps.iter().map(|name| format!("map {name} is stale")))
            .chain(self.add.iter().map(|element| describe(element, "missing")))
            .chain(self.remove.iter().map(|element| describe(element, "stale")))
            .collect()
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What a failure is about.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// The node as a whole: its kernel settings and its own addresses.
    Node,
    /// Our nft table.
    Rules,
    /// A network's device on this node.
    Network(NetworkId),
    /// The WireGuard device through which this node sends.
    Tunnel,
    /// A WireGuard device that only receives, during a change.
    SpareTunnel,
    /// A peer's routes and entries.
    Peer(NodeName),
    /// A pod of this node.
    Pod(PodUid),
    /// A service.
    Service(ServiceId),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node => f.write_str("node"),
            Self::Rules => f.write_str("nft table"),
            Self::Network(id) => write!(f, "network {}", id.0),
            Self::Tunnel | Self::SpareTunnel => f.write_str("encryption"),
            Self::Peer(name) => write!(f, "peer {name}"),
            Self::Pod(uid) => write!(f, "pod {uid}"),
            Self::Service(id) => write!(f, "service {id}"),
        }
    }
}

/// An item that could not be configured, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub subject: Subject,
    /// The cause and the remedy.
    pub reason: Reason,
}

/// Why an item could not be configured.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// `owner` is a pod's UID, a Service's ID, or a description of the cluster's own use of the port.
    #[error("{frontend} already belongs to {owner}: choose another port or address")]
    PortTaken { frontend: Frontend, owner: String },
    /// Any other cause, which callers do not handle specifically.
    #[error("{0}")]
    Other(String),
}

impl From<String> for Reason {
    fn from(message: String) -> Self {
        Self::Other(message)
    }
}

/// Formats as the message, so that logs are readable.
impl fmt::Debug for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// A node problem to report to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Another program's firewall drops our traffic. The text names the chain and a command that allows the
    /// traffic.
    NetworkBlocked(String),
    /// Part of the node's network could not be set up; the text has the part, the kernel's error and the remedy.
    NetworkUnavailable(String),
    /// The packet rules could not be changed, so new pods and Services cannot work on this node.
    RulesFailed(String),
}

impl Condition {
    /// The cause and the remedy.
    pub fn message(&self) -> &str {
        let (Self::NetworkBlocked(text) | Self::NetworkUnavailable(text) | Self::RulesFailed(text)) = self;
        text
    }
}

/// What a pass did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The number of changes made; zero if the kernel already matched the desired state.
    pub changes: usize,
    /// The items that failed. All others were applied.
    pub failures: Vec<Failure>,
    /// Problems to report to the user.
    pub conditions: Vec<Condition>,
    /// The addresses that serve NodePorts and host ports. Empty if the kernel's state could not be read.
    pub node_port_addresses: BTreeSet<Ipv4Addr>,
}

impl Report {
    /// Whether nothing was changed and nothing failed.
    pub fn is_quiet(&self) -> bool {
        self.changes == 0 && self.failures.is_empty()
    }

    /// The conditions, including one for failures that affect more than one pod.
    pub fn all_conditions(&self) -> Vec<Condition> {
        let node_failures = self
            .failures
            .iter()
            .filter(|failure| !matches!(failure.subject, Subject::Pod(_) | Subject::SpareTunnel));
        // Three reasons keep the message readable.
        let reasons: Vec<String> = node_failures.map(|failure| failure.reason.to_string()).take(3).collect();
        let unavailable = (!reasons.is_empty()).then(|| Condition::NetworkUnavailable(reasons.join("; ")));
        let rules_failed = self.rules_failure().map(|reason| Condition::RulesFailed(reason.to_string()));

        self.conditions.iter().cloned().chain(unavailable).chain(rules_failed).collect()
    }

    /// Why the packet rules could not be changed. A pod that was attached in this pass then has no network.
    pub fn rules_failure(&self) -> Option<&Reason> {
        self.failures.iter().find(|failure| failure.subject == Subject::Rules).map(|failure| &failure.reason)
    }

    /// Why a pod's network failed, if it did.
    pub fn pod_failure(&self, uid: &PodUid) -> Option<&Reason> {
        let is_about_pod = |failure: &&Failure| failure.subject == Subject::Pod(uid.clone());
        self.failures.iter().find(is_about_pod).map(|failure| &failure.reason)
    }
}
