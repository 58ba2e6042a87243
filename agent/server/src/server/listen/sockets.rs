//! The listening sockets of one port: one for IPv4 and, if enabled, one for IPv6.
//!
//! The IPv6 socket accepts only IPv6, so no peer has an IPv4-mapped address.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use agent_cluster::config::Ipv6Addresses;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::ListenError;

const BACKLOG: u32 = 1024;

/// The sockets of one port.
pub struct Sockets {
    ipv4: TcpListener,
    ipv6: Option<TcpListener>,
}

impl From<TcpListener> for Sockets {
    fn from(ipv4: TcpListener) -> Sockets {
        Sockets { ipv4, ipv6: None }
    }
}

impl Sockets {
    /// Binds a port on every IPv4 address, and on the given IPv6 addresses.
    pub async fn bind(port: u16, ipv6_addresses: Option<&Ipv6Addresses>) -> Result<Sockets, ListenError> {
        let ipv4 = super::bind((Ipv4Addr::UNSPECIFIED, port).into()).await?;
        let Some(ipv6_addresses) = ipv6_addresses else { return Ok(ipv4.into()) };

        let address = (Ipv6Addr::UNSPECIFIED, port).into();
        let ipv6 =
            bind_ipv6(address, ipv6_addresses).map_err(|cause| ListenError::Port { address, cause })?;

        Ok(Sockets { ipv4, ipv6: Some(ipv6) })
    }

    /// The address of the IPv4 socket.
    pub(super) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.ipv4.local_addr()
    }

    /// The next connection of either family.
    pub(super) async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let Some(ipv6) = &self.ipv6 else { return self.ipv4.accept().await };

        tokio::select! {
            connection = self.ipv4.accept() => connection,
            connection = ipv6.accept() => connection,
        }
    }
}

fn bind_ipv6(address: SocketAddr, restricted_to: &Ipv6Addresses) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    socket.set_reuseaddr(true)?;
    setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    restricted_to.restrict(&socket)?;

    socket.bind(address)?;
    socket.listen(BACKLOG)
}
