//! Shares one UDP port between the two QUIC threads, each with its own socket and endpoint.
//!
//! A classic BPF program on the port's `SO_REUSEPORT` group (socket(7)) reads the first two bytes of the
//! connection ID: packets with `RAFT_ID_PREFIX` go to the replica thread, all others to the mesh thread. A packet with
//! a forged prefix only reaches an endpoint that does not know its connection. Packets must not be coalesced
//! on receipt (`udp`).

use std::io;
use std::net::{SocketAddr, UdpSocket};

use nix::libc::{
    BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, sock_filter, sock_fprog,
};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, setsockopt, socket, sockopt,
};
use quinn::{ConnectionId, ConnectionIdGenerator};

use crate::clock;

/// The socket's buffer for packets that arrive while its thread blocks on the disk, in bytes as the kernel counts them.
const RECEIVE_BUFFER: usize = 4 << 20;
/// Bytes of a connection ID.
const ID_BYTES: usize = 8;
/// The offset of the destination connection ID in a long and in a short header (RFC 9000, section 17).
const LONG_HEADER_ID_OFFSET: u32 = 6;
const SHORT_HEADER_ID_OFFSET: u32 = 1;

/// The two endpoints of the port, in the order of their sockets in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Half {
    /// Gossip, requests, bulk.
    Mesh,
    /// Raft messages.
    Raft,
}

/// The prefix of the replica's connection IDs. A client that picks a random ID reaches the mesh endpoint,
/// except once in 65,536 times.
const RAFT_ID_PREFIX: [u8; 2] = [0xda, 0x7a];

impl Half {
    /// A connection ID that is routed to this half: for a connection's first packet, or issued by the half itself.
    pub fn new_connection_id(self) -> ConnectionId {
        let mut bytes = [0; ID_BYTES];
        clock::fill_random(&mut bytes);

        match self {
            Half::Raft => bytes[..2].copy_from_slice(&RAFT_ID_PREFIX),
            // Zero marks the packets that are not QUIC (`packets::MARKER`).
            Half::Mesh if bytes[..2] == RAFT_ID_PREFIX || bytes[0] == 0 => bytes[0] ^= 1,
            Half::Mesh => {}
        }

        ConnectionId::new(&bytes)
    }
}

/// Chooses a half's connection IDs.
pub struct IdGenerator(pub Half);

impl ConnectionIdGenerator for IdGenerator {
    fn generate_cid(&mut self) -> ConnectionId {
        self.0.new_connection_id()
    }

    fn cid_len(&self) -> usize {
        ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}

/// Binds the port for both halves. Fails with `AddrInUse` if any other process has it, including another agent.
pub fn bind_both(address: SocketAddr) -> io::Result<(UdpSocket, UdpSocket)> {
    // The first socket is bound exclusively, to detect a port that is in use. Only then does it allow the second.
    let mesh = open_socket()?;
    bind(as_raw(&mesh), &SockaddrStorage::from(address))?;
    setsockopt(&mesh, sockopt::ReusePort, &true)?;

    let raft = open_socket()?;
    setsockopt(&raft, sockopt::ReusePort, &true)?;
    bind(as_raw(&raft), &SockaddrStorage::from(mesh.local_addr()?))?;

    let mut instructions = routing_program();
    let program = sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr() };
    setsockopt(&mesh, sockopt::AttachReusePortCbpf, &program)?;

    Ok((mesh, raft))
}

fn open_socket() -> io::Result<UdpSocket> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = UdpSocket::from(socket(AddressFamily::Inet, SockType::Datagram, flags, None)?);

    // Exceeding the system's limit requires a privilege. Without it, the buffer is capped at that limit.
    if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
        setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
    }

    Ok(socket)
}

fn as_raw(socket: &UdpSocket) -> std::os::fd::RawFd {
    std::os::fd::AsRawFd::as_raw_fd(socket)
}

/// Returns the index in the group of a packet's socket. A packet too short to have an ID goes to the first.
fn routing_program() -> [sock_filter; 8] {
    let instruction = |code: u32, jt: u8, jf: u8, k: u32| sock_filter { code: code as u16, jt, jf, k };
    [
        // The top bit of the first byte marks a long header.
        instruction(BPF_LD | BPF_B | BPF_ABS, 0, 0, 0),
        instruction(BPF_JMP | BPF_JSET | BPF_K, 0, 2, 0x80),
        // Load the first two bytes of the ID, at the offset for that header.
        instruction(BPF_LD | BPF_H | BPF_ABS, 0, 0, LONG_HEADER_ID_OFFSET),
        instruction(BPF_JMP, 0, 0, 1),
        instruction(BPF_LD | BPF_H | BPF_ABS, 0, 0, SHORT_HEADER_ID_OFFSET),
        // The Raft socket has index 1, and the mesh socket index 0.
        instruction(BPF_JMP | BPF_JEQ | BPF_K, 0, 1, u32::from(u16::from_be_bytes(RAFT_ID_PREFIX))),
        instruction(BPF_RET | BPF_K, 0, 0, 1),
        instruction(BPF_RET | BPF_K, 0, 0, 0),
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn received(socket: &UdpSocket) -> Vec<u8> {
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
        let mut bytes = [0; 64];
        let count = socket.recv(&mut bytes).unwrap();
        bytes[..count].to_vec()
    }

    #[test]
    fn a_packet_is_routed_by_its_connection_id() {
        let (mesh, raft) = bind_both("127.0.0.1:0".parse().unwrap()).unwrap();
        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();

        let short = |half: Half| [&[0x40u8], &half.new_connection_id()[..], &[1, 2, 3]].concat();
        let long = |half: Half| [&[0xc0u8, 0, 0, 0, 1, 8], &half.new_connection_id()[..], &[4, 5]].concat();
        for _ in 0..50 {
            for (half, socket) in [(Half::Mesh, &mesh), (Half::Raft, &raft)] {
                for packet in [short(half), long(half)] {
                    sender.send_to(&packet, mesh.local_addr().unwrap()).unwrap();
                    assert_eq!(received(socket), packet);
                }
            }
        }

        for runt in [&[][..], &[0x40], &[0xc0, 0, 0]] {
            sender.send_to(runt, mesh.local_addr().unwrap()).unwrap();
            assert_eq!(received(&mesh), runt);
        }
    }

    #[test]
    fn a_port_in_use_is_detected() {
        let (mesh, _raft) = bind_both("127.0.0.1:0".parse().unwrap()).unwrap();
        let error = bind_both(mesh.local_addr().unwrap()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    }
}
