//! Volumes that wait for their data: those of a restored cluster, and those of restored claims.
//!
//! Such a volume has a path that does not exist yet, which keeps pods from starting on it. Its node restores the data
//! next to that path, and renames it once it is complete and synced.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::events::Report;
use agent_cluster::store;
use agent_disks::volumes::jobs::{Remove, SyncFileSystem};
use agent_disks::volumes::run_job;
use agent_objects::objects::{Target, WriteOptions};
use api::Object;
use api::skein_v1::VolumeCopy;
use api::typed::{PersistentVolume, PersistentVolumeClaim};
use control::directory::{RESTORE_ANNOTATION, provisioned_path, volume_node};
use control::moves::interim;
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::{Instrument, debug, debug_span, info, warn};

use super::volume_jobs::{CreateStaging, Publish};
use super::{BackupError, Backups, file_error, selection};

const RETRY_DELAY: Duration = Duration::from_secs(15);
/// The longest name of a directory before the suffixes of this module.
const MAX_NAME_LEN: usize = 200;

/// The value of the annotation. A move gives the volume another path, and so ends its wait.
#[derive(Serialize, Deserialize)]
struct Pending {
    path: String,
    copy: VolumeCopy,
}

/// The copy that a volume waits for.
pub fn awaited_copy(volume: &Object) -> Option<VolumeCopy> {
    let Pending { path, copy } = serde_json::from_str(volume.annotation(RESTORE_ANNOTATION)?).ok()?;
    (provisioned_path(volume) == Some(path.as_str())).then_some(copy)
}

/// Makes a volume wait for a copy, at a new path in `parent`. `unique` must not have been used for this volume before.
pub fn mark(volume: &mut Object, parent: &str, unique: &str, copy: VolumeCopy) {
    let name = format!("{}_{}", volume.name(), selection::claim_label(volume).replace('/', "_"));
    let path = format!("{}/{name:.MAX_NAME_LEN$}_{unique:.8}", parent.trim_end_matches('/'));
    PersistentVolume::edit(volume).spec().local().path().set(&path);
    volume.set_annotation(RESTORE_ANNOTATION, &json!(Pending { path, copy }).to_string());
}

/// Restores this node's waiting volumes, until the process ends.
pub async fn run(backups: Arc<Backups>) {
    let mut changes = backups.cluster.store.subscribe().kinds(&[PersistentVolume::KIND]);
    loop {
        let mut has_failed = false;
        let volumes = marked_volumes(&changes.view(), backups.cluster.name());
        for volume in volumes {
            let span = debug_span!("restore", volume = %selection::claim_label(&volume));
            has_failed |= !restore_and_unmark(&backups, volume.name()).instrument(span).await;
        }

        if has_failed {
            tokio::time::sleep(RETRY_DELAY).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

fn marked_volumes(view: &View, node: &str) -> Vec<Arc<Object>> {
    let mut volumes = store::list_shared(view, PersistentVolume::KIND, None);
    volumes.retain(|volume| is_marked_for(volume, node));
    volumes
}

fn is_marked_for(volume: &Object, node: &str) -> bool {
    volume.annotation(RESTORE_ANNOTATION).is_some()
        && volume_node(volume) == Some(node)
        && !interim::awaits_direct_restore(volume)
}

/// Restores a volume if it waits, and removes its annotation. Returns whether that succeeded.
async fn restore_and_unmark(backups: &Backups, name: &str) -> bool {
    let cluster = &backups.cluster;
    let Ok(view) = backups.linearizable_view().await else { return false };
    let volume = store::get(&view, PersistentVolume::KIND, "", name);
    let Some(volume) = volume.filter(|volume| is_marked_for(volume, cluster.name())) else {
        return true;
    };

    let claim = selection::claim_of(&view, &volume);
    drop(view);

    if let Some((copy, path)) = awaited_copy(&volume).zip(provisioned_path(&volume)) {
        let restore_result = restore(backups, name, &copy, Path::new(path)).await;
        let kind = PersistentVolumeClaim::KIND;
        let report = match &restore_result {
            Ok(()) => {
                info!(volume = name, path, "restored a volume");
                let message = format!("Restored the data of {:.0}", copy.time);
                claim.map(|claim| Report::normal(kind, &claim, "VolumeRestored", &message))
            }
            Err(error) => {
                warn!(volume = name, %error, "cannot restore a volume");
                claim.map(|claim| Report::warning(kind, &claim, "VolumeFailedRestore", &error.to_string()))
            }
        };

        Report::send_all(report.into_iter().collect(), cluster).await;
        if restore_result.is_err() {
            return false;
        }
    }

    let unmark = |volume: &Object| {
        let mut volume = volume.clone();
        volume.edit_meta().annotations().key(RESTORE_ANNOTATION).remove();
        Ok(volume)
    };

    let target = Target { kind: PersistentVolume::KIND, namespace: "", name };
    backups.objects.change(target, WriteOptions::default(), unmark).await.is_ok()
}

async fn restore(backups: &Backups, name: &str, copy: &VolumeCopy, path: &Path) -> Result<(), BackupError> {
    let is_abandoned = |view: &View| {
        let volume = store::get(view, PersistentVolume::KIND, "", name);
        volume.is_none_or(|volume| provisioned_path(&volume).map(Path::new) != Some(path))
    };

    // An earlier agent may have published the volume without syncing the rename.
    match run_job(SyncFileSystem(path.into())).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        synced => return synced.map_err(file_error(path)),
    }

    let mut changes = backups.cluster.store.subscribe().kinds(&[PersistentVolume::KIND]);
    let staging = with_suffix(path, ".restoring");
    let work = async {
        run_job(CreateStaging(staging.clone())).await.map_err(file_error(&staging))?;
        let restic = backups.open_repository(&backups.cluster.store.view()).await?;
        restic.restore(&copy.snapshot, &staging).await?;
        run_job(Publish { staging: staging.clone(), volume: path.into() }).await.map_err(file_error(path))
    };

    let result = tokio::select! {
        result = work => result,
        _ = changes.wait_for(is_abandoned) => Err(BackupError::Invalid("the volume was moved or deleted".into())),
    };
    if let Err(error) = run_job(Remove(staging)).await {
        debug!(%error, "cannot remove the staging directory");
    }

    result
}

pub fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_waits_at_a_new_path_until_it_gets_another() {
        let mut volume = Object(json!({
            "metadata": {"name": "pvc-1", "annotations": {"pv.kubernetes.io/provisioned-by": "skein.dev/local-path"}},
            "spec": {"local": {"path": "/v/pvc-1_x_db"}, "claimRef": {"namespace": "x", "name": "db"}},
        }));
        assert_eq!(awaited_copy(&volume), None);

        mark(&mut volume, "/v/", "0123456789", VolumeCopy::default());
        assert_eq!(provisioned_path(&volume), Some("/v/pvc-1_x_db_01234567"));
        assert_eq!(awaited_copy(&volume), Some(VolumeCopy::default()));

        volume.0["spec"]["local"]["path"] = json!("/v/pvc-1_moved");
        assert_eq!(awaited_copy(&volume), None);
    }
}
