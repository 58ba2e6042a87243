//! The network settings that are fixed when a cluster is created, and the addresses that follow from them.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::{DEFAULT, DEFAULT_VNI, NODE_PORTS, Network, reserved_overlap};
use crate::prefix::Ipv4Net;

/// The store key of the settings, in JSON. Clusters created before 0.2.0 do not have it.
pub const SETTINGS_KEY: &str = "s/network";

/// The prefix length of a node's block in the pod range.
const NODE_BLOCK: u8 = 24;

/// The settings. The default is those of a cluster that has none stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterNetwork {
    /// The range of the default network.
    #[serde(rename = "podCIDR")]
    pub pod_cidr: Ipv4Net,
    /// The range of ClusterIPs, shared by all networks.
    #[serde(rename = "serviceCIDR")]
    pub service_cidr: Ipv4Net,
    /// The UDP port of the overlay.
    pub vxlan_port: u16,
    /// Whether ports are published on all of a node's addresses, unless its agent is configured otherwise.
    pub publish_on_all_addresses: bool,
}

impl Default for ClusterNetwork {
    fn default() -> ClusterNetwork {
        ClusterNetwork {
            pod_cidr: Ipv4Net::around(Ipv4Addr::new(10, 42, 0, 0), 16),
            service_cidr: Ipv4Net::around(Ipv4Addr::new(10, 43, 0, 0), 16),
            vxlan_port: 4789,
            publish_on_all_addresses: false,
        }
    }
}

/// A flag of `skein init` is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    #[error("invalid {flag} \"{text}\": use an IPv4 CIDR range such as {example}")]
    Malformed { flag: &'static str, text: String, example: Ipv4Net },
    #[error("invalid {flag} {text}: host bits are set; use {range}")]
    HostBits { flag: &'static str, text: String, range: Ipv4Net },
    #[error("invalid {flag} {range}: use a prefix length from /{shortest} to /24")]
    Size { flag: &'static str, range: Ipv4Net, shortest: u8 },
    #[error(
        "invalid {flag} {range}: it overlaps the reserved range {reserved}; use a private range such as {example}"
    )]
    Reserved { flag: &'static str, range: Ipv4Net, reserved: Ipv4Net, example: Ipv4Net },
    #[error(
        "the pod range {0} overlaps the Service range {1}: choose separate ranges with --pod-cidr and --service-cidr"
    )]
    Overlap(Ipv4Net, Ipv4Net),
    #[error("invalid --vxlan-port {port}: {why}; use another UDP port, such as 8472")]
    Port { port: u16, why: &'static str },
}

impl ClusterNetwork {
    /// The settings of a new cluster, from the flags of `skein init`.
    pub fn from_flags(
        pod_cidr: Option<&str>,
        service_cidr: Option<&str>,
        vxlan_port: Option<u16>,
        mesh_port: u16,
    ) -> Result<ClusterNetwork, SettingError> {
        let default = ClusterNetwork::default();
        let pod_cidr = range("--pod-cidr", pod_cidr, 8, default.pod_cidr)?;
        let service_cidr = range("--service-cidr", service_cidr, 12, default.service_cidr)?;
        if pod_cidr.overlaps(&service_cidr) {
            return Err(SettingError::Overlap(pod_cidr, service_cidr));
        }

        let port = vxlan_port.unwrap_or(default.vxlan_port);
        let why = match port {
            0 => "it is not a port number",
            53 => "the cluster's DNS uses it",
            _ if port == mesh_port => "it is the agent's mesh port",
            _ if NODE_PORTS.contains(&port.into()) => "it is in the NodePort range",
            _ => {
                return Ok(ClusterNetwork {
                    pod_cidr,
                    service_cidr,
                    vxlan_port: port,
                    publish_on_all_addresses: true,
                });
            }
        };

        Err(SettingError::Port { port, why })
    }

    /// Reads the value of [`SETTINGS_KEY`].
    pub fn from_stored(value: Option<&[u8]>) -> ClusterNetwork {
        value.and_then(|value| serde_json::from_slice(value).ok()).unwrap_or_default()
    }

    /// Whether the ranges and the port are the ones that releases before 0.2.0 assume.
    pub fn has_default_addressing(&self) -> bool {
        ClusterNetwork { publish_on_all_addresses: false, ..*self } == ClusterNetwork::default()
    }

    /// The network of pods that do not name one.
    pub fn default_network(&self) -> Network {
        Network {
            name: DEFAULT.into(),
            cidr: self.pod_cidr,
            vni: DEFAULT_VNI,
            block_size: NODE_BLOCK,
            is_internal: false,
            gateway: None,
        }
    }

    /// The ClusterIP of the `kubernetes` Service.
    pub fn api_address(&self) -> Ipv4Addr {
        self.service_address(1)
    }

    /// The ClusterIP of the Service that has the stable API address.
    pub fn stable_api_address(&self) -> Ipv4Addr {
        self.service_address(2)
    }

    /// The name servers of pods: their node's own, and the fallback.
    pub fn dns_addresses(&self) -> [Ipv4Addr; 2] {
        [self.service_address(10), self.service_address(11)]
    }

