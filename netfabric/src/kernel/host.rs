//! Reads the addresses, routes and VXLAN devices that other programs have configured on this host.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use super::rtnl::{Routing, addresses, links, routes};
use crate::net::is_our_link;
use crate::overlap::{HostAddress, HostNetwork, HostRoute};

impl HostNetwork {
    /// Reads the caller's network namespace. Blocks, and must not be called from an async task.
    pub fn read() -> io::Result<HostNetwork> {
        let routing = Routing::open()?;
        let links = links::list(&routing)?;
        let link_name = |index| links.iter().find(|link| link.index == index).map(|link| link.name.clone());
        let addresses = addresses::list(&routing)?.into_iter().filter_map(|entry| {
            let IpAddr::V4(address) = entry.address else { return None };
            let link = link_name(entry.link_index)
                .filter(|link| !is_our_link(link) && !is_our_link(&entry.label))?;
            Some(HostAddress { link, address, length: entry.prefix_length })
        });

        let routes = routes::list_foreign(&routing)?
            .into_iter()
            .map(|(to, link)| HostRoute { to, link: link.and_then(link_name) })
            .filter(|route| !route.link.as_deref().is_some_and(is_our_link));

        Ok(HostNetwork { addresses: addresses.collect(), routes: routes.collect() })
    }
}

/// Whether another program uses this UDP port. An overlay device that an earlier agent left does not count.
/// Blocks, and must not be called from an async task.
pub fn is_vxlan_port_taken(port: u16) -> io::Result<bool> {
    let links = links::list(&Routing::open()?)?;
    let links_on_port =
        links.iter().filter(|link| link.vxlan.as_ref().is_some_and(|vxlan| vxlan.port == port));

    // VXLAN devices share one socket, so if ours is up, a failed bind does not indicate another user of the port.
    let (ours, foreign): (Vec<_>, Vec<_>) =
        links_on_port.filter(|link| link.is_up).partition(|link| is_our_link(&link.name));
    let is_bound = || {
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };

    Ok(!foreign.is_empty() || ours.is_empty() && is_bound())
}
