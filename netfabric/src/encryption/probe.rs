//! Full-size VXLAN packets that test a path before the overlay is switched to it.
//!
//! They are built here because the kernel sends only on the current path. The receiver records what arrives, so a
//! new path can be tested while the current one is broken.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use socket2::{Domain, Protocol, Socket, Type};

use crate::desired::{NetworkId, NodeName};
use crate::kernel::rtnl::{Routing, links};
use crate::net::{LinkName, Mac};

const ECHO_REQUEST: u8 = 8;
const IP_HEADER_BYTES: usize = 20;
/// The identifier and sequence number of the echo requests.
const MAGIC: [u8; 4] = *b"skwg";
/// A raw socket receives all of the machine's ICMP. At most this many packets are read at a time.
const MAX_PACKETS: usize = 8192;
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// This node, and the network in which it probes.
#[derive(Debug)]
pub struct Origin {
    pub name: NodeName,
    pub overlay: Ipv4Addr,
    pub underlay: IpAddr,
    pub network: NetworkId,
    pub vni: u32,
    pub vxlan_port: u16,
}

/// A peer in that network.
#[derive(Debug)]
pub struct Target {
    pub name: NodeName,
    pub overlay: Ipv4Addr,
    /// Its tunnel address or, for clear text, its underlay address.
    pub through: IpAddr,
}

/// Sends and receives the probes that carry one tag. Sending blocks, and must not be done in an async task.
#[derive(Debug)]
pub struct Prober {
    /// A raw socket; the type is used for its `recv_from`.
    icmp: UdpSocket,
    tag: u64,
}

impl Prober {
    pub fn open(tag: u64) -> io::Result<Prober> {
        let icmp = Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::ICMPV4))?;
        nix::sys::socket::setsockopt(&icmp, nix::sys::socket::sockopt::RcvBufForce, &RECEIVE_BUFFER_BYTES)?;
        Ok(Prober { icmp: icmp.into(), tag })
    }

    /// Sends one probe to each target.
    pub fn send(&self, origin: &Origin, targets: &[Target]) -> io::Result<()> {
        let size = overlay_mtu(&LinkName::of_overlay(origin.network.0))?;
        let socket = UdpSocket::bind((origin.underlay, 0))?;
        socket.set_nonblocking(true)?;

        // The flag 8 marks the VNI as valid.
        let vxlan_header = [[8, 0, 0, 0], (origin.vni << 8).to_be_bytes()].concat();
        for target in targets {
            let source_mac = Mac::of_overlay(&origin.name.0, origin.network.0);
            let target_mac = Mac::of_overlay(&target.name.0, origin.network.0);
            let packet = echo_request(origin.overlay, target.overlay, self.tag, size);
            // 0x0800 is the EtherType of IPv4.
            let frame = [&vxlan_header[..], &target_mac.0, &source_mac.0, &[8, 0], &packet].concat();

            // The target reports a probe that could not be sent as missing.
            let _ = socket.send_to(&frame, (target.through, origin.vxlan_port));
        }

        Ok(())
    }

    /// The overlay addresses of the nodes whose probes have arrived since the last call.
    pub fn received(&self) -> Vec<Ipv4Addr> {
        let expected = [&MAGIC[..], &self.tag.to_be_bytes()].concat();
        let mut packet = [0; 64];
        let mut senders = Vec::new();
        for _ in 0..MAX_PACKETS {
            let Ok((length, SocketAddr::V4(from))) = self.icmp.recv_from(&mut packet) else { break };
            if let Some([ECHO_REQUEST, _, _, _, rest @ ..]) = packet.get(IP_HEADER_BYTES..length)
                && rest.starts_with(&expected)
            {
                senders.push(*from.ip());
            }
        }

        senders
    }
}

/// An IPv4 packet of `size` bytes.
fn echo_request(from: Ipv4Addr, to: Ipv4Addr, tag: u64, size: u16) -> Vec<u8> {
    let mut icmp = [&[ECHO_REQUEST, 0, 0, 0][..], &MAGIC, &tag.to_be_bytes()].concat();
    icmp.resize(usize::from(size).saturating_sub(IP_HEADER_BYTES).max(icmp.len()), 0);
    let sum = checksum(&icmp);
    icmp[2..4].copy_from_slice(&sum);

    let [high, low] = size.to_be_bytes();
    // Version and header length, total length, "don't fragment", a TTL of 64, ICMP, and space for the checksum.
    let mut header =
        [&[0x45, 0, high, low, 0, 0, 0x40, 0, 64, 1, 0, 0][..], &from.octets(), &to.octets()].concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);

    [header, icmp].concat()
}

/// The Internet checksum (RFC 1071). An odd last byte must be zero.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let sum = bytes.as_chunks().0.iter().fold(0u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    (!sum).to_be_bytes()
}

fn overlay_mtu(link: &LinkName) -> io::Result<u16> {
    let info = links::link_by_name(&Routing::open()?, link.as_str())?;
    let info = info.ok_or_else(|| io::Error::other(format!("interface {link} is missing")))?;
    Ok(u16::try_from(info.mtu).unwrap_or(u16::MAX))
}
