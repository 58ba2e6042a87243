//! Formats a container's published ports.
//!
//! Consecutive ports are shown as a range if they have the same protocol and address and their host ports are
//! consecutive too.

use std::collections::BTreeMap;

use api::network::PUBLISHED_ON;
use api::typed::{Node, Pod};
use serde_json::Value;

use crate::client::Client;
use crate::commands::kubernetes::resources;

const ANY_ADDRESS: &str = "0.0.0.0";

/// For each node, the addresses on which its ports without a `hostIP` answer.
#[derive(Default)]
pub struct NodeAddresses(BTreeMap<String, Vec<String>>);

impl NodeAddresses {
    /// Lists the nodes if one of the pods has a host port. If that fails, ports are shown as they were requested.
    pub async fn fetch(client: &Client, pods: &[&Value]) -> NodeAddresses {
        let mut containers = pods.iter().flat_map(|pod| Pod::new(pod).spec().containers());
        if !containers.any(|container| container.ports().any(|port| port.host_port() > 0)) {
            return NodeAddresses::default();
        }

        let nodes = resources::all(client, "nodes").await.unwrap_or_default();
        let addresses_by_node = nodes.iter().filter_map(|node| {
            let primary_address = || Some(Node::of(node).status().addresses().next()?.address());
            let addresses = node.annotation(PUBLISHED_ON).or_else(primary_address)?;
            Some((node.name().into(), addresses.split(',').map(String::from).collect()))
        });

        NodeAddresses(addresses_by_node.collect())
    }

    /// The addresses of a pod's ports. Empty if they are unknown, or if its own process chooses them.
    pub fn for_pod(&self, pod: &Value) -> &[String] {
        let spec = Pod::new(pod).spec();
        self.0.get(spec.node_name()).filter(|_| !spec.host_network()).map_or(&[], Vec::as_slice)
    }
}

/// One port, or a range of ports.
#[derive(Clone, Copy)]
struct Range<'a> {
    protocol: &'a str,
    address: &'a str,
    host: Option<u64>,
    container: u64,
    count: u64,
}

impl Range<'_> {
    fn numbers(&self, first: u64) -> String {
        if self.count == 1 { first.to_string() } else { format!("{first}-{}", first + self.count - 1) }
    }

    /// `0.0.0.0:8080-8081->80-81/tcp`
    fn mapping(&self) -> String {
        let container_side = format!("{}/{}", self.numbers(self.container), self.protocol.to_lowercase());
        match self.host {
            Some(host) => format!("{}:{}->{container_side}", self.address, self.numbers(host)),
            None => container_side,
        }
    }

    /// The mappings on a node that publishes on these addresses.
    fn mappings(&self, addresses: &[String]) -> Vec<String> {
        if addresses.is_empty() || self.host.is_none() || !matches!(self.address, "" | ANY_ADDRESS | "::") {
            return vec![self.mapping()];
        }
        addresses.iter().map(|address| Range { address, ..*self }.mapping()).collect()
    }

    fn is_followed_by(&self, next: &Range<'_>) -> bool {
        (self.protocol, self.address) == (next.protocol, next.address)
            && self.host.map(|host| host + self.count) == next.host
            && self.container + self.count == next.container
    }
}

fn single_ports(container: &Value) -> impl Iterator<Item = Range<'_>> {
    container["ports"].as_array().into_iter().flatten().map(|port| Range {
        protocol: port["protocol"].as_str().unwrap_or("TCP"),
        address: port["hostIP"].as_str().unwrap_or(ANY_ADDRESS),
        host: port["hostPort"].as_u64(),
        container: port["containerPort"].as_u64().unwrap_or(0),
        count: 1,
    })
}

fn merge_ranges<'a>(ports: impl Iterator<Item = Range<'a>>) -> Vec<Range<'a>> {
    let mut ranges: Vec<Range<'a>> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some(last) if last.is_followed_by(&port) => last.count += 1,
            _ => ranges.push(port),
        }
    }

    ranges
}

/// One mapping for each port and address, as `skein port` lists them.
pub fn mappings(container: &Value, addresses: &[String]) -> Vec<String> {
    single_ports(container).flat_map(|port| port.mappings(addresses)).collect()
}

/// One mapping for each range and address, as `skein ps` shows them.
pub fn summary(container: &Value, addresses: &[String]) -> Vec<String> {
    merge_ranges(single_ports(container)).iter().flat_map(|range| range.mappings(addresses)).collect()
}

/// The container's side alone, as `skein describe` shows it: `80-81/TCP`.
pub fn of_container(container: &Value) -> Vec<String> {
    let ranges = merge_ranges(single_ports(container).map(|port| Range { host: None, ..port }));
    ranges.iter().map(|range| format!("{}/{}", range.numbers(range.container), range.protocol)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn consecutive_ports_are_one_range() {
        let port = |host: u16, container: u16, protocol| json!({"hostPort": host, "containerPort": container, "protocol": protocol});
        let mut ports: Vec<Value> = (10_000..=13_000).map(|number| port(number, number, "UDP")).collect();
        ports.extend([port(13_001, 13_001, "TCP"), port(90, 80, "TCP"), port(91, 81, "TCP")]);
        ports.extend([port(95, 82, "TCP"), json!({"containerPort": 83})]);

        let container = json!({"ports": ports});
        assert_eq!(
            summary(&container, &[]).join(", "),
            "0.0.0.0:10000-13000->10000-13000/udp, 0.0.0.0:13001->13001/tcp, 0.0.0.0:90-91->80-81/tcp, 0.0.0.0:95->82/tcp, 83/tcp"
        );
        assert_eq!(of_container(&container), ["10000-13000/UDP", "13001/TCP", "80-83/TCP"]);
        assert_eq!(mappings(&container, &[])[1], "0.0.0.0:10001->10001/udp");
    }
}
