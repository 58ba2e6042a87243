//! Monitors the disk space for images, containers and logs.
//!
//! Under disk pressure it deletes unused data, and has waiting pods recreated on other nodes. The store
//! monitors its own disk (`agent_cluster::store`). [`pinned`] protects the images of containers from that collection.

pub mod deleted_logs;
pub mod pinned;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::read_object;
use agent_objects::objects::delete::DeleteOptions;
use agent_objects::objects::{Freshness, Objects, Target, holds};
use api::typed::{Pod, PodPhase, ReplicaSet, Toleration, TolerationOperator};
use api::{Object, keys};
use nix::sys::statvfs::statvfs;
use raft_store::View;
use runtime::Runtime;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::images::{self, Images, build_cache};

/// Kubernetes' name for the taint that keeps new pods away.
pub const TAINT: &str = "node.kubernetes.io/disk-pressure";

/// Interval between disk checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Checks between two garbage collections while disk space is low.
const CHECKS_PER_COLLECTION: u32 = 12;
/// The same while there is enough space: one day.
const CHECKS_PER_IDLE_COLLECTION: u32 = 17_280;
/// Newer blobs may belong to an image that is still being loaded.
const MIN_GARBAGE_AGE: Duration = Duration::from_secs(3600);
/// A tenth of a disk must be free, as with the kubelet, but at most this many bytes.
const MAX_RESERVE: u64 = 2 << 30;

/// The monitored paths below the data directory. The pods' directory may be a separate disk.
const MONITORED_PATHS: [&str; 2] = ["", "pods"];

