//! Chains against crafted packets that the source address check in `guard` does not catch.

use std::net::IpAddr;

use super::base_chain;
use crate::desired::Desired;
use crate::table::Chain;

pub fn chains(desired: &Desired) -> [Chain; 3] {
    let port = desired.vxlan_port;
    let outside = super::tunnels::not_from_tunnel(desired);

    // Reassembly precedes `guard`, which sees only the interface of the last fragment to arrive.
    let fragments = r#"iifname "skp*" ip frag-off & 0x3fff != 0 iifname . ip saddr != @pod_sources counter name spoofed drop"#;

    // `pass` stops a pod's VXLAN to a peer's underlay address, but does not know the peer's other addresses.
    let misdirected = match desired.node.underlay {
        IpAddr::V4(own) => {
            Some(format!("udp dport {port} ip daddr != {own}{outside} counter name strangers drop"))
        }
        IpAddr::V6(_) => None,
    };

    // The peer's VXLAN packets would count as replies to such a flow, and be translated to the pod's address.
    let diverting = format!(r#"iifname "skp*" udp sport {port} ip daddr @peers counter name spoofed drop"#);
    [
        base_chain(
            "guard_early",
            "type filter hook prerouting priority -450; policy accept;",
            vec![fragments.to_owned()],
        ),
        base_chain(
            "guard_in",
            "type filter hook input priority filter + 1; policy accept;",
            Vec::from_iter(misdirected),
        ),
        base_chain(
            "guard_late",
            "type filter hook postrouting priority srcnat + 1; policy accept;",
            vec![diverting],
        ),
    ]
}
