//! Netlink requests for routes in the main table that have skein's protocol number. Other routes are never
//! changed.

use std::io;
use std::net::Ipv4Addr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::RouteMessageBuilder;

use super::Routing;
use crate::net::{Ipv4Net, ROUTE_PROTOCOL};

/// A route as the kernel lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteInfo {
    pub to: Ipv4Net,
    pub kind: RouteType,
    pub link: Option<u32>,
    pub via: Option<Ipv4Addr>,
    pub source: Option<Ipv4Addr>,
    pub onlink: bool,
    pub metric: u32,
}

impl RouteInfo {
    /// A route to a directly connected destination.
    pub fn direct(to: Ipv4Net, link: u32, source: Option<Ipv4Addr>) -> Self {
        Self { to, kind: RouteType::Unicast, link: Some(link), via: None, source, onlink: false, metric: 0 }
    }

    /// A route through a gateway that is assumed to be on the link.
    pub fn via_gateway(to: Ipv4Net, link: u32, via: Ipv4Addr, source: Option<Ipv4Addr>) -> Self {
        Self { via: Some(via), onlink: true, ..Self::direct(to, link, source) }
    }

    /// An unreachable route.
    pub const fn unreachable(to: Ipv4Net) -> Self {
        Self {
            to,
            kind: RouteType::Unreachable,
            link: None,
            via: None,
            source: None,
            onlink: false,
            metric: 0,
        }
    }

    fn message(&self) -> RouteMessage {
        let scope = match (self.kind, self.via) {
            (RouteType::Unicast, None) => RouteScope::Link,
            _ => RouteScope::Universe,
        };
        let mut route = RouteMessageBuilder::<Ipv4Addr>::new()
            .destination_prefix(self.to.address(), self.to.length())
            .protocol(RouteProtocol::from(ROUTE_PROTOCOL))
            .scope(scope)
            .kind(self.kind);

        if let Some(link) = self.link {
            route = route.output_interface(link);
        }
        if let Some(via) = self.via {
            route = route.gateway(via);
        }
        if let Some(source) = self.source {
            route = route.pref_source(source);
        }
        if self.metric > 0 {
            route = route.priority(self.metric);
        }

        if self.onlink { route.onlink().build() } else { route.build() }
    }
}

/// Adds a route. With `replace`, it replaces a route to the same prefix.
pub fn put_route(routing: &Routing, route: &RouteInfo, replace: bool) -> io::Result<()> {
    let routes = routing.handle.route();
    let request = if replace { routes.replace(route.message()) } else { routes.add(route.message()) };
    routing.execute(request.execute())
}

/// Removes a route only if it matches ours exactly.
pub fn delete_route(routing: &Routing, route: &RouteInfo) -> io::Result<()> {
    routing.execute(routing.handle.route().del(route.message()).execute())
}

fn ipv4_routes(routing: &Routing) -> io::Result<Vec<RouteMessage>> {
    routing.collect(|| routing.handle.route().dump().match_family(AddressFamily::Inet).execute())
}

/// The routes of the main table that carry our protocol number.
pub fn list(routing: &Routing) -> io::Result<Vec<RouteInfo>> {
    let messages = ipv4_routes(routing)?;
    Ok(messages.iter().filter_map(read_route).collect())
}

/// The destinations and interfaces of other programs' routes, in all tables. Omits the entries that the
/// kernel derives from local addresses.
pub fn list_foreign(routing: &Routing) -> io::Result<Vec<(Ipv4Net, Option<u32>)>> {
    let messages = ipv4_routes(routing)?;
    let foreign_routes = messages.iter().filter(|message| {
        u8::from(message.header.protocol) != ROUTE_PROTOCOL
            && !matches!(message.header.kind, RouteType::Local | RouteType::Broadcast | RouteType::Throw)
    });

    let link_of = |message: &RouteMessage| {
        message.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => Some(*index),
            _ => None,
        })
    };

    Ok(foreign_routes.filter_map(|message| Some((destination(message)?, link_of(message)))).collect())
}

/// The destination of any route in the main table.
pub fn main_table_destination(message: &RouteMessage) -> Option<Ipv4Net> {
    if message.header.table != RouteHeader::RT_TABLE_MAIN {
        return None;
    }
    destination(message)
}

fn destination(message: &RouteMessage) -> Option<Ipv4Net> {
    let header = &message.header;
    if header.address_family != AddressFamily::Inet {
        return None;
    }

    let to = message.attributes.iter().find_map(|attribute| match attribute {
        RouteAttribute::Destination(RouteAddress::Inet(address)) => Some(*address),
        _ => None,
    });

    Ipv4Net::new(to.unwrap_or(Ipv4Addr::UNSPECIFIED), header.destination_prefix_length).ok()
}

/// Parses one of our routes; `None` for another program's.
pub fn read_route(message: &RouteMessage) -> Option<RouteInfo> {
    let header = &message.header;
    if u8::from(header.protocol) != ROUTE_PROTOCOL {
        return None;
    }
    let to = main_table_destination(message)?;

    let mut link = None;
    let mut via = None;
    let mut source = None;
    let mut metric = 0;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => link = Some(*index),
            RouteAttribute::Gateway(RouteAddress::Inet(address)) => via = Some(*address),
            RouteAttribute::PrefSource(RouteAddress::Inet(address)) => source = Some(*address),
            RouteAttribute::Priority(priority) => metric = *priority,
            _ => {}
        }
    }

    let onlink = header.flags.contains(RouteFlags::OnLink);
    Some(RouteInfo { to, kind: header.kind, link, via, source, onlink, metric })
}
