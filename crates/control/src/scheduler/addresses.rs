//! Checks whether a node has a free pod address in its block of a pod's network.

use api::Object;
use api::containers::sandbox::Sandbox;
use api::network::{self, DEFAULT, Network};
use api::typed::{self, Namespace, Pod};

use super::Pass;
use crate::cache::Cache;
use crate::key::ObjectKey;
use crate::step::Context;

/// The first and last address of a block, and the node's own.
const RESERVED_ADDRESSES: usize = 3;

pub const NO_FREE_ADDRESS: &str = "node(s) had no free address in the pod's network";

/// The name of the network from which a pod gets its first address.
fn network_name(cache: &Cache, pod: &Object) -> Option<String> {
    let namespace = cache.get(&ObjectKey::new(Namespace::KIND, "", pod.namespace()));
    let namespace_default =
        namespace.and_then(|namespace| network::named_by(namespace.object())).unwrap_or(DEFAULT);
    Some(Sandbox::of(pod).ok()?.endpoints(pod, namespace_default).into_iter().next()?.network)
}

/// `None` if the pod needs no address, or if its network is missing, which its node reports.
pub fn network_of(cx: &Context<'_>, pod: &Object) -> Option<Network> {
    match network_name(cx.cache, pod)?.as_str() {
        DEFAULT => Some(cx.network.default_network()),
        name => Network::of(cx.cache.get(&ObjectKey::new(typed::Network::KIND, "", name))?.object()),
    }
}

impl Pass<'_> {
    /// Whether the node has no free address in the network, counting the pods placed in this pass too.
    pub(super) fn lacks_address(&self, index: usize, network: Option<&Network>) -> bool {
        let Some(network) = network else { return false };
        let cache = self.cx.cache;
        let node = &self.nodes[index];

        // A node's number is the index of its block in the default network.
        let number = node.pod_cidr.and_then(|range| self.cx.network.default_network().number_of(range));
        if number.is_some_and(|number| network.block(number).is_none()) {
            return true;
        }

        let capacity = (1_usize << (32 - network.block_size)) - RESERVED_ADDRESSES;
        if self.loads[index].pods < capacity as i64 {
            return false;
        }

        let running_pods =
            cache.pods_on(node.name).filter(|(_, _, pod)| !pod.is_terminated()).map(|(_, cached, _)| cached);
        let placed_pods = self
            .assumed_pods
            .iter()
            .filter(|(_, node_index)| *node_index == index)
            .map(|(cached, _)| *cached);
        let users = running_pods.chain(placed_pods).filter(|cached| {
            match Pod::of(cached.object()).status().pod_ip().parse() {
                Ok(address) => network.cidr.contains(address),
                Err(_) => network_name(cache, cached.object()).as_ref() == Some(&network.name),
            }
        });

        users.count() >= capacity
    }
}
