//! Chooses the node for a volume that is bound immediately, without waiting for a pod: the schedulable node
//! with the fewest volumes.

use std::collections::BTreeMap;

use api::Object;
use api::typed::{Node, PersistentVolume};
use serde_json::json;

use super::directory::volume_node;
use crate::cache::Cache;
use crate::key::ObjectKey;
use crate::scheduler::filter::NodeInfo;

/// Whether a volume can be used on a node. True if no node is given.
pub fn can_access(cache: &Cache, volume: &Object, node: Option<&str>) -> bool {
    let Some(name) = node else { return true };
    let key = ObjectKey::new(Node::KIND, "", name);
    cache.get(&key).is_some_and(|node| NodeInfo::read(&key, node.object()).can_access(volume))
}

/// The node for a new volume, which is `node` if that is given, and the node's volume directory.
pub fn choose<'a>(cache: &'a Cache, node: Option<&str>) -> Option<(&'a str, &'a str)> {
    let nodes = cache.of_kind(Node::KIND).map(|(key, node)| NodeInfo::read(key, node.object()));
    let empty_pod = Object(json!({}));
    let is_eligible = |candidate: &NodeInfo<'_>| {
        node.map_or(candidate.rejection_reason(&empty_pod).is_none(), |name| name == candidate.name)
    };
    let locations = nodes.filter(is_eligible).filter_map(|node| Some((node.name, node.volumes_dir()?)));

    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for name in cache.of_kind(PersistentVolume::KIND).filter_map(|(_, volume)| volume_node(volume.object())) {
        *counts.entry(name).or_default() += 1;
    }

    // A nearly full node has no capacity for the pod that will use the volume.
    let utilization = |name: &str| {
        let load = cache.loads().get(name).map_or(0, |load| load.cpu_millis);
        let allocatable = cache
            .get(&ObjectKey::new(Node::KIND, "", name))
            .and_then(|node| Node::of(node.object()).status().allocatable().quantity("cpu"));
        // In quarters, so that the number of volumes decides between similar nodes.
        load * 4 / allocatable.map_or(1, |allocatable| allocatable.millis()).max(1)
    };

    locations.min_by_key(|(name, _)| (utilization(name), counts.get(name).copied().unwrap_or(0), *name))
}
