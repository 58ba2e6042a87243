//! Lets the DNS server listen on another port than 53, so that a program on the host can bind 0.0.0.0:53.
//!
//! The port is rewritten without state, after every filter on the way in and before every filter on the way out.
//! Connection tracking, policies, host firewalls and other nodes therefore see only port 53.
//!
//! No socket option lets TCP share the port, and DNAT would need a conntrack entry for each query.

use super::{base_chain, cidr_set, regular_chain, set_literal};
use crate::desired::{Desired, Services};
use crate::table::Chain;

const PORT: u16 = Services::DNS_PORT;
const PROTOCOLS: [&str; 2] = ["udp", "tcp"];
/// Stops tracking a query if the server's socket exists.
pub const LISTENING_CHAIN: &str = "dns_listening";

/// The server's port, unless it is 53.
pub fn moved_port(desired: &Desired) -> Option<u16> {
    let port = desired.services.dns_port();
    (desired.dns.is_some() && port != PORT).then_some(port)
}

/// `socket_match` matches where a socket listens.
pub fn chains(desired: &Desired, socket_match: &str) -> Vec<Chain> {
    let (Some(dns), Some(port)) = (desired.dns, moved_port(desired)) else { return Vec::new() };
    let overlays = desired.networks.iter().map(|network| network.overlay);
    let servers = set_literal(overlays.chain([dns.local]));

    // The socket is looked up by the packet's port, which is then restored.
    let mut listening_rules = rewrite("", "dport", PORT, port);
    listening_rules.push(format!("{socket_match}notrack"));
    listening_rules.extend(rewrite("", "dport", port, PORT));

    // Every packet of the node passes here, and few are queries.
    let mut input_rules = vec![format!("th dport != {PORT} th dport != {port} accept")];

    // A direct query would evade the policies for port 53.
    let to_server = format!("ip daddr {servers} ");
    input_rules.extend(PROTOCOLS.map(|protocol| format!("{to_server}{protocol} dport {port} drop")));
    input_rules.extend(rewrite(&to_server, "dport", PORT, port));

    if !desired.networks.is_empty() {
        // A resolver retries after a timeout, but gives up after a rejection.
        let ranges = cidr_set(&desired.networks);
        input_rules.push(format!("udp dport {{ {PORT}, {port} }} ip daddr {ranges} jump unheard"));
    }

    let output_rules = rewrite(&format!("ip saddr {servers} "), "sport", port, PORT);

    vec![
        regular_chain(LISTENING_CHAIN, listening_rules),
        base_chain("dns_in", "type filter hook input priority 1000; policy accept;", input_rules),
        base_chain("dns_out", "type filter hook output priority -350; policy accept;", output_rules),
    ]
}

/// The rules that change a port field.
fn rewrite(condition: &str, field: &str, from: u16, to: u16) -> Vec<String> {
    // A UDP checksum of zero means that there is none. The rules of nft 1.0.6 would adjust it to a wrong one.
    let without_checksum =
        format!("{condition}udp {field} {from} udp checksum 0 udp {field} set {to} udp checksum set 0");
    let others =
        PROTOCOLS.map(|protocol| format!("{condition}{protocol} {field} {from} {protocol} {field} set {to}"));

    [without_checksum].into_iter().chain(others).collect()
}
