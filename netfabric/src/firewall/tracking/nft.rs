//! Evaluates nft's JSON listing for a VXLAN packet.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Action, Chain, HOOKS, Match, Table};
use crate::firewall::{is_our_table, rule_expressions};

/// Headers that the packet does not have.
const OTHER_PROTOCOLS: [&str; 9] = ["ah", "dccp", "esp", "icmp", "icmpv6", "igmp", "ip6", "sctp", "tcp"];

pub(super) fn tables(items: &[Value], port: u16) -> BTreeMap<String, Table> {
    let mut tables = BTreeMap::new();
    for item in items {
        let declaration = &item["chain"];
        if let Some(chain) = chain_of(&mut tables, declaration, "name") {
            chain.is_base = HOOKS.iter().any(|hook| declaration["hook"] == *hook);
            chain.drops_by_default = declaration["policy"] == "drop";
        }

        if let Some(chain) = chain_of(&mut tables, &item["rule"], "chain") {
            chain.rules.extend(actions(&item["rule"], port));
        }
    }

    tables
}

/// The chain that this field of `object` names, if it belongs to another program and sees IPv4.
fn chain_of<'a>(
    tables: &'a mut BTreeMap<String, Table>,
    object: &Value,
    field: &str,
) -> Option<&'a mut Chain> {
    let family = object["family"].as_str()?;
    let table = object["table"].as_str()?;
    let name = object[field].as_str()?;
    if !matches!(family, "ip" | "inet" | "bridge") || is_our_table(family, table) {
        return None;
    }

    Some(tables.entry(format!("{family} {table}")).or_default().entry(name.into()).or_default())
}

/// The statements of a rule, each with the conditions before it.
fn actions(rule: &Value, port: u16) -> Vec<(Match, Action)> {
    let mut matches = Match::Always;
    let mut actions = Vec::new();

    for part in rule_expressions(rule) {
        match split(part) {
            ("counter" | "log", _) => {}
            ("limit" | "quota", _) => matches = matches.min(Match::Maybe),
            ("match", body) => matches = matches.min(condition(body, port)),
            ("vmap", body) if body["data"]["set"].is_array() => {
                for arm in members(&body["data"]) {
                    actions.push((matches.min(is_among(&body["key"], &arm[0], port)), action(&arm[1])));
                }
            }
            _ => {
                actions.push((matches, action(part)));
                // A statement may end the rule, as one with a rate limit for each address does.
                matches = matches.min(Match::Maybe);
            }
        }
    }

    actions
}

/// The kind and the body of an expression. nft prints some as plain text, and those have no kind.
fn split(part: &Value) -> (&str, &Value) {
    let entry = part.as_object().and_then(|object| object.iter().next());
    entry.map_or(("", part), |(kind, body)| (kind.as_str(), body))
}

fn action(part: &Value) -> Action {
    let (kind, body) = split(part);
    let target = || body["target"].as_str().unwrap_or_default().to_owned();

    match kind {
        "accept" | "masquerade" => Action::Accept,
        "drop" | "reject" => Action::Drop,
        "return" => Action::Return,
        "jump" => Action::Jump(target()),
        "goto" => Action::Goto(target()),
        "continue" | "mangle" | "meter" | "notrack" | "set" if !reads_conntrack(body) => Action::Modify,
        _ => Action::NeedsTracking,
    }
}

fn condition(body: &Value, port: u16) -> Match {
    let field = &body["left"];
    if OTHER_PROTOCOLS.iter().any(|protocol| field["payload"]["protocol"] == *protocol) {
        return Match::Never;
    }

    match body["op"].as_str() {
        Some("==" | "in") => is_among(field, &body["right"], port),
        // Without a conntrack entry, only the state can be read. Other conditions fail even if they are negated.
        _ if reads_conntrack(field) && field["ct"]["key"] != "state" => Match::DependsOnTracking,
        // An array is a bit mask, which this operator would compare as a whole.
        Some("!=") if !body["right"].is_array() => is_among(field, &body["right"], port).negated(),
        _ => unknown(field),
    }
}

/// Whether the packet's field has one of these values.
fn is_among(field: &Value, values: &Value, port: u16) -> Match {
    let values = members(values);
    let (kind, body) = split(field);
    let name = body["key"].as_str().or(body["field"].as_str()).unwrap_or_default();

    if (kind, name) == ("payload", "dport") && matches!(body["protocol"].as_str(), Some("udp" | "th")) {
        return values.iter().map(|range| in_range(range, port)).fold(Match::Never, Match::max);
    }

    // The contents of a named set may change.
    let symbols: Option<Vec<&str>> =
        values.iter().map(|value| value.as_str().filter(|text| !text.starts_with('@'))).collect();
    let Some(symbols) = symbols else { return unknown(field) };

    match (kind, name) {
        ("ct", "state") => Match::of_states(&symbols),
        // A rule that could translate the packet is found separately.
        ("ct", "status") if symbols == ["dnat"] => Match::Never,
        ("meta", "l4proto") | ("payload", "protocol") => Match::certain(symbols.contains(&"udp")),
        ("meta", "nfproto") => Match::certain(symbols.contains(&"ipv4")),
        _ => unknown(field),
    }
}

/// The members of an anonymous set or a list of flags, or else the value itself.
fn members(value: &Value) -> &[Value] {
    let list = value["set"].as_array().or(value.as_array());
    list.map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn in_range(range: &Value, port: u16) -> Match {
    let bound = |index: usize| range.as_u64().or(range["range"][index].as_u64());
    match (bound(0), bound(1)) {
        (Some(first), Some(last)) => Match::certain((first..=last).contains(&u64::from(port))),
        _ => Match::Maybe,
    }
}

fn unknown(field: &Value) -> Match {
    if reads_conntrack(field) { Match::DependsOnTracking } else { Match::Maybe }
}

fn reads_conntrack(expression: &Value) -> bool {
    match expression {
        Value::Object(fields) => {
            fields.iter().any(|(key, value)| key.starts_with("ct") || reads_conntrack(value))
        }
        Value::Array(parts) => parts.iter().any(reads_conntrack),
        _ => false,
    }
}
