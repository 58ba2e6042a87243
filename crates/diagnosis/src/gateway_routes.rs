//! Follows an HTTPRoute or a GRPCRoute to its Gateways and Services. Its controller's verdict is in its status.

use api::Object;
use api::gateway::{self, Gateway, Grant, Listener, ParentReference, Resource, Route};
use api::typed::{Condition, ConditionStatus, List, Read, Service};
use serde_json::Value;

use crate::finding::{Cause, Finding, link, missing_link, softened};
use crate::paths::{self, Action, Backend, Path};
use crate::reader::{Reader, Unreadable, condition};
use crate::{gateways, services, traffic};

const NOT_PROGRAMMED: &str = "GatewayNotProgrammed";
const INVALID_POLICY: &str = "InvalidBackendTLSPolicy";
const RULE_REMEDY: &str = "Correct the rule, or remove what is not supported";

pub fn examine(reader: &Reader<'_>, resource: Resource, object: &Object) -> Finding {
    let Some(route) = Route::of(resource, object) else {
        return Finding::new("invalid", [Cause::failing("InvalidRoute", "The route's spec cannot be read")]);
    };

    let mut causes = Vec::new();
    let mut is_attached = false;
    for parent in &route.parents {
        let parent_causes = match parent_cause(reader, object, &route, parent) {
            Some(cause) if cause.reason() != NOT_PROGRAMMED => vec![cause],
            // The listeners tell why their Gateway does not serve.
            summary => listener_causes(reader, &route, parent).into_iter().chain(summary).collect(),
        };

        is_attached |= parent_causes.is_empty();
        causes.extend(parent_causes);
    }

    let mut causes = softened(causes, is_attached);
    causes.extend(statuses(object).iter().filter(|status| !is_from_proxy(status)).flat_map(rule_causes));

    let is_proxied = statuses(object).iter().any(is_from_proxy);
    let rules = Rules { reader, object, route: &route, is_proxied };
    if is_proxied {
        causes.extend(rules.mirror_causes());
    }

    let finding = paths::examine(reader, &rules.paths(), causes, is_proxied);

    if is_proxied { traffic::with_errors(reader, object, finding) } else { finding }
}

fn is_from_proxy(status: &Value) -> bool {
    status["controllerName"] == gateway::CONTROLLER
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

        match entry.reason() {
            // The paths explain each rule that the built-in proxy drops.
            "UnsupportedValue" if status.is_some_and(is_from_proxy) => {}
            "UnsupportedValue" | "IncompatibleFilters" => return Some(cause.remedy(RULE_REMEDY)),
            _ => {
                return Some(
                    cause.remedy("Compare the route's parentRefs and hostnames with the Gateway's listeners"),
                );
            }
        }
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
        let cause =
            Cause::failing(NOT_PROGRAMMED, &format!("Gateway {name} does not serve: {}", entry.message()))
                .remedy(&format!("See 'skein describe gateway {name} -n {namespace}'"));
        return Some(cause.via(link(kind, &gateway, "not programmed")));
    }

    status
        .is_none()
        .then(|| unanswered(reader, &gateway).via(link(kind, &gateway, "has not accepted the route")))
}

/// The cause if no controller has written the route's status for this Gateway.
fn unanswered(reader: &Reader<'_>, gateway: &Object) -> Cause {
    let class = gateway.text("/spec/gatewayClassName");
    let message = format!("The controller of GatewayClass {class} has not accepted the route yet");

    gateways::missing_class(reader, gateway).unwrap_or_else(|| Cause::progressing("RoutePending", &message))
}

/// The problems of the listeners through which a route gets its requests.
fn listener_causes(reader: &Reader<'_>, route: &Route, parent: &ParentReference) -> Vec<Cause> {
    let kind = Resource::Gateway.kind();
    let Ok(object) = reader.get(kind, parent.namespace(route), &parent.name) else { return Vec::new() };
    let Some(gateway) = Gateway::of(&object) else { return Vec::new() };

    let is_used = |listener: &&Listener| {
        let has_host = |host| listener.hostname.intersection(host).is_some();
        parent.selects(listener)
            && listener.route_kinds().contains(&route.resource)
            && (route.hostnames.is_empty() || route.hostnames.iter().any(has_host))
    };

    let mut causes = Vec::new();
    let mut is_any_working = false;
    for listener in gateway.listeners.iter().filter(is_used) {
        let own_causes = gateways::listener_causes(reader, &object, listener);
        is_any_working |= own_causes.is_empty();

        let link = link(kind, &object, &format!("listener {} has a problem", listener.name));
        causes.extend(own_causes.into_iter().map(|cause| cause.via(link.clone())));
    }

    softened(causes, is_any_working)
}

/// The problems of the rules that another controller has reported.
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

/// The rules of one route.
struct Rules<'a> {
    reader: &'a Reader<'a>,
    object: &'a Object,
    route: &'a Route,
    /// Another controller may support what the built-in proxy refuses.
    is_proxied: bool,
}

impl<'a> Rules<'a> {
    /// One path for each backend that gets requests, and one for each rule without such a backend.
    fn paths(&self) -> Vec<Path<'a>> {
        let mut paths = Vec::new();
        for (index, error) in ingress::review::rule_errors(self.route).into_iter().enumerate() {
            let rule = self.route.rules.get(index).unwrap_or(&Value::Null);

            match error {
                Some(error) if self.is_proxied => {
                    let cause = Cause::failing("InvalidRoute", &format!("Rule {index} is dropped: {error}"));
                    paths.push(self.path(rule, Err(cause.remedy(RULE_REMEDY))));
                }
                _ => paths.extend(self.rule_paths(index, rule)),
            }
        }

