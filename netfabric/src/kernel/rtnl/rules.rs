//! Netlink requests for IPv4 routing rules (`ip rule`). Only rules with skein's protocol number are changed.

use std::io;
use std::net::IpAddr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{RouteHeader, RouteProtocol};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};

use super::Routing;
use crate::net::{Ipv4Net, ROUTE_PROTOCOL};
use crate::observed::{ForeignRule, RoutingRule, RuleRole};

const LOCAL_TABLE: u8 = libc::RT_TABLE_LOCAL;
const MAIN_TABLE: u8 = RouteHeader::RT_TABLE_MAIN;

/// A routing rule as the kernel lists it.
pub enum RuleInfo {
    Ours(RoutingRule),
    Foreign(ForeignRule),
}

pub fn add(routing: &Routing, rule: RoutingRule) -> io::Result<()> {
    routing.execute(routing.handle.rule().add(message(rule)).execute())
}

/// The request names our protocol number, so it cannot match another program's rule for the same range.
pub fn delete(routing: &Routing, rule: RoutingRule) -> io::Result<()> {
    routing.execute(routing.handle.rule().del(message(rule)).execute())
}

/// All IPv4 rules, in the order in which the kernel applies them.
pub fn list(routing: &Routing) -> io::Result<Vec<RuleInfo>> {
    let messages =
        routing.collect(|| routing.handle.rule().dump().match_family(AddressFamily::Inet).execute())?;
    Ok(messages.iter().map(read_rule).collect())
}

fn message(rule: RoutingRule) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.action = RuleAction::ToTable;
    message.header.table = MAIN_TABLE;
    message.header.dst_len = rule.to.length();
    message.attributes = vec![
        RuleAttribute::Destination(rule.to.address().into()),
        RuleAttribute::Priority(rule.priority),
        RuleAttribute::Protocol(RouteProtocol::from(ROUTE_PROTOCOL)),
    ];

    message
}

pub fn read_rule(message: &RuleMessage) -> RuleInfo {
    let header = &message.header;

    // The kernel omits a priority of 0.
    let mut priority = 0;
    let mut destination = None;
    let mut has_our_protocol = false;
    let mut is_for_vrfs = false;
    let mut is_conditional = header.tos != 0;

    for attribute in &message.attributes {
        match attribute {
            RuleAttribute::Priority(value) => priority = *value,
            RuleAttribute::Destination(IpAddr::V4(address)) => {
                destination = Ipv4Net::new(*address, header.dst_len).ok();
            }
            RuleAttribute::Protocol(protocol) => has_our_protocol = u8::from(*protocol) == ROUTE_PROTOCOL,
            RuleAttribute::L3MDev => is_for_vrfs = true,
            // Every rule has these two attributes.
            RuleAttribute::Table(_) | RuleAttribute::SuppressPrefixLen(u32::MAX) => {}
            _ => is_conditional = true,
        }
    }

    let is_plain_lookup = header.action == RuleAction::ToTable && !is_conditional;
    let role = match (header.table, destination) {
        _ if is_for_vrfs => RuleRole::Vrf,
        (MAIN_TABLE, Some(to)) if is_plain_lookup && has_our_protocol => {
            return RuleInfo::Ours(RoutingRule { to, priority });
        }
        (LOCAL_TABLE, None) if is_plain_lookup => RuleRole::LocalTable,
        (MAIN_TABLE, None) if is_plain_lookup => RuleRole::MainTable,
        _ => RuleRole::Policy,
    };
    RuleInfo::Foreign(ForeignRule { priority, role })
}
