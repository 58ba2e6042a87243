//! Builds the objects that controllers create, such as a pod from its owner's template.
//!
//! Sets the owner references, and the metadata and initial status that the API server would set.

use api::kinds::Kind;
use api::{Object, defaults, first_status, names};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::index::Known;
use super::key::ObjectKey;
use super::step::Context;

/// A new object's key, kind and document.
pub struct Made {
    pub key: ObjectKey,
    pub kind: &'static Kind,
    pub object: Object,
}

/// Completes a document that has a name: server-set metadata and defaults.
pub fn complete(cx: &Context<'_>, kind: &'static Kind, namespace: &str, mut object: Object) -> Made {
    let metadata = object.metadata_mut();
    if kind.namespaced {
        metadata.insert("namespace".into(), json!(namespace));
    }
    metadata.insert("uid".into(), json!(cx.random.uid()));
    metadata.insert("creationTimestamp".into(), json!(cx.time()));
    if kind.counts_generation {
        metadata.insert("generation".into(), json!(1));
    }
    object.0["apiVersion"] = json!(kind.api_version());
    object.0["kind"] = json!(kind.kind);
    defaults::apply(kind.type_name, &mut object.0);
    Made { key: ObjectKey::new(kind, namespace, object.name()), kind, object }
}

/// The reference by which an owner controls what it makes.
pub fn controller_reference(owner: &Known) -> Value {
    json!({
        "apiVersion": owner.kind.api_version(), "kind": owner.kind.kind, "name": owner.object.name(),
        "uid": owner.object.uid(), "controller": true, "blockOwnerDeletion": true,
    })
}

/// An object with its controller set: how an orphan is adopted.
pub fn adopted(object: &Object, owner: &Known) -> Object {
    let mut adopted = object.clone();
    let mut owners = object.list("/metadata/ownerReferences").to_vec();
    owners.push(controller_reference(owner));
    adopted.set(&["metadata", "ownerReferences"], json!(owners));
    adopted
}

/// A pod from the template in its owner's spec.
pub fn pod(cx: &Context<'_>, owner: &Known) -> Option<Made> {
    pod_of(cx, owner, &owner.object.0["spec"]["template"], &format!("{}-", owner.object.name()))
}

/// A pod from a template that its owner has changed for it.
pub fn pod_of(cx: &Context<'_>, owner: &Known, template: &Value, prefix: &str) -> Option<Made> {
    let name = cx.free_name(Kind::by_name("Pod")?, owner.object.namespace(), prefix);
    pod_called(cx, owner, template, prefix, &name)
}

/// The same for one that has its name already.
pub fn pod_called(
    cx: &Context<'_>,
    owner: &Known,
    template: &Value,
    prefix: &str,
    name: &str,
) -> Option<Made> {
    let kind = Kind::by_name("Pod")?;
    let mut object = Object(json!({
        "metadata": {
            "name": name, "generateName": prefix, "ownerReferences": [controller_reference(owner)],
        },
        "spec": template["spec"],
    }));
    for field in ["labels", "annotations", "finalizers"] {
        if let Some(value) = template["metadata"].get(field).filter(|value| !value.is_null()) {
            object.set(&["metadata", field], value.clone());
        }
    }
    let mut made = complete(cx, kind, owner.object.namespace(), object);
    made.object.0["status"] = first_status::of_pod(&made.object);
    Some(made)
}

/// A short text that differs with the template, and with how many others had the same one.
pub fn hash(template: &Value, collisions: i64) -> String {
    let digest = Sha256::digest(format!("{template}{collisions}"));
    let number = digest.iter().take(8).fold(0, |number: u64, byte| (number << 8) | u64::from(*byte));
    names::suffix(number, 10)
}
