//! Determines which network a pod or Service is in, for both packet rules and DNS.
//!
//! A pod that has an address stays in that address's network, even if its annotation changes.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use agent_cluster::identity::stored_network;
use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_cluster::store::shared_object;
use api::kinds::Kind;
use api::network::{self, ClusterNetwork, DEFAULT, DEFAULT_VNI, Network};
use api::prefix::Ipv4Net;
use api::{Object, keys, typed};
use netfabric::NetworkId;
use raft_store::View;

/// All networks, updated from view to view.
pub struct Networks {
    default: Network,
    custom: ObjectCache<Network>,
    /// The network that each namespace names.
    namespaces: ObjectCache<String>,
    /// Earlier releases store the annotation unchecked, so invalid entries are possible. They allow nothing.
    allowed_sources: ObjectCache<Vec<Ipv4Net>>,
}

/// The network that a Service asks for.
#[derive(Clone, PartialEq)]
pub enum NetworkChoice {
    Named(String),
    /// None is named: holds the network that its pods were in, and the key of its namespace.
    Unspecified(Option<String>, Key),
    /// The `kubernetes` and `kube-dns` Services, which are in every network.
    All,
}

impl NetworkChoice {
    pub fn of(service: &Object) -> NetworkChoice {
        match network::named_by(service) {
            _ if (service.namespace(), service.name()) == ("default", "kubernetes") => NetworkChoice::All,
            None if (service.namespace(), service.name())
                == (network::SETTINGS_NAMESPACE, api::dns::SERVICE) =>
            {
                NetworkChoice::All
            }
            Some(name) => NetworkChoice::Named(name.into()),
            None => NetworkChoice::Unspecified(
                service.annotation(network::FOUND_IN).map(String::from),
                key(typed::Namespace::KIND, service.namespace()),
            ),
        }
    }
}

