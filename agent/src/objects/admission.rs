//! Admission: sets server-managed metadata and restricts what a client may change, before an object is
//! validated and stored.
//!
//! Rules for specific kinds are in [`super::rules`].

use api::kinds::Kind;
use api::{Object, duration};
use jiff::Timestamp;
use serde_json::json;

use super::Part;
use super::model::Model;
use super::rules::Rules;

/// Sets the server-managed fields of a new object.
pub fn prepare_create(kind: &Kind, namespace: &str, object: &mut Object, now: Timestamp, uid: &str) {
    let counts_generation = kind.counts_generation;
    let metadata = object.metadata_mut();

    for field in
        ["resourceVersion", "selfLink", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"]
    {
        metadata.remove(field);
    }

    metadata.insert("uid".into(), json!(uid));
    metadata.insert("creationTimestamp".into(), json!(duration::rfc3339(now)));

    if kind.namespaced {
        metadata.insert("namespace".into(), json!(namespace));
    } else {
        metadata.remove("namespace");
    }

    if counts_generation {
        metadata.insert("generation".into(), json!(1));
    }
    if kind.is_custom() && kind.has_status() {
        object.0.as_object_mut().map(|map| map.remove("status"));
    }

    (Rules::of(kind).prepare)(object);
}

/// Restores the fields that a client may not change, applies the part that it may, and updates the generation.
pub fn prepare_update(model: &Model, part: Part, old: &Object, new: &mut Object) {
    let kind = model.kind;
    if part == Part::Status {
        let status = new.0.get("status").cloned();
        let mut kept = old.clone();
        match status {
            Some(status) => kept.0["status"] = status,
            None => {
                kept.0.as_object_mut().map(|map| map.remove("status"));
            }
        }

        super::rules::take_annotations(kind, old, new, &mut kept);
        *new = kept;

        if kind.is_custom() {
            model.default(new);
        }

        return;
    }

    if part == Part::EphemeralContainers {
        let added = new.0["spec"]["ephemeralContainers"].take();
        *new = old.clone();
        new.0["spec"]["ephemeralContainers"] = added;
        model.default_update(old, new);

        if old.0["spec"] != new.0["spec"] {
            new.set(&["metadata", "generation"], json!(old.generation() + 1));
        }

        return;
    }

    if kind.has_status() {
        match old.0.get("status") {
            Some(status) => new.0["status"] = status.clone(),
            None => {
                new.0.as_object_mut().map(|map| map.remove("status"));
            }
        }
    }

    let old_metadata = &old.0["metadata"];
    for field in [
        "name",
        "namespace",
        "uid",
        "creationTimestamp",
        "generation",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        match old_metadata.get(field) {
            Some(value) => new.metadata_mut().insert(field.into(), value.clone()),
            None => new.metadata_mut().remove(field),
        };
    }

    (Rules::of(kind).preserve)(old, new);

    // Omitting a field that has a default is not a change.
    model.default_update(old, new);

    if kind.counts_generation && model.is_new_generation(old, new) {
        new.set(&["metadata", "generation"], json!(old.generation() + 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitting_a_default_does_not_increment_the_generation() {
        let kind = Kind::by_name("Deployment").unwrap();
        let with = |strategy| Object(json!({"metadata": {"generation": 1}, "spec": {"strategy": strategy}}));
        let mut old = with(json!({"rollingUpdate": {"maxSurge": 1}}));
        Model::builtin(kind).default(&mut old);

        for (surge, generation) in [(1, 1), (2, 2)] {
            let mut new = with(json!({"rollingUpdate": {"maxSurge": surge}}));
            prepare_update(&Model::builtin(kind), Part::Main, &old, &mut new);
            assert_eq!((new.generation(), new == old), (generation, surge == 1));
        }
    }
}
