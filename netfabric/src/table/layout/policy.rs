//! The chains of NetworkPolicies. Pods with the same rules share a chain, whose name is derived from those
//! rules. Every packet from a connection's initiator is checked, so a stricter policy also ends open
//! connections.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use api::ingress::PROXY_TTL;

use super::{own_address, regular_chain, set_literal};
use crate::desired::{Allowed, Desired, Direction, Filter};
use crate::net::fnv64;
use crate::table::Chain;

/// Empty if there are no filters. Otherwise the last chain is `policies`.
pub fn chains(desired: &Desired) -> Vec<Chain> {
    let mut chains = BTreeMap::new();
    let mut entry_rules = vec!["ct direction reply return".to_string(), "ct state related return".into()];
    for (direction, side) in [(Direction::Egress, "saddr"), (Direction::Ingress, "daddr")] {
        let mut arms = BTreeMap::new();
        let mut chain_names = Vec::<(&[Allowed], String)>::new();
        for filter in desired.filters.iter().filter(|filter| filter.direction == direction) {
            let name = match chain_names.iter().find(|(allowed, _)| *allowed == filter.allowed) {
                Some((_, name)) => name.clone(),
                None => {
                    let rules = filter_rules(desired, filter);
                    let name = format!("allow_{:016x}", fnv64(&[rules.concat().as_bytes()]));
                    chains.insert(name.clone(), regular_chain(&name, rules));
                    chain_names.push((&filter.allowed, name.clone()));
                    name
                }
            };

            arms.insert(filter.pod, format!("{} : jump {name}", filter.pod));
        }

        if !arms.is_empty() {
            entry_rules.push(format!("ip {side} vmap {}", set_literal(arms.values())));
        }
    }

    let entry_rules = (!chains.is_empty()).then(|| regular_chain("policies", entry_rules));
    chains.into_values().chain(entry_rules).collect()
}

/// The rule that sends these packets through the policies.
pub fn jump(desired: &Desired, condition: &str) -> Option<String> {
    (!desired.filters.is_empty()).then(|| format!("{condition}jump policies"))
}

fn filter_rules(desired: &Desired, filter: &Filter) -> Vec<String> {
    let is_egress = filter.direction == Direction::Egress;
    let mut rules = Vec::new();
    for Allowed { peers, proxies, ports } in &filter.allowed {
        let mut peer_matches = Vec::new();
        if !peers.is_empty() {
            let side = if is_egress { "daddr" } else { "saddr" };
            peer_matches.push(format!("ip {side} {}", merged_set(peers, Ipv4Addr::to_bits)));
        }

        // A fallback DNS server counts as this node's own.
        if let Some(dns) =
            desired.dns.filter(|dns| is_egress && peers.iter().any(|range| range.contains(&dns.local)))
        {
            peer_matches
                .push(format!("ct original ip daddr {} th dport 53", set_literal([dns.local, dns.fallback])));
        }

        // A proxy's packets are recognized by their TTL, which is one less after the hop from another node.
        match (proxies, is_egress) {
            (true, false) => peer_matches.extend([
                format!("ip ttl {PROXY_TTL}"),
                format!(r#"iifname "skx*" ip ttl {}"#, PROXY_TTL - 1),
            ]),
            (true, true) => {
                let own_ip = own_address(desired).map(|address| address.to_string());
                let nodes = ["@peers", "@node_addresses"].into_iter().chain(own_ip.as_deref());
                peer_matches.extend(nodes.map(|nodes| format!("ip daddr {nodes} th dport {{ 80, 443 }}")));
            }
            _ => {}
        }

        let mut by_protocol: BTreeMap<u8, Vec<_>> = BTreeMap::new();
        for (protocol, range) in ports.iter().flatten() {
            by_protocol.entry(*protocol).or_default().push(range.clone());
        }

        let port_matches = by_protocol.iter().map(|(protocol, ports)| match &ports[..] {
            [only] => format!("meta l4proto {protocol} th dport {} ", range_literal(only)),
            _ => format!("meta l4proto {protocol} th dport {} ", merged_set(ports, u32::from)),
        });
        for port_match in port_matches.chain(ports.is_none().then(String::new)) {
            rules.extend(peer_matches.iter().map(|peer_match| format!("{port_match}{peer_match} return")));
        }
    }

    rules.push("counter drop".into());
    rules
}

fn range_literal<T: PartialEq + std::fmt::Display>(range: &RangeInclusive<T>) -> String {
    if range.start() == range.end() {
        range.start().to_string()
    } else {
        format!("{}-{}", range.start(), range.end())
    }
}

/// Merges ranges, because an nft set rejects overlapping ones.
fn merged_set<T: Copy + Ord + std::fmt::Display>(
    ranges: &[RangeInclusive<T>],
    number: fn(T) -> u32,
) -> String {
    let mut ranges = ranges.to_vec();
    ranges.sort_by_key(|range| *range.start());

    ranges.dedup_by(|next, last| {
        let touches = number(*next.start()) <= number(*last.end()).saturating_add(1);
        if touches {
            *last = *last.start()..=*last.end().max(next.end());
        }
        touches
    });

    set_literal(ranges.iter().map(range_literal))
}
