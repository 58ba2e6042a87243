//! The nftables scripts of an isolation. Traffic within the node keeps flowing, as in a real network failure.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};

use super::{Isolation, TABLE};
use crate::desired::Protocol;
use crate::observed::Frontend;
use crate::table::Element;

const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// What the fabric's table publishes. Other ports in the NodePort range belong to other programs.
#[derive(Default)]
pub struct Published {
    node_addresses: BTreeSet<Ipv4Addr>,
    /// NodePorts and host ports.
    ports: BTreeSet<(Protocol, u16)>,
    balancers: BTreeSet<Ipv4Addr>,
}

impl Published {
    pub fn from_elements(elements: &BTreeSet<Element>, nodes: &[SocketAddrV4]) -> Published {
        let mut published = Published::default();
        for element in elements {
            match *element {
                Element::NodeAddress(address) => {
                    published.node_addresses.insert(address);
                }
                // SSH must survive an address pool that overlaps the nodes' addresses.
                Element::LoadBalancer(address) if nodes.iter().all(|node| *node.ip() != address) => {
                    published.balancers.insert(address);
                }
                Element::EndpointCount(Frontend::NodePort { protocol, port }, _)
                | Element::Empty(Frontend::NodePort { protocol, port }) => {
                    published.ports.insert((protocol, port));
                }
                _ => {}
            }
        }

        published
    }
}

fn comma_separated(items: impl IntoIterator<Item = impl ToString>) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(", ")
}

fn set_declaration(name: &str, declaration: &str, elements: String) -> String {
    if elements.is_empty() {
        format!("set {name} {{ {declaration}; }}")
    } else {
        format!("set {name} {{ {declaration}; elements = {{ {elements} }}; }}")
    }
}

fn replace_table_script(family: &str, items: &[String]) -> String {
    let table = format!("table {family} {TABLE}");
    format!("add {table}\ndelete {table}\n{table} {{\n{}\n}}\n", items.join("\n"))
}

/// Stops the kernel from claiming load balancer addresses. `None` if there are none.
pub fn arp_script(isolation: &Isolation, published: &Published) -> Option<String> {
    let end_ms = (isolation.delay + isolation.duration).as_millis();
    let addresses =
        comma_separated(published.balancers.iter().map(|address| format!("{address} timeout {end_ms}ms")));
    let chain = "chain output { type filter hook output priority 0; arp saddr ip @silenced drop; }".into();
    (!addresses.is_empty()).then(|| {
        replace_table_script(
            "arp",
            &[set_declaration("silenced", "type ipv4_addr; flags timeout", addresses), chain],
        )
    })
}

