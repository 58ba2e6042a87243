//! Table cells for Secrets, PersistentVolumeClaims, PersistentVolumes and StorageClasses.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{age_cell, join, or_none};
use crate::object::Object;

/// Marks the default class, for claims that name none.
pub const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";

pub fn secret(object: &Object, now: Timestamp) -> Vec<Value> {
    let count = object.0.get("data").and_then(Value::as_object).map_or(0, |map| map.len());
    vec![json!(object.name()), json!(object.text("/type")), json!(count), age_cell(object, now)]
}

fn access_modes(modes: &[Value]) -> Value {
    let abbreviations = modes.iter().filter_map(Value::as_str).map(|mode| match mode {
        "ReadWriteOnce" => "RWO",
        "ReadOnlyMany" => "ROX",
        "ReadWriteMany" => "RWX",
        "ReadWriteOncePod" => "RWOP",
        other => other,
    });

    json!(join(abbreviations.map(String::from)))
}

fn phase(object: &Object) -> Value {
    json!(if object.is_deleting() { "Terminating" } else { object.text("/status/phase") })
}

fn or_unset(text: &str) -> Value {
    json!(if text.is_empty() { "<unset>" } else { text })
}

/// The storage class of a claim or volume. The legacy annotation takes precedence over the field.
fn class_name(object: &Object) -> &str {
    object
        .annotation("volume.beta.kubernetes.io/storage-class")
        .unwrap_or_else(|| object.text("/spec/storageClassName"))
}

pub fn claim(object: &Object, now: Timestamp) -> Vec<Value> {
    // Capacity and access modes are unknown until the claim is bound.
    let is_bound = !object.text("/spec/volumeName").is_empty();
    let modes = if is_bound { object.list("/status/accessModes") } else { &[] };
    vec![
        json!(object.name()),
        phase(object),
        json!(object.text("/spec/volumeName")),
        json!(if is_bound { object.text("/status/capacity/storage") } else { "" }),
        access_modes(modes),
        json!(class_name(object)),
        or_unset(object.text("/spec/volumeAttributesClassName")),
        age_cell(object, now),
        json!(object.text("/spec/volumeMode")),
    ]
}

pub fn volume(object: &Object, now: Timestamp) -> Vec<Value> {
    let claim = match object.text("/spec/claimRef/name") {
        "" => String::new(),
        name => format!("{}/{name}", object.text("/spec/claimRef/namespace")),
    };
    vec![
        json!(object.name()),
        json!(object.text("/spec/capacity/storage")),
        access_modes(object.list("/spec/accessModes")),
        json!(object.text("/spec/persistentVolumeReclaimPolicy")),
        phase(object),
        json!(claim),
        json!(class_name(object)),
        or_unset(object.text("/spec/volumeAttributesClassName")),
        json!(object.text("/status/reason")),
        age_cell(object, now),
        json!(object.text("/spec/volumeMode")),
    ]
}

pub fn class(object: &Object, now: Timestamp) -> Vec<Value> {
    let is_default = object.annotation(IS_DEFAULT) == Some("true");
    let name = if is_default { format!("{} (default)", object.name()) } else { object.name().to_string() };
    vec![
        json!(name),
        json!(object.text("/provisioner")),
        or_none(object.text("/reclaimPolicy").to_string()),
        or_none(object.text("/volumeBindingMode").to_string()),
        json!((object.0.get("allowVolumeExpansion") == Some(&json!(true))).to_string()),
        age_cell(object, now),
    ]
}

pub fn csi_driver(object: &Object, now: Timestamp) -> Vec<Value> {
    let spec = crate::typed::CSIDriver::of(object).spec();
    let audiences = spec.token_requests().map(|request| request.json()["audience"].as_str().unwrap_or(""));
    let audiences: Vec<&str> = audiences.collect();
    vec![
        json!(object.name()),
        json!(spec.attach_required().unwrap_or(true)),
        json!(spec.pod_info_on_mount() == Some(true)),
        json!(spec.storage_capacity() == Some(true)),
        json!(if audiences.is_empty() { "<unset>".into() } else { audiences.join(",") }),
        json!(spec.requires_republish() == Some(true)),
        super::or_none(super::join(spec.volume_lifecycle_modes().map(String::from))),
        super::age_cell(object, now),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_shows_capacity_only_when_bound() {
        let mut object = Object(
            json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path"},
            "status": {"phase": "Pending"}}),
        );
        let cells = |object: &Object| claim(object, Timestamp::UNIX_EPOCH)[1..6].to_vec();
        assert_eq!(cells(&object), ["Pending", "", "", "", "local-path"]);

        object.set(&["spec", "volumeName"], json!("pvc-1"));
        object.0["status"] = json!({"phase": "Bound", "accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "capacity": {"storage": "1Gi"}});
        assert_eq!(cells(&object), ["Bound", "pvc-1", "1Gi", "RWO,ROX", "local-path"]);
    }
}
