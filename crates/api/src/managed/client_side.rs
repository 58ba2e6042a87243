//! Migration from client-side apply, which records the last applied document in an annotation.

use serde_json::{Value, json};

use super::compare::{self, Zero};
use super::entries::{Entries, Entry, Operation, Owner};
use super::set::FieldSet;
use super::{Topology, merge};
use crate::kinds::Kind;
use crate::object::Object;

pub const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The default manager of `kubectl apply --server-side`. Only it keeps the annotation up to date.
pub const KUBECTL: &str = "kubectl";
/// Owns the annotation after a migration, so that applies do not remove it.
const LAST_APPLIED_MANAGER: &str = "kubectl-last-applied";

const LAST_APPLIED_PATH: &[&str] = &["metadata", "annotations", LAST_APPLIED];
const MAX_ANNOTATION_BYTES: usize = 256 << 10;

/// The fields of the last client-side apply that still have the applied value.
pub(super) fn unchanged_fields(topology: &Topology, live: &Object) -> FieldSet {
    let Some(last_applied) = live.annotation(LAST_APPLIED).and_then(|text| text.parse::<Value>().ok()) else {
        return FieldSet::default();
    };

    let mut fields = merge::fields_of(&topology.0, &last_applied, &mut Vec::new());
    let changes = compare::compare(&topology.0, Some(&last_applied), Some(&live.0), Zero::Explicit);
    fields.subtract(&changes.changed);
    fields.subtract(&changes.removed);

    fields
}

/// Records `config` in an existing annotation, so that the user can return to client-side apply. Drops the
/// annotation if it would be too large.
pub(super) fn refresh_annotation(object: &mut Object, config: &Value) {
    if object.annotation(LAST_APPLIED).is_none_or(str::is_empty) {
        return;
    }

    let mut config = config.clone();
    if let Some(annotations) = config.pointer_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(LAST_APPLIED);
    }

    let Some(annotations) = object.metadata_mut().get_mut("annotations").and_then(Value::as_object_mut)
    else {
        return;
    };

    annotations.insert(LAST_APPLIED.into(), json!(format!("{config}\n")));
    let sizes = annotations.iter().map(|(key, value)| key.len() + value.as_str().map_or(0, str::len));
    if sizes.sum::<usize>() > MAX_ANNOTATION_BYTES {
        annotations.remove(LAST_APPLIED);
    }
}

/// The managed fields with which `manager`, which has just applied `object`, also owns the fields of earlier
/// client-side applies. `None` if there were none.
pub fn migrate(kind: &Kind, object: &Object, manager: &str) -> Option<Value> {
    let mut entries = Entries::decode(super::encoded_entries(object), &Topology::of(kind).0);
    let applier = Owner { manager: manager.into(), operation: Operation::Apply, subresource: String::new() };

    let mut inherited_fields = FieldSet::default();
    entries.0.retain(|owner, entry| {
        let is_client_side =
            owner.operation != Operation::Apply && entry.fields.at(LAST_APPLIED_PATH).is_some();
        if is_client_side {
            inherited_fields.add(std::mem::take(&mut entry.fields));
        }
        !is_client_side
    });

    if inherited_fields.is_empty() {
        return None;
    }

    let entry = || Entry { api_version: kind.api_version(), ..Entry::default() };
    if manager == KUBECTL {
        let annotation_owner = entries
            .0
            .entry(Owner { manager: LAST_APPLIED_MANAGER.into(), ..applier.clone() })
            .or_insert_with(entry);
        annotation_owner.fields.add(inherited_fields.take(LAST_APPLIED_PATH).prefixed(LAST_APPLIED_PATH));
    }

    entries.0.entry(applier).or_insert_with(entry).fields.add(inherited_fields);
    entries.encode()
}
