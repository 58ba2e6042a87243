//! What the packet rules and the proxy need to know about a node that is not healthy.

use std::net::{IpAddr, Ipv4Addr};

use agent_cluster::identity::roster::Member;
use api::Object;
use api::typed::Node;
use control::health::Health;
use netfabric::Ipv4Net;

use super::networks::Networks;

#[derive(PartialEq)]
pub struct UnhealthyNode {
    pub name: String,
    pub health: Health,
    /// Those at which its pods in the host network can be endpoints.
    addresses: Vec<Ipv4Addr>,
}

impl UnhealthyNode {
    pub fn of(node: &Object) -> Option<UnhealthyNode> {
        let health = Health::of(node);
        if health == Health::Healthy {
            return None;
        }

        let addresses = Node::of(node).status().addresses().filter_map(|entry| entry.address().parse().ok());
        Some(UnhealthyNode { name: node.name().into(), health, addresses: addresses.collect() })
    }

    /// The ranges of all endpoints on this node.
    pub fn blocks(&self, member: &Member, networks: &Networks) -> Vec<Ipv4Net> {
        let listed_address = match member.address.ip() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        };
        let own_addresses = self.addresses.iter().copied().chain(listed_address);

        let pod_blocks = networks.all().filter_map(|network| network.block(member.block));
        pod_blocks.chain(own_addresses.map(Ipv4Net::host)).collect()
    }
}
