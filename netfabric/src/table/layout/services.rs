//! Chains for individual Services and peers whose behaviour a map cannot express. Only the first packet of a
//! matching connection reaches them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::{regular_chain, set_literal};
use crate::desired::{Balancer, Desired, Endpoint, Network};
use crate::net::fnv64;
use crate::observed::Frontend;
use crate::table::{Chain, sticky_chain_name};

/// A network's DNS servers while this node's agent is down. Without a fallback, the node itself.
pub fn fallback_servers(desired: &Desired, network: &Network) -> Vec<Ipv4Addr> {
    let servers = desired.dns_fallbacks(network.id);
    if servers.is_empty() { vec![network.overlay] } else { servers }
}

/// A query stays in its pod's network, because the server selects the records by its source.
///
/// The rules use no map. A packet that is traversing the table while they are replaced keeps the old rules, but would
/// find their map empty.
pub fn dns_fallback_chain(desired: &Desired) -> Chain {
    let mut rules = Vec::new();

    // The default network's rules match every source, so they come last.
    for (index, network) in desired.networks.iter().enumerate().rev() {
        let source_match = if index == 0 { String::new() } else { format!("ip saddr {} ", network.cidr) };
        let servers = fallback_servers(desired, network);

        for (position, server) in servers.iter().enumerate() {
            rules.push(match servers.len() - position {
                1 => format!("{source_match}dnat ip to {server}"),
                remaining => format!("{source_match}numgen random mod {remaining} == 0 dnat ip to {server}"),
            });
        }
    }

    regular_chain("stand_in", rules)
}

/// Drops the clients that a load balancer's source ranges exclude. At a shared address, they apply only to the
/// Service's own ports.
pub fn source_ranges_chain(desired: &Desired) -> Chain {
    let mut service_counts: BTreeMap<Ipv4Addr, usize> = BTreeMap::new();
    for (_, balancer) in desired.load_balancers() {
        *service_counts.entry(balancer.address).or_default() += 1;
    }

    let mut rules = Vec::new();
    for (service, Balancer { address, sources, .. }) in desired.load_balancers() {
        let Some(sources) = sources else { continue };
        let source_match =
            if sources.is_empty() { String::new() } else { format!(" ip saddr != {}", set_literal(sources)) };
        let ports = service.ports.iter().map(|port| format!(" {} dport {}", port.protocol.name(), port.port));
        let ports = if service_counts[address] > 1 { ports.collect() } else { vec![String::new()] };
        rules.extend(ports.iter().map(|port| format!("ip daddr {address}{port}{source_match} drop")));
    }

    regular_chain("ranges", rules)
}

/// Routes a client to its recorded endpoint, or else selects one and records it. Removing an endpoint removes
/// its rules, so no entries need to be deleted. If `clients` is full, no rule matches and normal load
/// balancing applies.
pub fn affinity_chain(
    frontend: Frontend,
    vip: Ipv4Addr,
    endpoints: &BTreeSet<Endpoint>,
    seconds: u32,
) -> Chain {
    let mut known_client_rules = Vec::new();
    let mut new_client_rules = Vec::new();
    for (index, endpoint) in endpoints.iter().enumerate() {
        // A key cannot hold a constant, but a masked field can be one.
        let endpoint_hash = fnv64(&[&endpoint.address.octets(), &vip.octets()]) as u32;
        let key = format!("ip saddr . (meta mark & 0x0 | {endpoint_hash:#x})");

        let protocol = frontend.protocol().name();
        let translate = format!(
            "update @clients {{ {key} timeout {seconds}s }} meta l4proto {protocol} dnat ip to {endpoint}"
        );
        known_client_rules.push(format!("{key} @clients {translate}"));
        new_client_rules.push(format!("numgen random mod {} 0 {translate}", endpoints.len() - index));
    }

    regular_chain(&sticky_chain_name(frontend), [known_client_rules, new_client_rules].concat())
}
