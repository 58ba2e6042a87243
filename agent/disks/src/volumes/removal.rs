//! Removes the directories of deleted volumes, each independently of the others. A directory that skein did not
//! create is never removed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::shared_object;
use agent_objects::objects::{Freshness, Objects};
use api::typed::{PersistentVolume, ReclaimPolicy};
use api::{Object, keys};
use control::directory::{self, DIRECTORY_FINALIZER};
use futures_util::stream::{FuturesUnordered, StreamExt};
use raft_store::View;
use tokio::sync::Semaphore;
use tracing::{info, warn};

use super::jobs::Remove;

/// Delay before a failed removal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(30);
const MAX_HELPERS: usize = 8;

/// Runs until the process ends.
pub(super) async fn run(cluster: &Cluster, objects: &Objects) {
    let mut changes = cluster.store.subscribe().kinds(&[PersistentVolume::KIND]);
    let helper_slots = &Semaphore::new(MAX_HELPERS);
    let mut in_progress = BTreeSet::new();
    let mut removals = FuturesUnordered::new();

    loop {
        for volume in pending_removal(&changes.view(), cluster.name()) {
            if in_progress.insert(volume.name().to_owned()) {
                removals.push(async move {
                    if !remove_directory(cluster, objects, helper_slots, volume.name()).await {
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    volume
                });
            }
        }

        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            Some(volume) = removals.next() => {
                in_progress.remove(volume.name());
            }
        }
    }
}

fn pending_removal(view: &View, node: &str) -> Vec<Arc<Object>> {
    let mut volumes = super::on_node(view, node);
    volumes.retain(|volume| awaits_removal(volume, node));
    volumes
}

/// Whether a deleted volume waits only for the removal of its directory on this node.
pub(super) fn awaits_removal(volume: &Object, node: &str) -> bool {
    volume.is_deleting()
        && volume.finalizers() == [DIRECTORY_FINALIZER]
        && PersistentVolume::of(volume).spec().persistent_volume_reclaim_policy() == ReclaimPolicy::Delete
        && directory::volume_node(volume) == Some(node)
}

/// Returns whether nothing is left to do.
async fn remove_directory(
    cluster: &Cluster,
    objects: &Objects,
    helper_slots: &Semaphore,
    name: &str,
) -> bool {
    let _permit = helper_slots.acquire().await;

    // Removal is irreversible, so it is decided from a linearizable read.
    let Ok(view) = objects.view(Freshness::Linearizable).await else { return false };
    let volume = view.get(keys::object(PersistentVolume::KIND, "", name).as_bytes()).and_then(shared_object);
    drop(view);

    let Some(volume) = volume.filter(|volume| awaits_removal(volume, cluster.name())) else { return true };
    let Some(path) = directory::provisioned_path(&volume) else { return false };

    if let Err(error) = super::run_job(Remove(path.into())).await {
        warn!(volume = name, path, %error, "cannot remove the directory of a volume");
        let message = format!("{path} on {}: {error}", cluster.name());
        Report::warning(PersistentVolume::KIND, &volume, "VolumeFailedDelete", &message).send(cluster).await;
        return false;
    }

    info!(volume = name, path, "removed the directory of a volume whose claim was deleted");
    super::record_directory(objects, name, false).await.is_ok()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_provisioned_directories_of_this_node_are_removed() {
        let volume = |name: &str, node: &str, policy: &str, finalizers: &[&str]| {
            let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
            let terms = json!([{"matchExpressions": [rule]}]);
            let volume = json!({
                "metadata": {"name": name, "finalizers": finalizers, "deletionTimestamp": "2027-01-01T00:00:00Z"},
                "spec": {"persistentVolumeReclaimPolicy": policy, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}},
            });

            (keys::object(PersistentVolume::KIND, "", name), volume.to_string().into_bytes())
        };

        let view = agent_cluster::testing::view(&[
            volume("elsewhere", "b", "Delete", &[DIRECTORY_FINALIZER]),
            volume("goes", "a", "Delete", &[DIRECTORY_FINALIZER]),
            volume("kept", "a", "Retain", &[DIRECTORY_FINALIZER]),
            volume("used", "a", "Delete", &["kubernetes.io/pv-protection", DIRECTORY_FINALIZER]),
        ]);

        let names =
            pending_removal(&view, "a").iter().map(|volume| volume.name().to_string()).collect::<Vec<_>>();
        assert_eq!(names, ["goes"]);
    }
}
