//! Server-side apply: merges a manager's configuration into an object, and detects conflicts with other managers.

use serde_json::Value;

use super::compare::{EMPTY, Zero};
use super::entries::{Entries, Entry, Operation, Owner};
use super::set::FieldSet;
use super::{MAX_DEPTH, Scope, Writer, client_side, merge, system};
use crate::errors::{ApiError, Cause};
use crate::object::Object;

/// Owns the fields of an object that was not tracked when it was first applied.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// The conflicts that do not fail an apply. The applier takes these fields over.
pub(super) enum Overrides {
    All,
    Only(FieldSet),
}

impl Writer<'_> {
    /// The object after applying `config`, with its managed fields. Removed values may remain as nulls.
    pub fn apply(&self, live: Option<&Object>, config: &Value, force: bool) -> Result<Object, ApiError> {
        if !config["metadata"]["managedFields"].is_null() {
            return Err(ApiError::BadRequest("metadata.managedFields must be nil".into()));
        }

        let mut entries = self.decode(live.map_or(&[], super::encoded_entries));
        if let Some(live) = live.filter(|_| entries.0.is_empty()) {
            if self.scope == Scope::Status {
                self.adopt(&mut entries, &live.0);
            }
            Writer { scope: Scope::Main, ..*self }.adopt(&mut entries, &live.0);
        }

        let is_kubectl = self.manager == client_side::KUBECTL && self.scope == Scope::Main;
        let overrides = match live {
            _ if force => Overrides::All,
            Some(live) if is_kubectl => Overrides::Only(client_side::unchanged_fields(self.topology, live)),
            _ => Overrides::Only(FieldSet::default()),
        };

        let live = live.map_or(&*EMPTY, |live| &live.0);
        let mut merged = Object(self.merge(&mut entries, live, config, &overrides)?);

        if entries.0.values().any(|entry| entry.fields.depth() > MAX_DEPTH) {
            let why =
                format!("server-side apply supports objects that are nested up to {MAX_DEPTH} levels deep");
            return Err(ApiError::BadRequest(why));
        }

        if is_kubectl {
            client_side::refresh_annotation(&mut merged, config);
        }

        super::replace(&mut merged.0, entries.encode());
        Ok(merged)
    }

    /// Starts tracking an existing object.
    pub(super) fn adopt(&self, entries: &mut Entries, live: &Value) {
        let writer = Writer { manager: BEFORE_FIRST_APPLY, ..*self };
        writer.record(entries, writer.compare(&EMPTY, live, Zero::Unset));
    }

    pub(super) fn merge(
        &self,
        entries: &mut Entries,
        live: &Value,
        config: &Value,
        overrides: &Overrides,
    ) -> Result<Value, ApiError> {
        let root = &self.topology.0;
        let owner = self.owner(Operation::Apply);
        let mut duplicate_paths = Vec::new();
        let applied_fields = self.in_scope(merge::fields_of(root, config, &mut duplicate_paths));

        if let Some(path) = duplicate_paths.first() {
            let why =
                format!("the list item {path} occurs more than once; server-side apply needs unique keys");
            return Err(ApiError::BadRequest(why));
        }

        let mut previous_entry = entries.0.remove(&owner).unwrap_or_default();
        if self.scope == Scope::Main {
            previous_entry.fields.add(system::take_rollback(entries, self.manager));
        }

        let mut merged = live.clone();
        merge::merge(root, &mut merged, config);

        // Remove what this manager no longer applies, unless another one owns it.
        if !previous_entry.fields.is_empty() {
            let mut kept_fields = self.implicitly_kept(live, &previous_entry.fields);
            kept_fields.add(applied_fields.clone());

            for entry in entries.0.values() {
                kept_fields.add(entry.fields.clone());
            }
            merge::prune(root, &mut merged, &self.in_scope(previous_entry.fields), Some(&kept_fields));
        }

        let changes = self.compare(live, &merged, Zero::Explicit);
        if let Overrides::Only(allowed) = overrides {
            let mut contested_fields = changes.changed.clone();
            contested_fields.subtract(allowed);
            check_conflicts(entries, &contested_fields)?;
        }

        entries.release(&changes.changed);
        entries.release(&changes.removed);

        let time = if merged == *live { previous_entry.time } else { Some(self.now) };
        entries.0.insert(owner, Entry { api_version: self.kind.api_version(), time, fields: applied_fields });
        Ok(merged)
    }

    /// Fields without an owner that must not be removed together with their parent: the object's identity, and
    /// the status that skein's components write.
    fn implicitly_kept(&self, live: &Value, previous: &FieldSet) -> FieldSet {
        let mut kept_fields = FieldSet::LEAF.prefixed(&["metadata", "name"]);
        if self.scope != Scope::Main && self.scope != Scope::Scale {
            kept_fields.add(merge::fields_of(&self.topology.0, live, &mut Vec::new()));
            kept_fields.subtract(previous);
        }
        kept_fields
    }
}

fn check_conflicts(entries: &Entries, contested: &FieldSet) -> Result<(), ApiError> {
    let paths = |entry: &Entry| {
        let api_version = entry.api_version.clone();
        let fields = entry.fields.intersection(contested);
        Entry { api_version, time: None, fields }.into_versioned_fields().paths()
    };

    let conflicts = entries.0.iter().map(|(owner, entry)| (owner, paths(entry)));
    let mut conflicts: Vec<(&Owner, Vec<String>)> =
        conflicts.filter(|(_, paths)| !paths.is_empty()).collect();
    conflicts.sort_by_key(|(owner, _)| (&owner.manager, &owner.operation, owner.subresource.is_empty()));

    let mut causes = Vec::new();
    for (owner, paths) in &conflicts {
        let message = format!("conflict with {owner}");
        let cause = |field: &String| Cause {
            reason: "FieldManagerConflict",
            message: message.clone(),
            field: field.clone(),
        };
        causes.extend(paths.iter().map(cause));
    }

    // Programs match Kubernetes' wording.
    let message = match causes.as_slice() {
        [] => return Ok(()),
        [single_cause] => {
            format!("Apply failed with 1 conflict: {}: {}", single_cause.message, single_cause.field)
        }
        several_causes => {
            let list = |(owner, paths): &(&Owner, Vec<String>)| {
                format!("conflicts with {owner}:\n- {}", paths.join("\n- "))
            };
            let lists: Vec<String> = conflicts.iter().map(list).collect();
            format!("Apply failed with {} conflicts: {}", several_causes.len(), lists.join("\n"))
        }
    };

    Err(ApiError::FieldConflict { message, causes })
}
