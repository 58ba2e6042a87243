//! The default namespaces, and the check that objects may be created in a namespace.

use agent_cluster::store::decode_object;
use api::errors::ApiError;
use api::kinds::Kind;
use api::typed::{Namespace, NamespacePhase};
use api::{Object, keys};
use raft_store::View;
use serde_json::json;

/// The default namespaces, which are created with the cluster and cannot be deleted.
pub const DEFAULTS: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];

/// The Namespace kind.
pub fn kind() -> &'static Kind {
    api::typed::Namespace::KIND
}

pub fn prepare(object: &mut Object) {
    let name = object.name().to_string();
    object.set_label("kubernetes.io/metadata.name", &name);
    Namespace::edit(object).status().set_json(json!({"phase": NamespacePhase::Active.as_str()}));
}

/// Selectors rely on the label with a namespace's name, so an update can neither change nor remove it.
pub fn preserve(old: &Object, new: &mut Object) {
    new.set_label("kubernetes.io/metadata.name", old.name());
}

/// In Kubernetes, the label is a default, whereas the finalizer is added later and has no owner.
pub fn as_requested(request: &Object, defaulted: &mut Object) {
    preserve(request, defaulted);
    if !Namespace::of(request).spec().finalizers().exists() {
        Namespace::edit(defaulted).spec().set_json(json!({}));
    }
}

/// A namespaced object can be created only in a namespace that is not terminating.
pub fn check_open(view: &View, namespace: &str, kind: &Kind) -> Result<(), ApiError> {
    let entry = view
        .get(keys::object(self::kind(), "", namespace).as_bytes())
        .ok_or_else(|| ApiError::NotFound { resource: "namespaces".into(), name: namespace.into() })?;
    let namespace_object = decode_object(entry)?;
    if namespace_object.is_deleting() {
        return Err(ApiError::Forbidden(format!(
            "unable to create new content in namespace {namespace} because it is being terminated ({})",
            kind.resource()
        )));
    }

    Ok(())
}
