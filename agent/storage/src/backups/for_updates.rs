//! The backups that protect the update of a stack. They precede all others, and are kept by rules of their own.

use std::collections::BTreeSet;

use agent_cluster::store::{self, get_shared};
use api::Object;
use api::skein_v1::{BackupPurpose, BackupResult, BackupRun, UpdatePhase};
use api::typed::{PersistentVolumeClaim, StorageClass};
use api::{bind, nfs, tmpfs};
use control::class::{self, Class};
use control::stack_updates;
use jiff::Timestamp;
use raft_store::View;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::requests::{NO_DATA, selected_volume};
use super::selection::{self, Selection};
use super::settings::{HISTORY_KEY, History, Settings};
use super::{BackupError, Backups, new_backup_id};

/// The key of an [`UpdateRequest`].
pub const UPDATE_REQUEST_KEY: &str = "c/backup/update-request";
/// An update that takes longer no longer postpones other backups.
const MAX_POSTPONEMENT_S: i64 = 3_600;

#[derive(Serialize, Deserialize)]
pub struct UpdateRequest {
    pub id: String,
    /// Each as `NAMESPACE/NAME`.
    pub claims: BTreeSet<String>,
    pub purpose: BackupPurpose,
}

impl UpdateRequest {
    pub fn from_view(view: &View) -> Option<UpdateRequest> {
        store::get_json(view, UPDATE_REQUEST_KEY)
    }
}

/// Another backup would prolong the stack's outage, and might save data that is about to be discarded.
pub(super) fn postpones_others(view: &View, now: i64) -> bool {
    stack_updates::running(view).is_some_and(|update| {
        let age = now - update.started_at.as_second();
        !update.claims.is_empty() && update.phase != UpdatePhase::Pulling && age.abs() < MAX_POSTPONEMENT_S
    })
}

/// Fails while an update depends on the repository.
pub(super) fn check_no_update(view: &View) -> Result<(), BackupError> {
    match stack_updates::running(view).filter(|update| !update.claims.is_empty()) {
        Some(update) => Err(BackupError::Invalid(format!(
            "the {} of stack {} needs the backups: try again when it has ended",
            update.noun(),
            update.subject()
        ))),
        None => Ok(()),
    }
}

/// Says which of a namespace's claims a backup can save.
pub struct Coverage<'a> {
    view: &'a View,
    selection: Selection,
}

impl Coverage<'_> {
    /// This reads all pods, so it belongs in the blocking pool.
    pub fn of(view: &View) -> Coverage<'_> {
        Coverage { view, selection: selection::select(view) }
    }

    /// Whether a claim has lasting data. Fails with the reason if no backup would read that.
    pub fn has_data(&self, claim: &Object) -> Result<bool, String> {
        if tmpfs::options_of(&claim.0).is_some() {
            return Ok(false);
        }

        let label = format!("{}/{}", claim.namespace(), claim.name());
        match selected_volume(&self.selection, self.view, &label) {
            Ok(_) => Ok(true),
            Err(reason) if reason != NO_DATA => Err(reason),
            Err(_) if self.starts_empty(claim) => Ok(false),
            Err(_) => Err("it is not a directory that skein provisions".into()),
        }
    }

    fn starts_empty(&self, claim: &Object) -> bool {
        let name = class::name_of(claim).unwrap_or_default();
        let object = get_shared(self.view, StorageClass::KIND, "", name);
        let class = Class { name, object: object.as_deref().map(StorageClass::of) };

        let is_foreign = bind::options_of(&claim.0).is_some() || nfs::options_of(&claim.0).is_some();
        let is_bound = !PersistentVolumeClaim::of(claim).spec().volume_name().is_empty();
        !is_foreign && (is_bound || class.is_builtin_provisioner() || class.is_replicated())
    }
}

/// Fails unless backups can be made.
pub fn check_repository(view: &View) -> Result<(), BackupError> {
    let health = super::health(view).ok_or(BackupError::NotConfigured)?;
    let is_damaged = health.check_result == Some(api::skein_v1::CheckResult::Damaged);

    if super::is_exposed(view) {
        Err(BackupError::Exposed)
    } else if health.is_repository_missing || is_damaged {
        Err(BackupError::Invalid(
            "the backup repository is missing or damaged: see 'skein backup status'".into(),
        ))
    } else {
        Ok(())
    }
}

impl Backups {
    /// Makes a backup that begins after this call, and returns its ID. Fails unless it has a new copy of each claim.
    pub async fn save_for_update(
        &self,
        namespace: &str,
        names: &BTreeSet<String>,
        purpose: BackupPurpose,
    ) -> Result<String, BackupError> {
        let claims: BTreeSet<String> = names.iter().map(|name| format!("{namespace}/{name}")).collect();
        let request = UpdateRequest { id: new_backup_id(), claims, purpose };
        let id = self.enqueue(UPDATE_REQUEST_KEY, |_, _| Ok((request.id.clone(), json!(request)))).await?;

        let run = self.wait_for_run(&id).await?;
        if run.result != BackupResult::Complete {
            return Err(BackupError::Remote(format!("the backup has failed: {}", run.problems.join(". "))));
        }

        let changed = run.changed.iter().find(|claim| request.claims.contains(*claim));
        match changed {
            Some(claim) if purpose != BackupPurpose::Preliminary => {
                Err(BackupError::Remote(format!("volume {claim} changed although its services had stopped")))
            }
            _ => Ok(id),
        }
    }

    async fn wait_for_run(&self, id: &str) -> Result<BackupRun, BackupError> {
        // The local state must have the request, or it would seem withdrawn.
        self.linearizable_view().await?;

        let is_own = |(running, _): &(String, Timestamp)| running == id;
        let has_ended = |view: &View| {
            let is_queued = UpdateRequest::from_view(view).is_some_and(|request| request.id == id);
            Settings::from_view(view).is_err()
                || !(is_queued || History::from_view(view).running.as_ref().is_some_and(is_own))
        };

        let mut changes = self.cluster.store.subscribe().key(HISTORY_KEY).key(UPDATE_REQUEST_KEY);
        let view = changes.wait_for(has_ended).await.ok();
        let run =
            view.and_then(|view| History::from_view(&view).last_update_backup).filter(|run| run.id == id);

        run.ok_or_else(|| BackupError::Invalid("the backup was withdrawn".into()))
    }
}
