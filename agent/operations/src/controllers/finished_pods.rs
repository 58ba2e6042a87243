//! Deletes the oldest finished pods above a limit, because every node holds all of them in memory.

use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::object_cache::ObjectCache;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Objects, Target};
use api::typed::{Node, Pod};
use api::{Object, containers};
use control::job_tracking;
use jiff::Timestamp;
use tracing::{info, warn};

const INTERVAL: Duration = Duration::from_secs(20);

/// Kubernetes' default.
const MAX_LIMIT: usize = 12_500;
const MIN_LIMIT: usize = 2_000;
/// One pod is kept for this much memory of the smallest node.
const NODE_BYTES_PER_POD: usize = 256 << 10;

/// Ordered by when it is deleted: evicted pods first, as in Kubernetes, then by age.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct FinishedPod {
    has_run_to_end: bool,
    created: Option<Timestamp>,
    namespace: String,
    name: String,
    uid: String,
}

impl FinishedPod {
    /// `None` for a pod that must stay.
    fn of(object: &Object) -> Option<FinishedPod> {
        let pod = Pod::of(object);
        if !pod.has_ended() || object.is_deleting() || job_tracking::is_tracked(object) {
            return None;
        }

        // Their files or volumes would be deleted with them.
        let owns_claim = pod.spec().volumes().any(|volume| volume.ephemeral().exists());
        if owns_claim || object.annotation_is_true(containers::CONTAINER) {
            return None;
        }

        Some(FinishedPod {
            has_run_to_end: pod.status().reason() != "Evicted",
            created: object.meta().creation_timestamp().timestamp(),
            namespace: object.namespace().into(),
            name: object.name().into(),
            uid: object.uid().into(),
        })
    }
}

/// Runs while this node is the leader.
pub async fn lead(cluster: &Cluster, objects: &Objects) {
    let mut pods = ObjectCache::of(Pod::KIND, FinishedPod::of);
    let mut node_memory = ObjectCache::of(Node::KIND, memory_bytes);
    let prefix = api::keys::prefix(Pod::KIND, None);

    loop {
        tokio::time::sleep(INTERVAL).await;

        let view = cluster.store.view();
        node_memory.advance_to(&view, |_, _, _| {});
        let limit = limit(node_memory.values().copied().min());

        // Most clusters never have that many pods, and need not decode them.
        if view.prefix(prefix.as_bytes(), None).nth(limit).is_some() {
            pods.advance_to(&view, |_, _, _| {});
            delete(objects, excess(pods.values().collect(), limit), limit).await;
        }
    }
}

async fn delete(objects: &Objects, pods: Vec<&FinishedPod>, limit: usize) {
    let mut deleted = 0;
    let mut last_error = None;

    for pod in pods {
        let target = Target { kind: Pod::KIND, namespace: &pod.namespace, name: &pod.name };
        let options = DeleteOptions { uid: Some(pod.uid.clone()), ..DeleteOptions::default() };

        match objects.delete(target, &options).await {
            Ok(_) => deleted += 1,
            Err(error) => last_error = Some(error),
        }
    }

    if deleted > 0 {
        info!(deleted, limit, "deleted the oldest finished pods");
    }
    if let Some(error) = last_error {
        warn!(%error, limit, "cannot delete a finished pod above the limit");
    }
}

fn memory_bytes(node: &Object) -> Option<usize> {
    let memory = Node::of(node).status().capacity().quantity("memory")?;
    usize::try_from(memory.units()).ok()
}

fn limit(smallest_memory_bytes: Option<usize>) -> usize {
    smallest_memory_bytes.map_or(MAX_LIMIT, |bytes| (bytes / NODE_BYTES_PER_POD).clamp(MIN_LIMIT, MAX_LIMIT))
}

fn excess(mut pods: Vec<&FinishedPod>, limit: usize) -> Vec<&FinishedPod> {
    pods.sort_unstable();
    pods.truncate(pods.len().saturating_sub(limit));
    pods
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, year: u32) -> Object {
        Object(json!({
            "metadata": {"name": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")},
            "status": {"phase": "Failed", "reason": name},
        }))
    }

    #[test]
    fn evicted_and_then_the_oldest_pods_go_first() {
        let pods = [pod("new", 2022), pod("old", 2021), pod("Evicted", 2023)];
        let pods = pods.map(|pod| FinishedPod::of(&pod).unwrap());
        let deleted =
            |limit| Vec::from_iter(excess(pods.iter().collect(), limit).iter().map(|pod| &pod.name));

        assert_eq!(deleted(1), ["Evicted", "old"]);
        assert!(deleted(3).is_empty());
    }

    #[test]
    fn pods_with_work_or_data_stay() {
        for (path, value) in [
            (["status", "phase"], json!("Running")),
            (["metadata", "annotations"], json!({containers::CONTAINER: "true"})),
            (["metadata", "finalizers"], json!([job_tracking::FINALIZER])),
            (["spec", "volumes"], json!([{"name": "v", "ephemeral": {"volumeClaimTemplate": {}}}])),
        ] {
            let mut pod = pod("a", 2020);
            pod.set(&path, value);
            assert_eq!(FinishedPod::of(&pod), None, "{path:?}");
        }
    }

    #[test]
    fn limit_follows_the_smallest_node() {
        let limits = [Some(0), Some(1 << 30), Some(4 << 30), None].map(limit);
        assert_eq!(limits, [2_000, 4_096, 12_500, 12_500]);
    }
}