        paths
    }

    fn rule_paths(&self, index: usize, rule: &'a Value) -> Vec<Path<'a>> {
        let has_filter = |name: &str| {
            rule["filters"].as_array().into_iter().flatten().any(|filter| filter["type"] == name)
        };
        if has_filter("RequestRedirect") {
            return vec![self.path(rule, Ok(Action::Redirect))];
        }

        let references = rule["backendRefs"].as_array().into_iter().flatten();
        let weighted: Vec<&Value> = references.filter(|reference| reference["weight"] != 0).collect();

        // An extension may respond by itself.
        if weighted.is_empty() && !has_filter("ExtensionRef") {
            let message =
                format!("The requests of rule {index} fail: it has no backend with a weight above 0");
            let cause = Cause::failing("NoBackend", &message)
                .remedy("Add a backend to its backendRefs, or raise a weight");
            return vec![self.path(rule, Err(cause))];
        }

        weighted.into_iter().filter_map(|reference| self.backend_path(rule, reference)).collect()
    }

    /// A mirror that cannot be resolved does not affect the original requests.
    fn mirror_causes(&self) -> Vec<Cause> {
        let filters = self.route.rules.iter().filter_map(|rule| rule["filters"].as_array()).flatten();
        let references = filters.filter_map(|filter| filter["requestMirror"].get("backendRef"));

        let explain = |cause: Cause| {
            let message = format!("Requests are not mirrored. {}", cause.message());
            cause.reworded(&message).at_most_degraded()
        };
        references.filter_map(|reference| self.mirror_cause(reference)).map(explain).collect()
    }

    fn mirror_cause(&self, reference: &'a Value) -> Option<Cause> {
        let path = self.backend_path(&Value::Null, reference)?;
        let Action::Forward(backend) = path.action else { return path.obstacles.into_iter().next() };

        match services::find(self.reader, backend.namespace, backend.service) {
            Ok(service) if services::ports_named(&service, &backend.port).is_empty() => {
                Some(services::missing_port(&service, &backend.port))
            }
            Ok(_) => None,
            Err(cause) => Some(*cause),
        }
    }

    /// `None` for a kind of backend that only another controller knows.
    fn backend_path(&self, rule: &Value, reference: &'a Value) -> Option<Path<'a>> {
        let is_service = reference["kind"].as_str().is_none_or(|kind| kind == Service::KIND.kind)
            && reference["group"].as_str().is_none_or(str::is_empty);
        let backend = Backend {
            namespace: reference["namespace"].as_str().unwrap_or(self.object.namespace()),
            service: reference["name"].as_str().unwrap_or(""),
            port: reference["port"].as_i64().unwrap_or(0).to_string(),
        };

        if self.is_proxied
            && let Some(cause) = self.refusal(&backend, is_service)
        {
            return Some(self.path(rule, Err(cause)));
        }

        is_service.then(|| self.path(rule, Ok(Action::Forward(backend))))
    }

    /// Why the built-in proxy does not use a backend.
    fn refusal(&self, backend: &Backend<'_>, is_service: bool) -> Option<Cause> {
        let namespace = backend.namespace;
        let name = backend.service;

        if !is_service {
            let message = format!("The backend {name} is not a Service");
            Some(Cause::failing("InvalidKind", &message).remedy("Name a Service in backendRefs"))
        } else if self.lacks_grant(namespace, name) {
            let message = format!("No ReferenceGrant lets the route use Service {namespace}/{name}");
            let remedy = format!(
                "Create one in namespace {namespace}, from the {}s of namespace {} to Service {name}",
                self.route.resource.kind().kind,
                self.object.namespace()
            );
            Some(Cause::failing("RefNotPermitted", &message).remedy(&remedy))
        } else if services::is_alias(self.reader, namespace, name) {
            let message = format!("Service {name} has an external name, which a route cannot use");
            Some(Cause::failing("InvalidKind", &message).remedy("Give it an EndpointSlice instead"))
        } else {
            let remedy = format!("See 'skein describe backendtlspolicies -n {namespace}'");
            let entry = self.reported_refusal(INVALID_POLICY, namespace, name)?;
            Some(Cause::failing(INVALID_POLICY, entry.message()).remedy(&remedy))
        }
    }

    fn lacks_grant(&self, namespace: &str, service: &str) -> bool {
        let own_namespace = self.object.namespace();
        if namespace == own_namespace {
            return false;
        }

        if let Some(objects) = self.reader.list(Resource::Grant.kind(), namespace) {
            let mut grants = objects.iter().filter_map(Grant::of);
            return !grants
                .any(|grant| grant.allows(self.route.resource, own_namespace, Service::KIND, service));
        }

        self.reported_refusal("RefNotPermitted", namespace, service).is_some()
    }

    /// The status names only the first backend that is refused.
    fn reported_refusal(&self, reason: &str, namespace: &str, service: &str) -> Option<Condition<'a>> {
        let title = format!("Service {namespace}/{service} ");
        let mut entries = statuses(self.object).iter().flat_map(conditions);
        entries.find(|entry| entry.reason() == reason && entry.message().starts_with(&title))
    }

    fn path(&self, rule: &Value, action: Result<Action<'a>, Cause>) -> Path<'a> {
        let host = self.route.hostnames.first().map_or("*", |hostname| hostname.as_str());
        let path = rule["matches"][0]["path"]["value"].as_str().unwrap_or("/");
        let route = format!("{host}{path}");

        match action {
            Ok(action) => Path { route, action, obstacles: Vec::new() },
            Err(cause) => Path { route, action: Action::Fail, obstacles: vec![cause] },
        }
    }
}
