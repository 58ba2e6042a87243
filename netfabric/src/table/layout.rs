//! The table's fixed chains, which every packet on the node traverses. They depend only on the networks, the
//! Service range and the DNS address. Pods, peers and Services are in sets and maps, or in the chains of
//! `services`. A function that returns rules is named after the chain that holds them.
//!
//! Administrators save these rules with their own, so nft must be able to load its listing of each. Add a new feature to
//! `tests/kernel/saved_rules.rs`.

mod dns_port;
mod forgery;
pub mod holds;
mod platform;
pub mod policy;
pub mod preference;
pub mod private_ports;
pub mod services;
pub mod stable_addresses;
mod tunnels;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use super::{Chain, SLOT_SHIFT, draw_chain_name, home_chain_name, slot_chain_name};
use crate::desired::{Desired, Network, NodeName};
use crate::encryption::TUNNEL_RANGE;
use crate::net::{Ipv4Net, LinkName};
use crate::observed::HostTraits;

/// The Kubernetes NodePort range, which no other program's rules translate.
const NODE_PORTS: &str = "30000-32767";

/// Declarations of the sets, maps and counters, in nft's syntax.
pub const SETS: &[&str] = &[
    "set peers { type ipv4_addr; }",
    "set node_addresses { type ipv4_addr; }",
    "set pod_sources { type ifname . ipv4_addr; }",
    "map hairpin { type ipv4_addr . ipv4_addr : ipv4_addr; }",
    "map vip_draw { type ipv4_addr . inet_proto . inet_service : verdict; }",
    "set vip_empty { type ipv4_addr . inet_proto . inet_service; }",
    "map port_draw { type inet_proto . inet_service : verdict; }",
    "set port_empty { type inet_proto . inet_service; }",
    "map vip_sticky { type ipv4_addr . inet_proto . inet_service : verdict; }",
    "map port_sticky { type inet_proto . inet_service : verdict; }",
    // By default, the kernel would search all its buckets for expired entries every second, even if it is empty.
    "set clients { type ipv4_addr . mark; flags dynamic, timeout; size 65535; gc-interval 10s; }",
    "map homes { type ipv4_addr : verdict; }",
    "set balanced { type ipv4_addr; }",
    "counter strangers { }",
    "counter spoofed { }",
    "counter crossed { }",
    "counter no_endpoints { }",
    "counter untranslated { }",
];

/// Declarations that a table of the same version may lack. Adding them keeps session affinity across an upgrade.
pub const ADDED_SETS: &[&str] = &[
    "set dns_alive { type ipv4_addr; flags dynamic, timeout; size 8; }",
    "set preferred { type ipv4_addr; flags dynamic, timeout; size 8; gc-interval 1m; }",
    "counter unpublished { }",
    "counter clear_text { }",
    "counter exposed { }",
    "map vip_endpoints { type mark . ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service; }",
    "map port_endpoints { type mark . inet_proto . inet_service : ipv4_addr . inet_service; }",
];

/// How long after its last heartbeat the local DNS server still gets queries.
const DNS_ALIVE_MS: u128 = 3 * crate::dns::HEARTBEAT.as_millis();

