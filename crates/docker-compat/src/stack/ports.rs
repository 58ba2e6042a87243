//! Translates `ports`. As in Swarm, a port is published on all nodes, unless it has `mode: host` or an address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use api::Object;
use api::network::{ANY_NODE_PORT, NETWORK, NODE_PORTS};
use bollard_stubs::models::{PortBinding, PortMap};
use serde_json::{Value, json};

use super::keys::Keys;
use super::survival::Tie;
use super::{Draft, Service};

#[derive(Default)]
pub(super) struct Ports {
    pub on_host: PortMap,
    /// The ports of a Service.
    pub on_all_nodes: Vec<Value>,
}

fn take_published(keys: &mut Keys) -> Result<Option<u16>, String> {
    let Some(text) = keys.take_text("published").filter(|text| text != "0") else { return Ok(None) };
    let range = crate::ports::range(&text).ok_or(format!("invalid published port {text:?}"))?;

    let first = *range.start();
    if first != *range.end() {
        keys.warn_unsupported("published", &format!("of the range {text}, only port {first} is used"));
    }

    Ok(Some(first))
}

pub(super) fn translate(draft: &mut Draft<'_>) -> Result<Ports, String> {
    // Every port is open within a network.
    draft.keys.take("expose");

    let mut ports = Ports::default();
    let mut networks = draft.keys.peek("networks").as_object().into_iter().flat_map(|all| all.keys());
    if !networks.any(|key| draft.resources.networks.get(key).is_some_and(|network| !network.is_internal)) {
        if !draft.keys.take("ports").is_null() {
            draft
                .keys
                .warn_unsupported("ports", "the service has no network of its own that is not internal");
        }
        return Ok(ports);
    }

    for mut keys in draft.keys.take_items("ports") {
        let target: u16 = keys.take_parsed("target")?.ok_or("a port has no target")?;
        let protocol = keys.take_text("protocol").unwrap_or_else(|| "tcp".into());
        let published = take_published(&mut keys)?;
        let address =
            keys.take_text("host_ip").filter(|address| !["0.0.0.0", "::"].contains(&address.as_str()));

        // These only describe the port.
        for key in ["name", "app_protocol"] {
            keys.take(key);
        }

        if keys.take("mode") == "host" || address.is_some() {
            let published = published
                .ok_or(format!("port {target} is published on one node: give it a published port"))?;
            if let Some(address) = &address {
                note_address(draft, address, published);
            }

            let binding = PortBinding { host_ip: address, host_port: Some(published.to_string()) };
            let bindings = ports.on_host.entry(format!("{target}/{protocol}")).or_default();
            bindings.get_or_insert_default().push(binding);
            continue;
        }

        let number = published.unwrap_or(target);
        let name = format!("{protocol}-{number}");
        let mut port =
            json!({"name": name, "protocol": protocol.to_uppercase(), "port": number, "targetPort": target});
        if let Some(number) = published {
            port["nodePort"] = json!(number);
        }

        // A file may list a port for IPv4 and for IPv6.
        if !ports.on_all_nodes.contains(&port) {
            ports.on_all_nodes.push(port);
        }
    }

    Ok(ports)
}

fn note_address(draft: &mut Draft<'_>, address: &str, port: u16) {
    let is_loopback = address.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    if is_loopback && draft.context.replicates_mounts {
        draft.warn(&format!("port {port} is open only on {address} of the node that currently runs it"));
    }

    let tie = if is_loopback { Tie::LoopbackPort } else { Tie::PortAddress };
    if !draft.ties.contains(&tie) {
        draft.ties.push(tie);
    }
}

pub(super) fn service(draft: &Draft<'_>, ports: Vec<Value>, workload: &Object) -> Option<Object> {
    let network = workload.0["spec"]["template"]["metadata"]["annotations"][NETWORK].as_str()?;
    let needs_any_node_port =
        ports.iter().filter_map(|port| port["nodePort"].as_i64()).any(|port| !NODE_PORTS.contains(&port));
    let mut service = Object(json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": workload.name(), "labels": draft.labels(), "annotations": {NETWORK: network}},
        "spec": {"type": "NodePort", "selector": draft.labels(), "ports": ports},
    }));

    if needs_any_node_port {
        service.set_annotation(ANY_NODE_PORT, "true");
    }

    (!ports.is_empty()).then_some(service)
}

/// A node that forwards a connection to another node replaces its source with its own address in the pod's network.
pub(super) fn warn_about_sources(services: &[Service], project: &Keys) {
    let published = services.iter().filter(|service| service.published.is_some());
    let names: Vec<&str> = published.map(|service| service.name.as_str()).collect();

    if !names.is_empty() {
        project.warn(format!(
            "outside clients of {} can appear to come from the stack's own subnet: if a server trusts that subnet or needs their addresses, publish its port with 'mode: host'",
            names.join(", ")
        ));
    }
}

pub(super) fn check_unique(services: &[Service]) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    for service in services {
        let ports = service.published.iter().flat_map(|published| published.list("/spec/ports"));
        for port in ports {
            let Some(number) = port["nodePort"].as_i64() else { continue };
            let (other, protocol) = *owners.entry(number).or_insert((&service.name, &port["protocol"]));
            if *other == service.name {
                continue;
            }

            let remedy = if *protocol == port["protocol"] {
                "change one"
            } else {
                "a port on all nodes belongs to one service, for both TCP and UDP. Change one, publish one with 'mode: host', or give one 'network_mode: service:NAME' and move its ports to the other"
            };
            return Err(format!(
                "the services {other} and {} both publish port {number}: {remedy}",
                service.name
            ));
        }
    }

    Ok(())
}
