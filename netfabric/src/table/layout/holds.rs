//! The sets and chains of [`Hold`]s.
//!
//! A hold comes before a Service's translation and does not replace it. So when its element expires, the Service
//! responds as usual, even without an agent.

use super::{base_chain, regular_chain};
use crate::desired::{Desired, Hold};
use crate::table::Chain;

pub const CHAIN: &str = "hold";
/// The rule that leads to it from the chains that translate.
pub const JUMP: &str = "tcp flags & (syn | ack) == syn jump hold";

/// The name of each set, with the type of its keys.
pub const SETS: [(&str, &str); 6] = [
    ("held_ports", "ipv4_addr . inet_service"),
    ("held_node_ports", "inet_service"),
    ("held_addresses", "ipv4_addr"),
    ("held_exemptions", "ipv4_addr . ipv4_addr"),
    ("starting_endpoints", "ipv4_addr . inet_service"),
    ("starting_pods", "ipv4_addr"),
];

const DROP: &str = "counter name held drop";

/// Declarations in nft's syntax. By default, the kernel would search each set for expired elements every second.
pub fn declarations() -> impl Iterator<Item = String> {
    let sets = SETS.map(|(name, key)| format!("set {name} {{ type {key}; flags timeout; gc-interval 1m; }}"));
    sets.into_iter().chain(["counter held { }".into()])
}

/// The set of a hold, and its key there.
pub fn element(hold: Hold) -> (&'static str, String) {
    match hold {
        Hold::Port { address, port } => ("held_ports", format!("{address} . {port}")),
        Hold::NodePort(port) => ("held_node_ports", port.to_string()),
        Hold::Address(address) => ("held_addresses", address.to_string()),
        Hold::Exemption { client, address } => ("held_exemptions", format!("{client} . {address}")),
        Hold::StartingEndpoint(endpoint) => {
            ("starting_endpoints", format!("{} . {}", endpoint.address, endpoint.port))
        }
        Hold::StartingPod(address) => ("starting_pods", address.to_string()),
    }
}

pub fn chains(desired: &Desired) -> Vec<Chain> {
    let hold_rules = vec![
        format!("ip daddr . tcp dport @held_ports {DROP}"),
        format!("tcp dport @held_node_ports ip daddr @node_addresses {DROP}"),
        format!("ip daddr @held_addresses ip saddr . ip daddr != @held_exemptions {DROP}"),
    ];
    let mut chains = vec![regular_chain(CHAIN, hold_rules)];

    // Every packet passes this hook, so it exists only while it is needed.
    let is_starting = |hold: &Hold| matches!(hold, Hold::StartingEndpoint(_) | Hold::StartingPod(_));
    if desired.services.holds().keys().any(is_starting) {
        // Only the reset that answers a SYN has no sequence number.
        let refusal = "tcp flags & rst == rst tcp sequence 0";
        let rules = vec![
            format!("{refusal} ip saddr . tcp sport @starting_endpoints {DROP}"),
            format!("{refusal} ip saddr @starting_pods {DROP}"),
        ];
        chains.push(base_chain(
            "starting",
            "type filter hook prerouting priority raw + 1; policy accept;",
            rules,
        ));
    }

    chains
}
