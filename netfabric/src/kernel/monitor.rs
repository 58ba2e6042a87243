//! Detects changes that other programs make to skein's network configuration, by comparing netlink
//! notifications with the cached state. Notifications can be lost, so periodic full passes are still needed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use libc::{NETLINK_NETFILTER, NETLINK_ROUTE};
use netlink_packet_route::address::AddressMessage;
use netlink_packet_route::link::LinkMessage;
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourMessage};
use netlink_packet_route::route::RouteMessage;
use netlink_packet_route::rule::RuleMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};

use super::observe::Indexes;
use super::rtnl::addresses::read_address;
use super::rtnl::links::{LinkInfo, read_link};
use super::rtnl::neighbours::{is_permanent, read_entry};
use super::rtnl::routes::{main_table_destination, read_route};
use super::rtnl::rules::{RuleInfo, read_rule};
use super::socket::{Listener, RawMessage};
use crate::action::Action;
use crate::net::{Ipv4Net, LINK_GROUP, LinkName, Mac, is_routed_link};
use crate::observed::{Observed, RoutingRule};
use crate::table::TABLE_NAME;

// RTMGRP_LINK, _NEIGH, _IPV4_IFADDR, _IPV4_ROUTE and _IPV4_RULE.
const ROUTE_GROUPS: u32 = 1 | 1 << 2 | 1 << 4 | 1 << 6 | 1 << 7;
const NFTABLES_GROUP: u32 = 1 << (7 - 1); // NFNLGRP_NFTABLES

/// Sockets that collect the kernel's notifications.
#[derive(Debug)]
pub struct Monitor {
    route: Listener,
    netfilter: Listener,
}

/// External changes since the notifications were last read.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Drift {
    /// Our objects that differ from the cached state.
    pub changed_objects: Vec<String>,
    /// Everything except the interfaces must be reread.
    pub needs_reread: bool,
    /// Other programs' rules have changed, and may block our traffic.
    pub foreign_rules_changed: bool,
}

/// The latest notification for each object. `false` or `None` means that it was deleted.
#[derive(Default)]
struct Notifications {
    links: BTreeMap<LinkName, Option<LinkInfo>>,
    addresses: BTreeMap<(u32, IpAddr), bool>,
    routes: BTreeMap<Ipv4Net, bool>,
    neighbours: BTreeMap<(u32, Ipv4Addr), Option<Mac>>,
    forwarding: BTreeMap<(u32, Mac), Option<Ipv4Addr>>,
    routing_rules: BTreeMap<RoutingRule, bool>,
    foreign_routing_rules_changed: bool,
    our_table_changed: bool,
    iptables_filter_changed: bool,
    nft_rules_changed: bool,
    is_incomplete: bool,
}

impl Monitor {
    /// Starts listening, in the caller's network namespace and runtime.
    pub fn open() -> io::Result<Self> {
        Ok(Self {
            route: Listener::open(NETLINK_ROUTE, ROUTE_GROUPS)?,
            netfilter: Listener::open(NETLINK_NETFILTER, NFTABLES_GROUP)?,
        })
    }

    /// Returns when there may be notifications.
    pub async fn notified(&self) {
        tokio::select! {
            () = self.route.ready() => {}
            () = self.netfilter.ready() => {}
        }
    }

    /// The external changes since the last call. Removes deleted interfaces from the cached state. `own_ports` are
    /// the ports of our nft processes.
    pub fn take_drift(
        &self,
        own_ports: &BTreeSet<u32>,
        indexes: &mut Indexes,
        observed: &mut Observed,
    ) -> Drift {
        let mut notifications = Notifications::default();
        let is_complete = self.route.drain(|message| notifications.record(message)).is_ok();

        let is_foreign = |message: &RawMessage<'_>| !own_ports.contains(&message.port_number());
        let netfilter_result = self.netfilter.drain(|message| {
            if is_foreign(&message) {
                notifications.nft_rules_changed = true;
                notifications.our_table_changed |=
                    is_about_table(message.payload(), libc::NFPROTO_INET, TABLE_NAME);
                notifications.iptables_filter_changed |=
                    is_about_table(message.payload(), libc::NFPROTO_IPV4, "filter");
            }
        });

        notifications.is_incomplete = !is_complete || netfilter_result.is_err();
        notifications.compare_with(indexes, observed)
    }
}

/// The first attribute (always type 1) of every message about a table or its contents is the table's name.
fn is_about_table(payload: &[u8], family: i32, name: &str) -> bool {
    // An attribute has a header of four bytes, and the name ends with a NUL.
    let length = 4 + name.len() as u16 + 1;
    let attribute = [&length.to_ne_bytes(), &1u16.to_ne_bytes(), name.as_bytes(), &[0]].concat();
    // The attributes follow a header of four bytes, which begins with the family.
    payload.first() == Some(&(family as u8))
        && payload.get(4..).is_some_and(|rest| rest.starts_with(&attribute))
}

