//! netfabric: the node's network, from desired state to kernel.
//!
//! Observe → plan → apply. `desired` is the input, `observed` is what the kernel has, `plan` is a pure function from
//! both to an ordered list of changes (`action`), `kernel` carries them out, and `fabric` is the driver that the agent
//! holds. `table` is our one nftables table; `dns` answers names; `arp` tells neighbours of addresses.
//! Foreign interfaces, routes and rules are never
//! touched; a second pass is empty; dropping the fabric leaves traffic flowing. The crate knows no Kubernetes.

pub(crate) mod action;
pub mod arp;
pub(crate) mod desired;
pub mod dns;
pub(crate) mod fabric;
pub(crate) mod firewall;
mod kernel;
pub(crate) mod net;
pub(crate) mod observed;
pub(crate) mod plan;
mod sys;
pub(crate) mod table;

pub use action::{Condition, Failure, Report, Subject};
pub use desired::{
    Allowed, Balancer, Desired, Direction, DnsAddresses, Endpoint, Filter, HostPort, LocalNode, LocalPod,
    Network, NetworkId, NodeName, Peer, PeerNetwork, PodUid, Protocol, Service, ServiceId, ServicePort,
    Traffic,
};
pub use fabric::{Fabric, FabricConfig, OpenError, ResetError};
pub use kernel::observe::firewall_in_the_way;
pub use net::{Ipv4Net, LinkName, Mac, VXLAN_PORT, is_our_link};