/// All chains that do not depend on numbers of endpoints. Chains come after those that they jump to.
pub fn chains(desired: &Desired, host: HostTraits) -> Vec<Chain> {
    let local_dns = desired.dns.map(|dns| dns.local);
    // Matches where a socket listens.
    let socket_match = if host.has_socket_match { "socket transparent 0 " } else { "" };

    // Without a fallback node, ignore the heartbeat: a slow DNS server is better than none.
    let has_fallback = desired.peers.iter().any(|peer| peer.serves_dns);
    let heartbeat_match = if has_fallback { "ip daddr @dns_alive " } else { "" };
    let local_server_verdict = match dns_port::moved_port(desired) {
        Some(_) => format!("{heartbeat_match}jump {}", dns_port::LISTENING_CHAIN),
        None => format!("{heartbeat_match}{socket_match}notrack"),
    };

    let fixed_chains = [
        regular_chain("outsider", outsider(&desired.allowed_sources)),
        regular_chain("refuse", refuse()),
        regular_chain("unserved", unserved()),
        regular_chain("services", services(desired)),
        base_chain(
            "guard",
            "type filter hook prerouting priority raw; policy accept;",
            [
                overlay_shortcut(desired, "notrack accept")
                    .into_iter()
                    .filter(|_| !host.tracks_overlay)
                    .collect(),
                guard(desired),
                untracked_overlay_rules(desired, host, "saddr", "daddr"),
                untracked_dns_rules(local_dns, &local_server_verdict),
            ]
            .concat(),
        ),
        base_chain(
            "enter",
            "type filter hook prerouting priority dstnat - 1; policy accept;",
            enter(desired),
        ),
        base_chain(
            "guard_out",
            "type filter hook output priority raw; policy accept;",
            [
                heartbeat(desired),
                Vec::from_iter(preference::renewal(desired)),
                untracked_overlay_rules(desired, host, "daddr", "saddr"),
                untracked_dns_rules(local_dns, &format!("{heartbeat_match}notrack")),
            ]
            .concat(),
        ),
        base_chain(
            "translate",
            "type nat hook prerouting priority dstnat; policy accept;",
            translate(desired),
        ),
        base_chain("translate_out", "type nat hook output priority -100; policy accept;", jump_services()),
        base_chain(
            "arrive",
            "type filter hook input priority filter; policy accept;",
            arrive(desired, local_dns),
        ),
        base_chain("pass", "type filter hook forward priority filter; policy accept;", pass(desired)),
        base_chain(
            "leave",
            "type filter hook output priority filter; policy accept;",
            leave(desired, local_dns),
        ),
        base_chain("source", "type nat hook postrouting priority srcnat; policy accept;", source(desired)),
    ];

    let fixed_chains = fixed_chains
        .into_iter()
        .chain(forgery::chains(desired))
        .chain(tunnels::chains(desired))
        .chain(private_ports::chains(desired));
    let overlays = desired.networks.iter().map(|network| from_overlay(desired, network));
    let confined = internal_ranges(desired).next().map(|_| regular_chain("confined", confined()));

    let unheard = regular_chain("unheard", vec![format!("{socket_match}return"), "drop".into()]);

    platform::foreign_chain(desired)
        .into_iter()
        .chain(overlays)
        .chain(isolation_chains(desired))
        .chain(confined)
        .chain([unheard])
        .chain(dns_port::chains(desired, socket_match))
        .chain(stable_addresses::chains(desired))
        .chain(holds::chains(desired))
        .chain(fixed_chains)
        .collect()
}

/// An anonymous set or map.
fn set_literal(items: impl IntoIterator<Item = impl ToString>) -> String {
    format!("{{ {} }}", items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", "))
}

