//! Field ownership (`metadata.managedFields`) and server-side apply (docs/reference/server-side-apply.md).
//!
//! An object is *tracked* if it has managed fields. A [`Writer`] computes them for one request, and
//! [`system`] for the writes of skein's own components. Defaulting and validation are left to the caller.

mod apply;
pub mod client_side;
mod compare;
mod entries;
mod merge;
mod scale;
mod set;
pub mod system;
#[cfg(test)]
mod tests;
mod topology;

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::Kind;
use crate::object::Object;
use compare::{Changes, EMPTY, Zero};
use entries::{Entries, Operation, Owner};
use set::FieldSet;
pub use topology::Topology;

pub const MEDIA_TYPE: &str = "application/apply-patch+yaml";
pub const MAX_MANAGER_BYTES: usize = 128;

/// An entry nests deeper than the fields that it lists, and stored JSON is parsed to a depth of 128.
const MAX_DEPTH: usize = 100;

/// The metadata that the server sets, or that identifies the object.
const UNOWNED_METADATA: [&str; 8] = [
    "name",
    "namespace",
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "selfLink",
    "managedFields",
];

/// The part of an object that a write can change, and therefore own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Everything except a status that has its own subresource.
    Main,
    Status,
    /// The conditions of a CertificateSigningRequest.
    Approval,
    Scale,
    EphemeralContainers,
    Resize,
}

/// One write by one field manager.
#[derive(Debug, Clone, Copy)]
pub struct Writer<'a> {
    /// In the version of the request. Objects are passed in their stored version.
    pub kind: &'a Kind,
    pub topology: &'a Topology,
    pub manager: &'a str,
    pub scope: Scope,
    pub now: Timestamp,
}

impl Writer<'_> {
    /// The managed fields after a create, update or patch. `new` is defaulted, and may carry entries with which
    /// the client replaces the stored ones. An existing object that is not tracked stays so.
    pub fn update(&self, old: Option<&Object>, new: &Object) -> Option<Value> {
        let requested_entries =
            new.0["metadata"]["managedFields"].as_array().filter(|_| self.scope == Scope::Main);
        let mut entries = self.decode(requested_entries.map_or(&[], Vec::as_slice));
        if entries.0.is_empty() && !requested_entries.is_some_and(|list| is_reset(list)) {
            entries = self.decode(old.map_or(&[], encoded_entries));
        }
        if entries.0.is_empty() && old.is_some() {
            return None;
        }

        let changes = self.compare(old.map_or(&*EMPTY, |old| &old.0), &new.0, Zero::Unset);
        if changes.changed.depth() > MAX_DEPTH {
            return None;
        }

        self.record(&mut entries, changes);
        entries.encode()
    }

    fn decode(&self, list: &[Value]) -> Entries {
        Entries::decode(list, &self.topology.0)
    }

    /// Gives the changed fields to this manager's `Update` entry.
    fn record(&self, entries: &mut Entries, changes: Changes) {
        entries.release(&changes.removed);
        entries.release(&changes.changed);

        if !changes.changed.is_empty() {
            let api_version = self.kind.api_version();
            let owner = self.owner(Operation::Update { api_version: api_version.clone() });
            let entry = entries.0.entry(owner).or_default();
            entry.api_version = api_version;
            entry.time = Some(self.now);
            entry.fields.add(changes.changed);
        }

        entries.limit_updates();
    }

    fn owner(&self, operation: Operation) -> Owner {
        let subresource = match self.scope {
            Scope::Main => "",
            Scope::Status => "status",
            Scope::Approval => "approval",
            Scope::Scale => "scale",
            Scope::EphemeralContainers => "ephemeralcontainers",
            Scope::Resize => "resize",
        };

        Owner { manager: self.manager.into(), operation, subresource: subresource.into() }
    }

    fn compare(&self, old: &Value, new: &Value, zero: Zero) -> Changes {
        let changes = compare::compare(&self.topology.0, Some(old), Some(new), zero);
        Changes { changed: self.in_scope(changes.changed), removed: self.in_scope(changes.removed) }
    }

    fn in_scope(&self, mut fields: FieldSet) -> FieldSet {
        let mut take_subtree = |path: &[&str]| fields.take(path).prefixed(path);
        match self.scope {
            Scope::Approval => {
                let mut conditions = take_subtree(&["status", "conditions"]);
                conditions.add(take_subtree(&["metadata", "annotations"]));
                conditions
            }
            Scope::Status => {
                let mut status = take_subtree(&["status"]);
                if !self.kind.is_custom() {
                    status.add(take_subtree(&["metadata", "annotations"]));
                }
                status
            }
            Scope::EphemeralContainers => take_subtree(&["spec", "ephemeralContainers"]),
            Scope::Resize => {
                let mut containers = take_subtree(&["spec", "containers"]);
                containers.add(take_subtree(&["spec", "initContainers"]));
                // The containers are three steps down: the spec, a list, and an item.
                containers.retain_at_depth(3, &["name", "resources"]);
                containers
            }
            Scope::Main | Scope::Scale => {
                let mut metadata = fields.take(&["metadata"]);
                metadata.strip(&UNOWNED_METADATA);
                // Without a status subresource, the status is owned here, and naming `kind` twice strips
                // nothing more.
                fields.strip(&["apiVersion", "kind", if self.kind.has_status() { "status" } else { "kind" }]);
                fields.add(metadata.prefixed(&["metadata"]));
                fields
            }
        }
    }
}

/// Clients stop the tracking of an object with `[]` or `[{}]`.
fn is_reset(list: &[Value]) -> bool {
    list.is_empty() || list == std::slice::from_ref(&*EMPTY)
}

/// The encoded entries of an object.
pub fn encoded_entries(object: &Object) -> &[Value] {
    object.0["metadata"]["managedFields"].as_array().map_or(&[], Vec::as_slice)
}

/// Replaces the managed fields of a document, and returns the previous ones.
pub fn replace(document: &mut Value, entries: Option<Value>) -> Option<Value> {
    let metadata = document.get_mut("metadata")?.as_object_mut()?;
    match entries {
        Some(entries) => metadata.insert("managedFields".into(), entries),
        None => metadata.remove("managedFields"),
    }
}

/// Restores the entries of `old` if a write would change nothing but their times, which makes it a no-op.
pub fn discard_time_changes(old: &Object, new: &mut Object) {
    let metadata = |object| fields_except(Object::meta(object).json(), &["managedFields", "resourceVersion"]);
    if encoded_entries(old) != encoded_entries(new)
        && fields_except(&old.0, &["metadata"]).eq(fields_except(&new.0, &["metadata"]))
        && metadata(old).eq(metadata(new))
        && entries::are_equivalent(encoded_entries(old), encoded_entries(new))
    {
        replace(&mut new.0, Some(encoded_entries(old).into()));
    }
}

fn fields_except<'a>(
    map: &'a Value,
    names: &'static [&str],
) -> impl Iterator<Item = (&'a String, &'a Value)> {
    map.as_object().into_iter().flatten().filter(|(name, _)| !names.contains(&name.as_str()))
}
