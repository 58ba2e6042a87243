//! The cluster's address ranges and VXLAN port, and the addresses that the checks derive from them.

use std::net::{Ipv4Addr, SocketAddrV4};

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::Member;
use api::network::{ClusterNetwork, Network, node_address};
use netfabric::DnsAddresses;

/// The port of the echo protocol (RFC 862).
const ECHO_PORT: u16 = 7;

pub struct Layout {
    /// The default network.
    pod_network: Network,
    dns: DnsAddresses,
    pub vxlan_port: u16,
}

/// The addresses of a node's test pods. They are the first and last of its block, which no pod gets.
#[derive(Clone, Copy)]
pub struct TestAddresses {
    pub client: Ipv4Addr,
    pub server: SocketAddrV4,
}

impl Default for Layout {
    fn default() -> Layout {
        Layout::new(&ClusterNetwork::default())
    }
}

impl Layout {
    fn new(network: &ClusterNetwork) -> Layout {
        let [local, fallback] = network.dns_addresses();
        Layout {
            pod_network: network.default_network(),
            dns: DnsAddresses { local, fallback },
            vxlan_port: network.vxlan_port,
        }
    }

    pub fn of(cluster: &Cluster) -> Layout {
        Layout::new(cluster.network())
    }

    pub fn overlay_address(&self, member: &Member) -> Option<Ipv4Addr> {
        self.pod_network.block(member.block).map(node_address)
    }

    pub fn test_addresses(&self, member: &Member) -> Option<TestAddresses> {
        let block = self.pod_network.block(member.block)?;
        Some(TestAddresses { client: block.address(), server: SocketAddrV4::new(block.last(), ECHO_PORT) })
    }

    /// The first name server of every pod.
    pub fn dns(&self) -> Ipv4Addr {
        self.dns.local
    }

    /// The Service address of the local test server: a free port of an address that is never allocated.
    pub fn test_service(&self) -> SocketAddrV4 {
        SocketAddrV4::new(self.dns.fallback, ECHO_PORT)
    }
}
