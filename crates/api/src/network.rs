//! Networks and the division of their address range into per-node blocks, which every node computes
//! independently with the same result.

mod cluster;

use std::net::Ipv4Addr;

use crate::Object;
use crate::balancer::{self, Range};
use crate::prefix::Ipv4Net;
pub use cluster::{ClusterNetwork, SETTINGS_KEY, SettingError};

/// The annotation by which a pod, a service or a namespace names its network.
pub const NETWORK: &str = "skein.dev/network";
/// The annotation in which the cluster records the network of a Service's pods.
pub const FOUND_IN: &str = "skein.dev/network-of-pods";
/// Comma-separated aliases of a pod in its network.
pub const ALIASES: &str = "skein.dev/network-aliases";
/// Comma-separated source ranges outside the cluster that may reach pods and ClusterIPs directly.
pub const ALLOWED_SOURCES: &str = "skein.dev/allowed-sources";
/// The namespace that carries [`ALLOWED_SOURCES`]. It exists in every cluster version.
pub const SETTINGS_NAMESPACE: &str = "kube-system";
/// The network of objects that do not specify one.
pub const DEFAULT: &str = "default";
/// The VXLAN id of the default network.
pub const DEFAULT_VNI: u32 = 4200;
/// The Node annotation with the comma-separated addresses on which its published ports answer, `0.0.0.0` for
/// all. Without it, they answer on the node's InternalIP.
pub const PUBLISHED_ON: &str = "skein.dev/published-on";
/// Ports that NodePort services may have (Kubernetes' default range).
pub const NODE_PORTS: std::ops::RangeInclusive<i64> = 30_000..=32_767;
/// `true` lets a Service request node ports outside [`NODE_PORTS`], which only an administrator may add.
pub const ANY_NODE_PORT: &str = "skein.dev/any-node-port";
/// Prefix length of the smallest block: five pods.
pub const SMALLEST_BLOCK: u8 = 29;
/// "This network", loopback, link-local, multicast and above (RFC 6890).
const RESERVED: [Ipv4Net; 4] = [
    Ipv4Net::around(Ipv4Addr::UNSPECIFIED, 8),
    Ipv4Net::around(Ipv4Addr::LOCALHOST, 8),
    Ipv4Net::around(Ipv4Addr::new(169, 254, 0, 0), 16),
    Ipv4Net::around(Ipv4Addr::new(224, 0, 0, 0), 3),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    pub name: String,
    pub cidr: Ipv4Net,
    /// The VXLAN id.
    pub vni: u32,
    /// Prefix length of each node's block.
    pub block_size: u8,
    /// Its pods cannot connect to anything outside it.
    pub is_internal: bool,
    /// An address at which every pod reaches its own node.
    pub gateway: Option<Ipv4Addr>,
}

impl Network {
    pub fn of(object: &Object) -> Option<Network> {
        let cidr: Ipv4Net = object.text("/spec/cidr").parse().ok()?;
        let block_size = u8::try_from(object.int("/spec/blockSize")).ok()?;
        let vni = u32::try_from(object.int("/spec/vni")).ok()?;
        let fits = (cidr.length()..=SMALLEST_BLOCK).contains(&block_size);
        let is_internal = object.0["spec"]["internal"] == true;
        let mut network =
            Network { name: object.name().into(), cidr, vni, block_size, is_internal, gateway: None };

        // A block's first address stays with that block's node.
        let gateway = object.text("/spec/gateway").parse().ok();
        network.gateway = gateway.filter(|address| fits && !network.is_node_address(*address));

        fits.then_some(network)
    }

    fn is_node_address(&self, address: Ipv4Addr) -> bool {
        address == node_address(Ipv4Net::around(address, self.block_size))
    }

    /// Checks that a user may choose this address for a pod.
    pub fn check_fixed(&self, address: Ipv4Addr) -> Result<(), String> {
        let Network { name, cidr, .. } = self;
        let why = match address {
            _ if name == DEFAULT => {
                "fixed addresses need a network of your own: create one with 'skein network create --subnet'"
                    .into()
            }
            _ if !cidr.contains(address) => format!("it is outside the subnet {cidr}"),
            _ if [cidr.address(), cidr.last()].contains(&address) => {
                format!("it is the first or last address of {cidr}")
            }
            _ if self.gateway == Some(address) => "it is the gateway".into(),
            _ if self.is_node_address(address) => {
                format!(
                    "the first address of every /{} is reserved for a node: choose another",
                    self.block_size
                )
            }
            _ => return Ok(()),
        };

        Err(format!("cannot use address {address} in network {name}: {why}"))
    }

    /// The number of nodes that the range has blocks for.
    pub fn node_capacity(&self) -> u32 {
        1 << (self.block_size - self.cidr.length())
    }

    /// The block of the node with this number, if it is within the range.
    pub fn block(&self, node: u16) -> Option<Ipv4Net> {
        let node = Some(u32::from(node)).filter(|node| *node < self.node_capacity())?;
        let first = self.cidr.address().to_bits() + node.checked_shl(32 - u32::from(self.block_size))?;
        Some(Ipv4Net::around(first.into(), self.block_size))
    }

