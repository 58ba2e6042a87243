//! Queues backups of selected volumes and checks of the repository for the leader.

use std::collections::BTreeSet;

use agent_cluster::store::{self, Attempts, TransactError, TransactionBuilder};
use agent_objects::objects::write_error;
use api::skein_v1::{BackupQueued, CheckRequest, DataSubset, VolumeBackup};
use api::typed::PersistentVolumeClaim;
use control::features;
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::checks::{CHECKS_KEY, Checks, PendingCheck};
use super::selection::Selection;
use super::settings::{MAX_STORED_VOLUMES, SETTINGS, Settings};
use super::{BackupError, Backups, new_backup_id, select};

/// The key of a [`VolumeRequest`].
pub const VOLUME_REQUEST_KEY: &str = "c/backup/volume-request";
pub(super) const NO_DATA: &str = "no pod has used it yet, so it has no data";

#[derive(Serialize, Deserialize)]
pub struct VolumeRequest {
    pub id: String,
    /// Each as `NAMESPACE/NAME`.
    pub claims: BTreeSet<String>,
}

impl VolumeRequest {
    pub fn from_view(view: &View) -> Option<VolumeRequest> {
        store::get_json(view, VOLUME_REQUEST_KEY)
    }
}

/// Reduces a selection to the groups that have one of these claims.
pub fn narrow(
    mut selection: Selection,
    view: &View,
    claims: &BTreeSet<String>,
) -> Result<Selection, BackupError> {
    let mut requested = BTreeSet::new();
    for claim in claims {
        let name = selected_volume(&selection, view, claim)
            .map_err(|why| BackupError::Invalid(format!("cannot back up volume {claim:.320}: {why}")))?;
        requested.insert(name);
    }

    for groups in selection.groups.values_mut() {
        groups.retain(|group| !group.volumes.is_disjoint(&requested));
    }

    let names: BTreeSet<&String> =
        selection.groups.values().flatten().flat_map(|group| &group.volumes).collect();
    selection.volumes.retain(|volume| names.contains(&volume.name));
    selection.objects.retain(|name, _| names.contains(name));
    selection.left_out.clear();
    selection.warnings.retain(|line| {
        selection.volumes.iter().any(|volume| line.starts_with(&format!("volume {}: ", volume.claim)))
    });

    Ok(selection)
}

/// The name of a claim's PersistentVolume, or why a backup does not read it.
pub(super) fn selected_volume(selection: &Selection, view: &View, label: &str) -> Result<String, String> {
    let (namespace, name) = label.split_once('/').unwrap_or_default();
    let Some(claim) = store::get(view, PersistentVolumeClaim::KIND, namespace, name) else {
        return Err("it does not exist. List the volumes with 'skein get pvc -A'".into());
    };

    // Not by the label, which a retained volume of an earlier claim has too.
    let volume_name = PersistentVolumeClaim::of(&claim).spec().volume_name();
    match selection.volumes.iter().find(|volume| volume.name == volume_name) {
        Some(volume) if volume.copy.is_none() => Ok(volume.name.clone()),
        Some(_) => Err("it waits to be restored".into()),
        None => {
            let reason =
                selection.left_out.iter().find_map(|line| line.strip_prefix(label)?.strip_prefix(": "));
            Err(reason.unwrap_or(NO_DATA).into())
        }
    }
}

impl Backups {
    /// Asks the leader for a backup of some volumes. Requests that wait for the same start share one backup.
    pub async fn request_volumes(&self, request: VolumeBackup) -> Result<BackupQueued, BackupError> {
        let claims: BTreeSet<String> =
            request.claims.iter().map(|name| format!("{}/{name}", request.namespace)).collect();
        if claims.is_empty() {
            return Err(BackupError::Invalid("name at least one volume".into()));
        }

        let view = self.linearizable_view().await?;
        let selection = narrow(select(&view).await?, &view, &claims)?;
        let saved_claims = selection.volumes.into_iter().map(|volume| volume.claim);
        let added = saved_claims.filter(|claim| !claims.contains(claim)).collect();

        let merge = |view: &View, _: &Settings| {
            let mut queued = VolumeRequest::from_view(view)
                .unwrap_or_else(|| VolumeRequest { id: new_backup_id(), claims: BTreeSet::new() });
            queued.claims.extend(claims.clone());
            if queued.claims.len() > MAX_STORED_VOLUMES {
                return Err(BackupError::Invalid(format!(
                    "at most {MAX_STORED_VOLUMES} volumes can be queued: back up the whole cluster instead"
                )));
            }

            Ok((queued.id.clone(), json!(queued)))
        };

        Ok(BackupQueued { id: self.enqueue(VOLUME_REQUEST_KEY, merge).await?, added })
    }

    /// Asks the leader for a check of the repository, unless one is pending.
    pub async fn request_check(
        &self,
        CheckRequest { all }: CheckRequest,
    ) -> Result<BackupQueued, BackupError> {
        let add = |view: &View, settings: &Settings| {
            let mut checks = Checks::from_view(view);
            let subset = if all { DataSubset::ALL } else { checks.next_subset(settings) };
            let pending = checks.pending.get_or_insert_with(|| PendingCheck { id: new_backup_id(), subset });

            // Whoever waits for the pending check gets the result of the wider one.
            if all {
                pending.subset = subset;
            }
            Ok((pending.id.clone(), json!(checks)))
        };

        Ok(BackupQueued { id: self.enqueue(CHECKS_KEY, add).await?, added: Vec::new() })
    }

    /// `change` returns the request's ID and the key's new value.
    pub(super) async fn enqueue(
        &self,
        key: &str,
        change: impl Fn(&View, &Settings) -> Result<(String, Value), BackupError>,
    ) -> Result<String, BackupError> {
        let mut attempts = Attempts::default();
        loop {
            attempts.next().await;

            let view = self.linearizable_view().await?;
            if view.version() < features::BACKUP_POLICIES {
                return Err(BackupError::NeedsUpgrade);
            }

            let (id, value) = change(&view, &Settings::from_view(&view)?)?;
            let plan = TransactionBuilder::new()
                .expect_unchanged(SETTINGS, view.get(SETTINGS.as_bytes()))
                .expect_unchanged(key, view.get(key.as_bytes()))
                .put(key, value.to_string());

            match self.cluster.store.transact(plan.build(), None).await {
                Ok(_) => return Ok(id),
                Err(TransactError::CompareFailed { .. }) if attempts.has_next() => {}
                Err(error) => return Err(write_error(error).into()),
            }
        }
    }
}
