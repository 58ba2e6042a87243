//! Follows an HTTPRoute or a GRPCRoute to its Gateways and Services. Its controller's verdict is in its status.

use api::Object;
use api::gateway::{self, ParentReference, Resource, Route};
use api::typed::{Condition, ConditionStatus, List, Read, Service};
use serde_json::Value;

use crate::finding::{Cause, Finding, link, missing_link, softened};
use crate::paths::{self, Path};
use crate::reader::{Reader, Unreadable, condition};

pub fn examine(reader: &Reader<'_>, resource: Resource, object: &Object) -> Finding {
    let Some(route) = Route::of(resource, object) else {
        return Finding::new("invalid", [Cause::failing("InvalidRoute", "The route's spec cannot be read")]);
    };

    let mut causes = Vec::new();
    let mut is_attached = false;
    for parent in &route.parents {
        let parent_cause = parent_cause(reader, object, &route, parent);
        is_attached |= parent_cause.is_none();
        causes.extend(parent_cause);
    }

    let mut causes = softened(causes, is_attached);
    causes.extend(statuses(object).iter().flat_map(rule_causes));

    let is_proxied = statuses(object).iter().any(|status| status["controllerName"] == gateway::CONTROLLER);
    paths::examine(reader, &paths_of(&route), causes, is_proxied)
}

/// The route's status for each of its parents.
fn statuses(route: &Object) -> &[Value] {
    route.list("/status/parents")
}

fn conditions(status: &Value) -> List<'_, Condition<'_>> {
    List::read(&status["conditions"])
}

/// Why a route gets no requests through one Gateway.
fn parent_cause(
    reader: &Reader<'_>,
    object: &Object,
    route: &Route,
    parent: &ParentReference,
) -> Option<Cause> {
    let kind = Resource::Gateway.kind();
    let namespace = parent.namespace(route);
    let name = &parent.name;

    let reference = serde_json::json!(parent);
    let is_same = |status: &&Value| {
        let other = &status["parentRef"];
        other["namespace"].as_str().unwrap_or(object.namespace()) == namespace
            && ["name", "sectionName", "port"].iter().all(|field| other[field] == reference[field])
    };
    let status = statuses(object).iter().find(is_same);

    let mut entries = status.into_iter().flat_map(conditions);
    if let Some(entry) =
        entries.find(|entry| entry.type_() == "Accepted" && entry.status() == ConditionStatus::False)
    {
        let cause = Cause::failing(
            "RouteNotAccepted",
            &format!("Gateway {name} does not accept the route: {}", entry.message()),
        );
        return Some(
            cause.remedy("Compare the route's parentRefs and hostnames with the Gateway's listeners"),
        );
    }

    let gateway = match reader.get(kind, namespace, name) {
        Ok(gateway) => gateway,
        Err(Unreadable::Forbidden) => {
            return status.is_none().then(|| Cause::forbidden(kind, namespace, name));
        }
        Err(Unreadable::Missing) => {
            let cause = Cause::failing(
                "MissingGateway",
                &format!("Gateway {name} does not exist in namespace {namespace}"),
            )
            .remedy("Create it, or correct the name and the namespace in parentRefs");
            return Some(cause.via(missing_link(kind, namespace, name)));
        }
    };

    if let Some(entry) = condition(&gateway, "Programmed", ConditionStatus::False) {
        let cause = Cause::failing(
            "GatewayNotProgrammed",
            &format!("Gateway {name} does not serve: {}", entry.message()),
        )
        .remedy(&format!("See 'skein describe gateway {name} -n {namespace}'"));
        return Some(cause.via(link(kind, &gateway, "not programmed")));
    }

    status
        .is_none()
        .then(|| unanswered(reader, &gateway).via(link(kind, &gateway, "has not accepted the route")))
}

/// The cause if no controller has written the route's status for this Gateway.
fn unanswered(reader: &Reader<'_>, gateway: &Object) -> Cause {
    let kind = Resource::Class.kind();
    let class = gateway.text("/spec/gatewayClassName");

    if reader.is_missing(kind, "", class) {
        Cause::failing(
            "MissingGatewayClass",
            &format!("GatewayClass {class} of Gateway {} does not exist", gateway.name()),
        )
        .remedy(&format!("Set 'gatewayClassName: {}'", gateway::CLASS))
        .via(missing_link(kind, "", class))
    } else {
        Cause::progressing(
            "RoutePending",
            &format!("The controller of GatewayClass {class} has not accepted the route yet"),
        )
    }
}

/// The problems of the rules that a controller has reported.
fn rule_causes(status: &Value) -> Vec<Cause> {
    let causes = conditions(status).filter_map(|entry| match (entry.type_(), entry.status()) {
        // Following the paths finds a missing Service or port, with more detail.
        ("ResolvedRefs", ConditionStatus::False) if entry.reason() != "BackendNotFound" => {
            Some(Cause::degraded(entry.reason(), entry.message()))
        }
        ("PartiallyInvalid", ConditionStatus::True) => Some(Cause::degraded("InvalidRoute", entry.message())),
        _ => None,
    });

    causes.collect()
}

fn paths_of(route: &Route) -> Vec<Path<'_>> {
    let host = route.hostnames.first().map_or("*", |hostname| hostname.as_str());

    let mut paths = Vec::new();
    for rule in &route.rules {
        let path = rule["matches"][0]["path"]["value"].as_str().unwrap_or("/");

        for backend in rule["backendRefs"].as_array().into_iter().flatten() {
            let is_service = backend["kind"].as_str().is_none_or(|kind| kind == Service::KIND.kind);
            if is_service && backend["weight"] != 0 {
                paths.push(Path {
                    route: format!("{host}{path}"),
                    namespace: backend["namespace"].as_str().unwrap_or(&route.identity.namespace),
                    service: backend["name"].as_str().unwrap_or(""),
                    port: backend["port"].as_i64().unwrap_or(0).to_string(),
                });
            }
        }
    }

    paths
}
