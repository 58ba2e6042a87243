//! The chains that reserve a TCP port of the overlay address for one peer. They exist only while there is such a port.

use api::ingress::PROXY_TTL;

use super::base_chain;
use crate::desired::Desired;
use crate::net::LinkName;
use crate::table::Chain;

/// The chain that checks arriving packets. The transaction that writes it also declares [`SETS`].
pub const INPUT_CHAIN: &str = "private_in";

pub const SETS: &[&str] = &[
    "set private_ports { type inet_service; }",
    "set private_peers { type ipv4_addr . inet_service; }",
    "counter uninvited { }",
];

/// A connection that the node has opened may have a private port as its source port.
const ACCEPT_REPLIES: &str = "ct direction reply accept";
const DROP: &str = "counter name uninvited drop";

pub fn chains(desired: &Desired) -> Vec<Chain> {
    let Some(network) = desired.networks.first() else { return Vec::new() };
    if desired.services.private_ports().is_empty() {
        return Vec::new();
    }

    let link = LinkName::of_overlay(network.id.0);
    let input_rules = vec![
        ACCEPT_REPLIES.to_owned(),
        format!(r#"iifname "{link}" ip saddr . tcp dport @private_peers accept"#),
        format!("ip daddr {} tcp dport @private_ports {DROP}", network.overlay),
    ];

    // The peer cannot tell this node's own connections from those that get its address through SNAT, or that it opens
    // for a client. These are stopped here.
    let to_peer = "ip daddr . tcp dport @private_peers";
    let forward_rules = vec![ACCEPT_REPLIES.to_owned(), format!("{to_peer} {DROP}")];
    let output_rules = vec![
        ACCEPT_REPLIES.to_owned(),
        format!("{to_peer} ct status dnat {DROP}"),
        format!("{to_peer} ip ttl {PROXY_TTL} {DROP}"),
    ];

    vec![
        base_chain(INPUT_CHAIN, "type filter hook input priority filter - 1; policy accept;", input_rules),
        base_chain(
            "private_pass",
            "type filter hook forward priority filter - 1; policy accept;",
            forward_rules,
        ),
        base_chain(
            "private_out",
            "type filter hook output priority filter - 1; policy accept;",
            output_rules,
        ),
    ]
}
