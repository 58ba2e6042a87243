//! Writes a move's record, in one transaction with its PersistentVolumes, and reports its phases as events.

use std::sync::Arc;
use std::time::Duration;

use api::errors::ApiError;
use api::kinds::Kind;
use api::skein_v1::{MovePhase, VolumeMove};
use api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use api::{Object, keys};
use control::moves;
use raft_store::View;
use tracing::info;

use crate::clock;
use crate::cluster::Cluster;
use crate::events::Report;
use crate::objects::write_error;
use crate::store::{TransactError, TransactionBuilder, shared_object};

/// How long clients can still read the result of a closed move.
const RESULT_TTL: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub fn get_object(view: &View, kind: &Kind, namespace: &str, name: &str) -> Option<Arc<Object>> {
    shared_object(view.get(keys::object(kind, namespace, name).as_bytes())?)
}

pub fn contention_error() -> ApiError {
    ApiError::Unavailable("the volume kept changing during the request: try again".into())
}

/// Replaces the record that `view` has. Returns `false` if that, or one of its volumes, has changed since.
pub async fn write(cluster: &Arc<Cluster>, view: &View, record: &VolumeMove) -> Result<bool, ApiError> {
    let key = moves::key(&record.id);
    let value = serde_json::to_vec(record).unwrap_or_default();
    let mut transaction = TransactionBuilder::new().expect_unchanged(&key, view.get(key.as_bytes()));
    transaction = if record.is_closed {
        transaction.put_with_ttl(&key, value, RESULT_TTL)
    } else {
        transaction.put(&key, value)
    };

    // Once a move has ended, its volumes may belong to the next one.
    let is_new_phase =
        moves::get(view, &record.id).is_none_or(|stored_record| stored_record.phase != record.phase);
    let mut reports = Vec::new();
    let changed_volumes = if is_new_phase { record.volumes.as_slice() } else { &[] };
    for moved_volume in changed_volumes {
        let key = keys::object(PersistentVolume::KIND, "", &moved_volume.volume);
        transaction = transaction.expect_unchanged(&key, view.get(key.as_bytes()));

        if let Some(old) = get_object(view, PersistentVolume::KIND, "", &moved_volume.volume) {
            let mut new = moves::apply(record, moved_volume, &old).without_resource_version();
            api::managed::system::record(PersistentVolume::KIND, &old, &mut new, clock::agreed());
            transaction = transaction.put(&key, new.to_vec());
        }

        let claim = get_object(view, PersistentVolumeClaim::KIND, &record.namespace, &moved_volume.claim);
        reports.extend(claim.and_then(|claim| phase_event(view, record, &claim)));
    }

    // The caller is interrupted as soon as the change is visible, which must not lose the events.
    let cluster = cluster.clone();
    let id = record.id.clone();
    let phase = record.phase;
    let write_task = clock::spawn(async move {
        cluster.store.transact(transaction.build(), None).await?;
        if is_new_phase {
            info!(id, ?phase, "a volume move has entered a new phase");
        }

        for report in reports {
            report.send_in_background(&cluster);
        }

        Ok(())
    });

    match write_task.await.map_err(|error| ApiError::Internal(error.to_string()))? {
        Ok(()) => Ok(true),
        Err(TransactError::CompareFailed { .. }) => Ok(false),
        Err(error) => Err(write_error(error)),
    }
}

/// Replaces `before` with `after`, retrying until the outcome is known. Returns whether `after` is stored.
pub async fn advance(cluster: &Arc<Cluster>, before: &VolumeMove, mut after: VolumeMove) -> bool {
    loop {
        if let Some(view) = cluster.store.linearizable_view().await {
            match moves::get(&view, &before.id) {
                Some(stored_record) if stored_record == *before => {}
                stored_record => return stored_record == Some(after),
            }

            let is_committing = after.phase == MovePhase::Moved && before.phase != after.phase;
            if is_committing && let Some(reason) = moves::obstacle(&view, before) {
                after = moves::failed(before, &reason);
            }
            if write(cluster, &view, &after).await == Ok(true) {
                return true;
            }
        }

        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn phase_event(view: &View, record: &VolumeMove, claim: &Object) -> Option<Report> {
    let VolumeMove { from, to, reason, .. } = record;
    let normal = |name, text: String| Some(Report::normal(PersistentVolumeClaim::KIND, claim, name, &text));
    match (record.phase, record.origin.is_some()) {
        (MovePhase::Copying, false) => normal("Moving", format!("Copying the volume from {from} to {to}")),
        (MovePhase::Copying, true) => normal("Restoring", format!("Restoring the volume on {to}")),
        (MovePhase::Stopping, _) => normal("StoppingPods", "Stopping the pods that use the volume".into()),
        (MovePhase::Finishing, _) => None,
        (MovePhase::Moved, false) => normal("Moved", format!("Moved the volume from {from} to {to}")),
        (MovePhase::Moved, true) => normal("Restored", format!("Restored the volume on {to}")),
        (MovePhase::Failed, is_restore) => {
            let node = get_object(view, Node::KIND, "", from);
            let hint = if node.is_some_and(|node| Node::of(&node).spec().unschedulable()) {
                ", which is cordoned: stopped pods start again once it is uncordoned"
            } else {
                ""
            };

            let name = if is_restore { "RestoreFailed" } else { "MoveFailed" };
            let text = format!("{reason}. The volume is unchanged on {from}{hint}");
            Some(Report::warning(PersistentVolumeClaim::KIND, claim, name, &text))
        }
    }
}
