//! ARP announcements and address conflict probes (RFC 5227). Calls block and use the caller's network
//! namespace.

mod yielding;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::{LinkAddr, MsgFlags, recvfrom, sendto};
use socket2::{Domain, Socket, Type};
use tokio::io::Interest;

use crate::net::{HELD_LABEL_SUFFIX, is_our_link};
pub use yielding::yield_when_announced;

#[doc(hidden)]
pub use crate::deprecated::arp::*;

/// The ARP EtherType, then the hardware and protocol types (Ethernet, IPv4), their address lengths, and the
/// request opcode (RFC 826).
const REQUEST_HEADER: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
/// How long to wait for replies from the subnet.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum number of frames that are read for a reply.
const MAX_FRAMES: usize = 4096;

static IS_SILENT: AtomicBool = AtomicBool::new(false);

/// Stops or resumes all ARP that this process sends. Packet sockets bypass a drill's nftables rules.
pub fn set_silent(is_silent: bool) {
    IS_SILENT.store(is_silent, Relaxed);
}

fn send_frame(socket: &impl AsRawFd, frame: &[u8], link: &LinkAddr) {
    if !IS_SILENT.load(Relaxed) {
        let _ = sendto(socket.as_raw_fd(), frame, link, MsgFlags::empty());
    }
}

/// Sends gratuitous ARP for those addresses that are local. A lost announcement is covered by the next one.
pub fn announce(addresses: &BTreeSet<Ipv4Addr>) {
    if let Err(error) = try_announce(addresses) {
        tracing::warn!(%error, ?addresses, "cannot announce addresses with ARP");
    }
}

fn try_announce(addresses: &BTreeSet<Ipv4Addr>) -> io::Result<()> {
    let socket = open_arp_socket()?;
    let interfaces: Vec<InterfaceAddress> = getifaddrs()?.collect();

    for entry in &interfaces {
        let address = entry.address.and_then(|address| Some(address.as_sockaddr_in()?.ip()));
        let Some(address) = address.filter(|address| addresses.contains(address)) else { continue };

        let is_its_link = |link: &&InterfaceAddress| {
            format!("{:.12}{HELD_LABEL_SUFFIX}", link.interface_name) == entry.interface_name
        };
        for link in interfaces.iter().filter(is_its_link) {
            broadcast_request(&socket, link, address, address);
        }
    }

    Ok(())
}

/// Announces an unassigned address on the interfaces in its subnet or, if there are none, on all interfaces.
pub fn announce_unassigned(address: Ipv4Addr) -> io::Result<()> {
    let bits =
        |address: Option<nix::sys::socket::SockaddrStorage>| Some(address?.as_sockaddr_in()?.ip().to_bits());
    let interfaces: Vec<_> = getifaddrs()?
        .filter(|link| {
            !is_our_link(&link.interface_name) && link.flags.contains(InterfaceFlags::IFF_BROADCAST)
        })
        .collect();

    // Each interface's name, after whether its subnet contains the address. `true` sorts last.
    let subnets = interfaces.iter().filter_map(|link| {
        Some(((bits(link.address)? ^ address.to_bits()) & bits(link.netmask)? == 0, &link.interface_name))
    });

    let socket = open_arp_socket()?;
    let subnets: BTreeSet<_> = subnets.collect();
    let is_in_subnet = subnets.last().is_some_and(|(is_in_subnet, _)| *is_in_subnet);

    for link in interfaces.iter().filter(|link| subnets.contains(&(is_in_subnet, &link.interface_name))) {
        broadcast_request(&socket, link, address, address);
    }

    Ok(())
}

/// Answers ARP requests for an unassigned address, until the future is dropped. Does not block.
pub async fn answer_for(address: Ipv4Addr) -> io::Result<()> {
    let socket = crate::sys::async_descriptor(open_arp_socket()?.into())?;
    let octets = address.octets();
    // Offsets in a frame: the sender's MAC at 22, the sender's address at 28, and the target's address at 38.
    let mut frame = [0; 42];
    loop {
        let (_, from) = socket
            .async_io(Interest::READABLE, |socket| Ok(recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame)?))
            .await?;
        let is_request = frame[12..22] == REQUEST_HEADER && frame[38..] == octets && frame[28..32] != octets;
        let Some(from) = from.filter(|from| is_request && from.pkttype() <= libc::PACKET_BROADCAST) else {
            continue;
        };

        let mut links = getifaddrs()?.filter_map(|link| link.address?.as_link_addr().copied());
        if let Some((link, mac)) =
            links.find(|link| link.ifindex() == from.ifindex()).and_then(|link| Some((link, link.addr()?)))
        {
            // The last byte of the header is the opcode, which is 2 in a reply.
            let reply =
                [&frame[22..28], &mac, &REQUEST_HEADER[..9], &[2], &mac, &octets, &frame[22..32]].concat();
            send_frame(&socket, &reply, &link);
        }
    }
}

/// The addresses that another machine answers for. The probe changes no ARP caches.
pub fn claimed(addresses: &BTreeSet<Ipv4Addr>) -> io::Result<BTreeSet<Ipv4Addr>> {
    let socket = open_arp_socket()?;
    let links: Vec<InterfaceAddress> =
        getifaddrs()?.filter(|link| !is_our_link(&link.interface_name)).collect();
    for link in links.iter().filter(|link| link.flags.contains(InterfaceFlags::IFF_BROADCAST)) {
        for address in addresses {
            broadcast_request(&socket, link, Ipv4Addr::UNSPECIFIED, *address);
        }
    }

    std::thread::sleep(PROBE_TIMEOUT);

    // Two interfaces of this machine may receive each other's frames.
    let own_macs: Vec<[u8; 6]> =
        links.iter().filter_map(|link| link.address?.as_link_addr()?.addr()).collect();
    let frames = std::iter::from_fn(|| {
        let mut frame = [0; 42];
        recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame).ok().map(|(_, from)| (frame, from))
    });

    // Ignore frames from interfaces that were not probed, because a pod can send any frame on its own.
    let probed_indexes: BTreeSet<usize> =
        links.iter().filter_map(|link| Some(link.address?.as_link_addr()?.ifindex())).collect();
    let frames = frames
        .take(MAX_FRAMES)
        .filter(|(_, from)| from.is_some_and(|from| probed_indexes.contains(&from.ifindex())));
    // A frame has its sender's MAC at offset 22, and its sender's address at 28.
    let foreign_frames =
        frames.map(|(frame, _)| frame).filter(|frame| own_macs.iter().all(|mac| *mac != frame[22..28]));
    let senders = foreign_frames.map(|frame| Ipv4Addr::new(frame[28], frame[29], frame[30], frame[31]));

    Ok(senders.filter(|sender| addresses.contains(sender)).collect())
}

/// Opens a packet socket that receives ARP on all interfaces.
fn open_arp_socket() -> io::Result<Socket> {
    let arp = i32::from((libc::ETH_P_ARP as u16).to_be());
    Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(arp.into()))
}

/// Broadcasts an ARP request if `link` is an interface's link-layer entry. An interface that is down is skipped.
fn broadcast_request(socket: &Socket, link: &InterfaceAddress, sender: Ipv4Addr, target: Ipv4Addr) {
    let Some(link_address) = link.address.as_ref().and_then(|address| address.as_link_addr()) else { return };
    let Some(mac) = link_address.addr() else { return };
    let frame =
        [&[0xff; 6][..], &mac, &REQUEST_HEADER, &mac, &sender.octets(), &[0; 6], &target.octets()].concat();
    send_frame(socket, &frame, link_address);
}
