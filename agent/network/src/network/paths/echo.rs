//! One round of ICMP echo requests (RFC 792).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use agent_cluster::clock;
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, getsockopt, socket, sockopt};

const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// The headers of IP and of the request.
const HEADER_BYTES: usize = 28;
/// A raw socket receives all of the host's ICMP. At most this many packets are read.
const MAX_PACKETS: usize = 4096;

pub struct Echo {
    /// A raw socket; the type is used for its `send_to` and `recv_from`.
    socket: UdpSocket,
    /// The identifier and sequence number of this round.
    id: [u8; 4],
}

impl Echo {
    /// Sends one request to each address. Does not block.
    pub fn send(addresses: impl Iterator<Item = Ipv4Addr>) -> Option<Echo> {
        Echo::send_padded(addresses, |_| 0)
    }

    /// Like [`Echo::send`], with the largest packet that the route to each address allows.
    pub fn send_large(addresses: impl Iterator<Item = Ipv4Addr>) -> Option<Echo> {
        Echo::send_padded(addresses, |address| route_mtu(address).unwrap_or(0).saturating_sub(HEADER_BYTES))
    }

    fn send_padded(
        addresses: impl Iterator<Item = Ipv4Addr>,
        padding: fn(Ipv4Addr) -> usize,
    ) -> Option<Echo> {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket =
            UdpSocket::from(socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp).ok()?);
        let id = (clock::random_u64() as u32).to_be_bytes();

        for address in addresses {
            // Zeros do not change the checksum.
            let mut packet = request(id).to_vec();
            packet.resize(packet.len() + padding(address), 0);

            // A request that cannot be sent gets no reply.
            let _ = socket.send_to(&packet, (address, 0));
        }

        Some(Echo { socket, id })
    }

    /// The addresses that have replied so far.
    pub fn responders(self) -> BTreeSet<Ipv4Addr> {
        let mut packet = [0; 128];
        let mut addresses = BTreeSet::new();
        for _ in 0..MAX_PACKETS {
            let Ok((length, from)) = self.socket.recv_from(&mut packet) else { break };
            // The IP header's length, in units of four bytes, is in the low bits of its first byte.
            let ip_header_length = usize::from(packet[0] & 0x0f) * 4;
            if let (Some([ECHO_REPLY, _, _, _, rest @ ..]), IpAddr::V4(from)) =
                (packet.get(ip_header_length..length), from.ip())
                && rest.starts_with(&self.id)
            {
                addresses.insert(from);
            }
        }

        addresses
    }
}

fn route_mtu(address: Ipv4Addr) -> Option<usize> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    // This only chooses the route.
    socket.connect((address, 9)).ok()?;

    getsockopt(&socket, sockopt::IpMtu).ok()?.try_into().ok()
}

fn request(id: [u8; 4]) -> [u8; 8] {
    // The Internet checksum: the complement of the one's complement sum of all words.
    let words = [[ECHO_REQUEST, 0], [id[0], id[1]], [id[2], id[3]]].map(u16::from_be_bytes);
    let sum = words.into_iter().fold(0u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    let [high, low] = (!sum).to_be_bytes();

    [ECHO_REQUEST, 0, high, low, id[0], id[1], id[2], id[3]]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn echo_request_gets_a_kernel_reply_needs_root() {
        for _ in 0..20 {
            let echo = Echo::send([Ipv4Addr::LOCALHOST].into_iter()).unwrap();
            echo.socket.set_nonblocking(false).unwrap();
            echo.socket.set_read_timeout(Some(std::time::Duration::from_millis(20))).unwrap();
            assert_eq!(echo.responders(), [Ipv4Addr::LOCALHOST].into());
        }
    }
}