    /// The number of the node that has this block.
    pub fn number_of(&self, block: Ipv4Net) -> Option<u16> {
        let offset = block.address().to_bits().checked_sub(self.cidr.address().to_bits())?;
        let number = u16::try_from(offset.checked_shr(32 - u32::from(self.block_size))?).ok()?;
        (self.block(number) == Some(block)).then_some(number)
    }
}

/// The special-purpose range that this one overlaps, if any.
pub fn reserved_overlap(range: &Range) -> Option<Ipv4Net> {
    RESERVED.into_iter().find(|reserved| balancer::overlap(range, &balancer::range_of(*reserved)))
}

/// A node's own address in its block.
pub fn node_address(block: Ipv4Net) -> Ipv4Addr {
    (block.address().to_bits() + 1).into()
}

/// The default block size of a range: enough blocks for this many nodes, with about four times as many pods
/// on each as there are nodes.
pub fn block_size(cidr: Ipv4Net, node_count: u32) -> u8 {
    let bits_for_nodes = node_count.next_power_of_two().ilog2() as u8;
    let balanced_bits = 30u8.saturating_sub(cidr.length()) / 2;
    (cidr.length() + bits_for_nodes.max(balanced_bits)).clamp(24, SMALLEST_BLOCK)
}

/// Describes the names that [`is_name`] accepts.
pub const NAME_RULE: &str =
    "must consist of letters, digits, '-' and '_', with at most 63 characters between dots and 120 in total";

/// Whether this is a valid name for a network or a container in one: a Docker name that is also usable in
/// DNS.
pub fn is_name(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        label.len() <= 63
            && label.starts_with(|c: char| c.is_ascii_alphanumeric())
            && label.chars().all(is_allowed)
    };
    name.len() <= 120 && name.split('.').all(is_label)
}

/// The network that an object names.
pub fn named_by(object: &Object) -> Option<&str> {
    object.annotation(NETWORK).filter(|name| !name.is_empty())
}

/// Parses the entries of [`ALLOWED_SOURCES`]. An error is the invalid entry.
pub fn allowed_sources(namespace: &Object) -> impl Iterator<Item = Result<Ipv4Net, &str>> {
    let entries = namespace.annotation(ALLOWED_SOURCES).unwrap_or("").split(',').map(str::trim);
    entries.filter(|entry| !entry.is_empty()).map(|entry| range_or_address(entry).ok_or(entry))
}

/// Parses a CIDR range without host bits, or a single address.
pub fn range_or_address(text: &str) -> Option<Ipv4Net> {
    let range = text.parse().ok().filter(|range: &Ipv4Net| range.to_string() == text);
    range.or_else(|| text.parse().ok().map(Ipv4Net::host))
}

pub fn aliases(pod: &Object) -> impl Iterator<Item = &str> {
    pod.annotation(ALIASES).unwrap_or("").split(',').map(str::trim).filter(|alias| !alias.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_divided_by_node_number() {
        let block = |cidr: &str, node_count, number| {
            let cidr = cidr.parse().unwrap();
            let network = Network {
                cidr,
                block_size: block_size(cidr, node_count),
                ..ClusterNetwork::default().default_network()
            };

            network.block(number).map(|block| block.to_string())
        };

        assert_eq!(block("10.42.0.0/16", 3, 253).unwrap(), "10.42.253.0/24");
        assert_eq!(block("172.20.0.0/24", 3, 7).unwrap(), "172.20.0.224/27");
        assert_eq!(block("172.20.0.0/24", 3, 8), None);
        assert_eq!(block("172.20.0.0/24", 9, 8).unwrap(), "172.20.0.128/28");
    }

    #[test]
    fn a_fixed_address_may_be_in_any_block_but_not_that_of_a_node() {
        let with_gateway = |gateway| {
            let spec = serde_json::json!({"cidr": "172.20.0.0/24", "blockSize": 27, "gateway": gateway});
            Network::of(&Object(serde_json::json!({"metadata": {"name": "n"}, "spec": spec}))).unwrap()
        };
        assert_eq!(with_gateway("172.20.0.1").gateway, None);

        let refused_octets = (0..=255)
            .filter(|last| with_gateway("172.20.0.254").check_fixed([172, 20, 0, *last].into()).is_err());
        assert_eq!(Vec::from_iter(refused_octets), [0, 1, 33, 65, 97, 129, 161, 193, 225, 254, 255]);
    }

    #[test]
    fn a_larger_pod_range_has_blocks_for_more_nodes() {
        let pod_cidr = "10.0.0.0/8".parse().unwrap();
        let network = ClusterNetwork { pod_cidr, ..ClusterNetwork::default() }.default_network();

        for (number, block) in [(255, "10.0.255.0/24"), (256, "10.1.0.0/24"), (u16::MAX, "10.255.255.0/24")] {
            assert_eq!(network.block(number), block.parse().ok());
            assert_eq!(network.number_of(block.parse().unwrap()), Some(number));
        }

        assert_eq!(network.number_of("11.0.0.0/24".parse().unwrap()), None);
    }
}
