//! Ends translated connections whose endpoint is gone, also for clients that only wait.
//!
//! Deleting the conntrack entry is not enough, because the client learns of it only when it sends. We cannot reset the
//! connection ourselves, because we do not know its sequence numbers. So the client gets a SYN-ACK, which it answers with an
//! ACK (RFC 5961, section 4). That ACK is translated again, and whoever receives it responds with a valid reset.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use libc::NETLINK_NETFILTER;
use socket2::{Domain, Socket, Type};

use super::conntrack::{self, FlowFilter, TcpState, TranslatedConnection};
use super::socket::Requester;
use crate::desired::Protocol;

const IP_HEADER_BYTES: usize = 20;
const TCP_HEADER_BYTES: u8 = 20;
const TTL: u8 = 64;
/// Conntrack creates no entry for a SYN-ACK, so the client's answer is the first packet that it sees.
const SYN_ACK: u8 = 0x12;

/// Ends the established TCP connections that were translated to the addresses that satisfy `is_gone`, in the caller's network
/// namespace. The rules must no longer lead there. It blocks while it lists all translated connections.
pub fn end_connections(is_gone: impl Fn(Ipv4Addr) -> bool) -> io::Result<()> {
    let netfilter = Requester::open(NETLINK_NETFILTER)?;

    // If a server has closed its side, a reset could make the client discard a response that it has yet to read.
    end_if(&netfilter, |connection| {
        connection.tcp_state == TcpState::Established && is_gone(connection.endpoint.address)
    })
}

pub fn end_if(netfilter: &Requester, should_end: impl Fn(&TranslatedConnection) -> bool) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::RAW, Some(libc::IPPROTO_RAW.into()))?;

    for connection in conntrack::translated(netfilter, FlowFilter::All)? {
        if !should_end(&connection) {
            continue;
        }

        conntrack::delete(netfilter, &connection.key)?;

        if connection.tcp_state != TcpState::NotOpen {
            let server = SocketAddrV4::new(connection.address, connection.port);
            let client_address = SocketAddrV4::new(*connection.client.ip(), 0);

            // The client may be gone too.
            let _ = socket.send_to_with_flags(
                &syn_ack(server, connection.client),
                &client_address.into(),
                libc::MSG_DONTWAIT,
            );
        }
    }

    Ok(())
}

/// An IP packet. The kernel fills in its length and the checksum of its header.
fn syn_ack(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    let addresses = [from.ip().octets(), to.ip().octets()].concat();
    let protocol = Protocol::Tcp.number();

    let mut segment = [0; TCP_HEADER_BYTES as usize];
    segment[0..2].copy_from_slice(&from.port().to_be_bytes());
    segment[2..4].copy_from_slice(&to.port().to_be_bytes());
    segment[12] = (TCP_HEADER_BYTES / 4) << 4;
    segment[13] = SYN_ACK;

    let pseudo_header = [addresses.as_slice(), &[0, protocol, 0, TCP_HEADER_BYTES]].concat();
    let segment_checksum = checksum(&[pseudo_header.as_slice(), &segment].concat());
    segment[16..18].copy_from_slice(&segment_checksum.to_be_bytes());

    let mut header = [0; IP_HEADER_BYTES];
    header[0] = 0x45; // Version 4, and five words.
    header[8] = TTL;
    header[9] = protocol;
    header[12..].copy_from_slice(&addresses);

    [header, segment].concat()
}

/// The Internet checksum (RFC 1071) of an even number of bytes.
fn checksum(bytes: &[u8]) -> u16 {
    let (words, _) = bytes.as_chunks();
    let sum = words.iter().fold(0u16, |sum, word| {
        let (sum, has_carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(has_carry)
    });

    !sum
}
