//! Finds the sockets on which given processes listen. A well-known port may belong to another program: an
//! SSH server can use port 443.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};

use crate::desired::Protocol;

/// The states of a listening TCP socket and of an unconnected UDP socket in `/proc/net`.
const LISTEN: &str = "0A";
const UNCONNECTED: &str = "07";
/// A UDP socket at or above this port is usually a client's, and another program may get its port at any time.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

/// The listening sockets of these processes in the caller's network namespace.
pub fn listeners(pids: impl IntoIterator<Item = u32>) -> BTreeSet<(Protocol, SocketAddr)> {
    let files = pids.into_iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok()).flatten();
    let inodes: BTreeSet<String> = files
        .filter_map(|file| {
            let target = fs::read_link(file.ok()?.path()).ok()?;
            Some(target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.into())
        })
        .collect();

    let mut listening_sockets = BTreeSet::new();
    for (protocol, state) in [(Protocol::Tcp, LISTEN), (Protocol::Udp, UNCONNECTED)] {
        for suffix in ["", "6"] {
            let table = fs::read_to_string(format!("/proc/thread-self/net/{}{suffix}", protocol.name()));
            let table = table.unwrap_or_default();
            let sockets =
                table.lines().filter_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
                    [_, local, _, socket_state, _, _, _, _, _, inode, ..]
                        if socket_state == state && inodes.contains(inode) =>
                    {
                        parse_socket_address(local)
                    }
                    _ => None,
                });

            let servers =
                sockets.filter(|socket| protocol == Protocol::Tcp || socket.port() < FIRST_EPHEMERAL_PORT);
            listening_sockets.extend(servers.map(|socket| (protocol, socket)));
        }
    }

    listening_sockets
}

/// The kernel prints an address as 32-bit words in the host's byte order.
fn parse_socket_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let word = |at| Some(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let ip = match words.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].concat()).ok()?),
    };

    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_listeners_of_the_given_processes_are_found() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let client = TcpStream::connect(server).unwrap();
        let found = listeners([std::process::id()]);
        assert!(found.contains(&(Protocol::Tcp, server)), "{found:?}");
        assert!(!found.contains(&(Protocol::Tcp, client.local_addr().unwrap())));
        assert_eq!(listeners([]), BTreeSet::new());
        assert_eq!(parse_socket_address("00000000000000000000000001000000:0050"), "[::1]:80".parse().ok());
    }
}
