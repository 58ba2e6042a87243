//! Starts the conversions of this node's [interim volumes](control::moves::interim), or records why they must wait.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::{self, read_unversioned};
use agent_disks::volumes::{self, jobs::SyncFileSystem};
use api::errors::ApiError;
use api::typed::{PersistentVolume, VolumePhase};
use api::{Object, keys};
use control::directory;
use control::moves::interim::{self, Interim};
use raft_store::{Entry, View};
use tracing::{debug, info};

use super::{Mover, source};

/// A conversion depends on the voters, nodes, pods and budgets, which change too often to follow.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a new volume may take to be bound to its claim.
const BINDING_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs until the store stops.
pub async fn run(mover: Arc<Mover>) {
    let store = &mover.cluster.store;
    let node = mover.cluster.name();
    let mut changes = store.subscribe().kinds(&[PersistentVolume::KIND]);

    while changes.wait_for(|view| !interim_volumes(view, node).is_empty()).await.is_ok() {
        let Some(view) = store.linearizable_view().await else {
            tokio::time::sleep(super::POLL_INTERVAL).await;
            continue;
        };
        let volumes = interim_volumes(&view, node);
        drop(view);

        let mut is_busy = volumes.iter().any(|volume| directory::is_moving(volume));
        for volume in &volumes {
            if !interim::is_due(volume, is_busy, clock::agreed()) {
                continue;
            }

            match convert(&mover, volume).await {
                Ok(()) => is_busy = true,
                Err(ApiError::BadRequest(reason)) => record_refusal(&mover, volume.name(), &reason).await,
                Err(error) => debug!(volume = volume.name(), %error, "cannot replicate a restored volume"),
            }
        }

        let is_new = |volume: &Arc<Object>| volumes.iter().all(|known| known.name() != volume.name());
        let new_volume = changes.wait_for(|view| interim_volumes(view, node).iter().any(is_new));
        let _ = tokio::time::timeout(CHECK_INTERVAL, new_volume).await;
    }
}

fn interim_volumes(view: &View, node: &str) -> Vec<Arc<Object>> {
    let mut volumes = store::list_shared(view, PersistentVolume::KIND, None);
    volumes.retain(|volume| Interim::of(volume).is_some() && directory::volume_node(volume) == Some(node));
    volumes
}

async fn convert(mover: &Mover, volume: &Object) -> Result<(), ApiError> {
    if interim::awaits_direct_restore(volume) {
        wait_for_binding(mover, volume.name()).await;
        check_has_no_data(volume).await.map_err(ApiError::BadRequest)?;
    }

    let name = volume.name().to_string();
    let plan = move |view: &View, setting, template| interim::plan(view, setting, &name, template);

    // A conversion that waits for a disruption budget would keep copying, and hold up the node's other volumes.
    let dry_run = mover.begin(true, plan.clone()).await?;
    let view = mover.cluster.store.view();
    source::delete_users(mover, &view, &dry_run, true).await.map_err(ApiError::BadRequest)?;

    let record = mover.begin(false, plan).await?;
    info!(volume = volume.name(), id = record.id, "replicating a restored volume");
    Ok(())
}

async fn wait_for_binding(mover: &Mover, name: &str) {
    let is_settled = |view: &View| {
        let volume = store::get_shared(view, PersistentVolume::KIND, "", name);
        volume.is_none_or(|volume| PersistentVolume::of(&volume).status().phase() == VolumePhase::Bound)
    };

    let mut changes = mover.cluster.store.subscribe().key(keys::object(PersistentVolume::KIND, "", name));
    let _ = tokio::time::timeout(BINDING_TIMEOUT, changes.wait_for(is_settled)).await;
}

/// A recovered cluster state can be older than the directory, to which pods may have written since.
async fn check_has_no_data(volume: &Object) -> Result<(), String> {
    let path = directory::provisioned_path(volume).unwrap_or_default();

    match volumes::run_job(SyncFileSystem(path.into())).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(format!("{path}: {error}")),
        Ok(()) => Err("its data has yet to be copied".into()),
    }
}

async fn record_refusal(mover: &Mover, name: &str, reason: &str) {
    let change = |entry: Option<&Entry>| {
        let old = read_unversioned(entry?)?;
        let mut new = interim::refused(&old, reason)?;
        api::managed::system::record(PersistentVolume::KIND, &old, &mut new, clock::agreed());
        Some(new.to_vec())
    };

    let key = keys::object(PersistentVolume::KIND, "", name);
    if let Err(error) = mover.cluster.store.update(&key, None, change).await {
        debug!(volume = name, %error, "cannot record why a restored volume is not replicated");
    }
}
