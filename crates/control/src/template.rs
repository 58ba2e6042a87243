//! Builds the objects that controllers create, such as a pod from its owner's template.
//!
//! Sets the owner references, and the metadata and initial status that the API server would set.

use api::kinds::Kind;
use api::typed::{AnyObject, ObjectMeta, Pod, PodTemplateSpec, ServiceAccount, Workload};
use api::{Object, defaults, first_status, names, service_accounts};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::cache::Cached;
use super::key::ObjectKey;
use super::step::Context;
use crate::features;

pub struct NewObject {
    pub key: ObjectKey,
    pub kind: &'static Kind,
    pub object: Object,
}

/// Adds the server-set metadata and the defaults to a document that has a name.
pub fn complete(cx: &Context<'_>, kind: &'static Kind, namespace: &str, mut object: Object) -> NewObject {
    let mut edit = AnyObject::edit(&mut object);
    edit.api_version().set(&kind.api_version());
    edit.kind().set(kind.kind);
    edit.metadata().namespace().set_if_present(kind.namespaced.then_some(namespace));
    edit.metadata().uid().set(&cx.random.uid());
    edit.metadata().creation_timestamp().set(&cx.time());
    edit.metadata().generation().set_if_present(kind.counts_generation.then_some(1));

    // A copy of a template, as in a ReplicaSet, keeps the spelling of its original.
    match kind.id() {
        _ if cx.version < features::EXTENSIONS => defaults::apply_legacy(kind.type_name, &mut object.0),
        Pod::ID | api::typed::Job::ID => api::canonical::apply(kind.type_name, &mut object.0),
        _ => defaults::apply(kind.type_name, &mut object.0),
    }

    NewObject { key: ObjectKey::new(kind, namespace, object.name()), kind, object }
}

/// The owner reference that makes `owner` the controller of an object.
pub fn controller_reference(owner: &Cached) -> Value {
    json!({
        "apiVersion": owner.kind.api_version(), "kind": owner.kind.kind, "name": owner.name(),
        "uid": owner.uid(), "controller": true, "blockOwnerDeletion": true,
    })
}

/// An orphan with `owner` added as its controller.
pub fn adopted(object: &Object, owner: &Cached) -> Object {
    let mut adopted = object.clone();
    adopted.edit_meta().owner_references().push(controller_reference(owner));
    adopted
}

/// A new object with a template's labels, annotations and spec.
pub fn instantiate(name: &str, metadata: ObjectMeta<'_>, spec: &Value) -> Object {
    let mut object = Object(json!({"metadata": {"name": name}, "spec": spec}));
    object.edit_meta().labels().set_if_present(metadata.labels());
    object.edit_meta().annotations().set_if_present(metadata.annotations());
    object
}

/// A pod from the template in its owner's spec.
pub fn pod(cx: &Context<'_>, owner: &Cached) -> NewObject {
    let prefix = format!("{}-", owner.name());
    generated_pod(cx, owner, Workload::of(owner.object()).spec().template(), &prefix)
}

/// A pod from a template, with a generated name.
pub fn generated_pod(
    cx: &Context<'_>,
    owner: &Cached,
    template: PodTemplateSpec<'_>,
    prefix: &str,
) -> NewObject {
    let name = cx.unused_name(Pod::KIND, owner.namespace(), prefix);
    named_pod(cx, owner, template, prefix, &name)
}

/// A pod from a template, with a fixed name.
pub fn named_pod(
    cx: &Context<'_>,
    owner: &Cached,
    template: PodTemplateSpec<'_>,
    prefix: &str,
    name: &str,
) -> NewObject {
    let mut object = instantiate(name, template.metadata(), template.spec().json());
    let mut metadata = object.edit_meta();
    metadata.generate_name().set(prefix);
    metadata.owner_references().push(controller_reference(owner));
    metadata.finalizers().set_if_present(template.metadata().finalizers());

    let mut new = complete(cx, Pod::KIND, owner.namespace(), object);
    if cx.version >= features::ACCESS_CONTROL {
        let name = service_accounts::requested_by(&new.object);
        let account = cx.cached(&ObjectKey::new(ServiceAccount::KIND, owner.namespace(), name));
        service_accounts::admit(&mut new.object, account.map(|cached| cached.object()), cx.random.next());
    }

    super::priority::admit(cx, &mut new.object);
    // Webhooks are to see the class's settings. Admission reports a refusal.
    let _ = super::runtime_class::admit(cx, &mut new.object);

    let status = first_status::of_pod(&new.object);
    Pod::edit(&mut new.object).status().set_json(status);

    new
}

/// A short hash of a template and the number of name collisions so far.
pub fn hash(template: PodTemplateSpec<'_>, collisions: i64) -> String {
    let digest = Sha256::digest(format!("{}{collisions}", template.json()));
    // The first eight bytes as a number, from which ten characters are derived.
    let number = digest.iter().take(8).fold(0, |number: u64, byte| (number << 8) | u64::from(*byte));
    names::suffix(number, 10)
}
