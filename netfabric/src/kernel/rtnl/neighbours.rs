//! Netlink requests for permanent neighbour entries and VXLAN forwarding entries.

use std::io;
use std::net::Ipv4Addr;

use netlink_packet_route::AddressFamily;
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};

use super::Routing;
use crate::net::Mac;

/// A neighbour or forwarding entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourInfo {
    pub link: u32,
    pub address: Ipv4Addr,
    pub mac: Mac,
}

/// Adds or replaces a permanent neighbour entry.
pub fn put_neighbour(routing: &Routing, entry: NeighbourInfo) -> io::Result<()> {
    routing.execute(routing.handle.neighbour().replace(permanent_entry(AddressFamily::Inet, entry)).execute())
}

/// Removes a neighbour entry.
pub fn delete_neighbour(routing: &Routing, link: u32, address: Ipv4Addr) -> io::Result<()> {
    let mut message = NeighbourMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.ifindex = link;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    routing.execute(routing.handle.neighbour().del(message).execute())
}

/// Adds a forwarding entry: a VXLAN device sends the frames for a MAC to this underlay address.
pub fn put_forwarding(routing: &Routing, entry: NeighbourInfo) -> io::Result<()> {
    routing.execute(routing.handle.neighbour().replace(forwarding_entry(entry)).execute())
}

/// Removes a forwarding entry.
pub fn delete_forwarding(routing: &Routing, entry: NeighbourInfo) -> io::Result<()> {
    routing.execute(routing.handle.neighbour().del(forwarding_entry(entry)).execute())
}

fn permanent_entry(family: AddressFamily, entry: NeighbourInfo) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family;
    message.header.ifindex = entry.link;
    message.header.state = NeighbourState::Permanent;
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(entry.mac.0.to_vec()));
    message.attributes.push(NeighbourAttribute::Destination(entry.address.into()));

    message
}

fn forwarding_entry(entry: NeighbourInfo) -> NeighbourMessage {
    let mut message = permanent_entry(AddressFamily::Bridge, entry);
    message.header.flags = NeighbourFlags::Own;
    message
}

/// Permanent IPv4 neighbour entries.
pub fn list(routing: &Routing) -> io::Result<Vec<NeighbourInfo>> {
    permanent_entries(routing, AddressFamily::Inet)
}

/// Permanent forwarding entries of VXLAN devices.
pub fn list_forwarding(routing: &Routing) -> io::Result<Vec<NeighbourInfo>> {
    permanent_entries(routing, AddressFamily::Bridge)
}

fn permanent_entries(routing: &Routing, family: AddressFamily) -> io::Result<Vec<NeighbourInfo>> {
    let messages = routing.collect(|| routing.handle.neighbour().dump().match_family(family).execute())?;
    let permanent = |message: &&NeighbourMessage| is_permanent(message.header.state);
    Ok(messages.iter().filter(permanent).filter_map(read_neighbour).collect())
}

pub fn is_permanent(state: NeighbourState) -> bool {
    state.contains(NeighbourState::Permanent)
}

fn read_neighbour(message: &NeighbourMessage) -> Option<NeighbourInfo> {
    let (address, mac) = read_entry(message);
    Some(NeighbourInfo { link: message.header.ifindex, address: address?, mac: mac? })
}

/// The address and the MAC in a message about an entry; it may lack either.
pub fn read_entry(message: &NeighbourMessage) -> (Option<Ipv4Addr>, Option<Mac>) {
    let mut address = None;
    let mut mac = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(destination)) => {
                address = Some(*destination)
            }
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes.as_slice().try_into().ok().map(Mac),
            _ => {}
        }
    }

    (address, mac)
}
