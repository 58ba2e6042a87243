//! Reads the small part of a stored definition or custom object that routing and the controllers need.
//!
//! A parsed schema takes several megabytes, so the rest is skipped without being built. A summary has no `apiVersion`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::status::APPROVAL;
use crate::Object;

/// The metadata that a controller may change.
const WRITABLE_METADATA: [&str; 5] =
    ["deletionGracePeriodSeconds", "deletionTimestamp", "finalizers", "generation", "ownerReferences"];

#[derive(Deserialize, Serialize)]
struct Custom {
    metadata: Value,
}

#[derive(Deserialize, Serialize)]
struct Definition {
    metadata: Value,
    spec: Spec,
    #[serde(default)]
    status: Value,
}

#[derive(Deserialize, Serialize)]
struct Spec {
    group: Value,
    scope: Value,
    names: Value,
    conversion: Value,
    versions: Vec<Version>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Version {
    name: Value,
    served: Value,
    storage: Value,
    deprecated: Value,
    deprecation_warning: Value,
    subresources: Value,
    selectable_fields: Value,
}

fn read<T: for<'a> Deserialize<'a> + Serialize>(bytes: &[u8]) -> Option<Object> {
    let mut summary = Object(serde_json::to_value(serde_json::from_slice::<T>(bytes).ok()?).ok()?);
    let metadata = summary.metadata_mut();
    metadata.remove("managedFields");

    if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
        annotations.retain(|key, _| key == APPROVAL);
    }

    Some(summary)
}

/// A definition without its schemas, columns and annotations.
pub fn of_definition(bytes: &[u8]) -> Option<Object> {
    read::<Definition>(bytes)
}

/// The metadata of a custom object, without its annotations.
pub fn of_custom(bytes: &[u8]) -> Option<Object> {
    read::<Custom>(bytes)
}

pub fn is_summary(object: &Object) -> bool {
    object.api_version().is_empty()
}

/// The stored object with the changes that a controller made to its summary.
pub fn complete(summary: &Object, stored: &[u8]) -> Option<Object> {
    let mut object = Object::from_slice(stored).ok()?;
    for field in WRITABLE_METADATA {
        match summary.0["metadata"].get(field) {
            Some(value) => object.metadata_mut().insert(field.into(), value.clone()),
            None => object.metadata_mut().remove(field),
        };
    }

    if let Some(status) = summary.0.get("status") {
        object.0["status"] = status.clone();
    }

    Some(object)
}