pub fn inet_script(isolation: &Isolation, published: &Published) -> String {
    let timer = |name, time: std::time::Duration| {
        // A timeout of zero would never expire.
        let elements =
            ["ipv4", "ipv6"].map(|family| format!("{family} timeout {}ms", time.as_millis().max(1)));
        set_declaration(name, "type nf_proto; flags timeout", comma_separated(elements))
    };

    let apis = isolation.nodes.iter().map(|node| format!("{} . {}", node.ip(), node.port()));
    let mut items = vec![
        timer("pending", isolation.delay),
        timer("running", isolation.delay + isolation.duration),
        set_declaration("stopped", "type nf_proto; flags dynamic; size 2", String::new()),
        set_declaration("apis", "type ipv4_addr . inet_service", comma_separated(apis)),
        set_declaration("balancers", "type ipv4_addr", comma_separated(&published.balancers)),
        set_declaration("node_addresses", "type ipv4_addr", comma_separated(&published.node_addresses)),
    ];

    for protocol in PROTOCOLS {
        let ports = published
            .ports
            .iter()
            .filter(|(port_protocol, _)| *port_protocol == protocol)
            .map(|(_, port)| port);
        items.push(set_declaration(
            &format!("{}_ports", protocol.name()),
            "type inet_service",
            comma_separated(ports),
        ));
    }

    // Before address translation, and before the fabric's rules that would answer with a rejection.
    for (hook, priority, rules) in [
        ("prerouting", -150, prerouting()),
        ("input", -10, input(isolation)),
        ("forward", -10, forward()),
        ("output", -10, output(isolation)),
        // The output hook does not see the interface that address translation has chosen.
        ("postrouting", -10, vec![r#"oifname "skx*" drop"#.into()]),
    ] {
        let stop = if hook == "prerouting" { stop_rule(isolation) } else { String::new() };
        items.push(format!("chain drop_{hook} {{\n{}\n}}", rules.join("\n")));
        items.push(format!(
            "chain {hook} {{\ntype filter hook {hook} priority {priority}; policy accept;\n{stop}\n\
             meta nfproto @running meta nfproto != @pending meta nfproto != @stopped jump drop_{hook}\n}}"
        ));
    }

    replace_table_script("inet", &items)
}

/// The payload follows the 64 bits of the UDP header.
fn stop_rule(isolation: &Isolation) -> String {
    let words = isolation.stop_token.as_chunks().0.iter().zip((64..).step_by(32));
    let matches: String =
        words.map(|(word, offset)| format!("@th,{offset},32 {:#x} ", u32::from_be_bytes(*word))).collect();
    format!("udp dport {} {matches}add @stopped {{ meta nfproto }}", isolation.mesh_port)
}

fn accept_local_traffic(interface: &str) -> Vec<String> {
    ["lo", "skp*"].map(|name| format!(r#"{interface} "{name}" accept"#)).into()
}

fn prerouting() -> Vec<String> {
    let mut rules = accept_local_traffic("iifname");
    rules.extend([r#"iifname "skx*" drop"#.into(), "ip daddr @balancers drop".into()]);

    // An established connection that was not translated belongs to a program on the host.
    rules.extend(PROTOCOLS.map(Protocol::name).map(|protocol| {
        format!("ct state new ip daddr @node_addresses {protocol} dport @{protocol}_ports drop")
    }));

    rules
}

fn input(isolation: &Isolation) -> Vec<String> {
    [accept_local_traffic("iifname"), drop_socket_traffic(isolation, "daddr", "dport")].concat()
}

fn forward() -> Vec<String> {
    let mut rules: Vec<String> = [
        r#"iifname "skp*" oifname "skp*" accept"#,
        r#"iifname "skp*" drop"#,
        r#"oifname "skp*" drop"#,
        // The remaining rules are for endpoints that are not in the pod network.
        "ct status dnat ct original ip daddr @balancers drop",
    ]
    .map(String::from)
    .into();

    rules.extend(PROTOCOLS.map(Protocol::name).map(|protocol| {
        format!(
            "ct status dnat ct original ip daddr @node_addresses meta l4proto {protocol} ct original proto-dst @{protocol}_ports drop"
        )
    }));

    rules
}

fn output(isolation: &Isolation) -> Vec<String> {
    let apis = vec!["ip daddr . tcp dport @apis drop".into()];
    [accept_local_traffic("oifname"), apis, drop_socket_traffic(isolation, "saddr", "sport")].concat()
}

/// Drops the packets of the mesh and the listeners. `address` and `port` name this node's end.
fn drop_socket_traffic(isolation: &Isolation, address: &str, port: &str) -> Vec<String> {
    let mesh = (Protocol::Udp, SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), isolation.mesh_port));
    let rules = isolation.listeners.iter().chain([&mesh]).map(|(protocol, socket)| {
        let address_match = match socket.ip().to_canonical() {
            IpAddr::V4(ip) if ip.is_unspecified() => "meta nfproto ipv4 ".into(),
            IpAddr::V4(ip) => format!("ip {address} {ip} "),
            // Such a socket usually accepts IPv4 too.
            IpAddr::V6(ip) if ip.is_unspecified() => String::new(),
            IpAddr::V6(ip) => format!("ip6 {address} {ip} "),
        };

        format!("{address_match}{} {port} {} drop", protocol.name(), socket.port())
    });

    rules.collect::<BTreeSet<_>>().into_iter().collect()
}