/// Publishes which disk is low on space, if any, until the process ends.
pub fn watch(images: Arc<Images>, runtime: Arc<Runtime>) -> watch::Receiver<Option<String>> {
    let (sender, receiver) = watch::channel(None);
    clock::spawn(pinned::run(images.clone()));

    clock::spawn(async move {
        let cluster = &images.cluster;
        let mut checks_by_waiting_pod = BTreeMap::new();
        let mut checks_under_pressure = 0u32;
        let mut is_recheck = false;
        for round in 1u32.. {
            images.catalog.uploads.expire_idle(clock::millis());
            let data = cluster.config.data.clone();
            let previous_shortage = sender.borrow().clone();

            // A disk that hangs keeps its last result.
            if let Ok(shortage) =
                clock::blocking(move || shortage_message(&data, previous_shortage.is_some())).await
            {
                // These logs go first, and that may be enough.
                if shortage.is_some()
                    && deleted_logs::erase_all(&runtime).await
                    && !std::mem::replace(&mut is_recheck, true)
                {
                    continue;
                }

                is_recheck = false;
                sender.send_if_modified(|current| std::mem::replace(current, shortage.clone()) != shortage);
            }

            let store_full = cluster.store.disk_full();
            let reason = sender
                .borrow()
                .clone()
                .or_else(|| store_full.borrow().then(|| "the store's disk is full".into()));
            match reason {
                None if round.is_multiple_of(CHECKS_PER_IDLE_COLLECTION) => {
                    collect_garbage(&runtime, &images, true).await
                }
                None => {
                    checks_by_waiting_pod.clear();
                    checks_under_pressure = 0;
                }
                Some(reason) => {
                    deleted_logs::erase_all(&runtime).await;
                    if checks_under_pressure.is_multiple_of(CHECKS_PER_COLLECTION) {
                        collect_garbage(&runtime, &images, false).await;
                    }

                    checks_under_pressure += 1;
                    checks_by_waiting_pod =
                        handle_waiting_pods(cluster, &images.objects, &checks_by_waiting_pod, &reason).await;
                }
            }

            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });

    receiver
}

/// A message about the first path that is low on space. It stays the same while the shortage lasts.
pub fn shortage_message(data: &Path, was_low: bool) -> Option<String> {
    let is_low = |path: &PathBuf| {
        statvfs(path).is_ok_and(|disk| {
            let bytes = |blocks| blocks * disk.fragment_size();
            is_below_reserve(bytes(disk.blocks()), bytes(disk.blocks_available()), MAX_RESERVE, was_low)
                // A twentieth of the inodes must be free. Some file systems report none.
                || is_below_reserve(disk.files() / 2, disk.files_available(), u64::MAX, was_low)
        })
    };

    let path = MONITORED_PATHS.iter().map(|path| data.join(path)).find(is_low)?;
    Some(format!(
        "the disk of {} is low on space for images, containers and logs: remove unused images ('skein image rm'), pods or other files",
        path.display()
    ))
}

/// How many bytes should be free on the disk of `path`, and how many are.
pub fn reserve_and_free(path: &Path) -> (u64, u64) {
    statvfs(path).map_or((0, 0), |disk| {
        let bytes = |blocks| blocks * disk.fragment_size();
        ((bytes(disk.blocks()) / 10).min(MAX_RESERVE), bytes(disk.blocks_available()))
    })
}

/// Whether less than a tenth is free, and less than `max_reserve`. A low disk needs 50% more to recover, so that it does not flap.
fn is_below_reserve(total: u64, free: u64, max_reserve: u64, was_low: bool) -> bool {
    let reserve = (total / 10).min(max_reserve);
    free < if was_low { reserve + reserve / 2 } else { reserve }
}

/// Deletes the images that are no longer in the cluster.
pub async fn collect_garbage(runtime: &Runtime, images: &Images, keeps_build_cache: bool) {
    let Ok(_exclusive) = images.build_lock.try_write() else { return };
    // With an incomplete state, everything would look like garbage.
    let Ok(view) = images.objects.view(Freshness::Linearizable).await else { return };

    let prefix = keys::prefix(images::image_kind(), None);
    let records = view.prefix(prefix.as_bytes(), None);
    let live_digests = records.map(|entry| images::digests(&read_object(entry)?)).collect::<Option<Vec<_>>>();
    let Some(live_digests) = live_digests else { return };

    let uploaded_blobs = images.catalog.uploads.linked_blobs();
    let cache_blobs = if keeps_build_cache { build_cache::blobs(&view) } else { Vec::new() };
    let held_digests = holds::held_records(&view).filter_map(|image| images::digests(&image));
    let live_digests = live_digests
        .into_iter()
        .chain(held_digests)
        .flatten()
        .chain(uploaded_blobs)
        .chain(cache_blobs)
        .collect();

    if !keeps_build_cache {
        let directories = images.cluster.config.data.join(build_cache::MOUNTS_DIRECTORY);
        let _ = clock::blocking(move || ::images::files::remove_tree(&directories)).await;
    }

    match runtime.collect_garbage(live_digests, MIN_GARBAGE_AGE).await {
        Ok(garbage) if garbage.blobs.is_empty() && garbage.layers.is_empty() => {}
        Ok(garbage) => {
            info!(bytes = garbage.bytes, blobs = garbage.blobs.len(), "removed the data of deleted images")
        }
        Err(error) => warn!(%error, "cannot remove the data of deleted images"),
    }
}

/// Reports the pods that have waited for more than one check, and deletes those that will be recreated
/// elsewhere. The others start once there is space. Returns the waiting pods, with the number of checks.
async fn handle_waiting_pods(
    cluster: &Cluster,
    objects: &Objects,
    previous_checks: &BTreeMap<String, u32>,
    reason: &str,
) -> BTreeMap<String, u32> {
    let view = cluster.store.view();
    let mut waiting = BTreeMap::new();
    for pod in waiting_pods(&view, cluster.name()) {
        let checks = previous_checks.get(pod.uid()).map_or(0, |checks| checks + 1);
        waiting.insert(pod.uid().to_string(), checks);

        if checks == 1 {
            let message =
                format!("Node {} has too little disk space to start the pod: {reason}", cluster.name());
            Report::warning(Pod::KIND, &pod, "NodeHasDiskPressure", &message).send(cluster).await;
        }

        if checks > 0 && is_recreated_elsewhere(&view, &pod) {
            let target = Target { kind: Pod::KIND, namespace: pod.namespace(), name: pod.name() };
            let options = DeleteOptions { uid: Some(pod.uid().into()), ..DeleteOptions::default() };
            if let Err(error) = objects.delete(target, &options).await {
                warn!(pod = pod.name(), %error, "cannot delete the pod to have it recreated on another node");
            }
        }
    }

    waiting
}

/// The pods of a node that have not started any container.
fn waiting_pods(view: &View, node: &str) -> Vec<Object> {
    let prefix = keys::prefix(Pod::KIND, None);
    let pods = view.prefix(prefix.as_bytes(), None).filter_map(read_object);

    let is_waiting = |pod: &Object| {
        let spec = Pod::of(pod).spec();
        let status = Pod::of(pod).status();
        let mut containers = status.init_container_statuses().chain(status.container_statuses());
        let has_started = containers
            .any(|container| !container.state().waiting().exists() || container.restart_count() != 0);
        let is_pending = matches!(status.phase(), PodPhase::Unset | PodPhase::Other("") | PodPhase::Pending);
        spec.node_name() == node && is_pending && !has_started && !pod.is_deleting()
    };

    pods.filter(is_waiting).collect()
}

/// Whether its controller would replace this pod with one that can be scheduled on another node.
fn is_recreated_elsewhere(view: &View, pod: &Object) -> bool {
    // A pod that tolerates the taint would come back.
    let tolerates = |toleration: Toleration<'_>| match toleration.key() {
        "" => toleration.operator() == TolerationOperator::Exists,
        key => key == TAINT,
    };
    let owners = pod.meta().owner_references();
    let mut owners = owners.filter(|owner| owner.is_controller());

    !Pod::of(pod).spec().tolerations().any(tolerates)
        && owners.any(|owner| {
            let Some(kind) = owner.replicating_kind() else { return false };
            let key = keys::object(kind, pod.namespace(), owner.name());
            let controller = view.get(key.as_bytes()).and_then(read_object);
            controller.is_some_and(|controller| {
                ReplicaSet::of(&controller).spec().template().spec().node_name().is_empty()
            })
        })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn low_disk_needs_extra_space_to_recover() {
        let shortage = |free, was_low| is_below_reserve(1000, free, u64::MAX, was_low);
        assert_eq!([shortage(99, false), shortage(100, false)], [true, false]);
        assert_eq!([shortage(149, true), shortage(150, true)], [true, false]);
        assert!(
            !is_below_reserve(1 << 40, MAX_RESERVE, MAX_RESERVE, false),
            "a tenth of a big disk is more than is needed"
        );
        assert!(!is_below_reserve(0, 0, MAX_RESERVE, false), "a file system that counts nothing");
    }

    #[test]
    fn unstarted_pods_move_only_if_a_controller_recreates_them() {
        let waiting_state = || json!({"waiting": {"reason": "ErrImagePull"}});
        let pod = |name: &str, node: &str, set: &str, state: Value| {
            let owners = json!([{"kind": "ReplicaSet", "name": set, "controller": true}]);
            let pod = json!({
                "metadata": {"name": name, "namespace": "default", "ownerReferences": if set.is_empty() { json!([]) } else { owners }},
                "spec": {"nodeName": node},
                "status": {"phase": "Pending", "containerStatuses": [{"state": state, "restartCount": 0}]},
            });

            (keys::object(Pod::KIND, "default", name), pod.to_string().into_bytes())
        };

        let mut tolerating_pod = pod("stays", "a", "free", waiting_state());
        let tolerating_spec = json!({"nodeName": "a", "tolerations": [{"key": TAINT, "operator": "Exists"}]});
        let mut document: Value = serde_json::from_slice(&tolerating_pod.1).unwrap();
        document["spec"] = tolerating_spec;
        tolerating_pod.1 = document.to_string().into_bytes();

        let set = |name: &str, node: &str| {
            let set = json!({"metadata": {"name": name}, "spec": {"template": {"spec": {"nodeName": node}}}});
            (keys::object(ReplicaSet::KIND, "default", name), set.to_string().into_bytes())
        };
        let view = agent_cluster::testing::view(&[
            set("free", ""),
            set("bound", "a"),
            pod("alone", "a", "", waiting_state()),
            pod("bound", "a", "bound", waiting_state()),
            pod("elsewhere", "b", "free", waiting_state()),
            pod("free", "a", "free", waiting_state()),
            pod("orphan", "a", "gone", waiting_state()),
            pod("runs", "a", "free", json!({"running": {}})),
            tolerating_pod,
        ]);

        let waiting = waiting_pods(&view, "a");
        assert_eq!(
            waiting.iter().map(Object::name).collect::<Vec<_>>(),
            ["alone", "bound", "free", "orphan", "stays"]
        );

        let recreated: Vec<&str> =
            waiting.iter().filter(|pod| is_recreated_elsewhere(&view, pod)).map(Object::name).collect();
        assert_eq!(recreated, ["free"]);
    }
}
