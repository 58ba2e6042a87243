//! Chains that confine the WireGuard devices to the overlay, and keep the overlay inside them.

use super::{base_chain, set_literal};
use crate::desired::Desired;
use crate::encryption::TUNNEL_RANGE;
use crate::table::Chain;

/// A match that exempts VXLAN from the checks of underlay addresses, if WireGuard has authenticated it.
pub fn not_from_tunnel(desired: &Desired) -> &'static str {
    if desired.encryption.tunnels.is_empty() { "" } else { r#" iifname != "skxwg*""# }
}

pub fn chains(desired: &Desired) -> Vec<Chain> {
    let encryption = &desired.encryption;
    let vxlan_port = desired.vxlan_port;

    if encryption.tunnels.is_empty() {
        return Vec::new();
    }

    // Untracked packets cannot be diverted by a published port, or by a pod's flow from the same port.
    let ports = set_literal(encryption.tunnels.iter().map(|tunnel| tunnel.port));
    let notrack_rule = |side| format!("ip {side} @peers udp sport {ports} udp dport {ports} notrack");
    let prerouting_rules = vec![
        format!(r#"iifname "skxwg*" ip daddr {TUNNEL_RANGE} udp dport {vxlan_port} accept"#),
        r#"iifname "skxwg*" counter name strangers drop"#.into(),
        // A pod's packets to a tunnel address would be trusted as this node's.
        format!(r#"iifname != "lo" ip daddr {TUNNEL_RANGE} counter name spoofed drop"#),
        notrack_rule("saddr"),
    ];

    let mut postrouting_rules = vec![format!(
        r#"ip daddr {TUNNEL_RANGE} oifname != "skxwg*" oifname != "lo" counter name exposed drop"#
    )];
    let mut input_rules = Vec::new();
    if encryption.refuses_clear_text {
        postrouting_rules.push(format!("ip daddr @peers udp dport {vxlan_port} counter name exposed drop"));
        input_rules
            .push(format!(r#"udp dport {vxlan_port} iifname != "skxwg*" counter name clear_text drop"#));
    }

    // A VXLAN device has one source address for all paths, but a peer accepts only the tunnel address.
    postrouting_rules.extend(encryption.tunnels.iter().filter_map(|tunnel| {
        let own_address = encryption.address(tunnel.slot, &desired.node.name)?;
        Some(format!(r#"oifname "{}" ip saddr set {own_address}"#, tunnel.slot.link()))
    }));

    let forward_rules = vec![r#"oifname "skxwg*" counter name spoofed drop"#.into()];
    vec![
        base_chain(
            "tunnel_enter",
            "type filter hook prerouting priority raw - 1; policy accept;",
            prerouting_rules,
        ),
        base_chain("tunnel_in", "type filter hook input priority filter - 1; policy accept;", input_rules),
        base_chain(
            "tunnel_pass",
            "type filter hook forward priority filter - 1; policy accept;",
            forward_rules,
        ),
        base_chain(
            "tunnel_out",
            "type filter hook output priority raw - 1; policy accept;",
            vec![notrack_rule("daddr")],
        ),
        base_chain(
            "tunnel_leave",
            "type filter hook postrouting priority srcnat + 2; policy accept;",
            postrouting_rules,
        ),
    ]
}
