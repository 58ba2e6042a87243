//! Gives a replicated volume its record, grows it, and has its copies released when it is deleted.

use std::collections::BTreeSet;

use api::Object;
use api::replication::{self, MAX_VOLUMES, Record, ReplicaState, Request};
use api::typed::{PersistentVolume, ReclaimPolicy};

use super::inventory::{self, Inventory, PLANNED_RECORD, Space};
use super::provisioning;
use crate::cache::Cached;
use crate::key::ObjectKey;
use crate::nodes;
use crate::step::{Context, Step};
use crate::volumes::class::Class;
use crate::volumes::matching;

/// Turns the planned record of a new volume into its record. Any other volume without a record is left alone: its
/// copies may have data.
pub fn create_record(cx: &Context<'_>, key: &ObjectKey, cached: &Cached, step: &mut Step) {
    let Some(planned) = inventory::planned_record(cached.object()) else { return };
    if cached.is_deleting() {
        return;
    }

    let used_indexes: BTreeSet<u16> = cx.cache.records().values().map(|record| record.index).collect();
    let Some(index) = (0..MAX_VOLUMES).find(|index| !used_indexes.contains(index)) else {
        return super::check_again(cx, super::RECHECK_INTERVAL, step);
    };

    let mut volume = cached.object().clone();
    volume.edit_meta().annotations().key(PLANNED_RECORD).remove();
    crate::replication::write(&mut volume, &Record { index, epoch: 0, ..planned });
    step.put(key.clone(), cached.kind, volume);
}

/// Asks the nodes for the size that the claim requests, and raises the volume's capacity once its file system has
/// grown. Fails with the reason why the request has to wait.
pub fn grow(cx: &Context<'_>, claim: &Object, volume: &mut Object) -> Result<(), String> {
    let Some(record) = Record::of(volume) else { return Ok(()) };

    if u64::try_from(matching::size(volume).units()).unwrap_or(0) < record.file_system_size {
        let capacity = inventory::mebibytes(record.file_system_size);
        PersistentVolume::edit(volume).spec().capacity().set_json(serde_json::json!({"storage": capacity}));
    }

    let size = replication::rounded_size(provisioning::requested_bytes(claim));
    if size <= record.size || record.is_ending() || !Class::of(cx.cache, claim).allows_expansion() {
        return Ok(());
    }

    // The size is never lowered again, and every later copy needs it too.
    let inventory = Inventory::of(cx);
    let added_bytes = size - record.size;
    let space = Space::of_copy(volume, added_bytes);
    if let Some(replica) =
        record.replicas().iter().find(|replica| inventory.is_too_full(&replica.node, &space))
    {
        return Err(format!(
            "the volume cannot grow to {}, because node {} has less than {} free",
            inventory::mebibytes(size),
            replica.node,
            inventory::mebibytes(added_bytes)
        ));
    }

    crate::replication::write(volume, &Record { size, ..record });
    Ok(())
}

/// For a volume that is being deleted and has no claim. Asks the nodes to release their copies, and returns whether
/// they have.
pub fn release_copies(cx: &Context<'_>, volume: &mut Object) -> bool {
    let Some(record) = Record::of(volume) else {
        // No node knows a volume that never had a record.
        return inventory::planned_record(volume).is_some();
    };

    if !record.is_ending() {
        let is_promoting =
            matches!(&record.request, Some(Request::Promote(node)) if nodes::is_member(cx, node));
        if !is_promoting {
            let policy = PersistentVolume::of(volume).spec().persistent_volume_reclaim_policy();
            let request = if policy == ReclaimPolicy::Delete { Request::Delete } else { Request::Release };
            crate::replication::write(
                volume,
                &Record { request: Some(request), destination: None, ..record },
            );
        }

        return false;
    }

    let held_copies = record.replicas().into_iter().filter(|replica| replica.state != ReplicaState::Released);
    let mut holders = held_copies.map(|replica| &replica.node).chain(&record.retired);
    !holders.any(|node| nodes::is_member(cx, node))
}