impl Notifications {
    fn record(&mut self, message: RawMessage<'_>) {
        let message = NetlinkMessage::<RouteNetlinkMessage>::deserialize(message.into_inner());
        match message.map(|message| message.payload) {
            Ok(NetlinkPayload::InnerMessage(message)) => self.record_message(message),
            Ok(_) => {}
            // An undecodable message may be about our objects.
            Err(_) => self.is_incomplete = true,
        }
    }

    fn record_message(&mut self, message: RouteNetlinkMessage) {
        match message {
            RouteNetlinkMessage::NewLink(link) => self.record_link(&link, true),
            RouteNetlinkMessage::DelLink(link) => self.record_link(&link, false),
            RouteNetlinkMessage::NewRoute(route) => self.record_route(&route, true),
            RouteNetlinkMessage::DelRoute(route) => self.record_route(&route, false),
            RouteNetlinkMessage::NewNeighbour(entry) => self.record_entry(&entry, true),
            RouteNetlinkMessage::DelNeighbour(entry) => self.record_entry(&entry, false),
            RouteNetlinkMessage::NewRule(rule) => self.record_rule(&rule, true),
            RouteNetlinkMessage::DelRule(rule) => self.record_rule(&rule, false),
            RouteNetlinkMessage::NewAddress(address) => self.record_address(address, true),
            RouteNetlinkMessage::DelAddress(address) => self.record_address(address, false),
            _ => {}
        }
    }

    fn record_address(&mut self, message: AddressMessage, exists: bool) {
        if let Some(entry) = read_address(message)
            && !is_routed_link(&entry.label)
        {
            self.addresses.insert((entry.link_index, entry.address), exists);
        }
    }

    fn record_link(&mut self, message: &LinkMessage, exists: bool) {
        let link = read_link(message);
        let name = LinkName::foreign(link.name.clone());

        // A bridge's message about its port has little information on the interface.
        if message.header.interface_family == AddressFamily::Unspec && name.is_ours() {
            let is_ours = exists && link.group == LINK_GROUP;
            self.links.insert(name, is_ours.then_some(link));
        }
    }

    /// Another program's route to the same destination may have replaced ours.
    fn record_route(&mut self, message: &RouteMessage, exists: bool) {
        let is_ours = read_route(message).is_some();
        if (is_ours || exists)
            && let Some(to) = main_table_destination(message)
        {
            self.routes.insert(to, is_ours && exists);
        }
    }

    fn record_rule(&mut self, message: &RuleMessage, exists: bool) {
        match read_rule(message) {
            RuleInfo::Ours(rule) => {
                self.routing_rules.insert(rule, exists);
            }
            RuleInfo::Foreign(_) => self.foreign_routing_rules_changed = true,
        }
    }

    fn record_entry(&mut self, message: &NeighbourMessage, exists: bool) {
        // Up to Linux 6.12, a new forwarding entry is announced twice: by the VXLAN driver, and then by generic code
        // that omits the destination. The second message must not replace the first.
        let has_destination = message
            .attributes
            .iter()
            .any(|attribute| matches!(attribute, NeighbourAttribute::Destination(_)));
        if exists && !has_destination {
            return;
        }

        let index = message.header.ifindex;
        let (address, mac) = read_entry(message);
        let exists = exists && is_permanent(message.header.state);
        match (message.header.family, address, mac) {
            (AddressFamily::Inet, Some(address), mac) => {
                self.neighbours.insert((index, address), mac.filter(|_| exists));
            }
            (AddressFamily::Bridge, address, Some(mac)) => {
                self.forwarding.insert((index, mac), address.filter(|_| exists));
            }
            _ => {}
        }
    }