impl Networks {
    /// What [`Networks::follow`] reads.
    pub const KINDS: [&'static Kind; 2] = [typed::Network::KIND, typed::Namespace::KIND];

    pub fn new(settings: &ClusterNetwork) -> Networks {
        Networks {
            default: settings.default_network(),
            custom: ObjectCache::of(typed::Network::KIND, |object| {
                Network::of(object).filter(|network| network.name != DEFAULT)
            }),
            namespaces: ObjectCache::of(typed::Namespace::KIND, |namespace| {
                network::named_by(namespace).map(String::from)
            }),
            allowed_sources: ObjectCache::of(typed::Namespace::KIND, |namespace| {
                (namespace.name() == network::SETTINGS_NAMESPACE)
                    .then(|| network::allowed_sources(namespace).flatten().collect())
            }),
        }
    }

    pub fn from_view(view: &View) -> Networks {
        let mut networks = Networks::new(&stored_network(view));
        networks.follow(view);
        networks
    }

    /// Advances to this view. Returns whether anything has changed.
    pub fn follow(&mut self, view: &View) -> bool {
        let mut has_changed = false;
        self.custom.advance_to(view, |_, _, _| has_changed = true);
        self.namespaces.advance_to(view, |_, _, _| has_changed = true);
        self.allowed_sources.advance_to(view, |_, _, _| has_changed = true);
        has_changed
    }

    /// The sources outside the cluster that may reach pods and ClusterIPs directly.
    pub fn allowed_sources(&self) -> Vec<Ipv4Net> {
        self.allowed_sources.values().flatten().copied().collect()
    }

    /// The default one first.
    pub fn all(&self) -> impl Iterator<Item = &Network> {
        std::iter::once(&self.default).chain(self.custom.values())
    }

    pub fn of_address(&self, address: Ipv4Addr) -> Option<&Network> {
        self.all().find(|network| network.cidr.contains(address))
    }

    /// Whether the address belongs to a network other than `from`.
    pub fn is_in_other_network(&self, address: Ipv4Addr, from: &Network) -> bool {
        self.of_address(address).is_some_and(|network| network.vni != from.vni)
    }

    /// The network that a Service names, else that of its endpoints, else its namespace's. With endpoints in
    /// several networks, it stays in its previous one. `None` if the named network does not exist.
    pub fn of_service(
        &self,
        choice: &NetworkChoice,
        ready: impl Iterator<Item = Ipv4Addr>,
        unready: impl Iterator<Item = Ipv4Addr>,
    ) -> Option<&Network> {
        let find_network = |name: &str| self.all().find(|network| network.name == name);
        let preferred_name = match choice {
            NetworkChoice::Named(name) => return find_network(name),
            NetworkChoice::Unspecified(Some(name), _) if find_network(name).is_some() => name,
            NetworkChoice::Unspecified(_, namespace) => {
                self.namespaces.get(namespace).map_or(DEFAULT, String::as_str)
            }
            NetworkChoice::All => DEFAULT,
        };

        // Ready endpoints rank before the others.
        let addresses = ready.map(|address| (0, address)).chain(unready.map(|address| (1, address)));
        let ranked_networks = addresses.filter_map(|(rank, address)| Some((rank, self.of_address(address)?)));
        let best = ranked_networks
            .min_by_key(|(rank, network)| (*rank, network.name != preferred_name, network.vni));

        best.map(|(_, network)| network).or_else(|| find_network(preferred_name))
    }
}

/// A network's ID is its VXLAN ID, except that the default network and the one with VXLAN ID 1 swap theirs.
pub fn id(network: &Network) -> NetworkId {
    NetworkId(match network.vni {
        _ if network.name == DEFAULT => 1,
        1 => DEFAULT_VNI,
        vni => vni,
    })
}

/// The addresses from which a node allocates in one network.
#[derive(Debug, Clone)]
pub struct Block {
    pub range: Ipv4Net,
    /// The gateway and the fixed addresses.
    pub reserved: BTreeSet<Ipv4Addr>,
}

/// The network of a namespace's pods, unless they name another.
pub fn of_namespace(view: &View, namespace: &str) -> String {
    let namespace = view.get(&key(typed::Namespace::KIND, namespace)).and_then(shared_object);
    namespace.as_deref().and_then(network::named_by).unwrap_or(DEFAULT).into()
}

pub fn find_by_name(view: &View, name: &str) -> Result<Network, String> {
    if name == DEFAULT {
        return Ok(stored_network(view).default_network());
    }

    let object = view.get(&key(typed::Network::KIND, name)).and_then(shared_object);
    let network = object.and_then(|object| Network::of(&object));
    network.ok_or_else(|| format!("network {name} not found: create it with 'skein network create {name}'"))
}

/// The block of the node with this block number, or why there is none.
pub fn block(view: &View, network: &Network, block_number: u16) -> Result<Block, String> {
    let range = network.block(block_number).ok_or_else(|| {
        let name = &network.name;
let max_nodes = network.node_capacity();
        format!("network {name} has addresses for the first {max_nodes} nodes only: run the pod on one of them, or create a larger network")
    })?;

    // The default network has no fixed addresses.
    let fixed =
        if network.name == DEFAULT { Default::default() } else { super::fixed::claimed_addresses(view) };
    Ok(Block { range, reserved: fixed.into_keys().chain(network.gateway).collect() })
}

/// The block for the address of a new pod that has one network.
pub fn block_for(view: &View, pod: &Object, block_number: u16) -> Result<Block, String> {
    let namespace_network = of_namespace(view, pod.namespace());
    let is_host_network = typed::Pod::of(pod).spec().host_network();
    let name = if is_host_network { DEFAULT } else { network::named_by(pod).unwrap_or(&namespace_network) };
    block(view, &find_by_name(view, name)?, block_number)
}

fn key(kind: &Kind, name: &str) -> Key {
    keys::object(kind, "", name).into_bytes()
}
