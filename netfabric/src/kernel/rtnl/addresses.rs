//! Netlink requests for interface addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use rtnetlink::AddressMessageBuilder;

use super::Routing;

/// An address as the kernel lists it.
#[derive(Debug, Clone)]
pub struct AddressInfo {
    pub link_index: u32,
    pub address: IpAddr,
    pub prefix_length: u8,
    pub label: String,
}

fn builder(index: u32, address: Ipv4Addr) -> AddressMessageBuilder<Ipv4Addr> {
    AddressMessageBuilder::<Ipv4Addr>::new().ifindex(index).address(address, 32)
}

fn message(index: u32, address: Ipv4Addr, label: Option<&str>) -> AddressMessage {
    match label {
        Some(label) => builder(index, address).label(label).build(),
        None => builder(index, address).build(),
    }
}

/// Adds a /32 address.
pub fn add(routing: &Routing, index: u32, address: Ipv4Addr, label: Option<&str>) -> io::Result<()> {
    routing.execute(routing.handle.address().add(message(index, address, label)).execute())
}

/// Adds a /32 address that the kernel removes after a time, or restarts that time.
pub fn put(
    routing: &Routing,
    index: u32,
    address: Ipv4Addr,
    metric: u32,
    lifetime_seconds: u32,
) -> io::Result<()> {
    let message =
        builder(index, address).lifetimes(lifetime_seconds, lifetime_seconds).route_priority(metric);
    routing.execute(routing.handle.address().replace(message.build()).execute())
}

/// Removes an address.
pub fn delete(routing: &Routing, index: u32, address: Ipv4Addr, label: Option<&str>) -> io::Result<()> {
    routing.execute(routing.handle.address().del(message(index, address, label)).execute())
}

/// All addresses.
pub fn list(routing: &Routing) -> io::Result<Vec<AddressInfo>> {
    let messages = routing.collect(|| routing.handle.address().dump().execute())?;
    Ok(messages.into_iter().filter_map(read_address).collect())
}

/// Reads a message about an address.
pub fn read_address(message: AddressMessage) -> Option<AddressInfo> {
    let mut local = None;
    let mut fallback = None;
    let mut label = String::new();
    for attribute in message.attributes {
        match attribute {
            AddressAttribute::Local(address) => local = Some(address),
            AddressAttribute::Address(address) => fallback = Some(address),
            AddressAttribute::Label(text) => label = text,
            _ => {}
        }
    }

    Some(AddressInfo {
        link_index: message.header.index,
        address: local.or(fallback)?,
        prefix_length: message.header.prefix_len,
        label,
    })
}