    /// The ClusterIP of the Ingress proxy's Service.
    pub fn ingress_address(&self) -> Ipv4Addr {
        self.service_address(80)
    }

    /// Whether a user's Service may have this ClusterIP. The first 256 addresses, or 128 of a /24, are reserved for the
    /// cluster's own.
    pub fn is_assignable(&self, address: Ipv4Addr) -> bool {
        self.service_cidr.contains(address)
            && address >= self.service_address(256.min(self.service_count() / 2))
            && !matches!(address.octets()[3], 0 | 255)
    }

    /// All assignable ClusterIPs, starting at a position that `random` selects.
    pub fn assignable(&self, random: u64) -> impl Iterator<Item = Ipv4Addr> {
        let count = self.service_count();
        let start = random as u32 % count;
        let addresses = (0..count).map(move |step| self.service_address((start + step) % count));
        addresses.filter(|address| self.is_assignable(*address))
    }

    fn service_count(&self) -> u32 {
        (self.service_cidr.last().to_bits() - self.service_cidr.address().to_bits()).saturating_add(1)
    }

    fn service_address(&self, offset: u32) -> Ipv4Addr {
        self.service_cidr.address().to_bits().saturating_add(offset).into()
    }
}

/// Validates one range. `example` is also its default.
fn range(
    flag: &'static str,
    text: Option<&str>,
    shortest: u8,
    example: Ipv4Net,
) -> Result<Ipv4Net, SettingError> {
    let Some(text) = text else { return Ok(example) };
    let range: Ipv4Net =
        text.parse().map_err(|_| SettingError::Malformed { flag, text: text.into(), example })?;
    if !(shortest..=NODE_BLOCK).contains(&range.length()) {
        return Err(SettingError::Size { flag, range, shortest });
    }
    if let Some(reserved) = reserved_overlap(&(range.address()..=range.last())) {
        return Err(SettingError::Reserved { flag, range, reserved, example });
    }
    if range.to_string() != text {
        return Err(SettingError::HostBits { flag, text: text.into(), range });
    }

    Ok(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_settings_give_the_legacy_addresses() {
        let old = ClusterNetwork::from_stored(None);
        assert_eq!(old.default_network().block(253).unwrap().to_string(), "10.42.253.0/24");

        let [local, fallback] = old.dns_addresses();
        assert_eq!(
            [old.api_address(), local, fallback, old.ingress_address()].map(|address| address.octets()),
            [[10, 43, 0, 1], [10, 43, 0, 10], [10, 43, 0, 11], [10, 43, 0, 80]]
        );
        assert_eq!(old.assignable(0).next(), Some(Ipv4Addr::new(10, 43, 1, 1)));
        assert_eq!(old.assignable(u64::MAX).count(), 255 * 254);
        assert_eq!((old.vxlan_port, old.publish_on_all_addresses), (4789, false));

        let new = ClusterNetwork::from_flags(None, None, None, 7443).unwrap();
        assert!(new.has_default_addressing() && new.publish_on_all_addresses);
    }

    #[test]
    fn the_smallest_service_range_has_addresses_beside_the_reserved_ones() {
        let small = ClusterNetwork::from_flags(None, Some("192.168.9.0/24"), None, 7443).unwrap();
        let hosts: Vec<u8> = small.assignable(0).map(|address| address.octets()[3]).collect();
        assert_eq!(hosts, Vec::from_iter(128..255));
        assert!(!small.is_assignable(small.ingress_address()) && !small.has_default_addressing());
    }

    #[test]
    fn invalid_flags_are_rejected_with_a_remedy() {
        for (pods, services, port, words) in [
            (Some("10.50.0.0"), None, None, "--pod-cidr \"10.50.0.0\": use an IPv4 CIDR range such as"),
            (Some("fd00::/48"), None, None, "use an IPv4 CIDR range"),
            (Some("10.50.1.0/16"), None, None, "host bits are set; use 10.50.0.0/16"),
            (Some("10.50.0.0/25"), None, None, "from /8 to /24"),
            (Some("0.0.0.0/0"), None, None, "from /8 to /24"),
            (None, Some("11.0.0.0/8"), None, "--service-cidr 11.0.0.0/8: use a prefix length from /12"),
            (Some("127.1.0.0/16"), None, None, "reserved range 127.0.0.0/8"),
            (Some("169.0.0.0/8"), None, None, "reserved range 169.254.0.0/16"),
            (None, Some("239.0.0.0/16"), None, "reserved range 224.0.0.0/3"),
            (Some("10.40.0.0/14"), None, None, "overlaps the Service range 10.43.0.0/16"),
            (None, None, Some(0), "not a port number"),
            (None, None, Some(53), "DNS"),
            (None, None, Some(7443), "mesh port"),
            (None, None, Some(30_000), "NodePort range"),
        ] {
            let message = ClusterNetwork::from_flags(pods, services, port, 7443).unwrap_err().to_string();
            assert!(message.contains(words), "{message}");
        }
    }
}