/// The address at which the other nodes reach this one.
fn own_address(desired: &Desired) -> Option<Ipv4Addr> {
    match desired.node.underlay {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

fn cidr_set(networks: &[Network]) -> String {
    set_literal(networks.iter().map(|network| network.cidr))
}

/// Isolates the networks from each other. A packet traverses the same few rules regardless of the number of
/// networks.
fn isolation_chains(desired: &Desired) -> Vec<Chain> {
    let networks = desired.networks.as_slice();
    let [default_network, _, ..] = networks else { return Vec::new() };
    let all_ranges = cidr_set(networks);

    // Published ports are open to all networks, and a Service's address is translated only for its own.
    let mut crossing = platform::crossing(desired);
    crossing.push("ct status dnat return".into());
    crossing.push(format!("ip daddr {all_ranges} counter name crossed drop"));

    // Accepting the packet skips translation, so it is later rejected like one to an unassigned address.
    let mut guest = Vec::from_iter(platform::guest(desired));
    guest.push(format!("ip saddr {all_ranges} counter name crossed accept"));

    let mut chains = vec![
        regular_chain("crossing", crossing),
        regular_chain("guest", guest),
        regular_chain(
            "admit",
            vec![
                "ip daddr vmap @homes".into(),
                format!("goto {}", home_chain_name(Some(default_network.id))),
            ],
        ),
        regular_chain(&home_chain_name(None), Vec::new()),
    ];

    for Network { id, cidr, .. } in networks {
        chains.push(regular_chain(
            &format!("apart_{}", id.0),
            vec![format!("ip daddr != {cidr} goto crossing")],
        ));
        chains
            .push(regular_chain(&home_chain_name(Some(*id)), vec![format!("ip saddr != {cidr} goto guest")]));
    }

    chains
}

/// The node's own connections bypass this chain, so it can reach the Services of all networks.
fn translate(desired: &Desired) -> Vec<String> {
    let admit = (desired.networks.len() > 1).then(|| format!("ip daddr {} jump admit", desired.service_cidr));
    admit.into_iter().chain(jump_services()).chain(stable_addresses::jumps(desired)).collect()
}

/// The chain that randomly selects one of `count` slots.
pub fn random_slot_chain(count: u16) -> Chain {
    let rule = if count == 1 {
        format!("goto {}", slot_chain_name(0))
    } else {
        let arms: Vec<String> =
            (0..count).map(|slot| format!("{slot} : goto {}", slot_chain_name(slot))).collect();
        format!("numgen random mod {count} vmap {{ {} }}", arms.join(", "))
    };

    regular_chain(&draw_chain_name(count), vec![rule])
}

/// The chain that translates a connection to the endpoint in this slot of its frontend.
pub fn slot_translation_chain(slot: u16) -> Chain {
    regular_chain(&slot_chain_name(slot), slot_translations(slot))
}

fn slot_translations(slot: u16) -> Vec<String> {
    // A key cannot hold a constant, but a masked field can be one. The packet's mark is neither used nor changed.
    // nft lists it without the parentheses, and can then parse it only as the first field.
    let slot = format!("(meta mark & 0x0 | {:#x})", u32::from(slot) << SLOT_SHIFT);

    vec![
        format!("dnat ip to {slot} . ip daddr . meta l4proto . th dport map @vip_endpoints"),
        format!("ip daddr @node_addresses dnat ip to {slot} . meta l4proto . th dport map @port_endpoints"),
    ]
}

fn regular_chain(name: &str, rules: Vec<String>) -> Chain {
    Chain { name: name.to_owned(), hook: None, rules }
}

fn base_chain(name: &str, hook: &'static str, rules: Vec<String>) -> Chain {
    Chain { name: name.to_owned(), hook: Some(hook), rules }
}

fn refuse() -> Vec<String> {
    vec!["meta l4proto tcp reject with tcp reset".to_owned(), "reject with icmpx port-unreachable".to_owned()]
}

fn unserved() -> Vec<String> {
    vec![
        "ip daddr . meta l4proto . th dport @vip_empty counter name no_endpoints goto refuse".to_owned(),
        "counter name untranslated".to_owned(),
        "goto refuse".to_owned(),
    ]
}

/// Only the first packet of a connection reaches this chain. The kernel applies the same translation to the
/// rest.
fn services(desired: &Desired) -> Vec<String> {
    let dns = desired
        .dns
        .map(|dns| format!("ip daddr {} th dport 53 jump stand_in", set_literal([dns.local, dns.fallback])));

    let rules = [
        "ip daddr @balanced jump ranges",
        "ip daddr . meta l4proto . th dport vmap @vip_sticky",
        "ip daddr . meta l4proto . th dport vmap @vip_draw",
        // `arrive` then refuses the connection. The node's own packets have no input interface, and do not match.
        r#"meta iiftype != loopback iifname != "skp*" ip daddr @node_addresses meta l4proto . th dport @port_empty accept"#,
        "ip daddr @node_addresses meta l4proto . th dport vmap @port_sticky",
        "ip daddr @node_addresses meta l4proto . th dport vmap @port_draw",
    ];

    dns.into_iter().chain(preference::translation(desired)).chain(rules.map(String::from)).collect()
}

/// A connection that `services` leaves untranslated goes to the first slot of its frontend, if there is one.
///
/// A transaction is not atomic for a packet that is traversing the table: the packet keeps the old rules, but sees
/// the new elements. These may lead it to a new chain, which is empty for it, or its slot may be gone. It then returns
/// to the base chain.
fn jump_services() -> Vec<String> {
    let mut rules = vec![holds::JUMP.to_owned(), "meta l4proto { tcp, udp } jump services".to_owned()];
    rules.extend(slot_translations(0));

    rules
}

/// Ends a chain early for a peer's VXLAN packet, which none of its other rules would match. Without tunnel offload, one
/// write of a pod arrives as dozens of these.
fn overlay_shortcut(desired: &Desired, verdict: &str) -> Option<String> {
    let address = unambiguous_address(desired)?;
    let port = desired.vxlan_port;

    Some(format!(r#"udp dport {port} ip daddr {address} ip saddr @peers iifname != "sk*" {verdict}"#))
}

/// The node's own address, unless it lies in a range that has rules of its own.
fn unambiguous_address(desired: &Desired) -> Option<Ipv4Addr> {
    let mut ranges = desired.networks.iter().map(|network| network.cidr).chain([desired.service_cidr]);
    own_address(desired)
        .filter(|address| !address.is_loopback() && !ranges.any(|range| range.contains(*address)))
}

/// Drops spoofed sources before connection tracking sees them.
fn guard(desired: &Desired) -> Vec<String> {
    let mut rules = vec![
        r#"iifname "skp*" meta nfproto ipv6 drop"#.to_owned(),
        r#"iifname "skp*" iifname . ip saddr != @pod_sources counter name spoofed drop"#.to_owned(),
        // Pods must not reach listeners on localhost, although their interfaces carry replies to it.
        r#"iifname "skp*" ip daddr 127.0.0.0/8 counter name spoofed drop"#.to_owned(),
    ];

    if !desired.networks.is_empty() {
        let arm = |network: &Network| format!(r#""{0}" : jump from_{0}"#, LinkName::of_overlay(network.id.0));
        rules.push(format!("iifname vmap {}", set_literal(desired.networks.iter().map(arm))));
        rules.push(format!(
            r#"iifname != "skx*" iifname != "skp*" iifname != "lo" ip saddr {} counter name spoofed drop"#,
            cidr_set(&desired.networks)
        ));
    }

    rules
}

/// Closes pod, Service and loopback addresses to other machines. It runs before DNAT, where published ports still
/// have a node's or load balancer's address. Other nodes arrive through the overlay.
fn enter(desired: &Desired) -> Vec<String> {
    let internal_links = ["skp*", "skx*", "lo"].map(|link| format!(r#"iifname "{link}" accept"#));
    let pod_ranges = (!desired.networks.is_empty()).then(|| cidr_set(&desired.networks));
    let closed_ranges =
        pod_ranges.into_iter().chain([desired.service_cidr.to_string(), "127.0.0.0/8".into()]);

    let shortcut = unambiguous_address(desired).map(|address| format!("ip daddr {address} accept"));
    shortcut
        .into_iter()
        .chain(internal_links)
        .chain(closed_ranges.map(|range| format!("ip daddr {range} goto outsider")))
        .collect()
}

fn outsider(allowed: &[Ipv4Net]) -> Vec<String> {
    let allowed = allowed.iter().map(|range| format!("ip saddr {range} accept"));
    allowed.chain(["ct direction reply accept".into(), "counter name unpublished drop".into()]).collect()
}

/// Records the datagrams that a running DNS server sends to itself. A frozen agent keeps its socket but sends none.
fn heartbeat(desired: &Desired) -> Vec<String> {
    let port = desired.services.dns_port();
    Vec::from_iter(desired.dns.map(|dns| {
        let address = dns.local;
        format!(
            "ip saddr {address} ip daddr {address} udp sport 53 udp dport {port} update @dns_alive {{ ip daddr timeout {DNS_ALIVE_MS}ms }} drop"
        )
    }))
}

fn internal_ranges(desired: &Desired) -> impl Iterator<Item = Ipv4Net> {
    desired.networks.iter().filter(|network| network.options.is_internal).map(|network| network.cidr)
}

/// Only replies leave an internal network, such as those to the clients of a NodePort.
fn confined() -> Vec<String> {
    vec!["ct direction reply return".into(), "counter name crossed reject with icmpx no-route".into()]
}

fn from_overlay(desired: &Desired, network: &Network) -> Chain {
    let is_remote = |(address, node): &(&Ipv4Addr, &NodeName)| {
        network.block.contains(**address) && **node != desired.node.name
    };
    let remote_addresses: Vec<_> =
        network.options.fixed.iter().filter(is_remote).map(|(address, _)| address).collect();
    let exception = if remote_addresses.is_empty() {
        String::new()
    } else {
        format!(" ip saddr != {}", set_literal(remote_addresses))
    };

    let rules = [
        format!("ip saddr != {} {}", network.cidr, platform::foreign_verdict(desired)),
        format!("ip saddr {}{exception} counter name spoofed drop", network.block),
        "ip daddr 127.0.0.0/8 counter name spoofed drop".into(),
    ];
    regular_chain(&format!("from_{}", LinkName::of_overlay(network.id.0)), rules.into())
}

/// Exempts the outer packets of the overlay from tracking, in the direction that the two address fields give.
fn untracked_overlay_rules(
    desired: &Desired,
    host: HostTraits,
    peer_field: &str,
    own_field: &str,
) -> Vec<String> {
    let Some(address) = own_address(desired) else { return Vec::new() };
    if host.tracks_overlay {
        return Vec::new();
    }

    let port = desired.vxlan_port;
    let mut rules = vec![format!("udp dport {port} ip {own_field} {address} ip {peer_field} @peers notrack")];
    if !desired.encryption.tunnels.is_empty() {
        rules.push(format!("udp dport {port} ip daddr {TUNNEL_RANGE} notrack"));
    }

    rules
}

/// Queries to the local DNS address are not tracked. While the server is down they are, and so go to a fallback server.
fn untracked_dns_rules(local_dns: Option<Ipv4Addr>, query_verdict: &str) -> Vec<String> {
    let Some(address) = local_dns else { return Vec::new() };
    vec![
        format!("ip daddr {address} meta l4proto {{ tcp, udp }} th dport 53 {query_verdict}"),
        format!("ip saddr {address} meta l4proto {{ tcp, udp }} th sport 53 notrack"),
    ]
}

fn arrive(desired: &Desired, local_dns: Option<Ipv4Addr>) -> Vec<String> {
    let port = desired.vxlan_port;
    let mut rules = Vec::from_iter(overlay_shortcut(desired, "accept"));
    rules.extend([
        format!(
            "udp dport {port} ip saddr != @peers{} counter name strangers drop",
            tunnels::not_from_tunnel(desired)
        ),
        format!("udp dport {port} meta nfproto ipv6 counter name strangers drop"),
    ]);

    rules.extend(isolation_jump(&desired.networks));
    rules.push(unserved_jump(desired.service_cidr, local_dns));
    rules.extend(policy::jump(desired, r#"iifname "skp*" "#));

    if local_dns.is_some() && !desired.networks.is_empty() && dns_port::moved_port(desired).is_none() {
        // A resolver retries after a timeout, but gives up after a rejection.
        rules.push(format!("udp dport 53 ip daddr {} jump unheard", cidr_set(&desired.networks)));
    }

    // Programs on the host must not be reachable at a Service's address.
    rules.push("ip daddr @balanced meta l4proto { tcp, udp } ct state new goto refuse".to_owned());

    // A client retries after a timeout. By then the proxy is back, or the address has moved.
    rules.push("meta l4proto tcp ct state new ct original ip daddr @balanced jump unheard".to_owned());
    rules.extend(preference::retry_if_unheard(desired));
    rules.push(
        "ip daddr @node_addresses meta l4proto . th dport @port_empty counter name no_endpoints goto refuse"
            .to_owned(),
    );

    rules
}

fn pass(desired: &Desired) -> Vec<String> {
    let port = desired.vxlan_port;
    // Once masqueraded to this node's address, a pod's VXLAN packets would be trusted by the peer as the
    // node's.
    let mut rules =
        vec![format!(r#"iifname "skp*" ip daddr @peers udp dport {port} counter name spoofed drop"#)];

    rules.extend(isolation_jump(&desired.networks));
    rules.push(unserved_jump(desired.service_cidr, None));
    rules.extend(
        internal_ranges(desired).map(|cidr| format!("ip saddr {cidr} ip daddr != {cidr} jump confined")),
    );
    rules.extend(policy::jump(desired, ""));

    rules
}

fn leave(desired: &Desired, local_dns: Option<Ipv4Addr>) -> Vec<String> {
    // A node can reach its own pods, for probes. Its proxy is subject to policies, like those of other nodes.
    let proxy = policy::jump(desired, &format!("ip ttl {} ", api::ingress::PROXY_TTL));
    let mut rules = vec![unserved_jump(desired.service_cidr, local_dns)];
    rules.extend(proxy);

    let secluded_pods = desired.services.secluded_pods();
    if !secluded_pods.is_empty() {
        rules.extend(policy::jump(desired, &format!("ip daddr {} ", set_literal(secluded_pods))));
    }

    rules
}

fn unserved_jump(cidr: Ipv4Net, local_dns: Option<Ipv4Addr>) -> String {
    match local_dns {
        Some(address) => format!("ip daddr {cidr} ip daddr != {address} jump unserved"),
        None => format!("ip daddr {cidr} jump unserved"),
    }
}

fn isolation_jump(networks: &[Network]) -> Option<String> {
    let arms = networks.iter().map(|network| format!("{} : jump apart_{}", network.cidr, network.id.0));
    (networks.len() > 1).then(|| format!("ip saddr vmap {}", set_literal(arms)))
}

/// Source NAT for the first packet of a connection: a pod to itself, the node into the overlay, and pods to
/// the outside.
fn source(desired: &Desired) -> Vec<String> {
    let mut rules = vec!["snat ip to ip saddr . ip daddr map @hairpin".to_owned()];
    if desired.networks.is_empty() {
        return rules;
    }

    rules.extend(platform::source(desired));

    let cidrs = cidr_set(&desired.networks);
    let own_addresses =
        set_literal(own_address(desired).into_iter().chain([Ipv4Addr::LOCALHOST]).collect::<BTreeSet<_>>());

    // Replies return through the node that was addressed, even if another node serves. (A match on the ports
    // of all protocols cannot be read back.)
    for protocol in ["tcp", "udp"] {
        rules.push(format!(
            "ct status dnat ct original ip daddr @node_addresses meta l4proto {protocol} ct original proto-dst {NODE_PORTS} ip saddr != {own_addresses} ip daddr != {cidrs} masquerade"
        ));
    }

    rules.push(format!(
        r#"ct status dnat ct original ip daddr @balanced ip daddr != {cidrs} oifname != "lo" masquerade"#
    ));

    for Network { id, cidr, overlay, .. } in &desired.networks {
        let link = LinkName::of_overlay(id.0);
        rules.push(format!(r#"oifname "{link}" ip saddr != {cidr} snat ip to {overlay}"#));
        rules.push(format!(r#"oifname "skp*" ip saddr 127.0.0.0/8 ip daddr {cidr} snat ip to {overlay}"#));
    }

    let leaves_cluster = r#"oifname != "skp*" oifname != "skx*" oifname != "lo""#;
    rules.push(format!("ip saddr {cidrs} ip daddr != {cidrs} {leaves_cluster} masquerade"));

    // A VPN that starts can divert a first packet. If that were tracked, its retries would enter the overlay
    // without source NAT, and the peer would drop them as spoofed.
    rules.push(format!("ip daddr {cidrs} {leaves_cluster} drop"));

    rules
}
