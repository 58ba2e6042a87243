//! The replicated sides of a move, which are usable only while they are mounted on this node.

use std::path::PathBuf;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::store::{TransactionBuilder, get_shared};
use agent_disks::volumes::replicated;
use api::skein_v1::{MovedVolume, VolumeMove};
use api::typed::PersistentVolume;
use api::{Object, keys};
use control::moves::successor::{self, Preparation};
use raft_store::View;
use tracing::debug;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The directory with the data of a replicated PersistentVolume. It must never be created.
pub fn data_path(cluster: &Cluster, volume: &str) -> Result<PathBuf, String> {
    let stored = get_shared(&cluster.store.view(), PersistentVolume::KIND, "", volume);
    let stored = stored.ok_or_else(|| format!("the PersistentVolume {volume} was deleted"))?;

    replicated::data_path(cluster, &stored)
}

/// The directory that the target fills.
pub fn new_directory(cluster: &Cluster, moved: &MovedVolume) -> Result<PathBuf, String> {
    match &moved.successor {
        Some(successor) if moved.is_to_replicated() => data_path(cluster, successor),
        _ => Ok(moved.to_path.clone().into()),
    }
}

/// Fails unless all that the move reads or writes is mounted. A replicated source is always on the target's node.
pub fn check(cluster: &Cluster, record: &VolumeMove) -> Result<(), String> {
    for moved in &record.volumes {
        let name = &moved.claim;
        new_directory(cluster, moved)
            .map_err(|why| format!("the new volume of {name} is not available: {why}"))?;

        if moved.is_from_replicated() && record.origin.is_none() {
            data_path(cluster, &moved.volume)
                .map_err(|why| format!("volume {name} is not available: {why}"))?;
        }
    }

    Ok(())
}

/// Returns the reason once [`check`] fails. The helpers must then be killed, because they keep a file system busy.
pub async fn until_unmounted(cluster: &Cluster, record: &VolumeMove) -> String {
    loop {
        if let Err(reason) = check(cluster, record) {
            return reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns once the new volumes are healthy and [`check`] succeeds. Only a resynchronization may take longer
/// than `timeout_ms`.
pub async fn until_usable(
    cluster: &Cluster,
    record: &VolumeMove,
    timeout_ms: u64,
    show_reason: impl Fn(&str),
) -> Result<(), String> {
    let mut waiting_since = clock::millis();
    loop {
        let view = cluster.store.view();
        let successors = record.volumes.iter().filter(|moved| moved.is_to_replicated());
        let mut states = successors.map(|moved| successor::preparation(&view, record, moved));

        let reason = match states.find(|state| *state != Preparation::Healthy) {
            None | Some(Preparation::Healthy) => match check(cluster, record) {
                Ok(()) => break,
                Err(reason) => reason,
            },
            Some(Preparation::Impossible(reason)) => return Err(reason),
            Some(Preparation::Waiting(reason)) => format!("the new volume is not ready: {reason}"),
            Some(Preparation::Syncing(percent)) => {
                waiting_since = clock::millis();
                format!("the second copy of the new volume is at {percent}%")
            }
            Some(Preparation::Place(volume)) => {
                store_placement(cluster, &view, volume).await;
                "the new volume is being placed".into()
            }
        };
        drop(view);

        if clock::millis() - waiting_since > timeout_ms {
            return Err(reason);
        }

        show_reason(&reason);
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    show_reason("");
    Ok(())
}

/// After a failure, the next round decides again.
async fn store_placement(cluster: &Cluster, view: &View, volume: Object) {
    let key = keys::object(PersistentVolume::KIND, "", volume.name());
    let transaction = TransactionBuilder::new()
        .expect_unchanged(&key, view.get(key.as_bytes()))
        .put(&key, volume.without_resource_version().to_vec());

    if let Err(error) = cluster.store.transact(transaction.build(), None).await {
        debug!(%error, "cannot store the nodes of a new replicated volume");
    }
}
