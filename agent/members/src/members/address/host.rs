//! This machine's addresses and routes, as the kernel reports them.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::Path;

use api::prefix::Ipv4Net;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;

/// The range of carrier-grade NAT (RFC 6598), which Tailscale and NetBird use.
const SHARED_RANGE: Ipv4Net = Ipv4Net::around(Ipv4Addr::new(100, 64, 0, 0), 10);

/// An IPv4 address of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostAddress {
    pub ip: IpAddr,
    pub subnet: Ipv4Net,
    pub interface: String,
    pub is_tunnel: bool,
    pub has_carrier: bool,
}

impl HostAddress {
    /// Whether a node may take it without being told to.
    pub fn is_usable(&self) -> bool {
        self.has_carrier && matches!(self.ip, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local())
    }

    fn of(entry: InterfaceAddress) -> Option<HostAddress> {
        let ip = entry.address?.as_sockaddr_in()?.ip();
        let prefix_length = entry.netmask?.as_sockaddr_in()?.ip().to_bits().count_ones();
        // An address with a label is reported as `eth0:1`.
        let interface = entry.interface_name.split(':').next()?;

        // A TAP device, such as ZeroTier's, has the flags of an Ethernet card.
        let is_tunnel = entry.flags.intersects(InterfaceFlags::IFF_POINTOPOINT | InterfaceFlags::IFF_NOARP)
            || Path::new("/sys/class/net").join(interface).join("tun_flags").exists();

        Some(HostAddress {
            ip: ip.into(),
            subnet: Ipv4Net::around(ip, prefix_length as u8),
            interface: interface.into(),
            is_tunnel,
            has_carrier: entry.flags.contains(InterfaceFlags::IFF_RUNNING),
        })
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.ip, self.interface)
    }
}

/// The IPv4 addresses of a machine, except skein's own, in the kernel's order.
#[derive(Debug, Clone)]
pub struct Host(pub Vec<HostAddress>);

impl Host {
    pub fn read() -> Host {
        let entries = getifaddrs().into_iter().flatten();
        let foreign = entries.filter(|entry| !netfabric::is_our_link(&entry.interface_name));
        Host(foreign.filter_map(HostAddress::of).collect())
    }

    /// If several interfaces have the address, prefers one that works.
    pub fn find(&self, ip: IpAddr) -> Option<&HostAddress> {
        self.0.iter().filter(|address| address.ip == ip).min_by_key(|address| !address.has_carrier)
    }

    pub fn usable(&self) -> impl Iterator<Item = &HostAddress> {
        self.0.iter().filter(|address| address.is_usable())
    }

    /// From words such as `eth0=10.0.0.1`. Subnets are /24, `wg0` is a tunnel, and `!` marks a link without carrier.
    #[cfg(test)]
    pub(super) fn sample(words: &str) -> Host {
        let address = |word: &str| {
            let (interface, ip) = word.trim_start_matches('!').split_once('=').unwrap();
            let ip: Ipv4Addr = ip.parse().unwrap();
            HostAddress {
                ip: ip.into(),
                subnet: Ipv4Net::around(ip, 24),
                interface: interface.into(),
                is_tunnel: interface == "wg0",
                has_carrier: !word.starts_with('!'),
            }
        };
        Host(words.split_whitespace().map(address).collect())
    }
}

/// Whether the internet has no route to this address.
pub fn is_private(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if ip.is_private() || ip.is_link_local() || SHARED_RANGE.contains(ip))
}

/// The source address that this machine would use to reach `address`.
pub fn source_address(address: SocketAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(address).ok()?;
    socket.local_addr().ok().map(|local| local.ip())
}

/// The addresses of all interfaces except loopback and skein's own.
pub fn local_addresses() -> BTreeSet<IpAddr> {
    let interfaces = getifaddrs().into_iter().flatten();
    let candidates = interfaces.filter(|interface| {
        interface.interface_name != "lo" && !netfabric::is_our_link(&interface.interface_name)
    });
    candidates
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))
        })
        .collect()
}
