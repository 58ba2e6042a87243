//! Admission: sets server-managed metadata and restricts what a client may change, before an object is
//! validated and stored.
//!
//! Rules for specific kinds are in [`super::rules`].

use api::kinds::Kind;
use api::typed::{AnyObject, Pod};
use api::{Object, duration};
use jiff::Timestamp;

use super::Part;
use super::model::Model;
use super::rules::Rules;

/// Sets the server-managed fields of a new object.
pub fn prepare_create(kind: &Kind, namespace: &str, object: &mut Object, now: Timestamp, uid: &str) {
    let mut metadata = object.edit_meta();
    metadata.resource_version().remove();
    metadata.self_link().remove();
    metadata.deletion_timestamp().remove();
    metadata.deletion_grace_period_seconds().remove();
    metadata.generation().remove();

    metadata.uid().set(uid);
    metadata.creation_timestamp().set(&duration::rfc3339(now));

    if kind.namespaced {
        metadata.namespace().set(namespace);
    } else {
        metadata.namespace().remove();
    }

    if kind.counts_generation {
        metadata.generation().set(1);
    }
    if kind.is_custom() && kind.has_status() {
        AnyObject::edit(object).status().remove();
    }

    (Rules::of(kind).prepare)(object);
}

/// Restores the fields that a client may not change, applies the part that it may, and updates the generation.
pub fn prepare_update(model: &Model, part: Part, old: &Object, new: &mut Object) {
    let kind = model.kind;
    if part.is_status() {
        let mut merged_object = old.clone();
        copy_status(new, &mut merged_object);
        super::rules::take_annotations(kind, old, new, &mut merged_object);
        *new = merged_object;
        (Rules::of(kind).prepare_status)(old, new, part);

        if kind.is_custom() {
            model.default(new);
        }

        return;
    }

    if part == Part::Resize {
        *new = api::resize::merge(old, new);
        model.default_update(old, new);

        if model.is_new_generation(old, new) {
            new.edit_meta().generation().set(old.generation() + 1);
        }

        return;
    }

    if part == Part::EphemeralContainers {
        let containers = Pod::edit(new).spec().ephemeral_containers().json_mut().take();
        *new = old.clone();
        Pod::edit(new).spec().ephemeral_containers().set_json(containers);
        model.default_update(old, new);

        if Pod::of(old).spec().json() != Pod::of(new).spec().json() {
            new.edit_meta().generation().set(old.generation() + 1);
        }

        return;
    }

    if kind.has_status() {
        copy_status(old, new);
    }

    let old_metadata = old.meta().json();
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
        new.edit_meta().generation().set(old.generation() + 1);
    }
}

/// A custom resource's status may be an explicit null, which is copied too.
fn copy_status(from: &Object, to: &mut Object) {
    let status = from.0.as_object().and_then(|fields| fields.get("status"));
    match status {
        Some(status) => AnyObject::edit(to).status().set_json(status.clone()),
        None => _ = AnyObject::edit(to).status().remove(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn omitting_a_default_does_not_increment_the_generation() {
        let kind = Kind::by_name("Deployment").unwrap();
        let deployment_with =
            |strategy| Object(json!({"metadata": {"generation": 1}, "spec": {"strategy": strategy}}));
        let mut old = deployment_with(json!({"rollingUpdate": {"maxSurge": 1}}));
        Model::builtin(kind).default(&mut old);

        for (surge, generation) in [(1, 1), (2, 2)] {
            let mut new = deployment_with(json!({"rollingUpdate": {"maxSurge": surge}}));
            prepare_update(&Model::builtin(kind), Part::Main, &old, &mut new);
            assert_eq!((new.generation(), new == old), (generation, surge == 1));
        }
    }
}
