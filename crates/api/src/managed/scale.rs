//! Ownership through the `scale` subresource, which sees only the replica count and its owners.

use serde_json::{Value, json};

use super::Writer;
use super::apply::Overrides;
use super::compare::Zero;
use super::entries::{Entries, Entry, Operation, Owner};
use super::set::FieldSet;
use super::topology::{Node, Topology};
use crate::errors::ApiError;
use crate::object::Object;

const REPLICAS: &[&str] = &["spec", "replicas"];

/// A Scale omits zero, so scaling to zero leaves the count without an owner.
fn document(replicas: i64) -> Value {
    if replicas == 0 { json!({"spec": {}}) } else { json!({"spec": {"replicas": replicas}}) }
}

fn in_version(mut owner: Owner, version: &str) -> Owner {
    if let Operation::Update { api_version } = &mut owner.operation {
        *api_version = version.into();
    }
    owner
}

fn replicas_at(object: &Value, path: &[&str]) -> i64 {
    path.iter().fold(object, |value, name| &value[name]).as_i64().unwrap_or(0)
}

impl Writer<'_> {
    /// `object` with a new replica count at `path`, as after an update of its Scale.
    pub fn update_scale(&self, object: &Object, path: &[&str], replicas: i64) -> Object {
        let (entries, mut owners) = self.replica_owners(object, path);
        if !owners.0.is_empty() {
            let writer = Writer { topology: &Topology(Node::Untyped), ..*self };
            let before = document(replicas_at(&object.0, path));
            writer.record(&mut owners, writer.compare(&before, &document(replicas), Zero::Unset));
        }

        with_replicas(object, path, replicas, entries, owners)
    }

    /// `object` after applying a Scale that has this count, or none.
    pub fn apply_scale(
        &self,
        object: &Object,
        path: &[&str],
        replicas: Option<i64>,
        force: bool,
    ) -> Result<Object, ApiError> {
        let (mut entries, mut owners) = self.replica_owners(object, path);
        if entries.0.is_empty() {
            Writer { scope: super::Scope::Main, ..*self }.adopt(&mut entries, &object.0);
            entries.release(&FieldSet::LEAF.prefixed(path));
        }

        let writer = Writer { topology: &Topology(Node::Untyped), ..*self };
        let live = document(replicas_at(&object.0, path));

        if owners.0.is_empty() {
            writer.adopt(&mut owners, &live);
        }

        let config = replicas.map_or_else(|| json!({}), |replicas| json!({"spec": {"replicas": replicas}}));
        let overrides = if force { Overrides::All } else { Overrides::Only(FieldSet::default()) };
        let merged = writer.merge(&mut owners, &live, &config, &overrides)?;

        Ok(with_replicas(object, path, replicas_at(&merged, REPLICAS), entries, owners))
    }

    /// All entries, and those of the Scale.
    fn replica_owners(&self, object: &Object, path: &[&str]) -> (Entries, Entries) {
        let entries = self.decode(super::encoded_entries(object));
        let owners =
            entries.0.iter().filter(|(_, entry)| entry.fields.at(path).is_some()).map(|(owner, entry)| {
                let api_version = entry.api_version.clone();
                let fields = FieldSet::LEAF.prefixed(REPLICAS);
                (in_version(owner.clone(), "autoscaling/v1"), Entry { api_version, time: None, fields })
            });

        let owners = Entries(owners.collect());
        (entries, owners)
    }
}

fn with_replicas(
    object: &Object,
    path: &[&str],
    replicas: i64,
    mut entries: Entries,
    owners: Entries,
) -> Object {
    // As in Kubernetes, entries keep their times, and new ones have none.
    for entry in entries.0.values_mut() {
        entry.fields.take(path);
    }

    for (owner, scale_entry) in owners.0.into_iter().filter(|(_, entry)| entry.fields.at(REPLICAS).is_some())
    {
        let owner = in_version(owner, &scale_entry.api_version);
        let entry = entries.0.entry(owner).or_default();
        entry.api_version = scale_entry.api_version;
        entry.fields.add(FieldSet::LEAF.prefixed(path));
    }

    let mut new = object.clone();
    new.set(path, json!(replicas));
    super::replace(&mut new.0, entries.encode());

    new
}
