//! Netlink requests for interface addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_route::address::{AddressAttribute, AddressMessage, CacheInfo};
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

/// Adds a /32 address.
pub fn add(routing: &Routing, index: u32, address: Ipv4Addr, label: Option<&str>) -> io::Result<()> {
    let mut request = routing.handle.address().add(index, address.into(), 32);
    request.message_mut().attributes.extend(label.map(|label| AddressAttribute::Label(label.to_owned())));
    routing.execute(request.execute())
}

/// Adds a /32 address that the kernel removes after a time, or restarts that time.
pub fn put(
    routing: &Routing,
    index: u32,
    address: Ipv4Addr,
    metric: u32,
    lifetime_seconds: u32,
) -> io::Result<()> {
    let mut lifetimes = CacheInfo::default();
    lifetimes.ifa_valid = lifetime_seconds;
    lifetimes.ifa_preferred = lifetime_seconds;

    let mut request = routing.handle.address().add(index, address.into(), 32).replace();
    let attributes = [AddressAttribute::CacheInfo(lifetimes), AddressAttribute::RoutePriority(metric)];
    request.message_mut().attributes.extend(attributes);

    routing.execute(request.execute())
}

/// Removes an address.
pub fn delete(routing: &Routing, index: u32, address: Ipv4Addr, label: Option<&str>) -> io::Result<()> {
    let mut message = AddressMessageBuilder::<Ipv4Addr>::new().index(index).address(address, 32).build();
    message.attributes.extend(label.map(|label| AddressAttribute::Label(label.to_owned())));
    routing.execute(routing.handle.address().del(message).execute())
}

/// All addresses.
pub fn list(routing: &Routing) -> io::Result<Vec<AddressInfo>> {
    let messages = routing.collect(routing.handle.address().get().execute())?;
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
