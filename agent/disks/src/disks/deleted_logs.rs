//! Erases the logs of deleted pods when they expire, their namespace is deleted, or the disk is low on space.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::store::shared_object;
use api::typed::{Namespace, Pod};
use api::{Object, keys};
use raft_store::View;
use runtime::{DeletedPod, Runtime};
use tracing::info;

const INTERVAL: Duration = Duration::from_secs(5);

/// The UID of the namespace that has this name now.
pub fn namespace_uid(view: &View, name: &str) -> Option<String> {
    let entry = view.get(keys::object(Namespace::KIND, "", name).as_bytes())?;
    Some(shared_object(entry)?.uid().into())
}

/// The UID of a pod's namespace. `None` if the pod is gone, because the name may have been reused.
pub fn namespace_uid_of(view: &View, pod: &Object) -> Option<String> {
    let stored_pod =
        shared_object(view.get(keys::object(Pod::KIND, pod.namespace(), pod.name()).as_bytes())?)?;
    if stored_pod.uid() != pod.uid() {
        return None;
    }

    namespace_uid(view, pod.namespace())
}

/// Runs until the process ends.
pub async fn run(cluster: Arc<Cluster>, runtime: Arc<Runtime>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let pods = runtime.deleted_pods(|_| true);
        let mut deleted_uids = deleted_namespaces(&cluster.store.view(), &pods);

        // A replica that is catching up may not have the namespace yet.
        if !deleted_uids.is_empty() {
            let view = cluster.store.linearizable_view().await;
            deleted_uids = view.map(|view| deleted_namespaces(&view, &pods)).unwrap_or_default();
        }

        runtime.prune_deleted_logs(|pod| !deleted_uids.contains(&pod.namespace_uid)).await;
    }
}

/// The UIDs of the pods' namespaces that no longer exist.
fn deleted_namespaces(view: &View, pods: &[DeletedPod]) -> BTreeSet<String> {
    let namespaces: BTreeSet<_> = pods.iter().map(|pod| (&pod.namespace, &pod.namespace_uid)).collect();
    let missing_namespaces =
        namespaces.into_iter().filter(|(name, uid)| namespace_uid(view, name).as_ref() != Some(uid));
    missing_namespaces.map(|(_, uid)| uid.clone()).collect()
}

/// Erases all kept logs to free disk space. Returns whether there were any.
pub async fn erase_all(runtime: &Runtime) -> bool {
    let pods = runtime.prune_deleted_logs(|_| false).await;
    if pods > 0 {
        info!(pods, "erased the logs of deleted pods to free disk space");
    }
    pods > 0
}
