//! Writes a move's record, in one transaction with its PersistentVolumes, and reports its phases as events.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::store::{TransactError, TransactionBuilder, get_shared, shared_object};
use agent_objects::objects::write_error;
use api::errors::ApiError;
use api::skein_v1::{MovePhase, VolumeMove};
use api::typed::{Node, PersistentVolume, PersistentVolumeClaim};
use api::{Object, keys};
use control::moves::{self, Change};
use raft_store::View;
use tracing::info;

/// How long clients can still read the result of a closed move.
const RESULT_TTL: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(100);

pub fn contention_error() -> ApiError {
    ApiError::Unavailable("the volume kept changing during the request: try again".into())
}

/// Replaces the record that `view` has. Returns `false` if that, or one of its volumes, has changed since.
/// `successors` are created with it.
pub async fn write(
    cluster: &Arc<Cluster>,
    view: &View,
    record: &VolumeMove,
    successors: Vec<Object>,
) -> Result<bool, ApiError> {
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
    if is_new_phase {
        let creations = successors.into_iter().map(|volume| Change::Put(PersistentVolume::KIND, volume));
        for change in moves::changes(view, record).into_iter().chain(creations) {
            transaction = add_change(transaction, view, change);
        }

        for moved_volume in &record.volumes {
            let claim = get_shared(view, PersistentVolumeClaim::KIND, &record.namespace, &moved_volume.claim);
            reports.extend(claim.and_then(|claim| phase_event(view, record, &claim)));
        }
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

fn add_change(transaction: TransactionBuilder, view: &View, change: Change) -> TransactionBuilder {
    match change {
        Change::Put(kind, object) => {
            let key = keys::object(kind, object.namespace(), object.name());
            let entry = view.get(key.as_bytes());

            let mut new = object.without_resource_version();
            if let Some(old) = entry.and_then(shared_object) {
                api::managed::system::record(kind, &old, &mut new, clock::agreed());
            }
            transaction.expect_unchanged(&key, entry).put(&key, new.to_vec())
        }
        Change::DeleteVolume(volume) => {
            let key = keys::object(PersistentVolume::KIND, "", volume.name());
            transaction.expect_unchanged(&key, view.get(key.as_bytes())).delete(&key)
        }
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
            if write(cluster, &view, &after, Vec::new()).await == Ok(true) {
                return true;
            }
        }

        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn phase_event(view: &View, record: &VolumeMove, claim: &Object) -> Option<Report> {
    let VolumeMove { from, to, reason, .. } = record;
    let normal = |name, text: String| Some(Report::normal(PersistentVolumeClaim::KIND, claim, name, &text));
    let is_direct_restore = moves::interim::is_direct_restore(record);
    let conversion = if is_direct_restore { None } else { record.conversion.as_ref() };
    let new_class = conversion.map(|conversion| &conversion.class);

    match (record.phase, record.origin.is_some()) {
        (MovePhase::Copying, _) if let Some(class) = new_class => {
            normal("Converting", format!("Copying the data to a volume of the class {class}"))
        }
        (MovePhase::Moved, _) if let Some(class) = new_class => {
            normal("Converted", format!("Converted the volume to the class {class}"))
        }
        (MovePhase::Copying, false) => normal("Moving", format!("Copying the volume from {from} to {to}")),
        (MovePhase::Copying, true) => normal("Restoring", format!("Restoring the volume on {to}")),
        (MovePhase::Stopping, _) if is_direct_restore => None,
        (MovePhase::Stopping, _) => normal("StoppingPods", "Stopping the pods that use the volume".into()),
        (MovePhase::Finishing, _) => None,
        (MovePhase::Moved, false) => normal("Moved", format!("Moved the volume from {from} to {to}")),
        (MovePhase::Moved, true) => normal("Restored", format!("Restored the volume on {to}")),
        (MovePhase::Failed, is_restore) => {
            let node = get_shared(view, Node::KIND, "", from);
            let hint = if node.is_some_and(|node| Node::of(&node).spec().unschedulable()) {
                ", which is cordoned: stopped pods start again once it is uncordoned"
            } else {
                ""
            };

            let name = match new_class {
                Some(_) => "ConversionFailed",
                None if is_restore => "RestoreFailed",
                None => "MoveFailed",
            };
            let text = format!("{reason}. The volume is unchanged on {from}{hint}");
            Some(Report::warning(PersistentVolumeClaim::KIND, claim, name, &text))
        }
    }
}