    /// The differences from the cached state.
    fn compare_with(self, indexes: &mut Indexes, observed: &mut Observed) -> Drift {
        let mut drift = Drift {
            foreign_rules_changed: self.nft_rules_changed,
            needs_reread: self.is_incomplete,
            ..Drift::default()
        };
        for (name, link) in self.links {
            match (link, observed.links.get(&name)) {
                (None, Some(_)) => {
                    drift.changed_objects.push(format!("interface {name}"));
                    indexes.remove(&name);
                    observed.absorb(&Action::DeleteLink { link: name });
                }
                (Some(link), Some(cached))
                    if (link.is_up, link.mtu, link.mac.unwrap_or(Mac::NONE))
                        == (cached.up, cached.mtu, cached.mac) => {}
                (None, None) => {}
                (Some(_), _) => drift.record_change(format!("interface {name}")),
            }
        }

        let names: BTreeMap<u32, &LinkName> = indexes.iter().map(|(name, index)| (*index, name)).collect();
        let name_of = |index: u32| names.get(&index).map(|name| (*name).clone());

        for ((index, address), exists) in self.addresses {
            let is_ours = match (address, name_of(index)) {
                (IpAddr::V4(address), Some(name)) => observed.addresses.contains(&(name, address)),
                _ => false,
            };
            if is_ours {
                drift.record_if_different("address", address, exists, true);
            } else {
                // The host's addresses may change freely, but published ports follow them.
                drift.needs_reread |= exists != observed.underlays.contains_key(&address);
            }
        }

        for (to, exists) in self.routes {
            drift.record_if_different("route to", to, exists, observed.routes.contains_key(&to));
        }

        for ((index, address), mac) in self.neighbours {
            let Some(name) = name_of(index).filter(|name| observed.links.contains_key(name)) else {
                continue;
            };
            drift.record_if_different(
                "neighbour",
                address,
                mac,
                observed.neighbours.get(&(name, address)).copied(),
            );
        }

        for ((index, mac), to) in self.forwarding {
            let Some(name) = name_of(index).filter(|name| observed.links.contains_key(name)) else {
                continue;
            };
            drift.record_if_different(
                "forwarding entry",
                mac,
                to,
                observed.forwarding.get(&(name, mac)).copied(),
            );
        }

        for (rule, exists) in self.routing_rules {
            drift.record_if_different("routing rule", rule, exists, observed.routing_rules.contains(&rule));
        }

        // Our routing rules follow those of other programs, and our iptables chain follows Docker's networks.
        drift.needs_reread |= self.foreign_routing_rules_changed;
        drift.needs_reread |= self.iptables_filter_changed && !observed.filter_tables.is_empty();

        if self.our_table_changed {
            drift.record_change(format!("nft table inet {TABLE_NAME}"));
        }

        drift
    }
}

impl Drift {
    fn record_change(&mut self, what: String) {
        self.changed_objects.push(what);
        self.needs_reread = true;
    }

    fn record_if_different<T: PartialEq>(&mut self, what: &str, id: impl Display, notified: T, cached: T) {
        if notified != cached {
            self.record_change(format!("{what} {id}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::neighbour::NeighbourState;

    use super::*;

    const INDEX: u32 = 7;
    const MAC: Mac = Mac([6, 1, 2, 3, 4, 5]);
    const PEER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);

    fn entry(destination: Option<Ipv4Addr>) -> NeighbourMessage {
        let mut message = NeighbourMessage::default();
        message.header.family = AddressFamily::Bridge;
        message.header.ifindex = INDEX;
        message.header.state = NeighbourState::Permanent;
        message.attributes.push(NeighbourAttribute::LinkLayerAddress(MAC.0.to_vec()));
        message.attributes.extend(destination.map(|address| NeighbourAttribute::Destination(address.into())));

        message
    }

    /// The changes that these messages report, if the cached state has a forwarding entry to `PEER`.
    fn changes(messages: [RouteNetlinkMessage; 2]) -> Vec<String> {
        let link = LinkName::of_overlay(1);
        let local = Ipv4Addr::new(192, 0, 2, 1).into();
        let mut indexes = Indexes::from([(link.clone(), INDEX)]);

        let mut observed = Observed::default();
        observed.absorb(&Action::CreateOverlay {
            link: link.clone(),
            vni: 1,
            local,
            port: 4789,
            mac: Mac::NONE,
            mtu: 1450,
        });
        observed.absorb(&Action::PutForwarding { link, mac: MAC, to: PEER });

        let mut notifications = Notifications::default();
        for message in messages {
            notifications.record_message(message);
        }
        notifications.compare_with(&mut indexes, &mut observed).changed_objects
    }

    #[test]
    fn duplicate_forwarding_notification_is_ignored() {
        use RouteNetlinkMessage::{DelNeighbour, NewNeighbour};

        let own_change = [NewNeighbour(entry(Some(PEER))), NewNeighbour(entry(None))];
        assert_eq!(changes(own_change), [""; 0]);

        let redirected = [NewNeighbour(entry(Some(Ipv4Addr::new(192, 0, 2, 9)))), NewNeighbour(entry(None))];
        assert_eq!(changes(redirected), [format!("forwarding entry {MAC}")]);

        let deleted = [DelNeighbour(entry(Some(PEER))), DelNeighbour(entry(None))];
        assert_eq!(changes(deleted), [format!("forwarding entry {MAC}")]);
    }
}
