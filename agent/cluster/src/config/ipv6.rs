//! The addresses on which a node accepts IPv6 clients, and whether the machine can do that.

use std::io;
use std::net::Ipv6Addr;
use std::os::fd::AsFd;
use std::path::Path;
use std::str::FromStr;

use api::prefix::Ipv6Net;

use super::PublishAddresses;

/// Has a directory for each interface. It is missing if the kernel has no IPv6.
const SYSCTL_DIRECTORY: &str = "/proc/sys/net/ipv6/conf";
/// The ranges become a socket filter, whose size the kernel limits.
const MAX_RANGES: usize = 32;

/// The IPv6 addresses on which the Ingress proxy, the API and the registry answer, in addition to `::1`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ipv6Addresses {
    All,
    /// The node's addresses in these ranges.
    Ranges(Vec<Ipv6Net>),
}

/// IPv6 clients cannot be served as configured.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ipv6Error {
    #[error(
        "\"{0}\" is not an IPv6 address or a range without host bits: use 'all' or a list such as 2001:db8:1::/64,2001:db8::7"
    )]
    BadRange(String),
    #[error("at most {MAX_RANGES} addresses and ranges can be listed: use wider ranges")]
    TooManyRanges,
    #[error(
        "--ipv6-addresses=all would open the Ingress ports on interfaces that --publish-addresses excludes: list the IPv6 addresses or \
         ranges instead, or ::/0 if you mean all of them"
    )]
    WiderThanPublished,
    #[error(
        "--ipv6-addresses is set, but this kernel has no IPv6: remove the flag, or boot without ipv6.disable=1 and load the module ipv6"
    )]
    Unsupported,
    #[error(
        "--ipv6-addresses is set, but IPv6 is disabled on every interface: remove the flag, or run 'sysctl net.ipv6.conf.all.disable_ipv6=0'"
    )]
    Disabled,
}

impl FromStr for Ipv6Addresses {
    type Err = Ipv6Error;

    fn from_str(text: &str) -> Result<Ipv6Addresses, Ipv6Error> {
        if matches!(text, "all" | "::") {
            return Ok(Ipv6Addresses::All);
        }

        let ranges: Vec<Ipv6Net> =
            text.split(',').map(str::trim).map(parse_range).collect::<Result<_, _>>()?;
        if ranges.len() > MAX_RANGES {
            return Err(Ipv6Error::TooManyRanges);
        }

        Ok(Ipv6Addresses::Ranges(ranges))
    }
}

fn parse_range(text: &str) -> Result<Ipv6Net, Ipv6Error> {
    let range = match text.parse::<Ipv6Addr>() {
        // No packet has such a destination.
        Ok(address) if address.is_unspecified() || address.to_ipv4_mapped().is_some() => None,
        Ok(address) => Some(Ipv6Net::from(address)),
        Err(_) => text.parse::<Ipv6Net>().ok().filter(|range| *range == range.trunc()),
    };

    range.ok_or_else(|| Ipv6Error::BadRange(text.into()))
}

impl Ipv6Addresses {
    /// Checks the setting against `--publish-addresses` and the kernel.
    pub fn check(&self, published: Option<&PublishAddresses>) -> Result<(), Ipv6Error> {
        let is_narrowed = published.is_some_and(|published| *published != PublishAddresses::All);
        if is_narrowed && *self == Ipv6Addresses::All {
            return Err(Ipv6Error::WiderThanPublished);
        }

        check_kernel(SYSCTL_DIRECTORY.as_ref())
    }

    /// Whether clients on other networks could reach a node at this address.
    pub fn publishes(&self, address: Ipv6Addr) -> bool {
        if address.is_loopback() || address.is_unicast_link_local() {
            return false;
        }

        match self {
            Ipv6Addresses::All => true,
            Ipv6Addresses::Ranges(ranges) => ranges.iter().any(|range| range.contains(&address)),
        }
    }

    /// Makes an IPv6 socket ignore connections to other addresses.
    pub fn restrict(&self, socket: &impl AsFd) -> io::Result<()> {
        let Ipv6Addresses::Ranges(ranges) = self else { return Ok(()) };

        // Local clients try this address first for `localhost`, and would wait for a timeout.
        let mut ranges = ranges.clone();
        ranges.push(Ipv6Addr::LOCALHOST.into());

        netfabric::listener::restrict_ipv6(socket, &ranges)
    }
}

/// A socket can be bound while IPv6 is disabled by sysctl, so only the sysctls show that no client could connect.
fn check_kernel(sysctls: &Path) -> Result<(), Ipv6Error> {
    let interfaces = std::fs::read_dir(sysctls).map_err(|_| Ipv6Error::Unsupported)?;

    // Writing to `all` changes every interface, but its own value has no effect.
    let mut interfaces = interfaces.flatten().filter(|entry| entry.file_name() != "all");
    let is_enabled = interfaces.any(|entry| {
        std::fs::read_to_string(entry.path().join("disable_ipv6")).is_ok_and(|value| value.trim() == "0")
    });

    if is_enabled { Ok(()) } else { Err(Ipv6Error::Disabled) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_all_or_a_list_of_ranges() {
        let ranges = ["2001:db8:1::/64", "2001:db8::7/128"].map(|range| range.parse().unwrap());
        assert_eq!("2001:db8:1::/64, 2001:db8::7".parse(), Ok(Ipv6Addresses::Ranges(ranges.into())));
        assert_eq!("all".parse(), Ok(Ipv6Addresses::All));

        for invalid in ["", "eth0", "192.0.2.0/24", "2001:db8::1/64", "[::1]", "::ffff:192.0.2.1"] {
            assert_eq!(invalid.parse::<Ipv6Addresses>(), Err(Ipv6Error::BadRange(invalid.into())));
        }

        let too_many = ["2001:db8::1"; MAX_RANGES + 1].join(",");
        assert_eq!(too_many.parse::<Ipv6Addresses>(), Err(Ipv6Error::TooManyRanges));
    }

    #[test]
    fn all_addresses_conflict_with_narrowed_publishing() {
        for published in ["primary", "192.0.2.0/24"] {
            let published = published.parse().unwrap();
            assert_eq!(Ipv6Addresses::All.check(Some(&published)), Err(Ipv6Error::WiderThanPublished));
        }
    }

    #[test]
    fn kernel_without_ipv6_is_reported() {
        assert_eq!(check_kernel("/proc/sys/net/missing".as_ref()), Err(Ipv6Error::Unsupported));
    }
}
