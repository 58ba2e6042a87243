//! The listening sockets of one port of the Ingress proxy: one for IPv4 and, if enabled, one for IPv6.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use std::sync::Arc;

use agent_cluster::config::Ipv6Addresses;
use api::prefix::Ipv4Net;
use ingress::{Port, Proxy, Workers};

/// The sockets of one port.
pub struct Sockets {
    port: Port,
    ipv4: TcpListener,
    ipv6: Option<TcpListener>,
}

impl Sockets {
    /// Binds a port in both families, or in neither. Without `ipv4_ranges`, it answers on every IPv4 address.
    pub fn bind(
        port: Port,
        ipv4_ranges: Option<&[Ipv4Net]>,
        ipv6_addresses: Option<&Ipv6Addresses>,
    ) -> io::Result<Sockets> {
        let ipv4 = ingress::bind((Ipv4Addr::UNSPECIFIED, port.number).into())?;
        if let Some(ranges) = ipv4_ranges {
            netfabric::listener::restrict(&ipv4, ranges)?;
        }

        let Some(ipv6_addresses) = ipv6_addresses else { return Ok(Sockets { port, ipv4, ipv6: None }) };
        let ipv6 = ingress::bind((Ipv6Addr::UNSPECIFIED, port.number).into())?;
        ipv6_addresses.restrict(&ipv6)?;

        Ok(Sockets { port, ipv4, ipv6: Some(ipv6) })
    }

    /// Serves clients until the future is dropped, or a socket fails.
    pub async fn serve(self, proxy: Arc<Proxy>, workers: Arc<Workers>) -> io::Result<()> {
        let ipv4 = ingress::serve(proxy.clone(), workers.clone(), self.ipv4, self.port);
        let Some(ipv6) = self.ipv6 else { return ipv4.await };

        tokio::select! {
            result = ipv4 => result,
            result = ingress::serve(proxy, workers, ipv6, self.port) => result,
        }
    }
}
