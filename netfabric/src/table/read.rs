//! Parses skein's table from the output of `nft -j list table`. Unrecognized content becomes a rule or
//! version that no plan matches, so the table is recreated. Fields added by newer nft versions must not cause
//! an error.

use std::net::Ipv4Addr;

use serde_json::Value;

use super::layout::{holds, preference};
use super::{Element, RuleId, SLOT_MASK, SLOT_SHIFT, TABLE_NAME, VERSION_PREFIX};
use crate::desired::{Endpoint, NetworkId, Protocol};
use crate::net::LinkName;
use crate::observed::{Frontend, Table};

/// The marker for table content that cannot be parsed.
const UNREADABLE: &str = "unreadable";
/// The slot maps of 0.3.0 and earlier, whose keys end with the slot.
const RETIRED_MAPS: [&str; 2] = ["vip_slots", "port_slots"];

/// The items of an nft JSON listing, or `None` if the text is not one.
pub fn items(json: &str) -> Option<Vec<Value>> {
    let mut document: Value = serde_json::from_str(json).ok()?;
    match document.get_mut("nftables").map(Value::take) {
        Some(Value::Array(items)) => Some(items),
        _ => None,
    }
}

/// Extracts skein's table from the items of a listing.
pub fn parse(items: &[Value]) -> Option<Table> {
    let mut table = Table::default();
    let mut is_present = false;
    for item in items {
        let Some((kind, body)) = item.as_object().and_then(|object| object.iter().next()) else { continue };
        let table_field = if kind == "table" { "name" } else { "table" };
        if string_field(body, "family") != Some("inet") || string_field(body, table_field) != Some(TABLE_NAME)
        {
            continue;
        }

        is_present = true;
        match kind.as_str() {
            "chain" => read_chain(&mut table, string_field(body, "name").unwrap_or_default()),
            "rule" => read_rule(&mut table, body),
            "set" | "map" => read_elements(&mut table, body),
            _ => {}
        }
    }

    is_present.then_some(table)
}

fn string_field<'a>(body: &'a Value, field: &str) -> Option<&'a str> {
    body.get(field)?.as_str()
}

fn read_chain(table: &mut Table, name: &str) {
    if !name.starts_with(VERSION_PREFIX) {
        table.chains.entry(name.to_owned()).or_default();
    } else if table.version != UNREADABLE {
        name.clone_into(&mut table.version);
    }
}

fn read_rule(table: &mut Table, body: &Value) {
    let chain = string_field(body, "chain").unwrap_or_default().to_owned();
    let id = string_field(body, "comment").unwrap_or(UNREADABLE).to_owned();
    table.chains.entry(chain).or_default().push(RuleId(id));
}

fn read_elements(table: &mut Table, body: &Value) {
    let set = string_field(body, "name").unwrap_or_default();
    // These sets are filled by packets, not by plans.
    if matches!(set, "clients" | "dns_alive" | preference::SET) {
        return;
    }

    let mut elements = body["elem"].as_array().into_iter().flatten();
    if holds::SETS.iter().any(|(name, _)| *name == set) {
        table.has_unknown_holds |= elements.next().is_some();
        return;
    }

    if RETIRED_MAPS.contains(&set) {
        let slots = elements.filter_map(|element| read_element(set, element));
        table.retired_maps.insert(set.to_owned(), slots.collect());
        return;
    }

    for element in elements {
        match read_element(set, element) {
            Some(element) => {
                table.elements.insert(element);
            }
            None => UNREADABLE.clone_into(&mut table.version),
        }
    }
}

fn read_element(set: &str, element: &Value) -> Option<Element> {
    // Map elements are key-value pairs. In a verdict map, the value is a verdict object.
    let (key, value) = match element.as_array().map(Vec::as_slice) {
        Some([key, value]) => (key, Some(value)),
        _ => (element, None),
    };
    let parts = concat_parts(key);

    Some(match set {
        "peers" => Element::Peer(address(parts.first()?)?),
        "node_addresses" => Element::NodeAddress(address(parts.first()?)?),
        "pod_sources" => {
            Element::PodSource(LinkName::foreign(parts.first()?.as_str()?), address(parts.get(1)?)?)
        }
        "hairpin" => Element::Hairpin(address(parts.first()?)?, address(value?)?),
        "vip_draw" | "port_draw" => Element::EndpointCount(frontend(&parts)?, endpoint_count(value?)?),
        "vip_empty" | "port_empty" => Element::Empty(frontend(&parts)?),
        "vip_sticky" | "port_sticky" => Element::Sticky(frontend(&parts)?),
        "balanced" => Element::LoadBalancer(address(parts.first()?)?),
        "private_ports" => Element::PrivatePort(port(parts.first()?)?),
        "private_peers" => Element::PrivatePeer(address(parts.first()?)?, port(parts.get(1)?)?),
        "homes" => {
            let home = value?["goto"]["target"].as_str()?.strip_prefix("home_")?;
            Element::ServiceNetwork(address(parts.first()?)?, home.parse().ok().map(NetworkId))
        }
        "vip_endpoints" | "port_endpoints" => {
            let (mark, frontend_parts) = parts.split_first()?;
            Element::Slot(frontend(frontend_parts)?, slot(mark)?, endpoint(value?)?)
        }
        _ if RETIRED_MAPS.contains(&set) => {
            let (mark, frontend_parts) = parts.split_last()?;
            Element::Slot(frontend(frontend_parts)?, slot(mark)?, endpoint(value?)?)
        }
        _ => return None,
    })
}

fn concat_parts(key: &Value) -> Vec<Value> {
    match key.get("concat").and_then(Value::as_array) {
        Some(parts) => parts.clone(),
        None => vec![key.clone()],
    }
}

fn address(value: &Value) -> Option<Ipv4Addr> {
    value.as_str()?.parse().ok()
}

fn port(value: &Value) -> Option<u16> {
    u16::try_from(value.as_u64()?).ok()
}

fn protocol(value: &Value) -> Option<Protocol> {
    match (value.as_str(), value.as_u64()) {
        (Some("tcp"), _) | (_, Some(6)) => Some(Protocol::Tcp),
        (Some("udp"), _) | (_, Some(17)) => Some(Protocol::Udp),
        _ => None,
    }
}

fn frontend(parts: &[Value]) -> Option<Frontend> {
    match parts {
        [vip, layer4, number] => {
            Some(Frontend::Vip { address: address(vip)?, protocol: protocol(layer4)?, port: port(number)? })
        }
        [layer4, number] => Some(Frontend::NodePort { protocol: protocol(layer4)?, port: port(number)? }),
        _ => None,
    }
}

fn endpoint_count(value: &Value) -> Option<u16> {
    value.get("jump")?.get("target")?.as_str()?.strip_prefix("draw_")?.parse().ok()
}

fn slot(value: &Value) -> Option<u16> {
    let mark = u32::try_from(value.as_u64()?).ok()?;
    u16::try_from((mark & SLOT_MASK) >> SLOT_SHIFT).ok()
}

fn endpoint(value: &Value) -> Option<Endpoint> {
    let parts = concat_parts(value);
    Some(Endpoint { address: address(parts.first()?)?, port: port(parts.get(1)?)? })
}
