//! The API rules of the Gateway API's custom resources.

use agent_cluster::store::{TransactionBuilder, list_shared};
use api::errors::ApiError;
use api::gateway::address::Annotations;
use api::gateway::{CLASS, CLASS_REQUEST, CURRENT_BEHAVIOR, Class, Gateway, Resource, Route};
use api::ingress::NGINX_PREFIX;
use api::typed::Certificate;
use api::{Object, keys};
use control::features;
use control::ingress_hosts::LOCK;
use raft_store::View;

use super::ingress::is_taken_over;

/// The kinds of the API that the built-in proxy does not implement.
const IGNORED_KINDS: [&str; 4] = ["ListenerSet", "TCPRoute", "TLSRoute", "UDPRoute"];

pub fn admit(old: Option<&Object>, new: &mut Object, view: &View) -> Result<TransactionBuilder, ApiError> {
    check_annotations(old, new, view)?;
    if view.version() >= features::GATEWAY_ADDRESSES {
        mark_current(old, new);
    }

    // Concurrent checks of hosts start again, unless only the status or the metadata changes.
    let plan = TransactionBuilder::new();
    Ok(if changes_spec(old, new) { plan.put(LOCK, view.revision().0.to_string()) } else { plan })
}

fn resource_of(object: &Object) -> Option<Resource> {
    Resource::ALL.into_iter().find(|resource| resource.kind().kind == object.kind())
}

/// A node of an earlier release would ignore them, and serve the Gateway at the shared address.
fn check_annotations(old: Option<&Object>, new: &Object, view: &View) -> Result<(), ApiError> {
    let Some(resource @ (Resource::Class | Resource::Gateway)) = resource_of(new) else { return Ok(()) };
    let settings = |object: &Object| (Annotations::of(object), object.annotation_is_true(CURRENT_BEHAVIOR));
    if old.map(settings).unwrap_or_default() == settings(new) {
        return Ok(());
    }

    let denied =
        |why: String| ApiError::Denied { resource: resource.kind().resource(), name: new.name().into(), why };
    let choice = Annotations::of(new).wants_own_address().map_err(|error| denied(error.to_string()))?;

    let needs_upgrade = choice == Some(true) || new.annotation_is_true(CURRENT_BEHAVIOR);
    if needs_upgrade && view.version() < features::GATEWAY_ADDRESSES {
        return Err(denied(
            "its annotations require all nodes to be upgraded: see 'skein cluster status'".into(),
        ));
    }

    Ok(())
}

/// Sets [`CURRENT_BEHAVIOR`] on a new object, and when a part changes that earlier releases did not apply. An update
/// that omits it keeps it.
fn mark_current(old: Option<&Object>, new: &mut Object) {
    let addresses = |gateway: &Object| Gateway::of(gateway).map(|gateway| gateway.addresses);
    let is_changed = match resource_of(new) {
        Some(Resource::Gateway) => old.is_none_or(|old| addresses(old) != addresses(new)),
        Some(Resource::TlsPolicy) => changes_spec(old, new),
        _ => return,
    };
    if new.annotation(CURRENT_BEHAVIOR).is_some() {
        return;
    }

    if let Some(value) = old.and_then(|old| old.annotation(CURRENT_BEHAVIOR)) {
        new.set_annotation(CURRENT_BEHAVIOR, value);
    } else if is_changed {
        new.set_annotation(CURRENT_BEHAVIOR, "true");
    }
}

pub fn changes_spec(old: Option<&Object>, new: &Object) -> bool {
    old.is_none_or(|old| old.generation() != new.generation())
}

