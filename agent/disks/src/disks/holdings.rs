//! Sums up for what purpose the cluster keeps its image data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ::images::Digest;
use agent_cluster::store::list_shared;
use agent_objects::objects::users::{Graph, User};
use api::Object;
use api::needs::{FORMER_NAME, Strength};
use api::skein_v1::disk_usage::{Purpose, Share};
use api::typed::Image;
use control::revision_images::digests_of;
use raft_store::View;

use crate::images::{self, build_cache};

pub struct Holdings {
    records: Vec<Arc<Object>>,
    graph: Graph,
    cached_layers: Vec<(Digest, u64)>,
}

impl Holdings {
    /// This decodes every pod.
    pub fn of(view: &View) -> Holdings {
        Holdings {
            records: list_shared(view, Image::KIND, None),
            graph: Graph::of_images(view),
            cached_layers: build_cache::layers(view),
        }
    }

    pub fn records(&self) -> &[Arc<Object>] {
        &self.records
    }

    /// The strongest first.
    pub fn users(&self, record: &Object) -> Vec<&User> {
        let is_free =
            |name: &&str| self.records.iter().all(|other| Image::of(other).spec().reference() != *name);

        let mut names = digests_of(record);
        names.insert(Image::of(record).spec().reference());
        names.extend(record.annotation(FORMER_NAME).filter(is_free));

        self.graph.image_users(names)
    }

    fn purpose(&self, record: &Object) -> Purpose {
        match self.users(record).first().map(|user| user.strength) {
            Some(Strength::Rollback) => Purpose::Revisions,
            Some(_) => Purpose::Workloads,
            None => Purpose::Unused,
        }
    }

    /// Counts the size of only those blobs for which `is_present` is true.
    pub fn shares(&self, is_present: impl Fn(&Digest) -> bool) -> Vec<Share> {
        let mut items: BTreeMap<Purpose, Vec<Vec<(Digest, u64)>>> = BTreeMap::new();
        for record in &self.records {
            items.entry(self.purpose(record)).or_default().push(images::blobs_of(record).unwrap_or_default());
        }
        items.insert(Purpose::BuildCache, self.cached_layers.iter().map(|layer| vec![*layer]).collect());

        let mut counted = BTreeSet::new();
        let mut shares = Vec::new();
        for purpose in Purpose::ALL {
            let items = items.remove(&purpose).unwrap_or_default();

            let mut bytes = 0;
            for (blob, size) in items.iter().flatten() {
                if counted.insert(*blob) && is_present(blob) {
                    bytes += size;
                }
            }
            shares.push(Share { purpose, count: items.len(), bytes });
        }

        shares
    }
}

/// A sentence for a node's condition, without its full stop.
pub fn describe(shares: &[Share]) -> String {
    let size = |share: &Share| {
        format!("{} of {}", api::tables::bytes(share.bytes.cast_signed()), share.purpose.title())
    };
    let sizes: Vec<String> = shares.iter().map(size).collect();

    format!("It holds {}. The rest is unpacked layers, volumes, logs and other files", sizes.join(", "))
}

#[cfg(test)]
mod tests {
    use agent_cluster::testing::Bed;
    use serde_json::json;

    use super::*;

    #[test]
    fn layer_counts_once_for_its_strongest_need() {
        let mut bed = Bed::upgraded();
        let blob = |name: &str, size: u64| json!({"digest": Digest::of(name.as_bytes()), "size": size});

        for (name, size) in [("current", 1), ("earlier", 20), ("unused", 300)] {
            let spec = json!({
                "reference": format!("docker.io/library/{name}:1"), "digest": Digest::of(name.as_bytes()),
                "blobs": [blob(name, size), blob("base", 4_000)],
            });
            bed.create("Image", json!({"metadata": {"name": name}, "spec": spec}));
        }

        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": "1", "controller": true});
        for (name, replicas) in [("current", 1), ("earlier", 0)] {
            let spec = json!({"replicas": replicas, "template": {"spec": {"containers": [{"image": format!("{name}:1")}]}}});
            bed.create(
                "ReplicaSet",
                json!({"metadata": {"name": name, "ownerReferences": [owner]}, "spec": spec}),
            );
        }

        let shares = Holdings::of(&bed.view()).shares(|_| true);
        assert_eq!(Vec::from_iter(shares.iter().map(|share| share.bytes)), [4_001, 20, 300, 0]);
    }
}
