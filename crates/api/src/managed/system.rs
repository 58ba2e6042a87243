//! Ownership of the fields that skein's controllers and agents write directly to the store.
//!
//! They own what they change in an object's metadata and specification. Status fields are only taken from their
//! previous owners, so that the frequent status writes add no entry.

use jiff::Timestamp;

use super::compare::Zero;
use super::entries::{Entries, Operation};
use super::set::FieldSet;
use super::{MAX_MANAGER_BYTES, Scope, Topology, Writer, fields_except};
use crate::kinds::Kind;
use crate::object::Object;

pub const CONTROLLER: &str = "skein-controller";
pub const AUTOSCALER: &str = "skein-autoscaler";
const ROLLBACK: &str = "skein-rollback";

/// Sets the managed fields of `new`, which replaces `old`. Returns whether they differ from those that it had.
pub fn record(kind: &Kind, old: &Object, new: &mut Object, now: Timestamp) -> bool {
    record_as(CONTROLLER, kind, old, new, now)
}

/// Like [`record`], for an automatic rollback of a pod template. The restored fields are held for the manager
/// that last applied the template, so that its next apply can change or remove them without a conflict.
pub fn record_rollback(kind: &Kind, old: &Object, new: &mut Object, now: Timestamp) -> bool {
    let entries = Entries::decode(super::encoded_entries(old), &Topology::of(kind).0);
    let appliers = entries.0.iter().filter(|(owner, entry)| {
        owner.operation == Operation::Apply && entry.fields.at(&["spec", "template"]).is_some()
    });
    let applier = appliers.max_by_key(|(_, entry)| entry.time).map(|(owner, _)| owner.manager.as_str());
    record_as(&applier.map_or_else(|| ROLLBACK.into(), rollback_manager), kind, old, new, now)
}

fn record_as(manager: &str, kind: &Kind, old: &Object, new: &mut Object, now: Timestamp) -> bool {
    let stored_entries = super::encoded_entries(old);
    if stored_entries.is_empty() {
        return super::replace(&mut new.0, None).is_some();
    }

    let is_status_owned = stored_entries.iter().any(|entry| entry["fieldsV1"].get("f:status").is_some());
    if !is_status_owned && fields_except(&old.0, &["status"]).eq(fields_except(&new.0, &["status"])) {
        return false;
    }

    let writer = Writer { kind, topology: &Topology::of(kind), manager, scope: Scope::Main, now };
    let mut entries = writer.decode(stored_entries);
    if !entries.0.is_empty() {
        writer.record(&mut entries, writer.compare(&old.0, &new.0, Zero::Unset));
    }

    if is_status_owned {
        let status = Writer { scope: Scope::Status, ..writer }.compare(&old.0, &new.0, Zero::Unset);
        for mut fields in [status.changed, status.removed] {
            entries.release(&fields.take(&["status"]).prefixed(&["status"]));
        }
    }

    let entries = entries.encode();
    let differs = entries.as_ref() != new.0["metadata"].get("managedFields");
    super::replace(&mut new.0, entries);

    differs
}

/// The manager whose fields the next apply of `applier` treats as its own.
pub fn rollback_manager(applier: &str) -> String {
    let mut name = format!("{ROLLBACK}:{applier}");
    while name.len() > MAX_MANAGER_BYTES {
        name.pop();
    }
    name
}

/// Removes and returns the fields that a rollback holds for this manager.
pub(super) fn take_rollback(entries: &mut Entries, applier: &str) -> FieldSet {
    let name = rollback_manager(applier);
    let mut held_fields = FieldSet::default();
    entries.0.retain(|owner, entry| {
        if owner.manager == name {
            held_fields.add(std::mem::take(&mut entry.fields));
        }
        owner.manager != name
    });

    held_fields
}