/// Asks for skein's GatewayClass when the definition of that kind is created.
///
/// A cluster that had the definitions before its upgrade gets no class, because its Gateways and routes were never
/// checked for the hosts of other namespaces.
pub fn request_class(
    old: Option<&Object>,
    definition: &Object,
    view: &View,
    plan: TransactionBuilder,
) -> TransactionBuilder {
    let gateways = keys::prefix(Resource::Gateway.kind(), None);
    let is_first_installation = old.is_none()
        && definition.name() == Resource::Class.kind().resource()
        && view.prefix(gateways.as_bytes(), None).next().is_none();

    if is_first_installation && view.version() >= features::GATEWAY_API {
        plan.put(CLASS_REQUEST, "")
    } else {
        plan
    }
}

/// Warns about what no status will report. Silent if another controller may be responsible.
pub fn warnings(object: &Object, namespace: &str, view: &View) -> Vec<String> {
    let classes = list_shared(view, Resource::Class.kind(), None);
    if classes.is_empty() || classes.iter().any(|class| Class::ours(class).is_none()) {
        return Vec::new();
    }

    let mut warnings = Vec::new();
    if IGNORED_KINDS.contains(&object.kind()) {
        warnings.push(format!("{} has no effect: the built-in proxy does not implement it", object.kind()));
    }

    if resource_of(object) == Some(Resource::TlsPolicy) && view.version() < features::GATEWAY_ADDRESSES {
        warnings.push(format!("BackendTLSPolicy has no effect until all nodes are upgraded and it has the annotation {CURRENT_BEHAVIOR}=true"));
    }

    if object.kind() == Resource::Gateway.kind().kind
        && let Some(Gateway { gateway_class_name: name, .. }) = Gateway::of(object)
        && classes.iter().all(|class| class.name() != name)
    {
        warnings.push(format!("GatewayClass {name} not found: set 'gatewayClassName: {CLASS}'"));
    }

    let resource = Resource::ROUTES.into_iter().find(|resource| resource.kind().kind == object.kind());
    if let Some(mut route) = resource.and_then(|resource| Route::of(resource, object)) {
        route.identity.namespace = namespace.into();
        warnings.extend(missing_parents(&route, view));
    }

    warnings.extend(ignored_annotations(object, view));
    warnings
}

fn missing_parents(route: &Route, view: &View) -> Vec<String> {
    let mut warnings = Vec::new();
    for parent in &route.parents {
        let namespace = parent.namespace(route);
        if view.get(keys::object(Resource::Gateway.kind(), namespace, &parent.name).as_bytes()).is_none() {
            warnings.push(format!(
                "Gateway {} not found in namespace {namespace}: the route gets no requests until it exists",
                parent.name
            ));
        }
    }

    warnings
}

/// An Ingress's annotations do not apply here, and of cert-manager's only those that name the issuer do.
fn ignored_annotations(object: &Object, view: &View) -> Vec<String> {
    let has_cert_manager = is_taken_over(Certificate::KIND, view);
    let is_ignored = |name: &&String| match name.strip_prefix("cert-manager.io/") {
        Some(short_name) => !has_cert_manager && !matches!(short_name, "issuer" | "cluster-issuer"),
        None => name.starts_with(NGINX_PREFIX),
    };

    let annotations = object.meta().annotations().json().as_object();
    let names = annotations.into_iter().flat_map(|annotations| annotations.keys());
    names.filter(is_ignored).map(|name| format!("{name} has no effect on a {}", object.kind())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stored_gateway_keeps_its_behavior_until_its_addresses_change() {
        let gateway =
            |address: &str| Object(json!({"kind": "Gateway", "spec": {"addresses": [{"value": address}]}}));
        let written = |old: Option<&Object>, address: &str| {
            let mut new = gateway(address);
            mark_current(old, &mut new);
            new
        };

        let stored = gateway("192.0.2.1");
        assert_eq!(written(Some(&stored), "192.0.2.1"), stored);
        assert!(written(Some(&stored), "192.0.2.2").annotation_is_true(CURRENT_BEHAVIOR));

        let created = written(None, "192.0.2.1");
        assert!(created.annotation_is_true(CURRENT_BEHAVIOR));
        assert_eq!(written(Some(&created), "192.0.2.1"), created);
    }
}
