//! Chains against crafted packets that the source address check in `guard` does not catch.

use std::net::IpAddr;

use super::base_chain;
use crate::desired::Desired;
use crate::table::Chain;

pub fn chains(desired: &Desired) -> [Chain; 3] {
    let port = desired.vxlan_port;
    let not_from_tunnel = super::tunnels::not_from_tunnel(desired);

    // Reassembly precedes `guard`, which sees only the interface of the last fragment to arrive.
    let fragment_rule = r#"iifname "skp*" ip frag-off & 0x3fff != 0 iifname . ip saddr != @pod_sources counter name spoofed drop"#;

    // `pass` stops a pod's VXLAN to a peer's underlay address, but does not know the peer's other addresses.
    let misdirected_rule = match desired.node.underlay {
        IpAddr::V4(own_address) => Some(format!(
            "udp dport {port} ip daddr != {own_address}{not_from_tunnel} counter name strangers drop"
        )),
        IpAddr::V6(_) => None,
    };

    // The peer's VXLAN packets would count as replies to such a flow, and be translated to the pod's address.
    let diversion_rule =
        format!(r#"iifname "skp*" udp sport {port} ip daddr @peers counter name spoofed drop"#);

    [
        base_chain(
            "guard_early",
            "type filter hook prerouting priority -450; policy accept;",
            vec![fragment_rule.to_owned()],
        ),
        base_chain(
            "guard_in",
            "type filter hook input priority filter + 1; policy accept;",
            Vec::from_iter(misdirected_rule),
        ),
        base_chain(
            "guard_late",
            "type filter hook postrouting priority srcnat + 1; policy accept;",
            vec![diversion_rule],
        ),
    ]
}
