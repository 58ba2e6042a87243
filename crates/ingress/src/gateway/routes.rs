//! Plans one HTTPRoute or GRPCRoute: the listeners that it attaches to, and its backends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::gateway::{Hostname, Identity, ParentReference, Resource, Route as RouteSpec};
use api::typed::{self, Namespace, Service};
use hyper::StatusCode;

use super::filters::BackendTarget;
use super::rules::{self, Rule};
use super::tls_policies::{ServicePolicies, Verdict};
use super::{GatewayPlan, Inputs, ListenerPlan, Problem, Reason, permitted_namespace};
use crate::backend_tls::BackendTls;
use crate::mirror::Mirror;
use crate::routes::{Backend, BackendId, Handler, Route, Routes, Scope, ServicePort};
use crate::settings::Protocol;
use crate::split::{Share, Split};
use crate::totals::Counter;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListenerId {
    pub namespace: String,
    pub gateway: String,
    pub listener: String,
}

impl ListenerId {
    pub fn new(gateway: &GatewayPlan, listener: &ListenerPlan) -> ListenerId {
        let Identity { namespace, name, .. } = &gateway.identity;
        ListenerId {
            namespace: namespace.clone(),
            gateway: name.clone(),
            listener: listener.spec.name.clone(),
        }
    }
}

pub struct RoutePlan {
    pub resource: Resource,
    pub identity: Identity,
    /// Only skein's Gateways, each with the reason if it does not accept the route.
    pub(super) parents: Vec<(ParentReference, Result<(), Problem>)>,
    /// The hosts that it serves on each listener.
    attachments: BTreeMap<ListenerId, (Scope, BTreeSet<Hostname>)>,
    /// Each with what its backends resolve to.
    rules: Vec<(Rule, Targets)>,
    /// For the BackendTLSPolicies of its Services, by the namespace and name of the Service.
    pub(super) verdicts: Verdicts,
}

type Verdicts = BTreeMap<(String, String), Vec<Verdict>>;

struct Targets {
    backends: Vec<Result<Resolved, Problem>>,
    mirrors: Vec<Result<Resolved, Problem>>,
}

struct Resolved {
    port: ServicePort,
    tls: Option<BackendTls>,
}

impl Resolved {
    fn add_to(&self, routes: &mut Routes) -> BackendId {
        let id = routes.add_backend(Backend::Service(self.port.clone()));
        if let Some(tls) = &self.tls {
            routes.backend_tls.insert(id, tls.clone());
        }

        id
    }
}

pub fn plan_route(spec: &RouteSpec, inputs: &mut dyn Inputs) -> RoutePlan {
    let mut plan = RoutePlan {
        resource: spec.resource,
        identity: spec.identity.clone(),
        parents: Vec::new(),
        attachments: BTreeMap::new(),
        rules: Vec::new(),
        verdicts: Verdicts::new(),
    };

    for parent in &spec.parents {
        if let Some(gateway) = inputs.gateway(parent.namespace(spec), &parent.name) {
            let outcome = plan.attach(spec, parent, &gateway, inputs);
            plan.parents.push((parent.clone(), outcome));
        }
    }

    if plan.parents.is_empty() {
        return plan;
    }

    for rule in rules::compile(spec) {
        let mut resolve = |target: &BackendTarget| resolve(spec, target, &mut plan.verdicts, inputs);
        let backends = rule.backends.iter().map(|backend| resolve(&backend.target)).collect();
        let mirrors = rule.mirrors.iter().map(|mirror| resolve(&mirror.target)).collect();
        plan.rules.push((rule, Targets { backends, mirrors }));
    }

    plan
}

impl RoutePlan {
    /// Each step narrows the listeners. The first that leaves none is the reason.
    fn attach(
        &mut self,
        spec: &RouteSpec,
        parent: &ParentReference,
        gateway: &GatewayPlan,
        inputs: &mut dyn Inputs,
    ) -> Result<(), Problem> {
        let mut listeners: Vec<&ListenerPlan> =
            gateway.listeners.iter().filter(|listener| parent.selects(&listener.spec)).collect();
        if listeners.is_empty() {
            let message =
                format!("Gateway {} has no listener with this sectionName and port", gateway.identity);
            return Err(Reason::NoMatchingParent.because(message));
        }

        let namespace = inputs.object(Namespace::KIND, "", &spec.identity.namespace);
        listeners.retain(|listener| {
            let admits = |namespace: &Arc<_>| listener.spec.admits(&gateway.identity.namespace, namespace);
            listener.spec.route_kinds().contains(&spec.resource) && namespace.as_ref().is_some_and(admits)
        });
        if listeners.is_empty() {
            return Err(Reason::NotAllowedByListeners.because(format!(
                "No listener of Gateway {} allows {}s from namespace {}: see its allowedRoutes",
                gateway.identity,
                spec.resource.kind().kind,
                spec.identity.namespace
            )));
        }

        listeners.retain(|listener| !spec.hostnames_on(&listener.spec).is_empty());
        let Some(&first_listener) = listeners.first() else {
            let message =
                format!("No hostname of the route matches a listener of Gateway {}", gateway.identity);
            return Err(Reason::NoMatchingListenerHostname.because(message));
        };

        listeners.retain(|listener| listener.is_served());
        if listeners.is_empty()
            && let Some(rejection) = &first_listener.rejection
        {
            let message =
                format!("Listener {} is not served. {}", first_listener.spec.name, rejection.message);
            return Err(Reason::NotAllowedByListeners.because(message));
        }

        for listener in listeners {
            let scope = Scope::Listener {
                entrance: gateway.entrance.clone(),
                port: listener.spec.port,
                excluded: listener.excluded.clone(),
            };
            let hostnames = spec.hostnames_on(&listener.spec).into_iter().cloned().collect();
            self.attachments.insert(ListenerId::new(gateway, listener), (scope, hostnames));
        }

        Ok(())
    }

    /// The listeners that send it requests.
    pub fn listeners(&self) -> impl Iterator<Item = &ListenerId> {
        self.attachments.keys()
    }

    /// The keys of the hosts that [`RoutePlan::add_to`] may affect. Keys may repeat.
    pub fn host_keys(&self) -> impl Iterator<Item = &str> {
        self.attachments.values().flat_map(|(_, hostnames)| hostnames).map(Hostname::as_str)
    }

    /// The BackendTLSPolicies whose status depends on it. They may repeat.
    pub fn policies(&self) -> impl Iterator<Item = &Identity> {
        self.verdicts.values().flatten().map(|verdict| &verdict.policy.identity)
    }

    /// Why each invalid rule fails.
    pub(super) fn invalid_rules(&self) -> Vec<String> {
        let status = self.failure_status().as_u16();
        let describe = |(index, (rule, _)): (usize, &(Rule, _))| {
            let reason = rule.settings.as_ref().err()?;
            let effect =
                if rule.matches.is_empty() { "matches nothing".into() } else { format!("returns {status}") };
            Some(format!("Dropped Rule {index}, which {effect}: {reason}"))
        };

        self.rules.iter().enumerate().filter_map(describe).collect()
    }

    pub(super) fn has_valid_rule(&self) -> bool {
        self.rules.iter().any(|(rule, _)| rule.settings.is_ok())
    }

    pub(super) fn invalid_backend(&self) -> Option<&Problem> {
        let backends = self.rules.iter().flat_map(|(_, targets)| &targets.backends);
        let mirrors = self.rules.iter().flat_map(|(_, targets)| &targets.mirrors);
        backends.chain(mirrors).find_map(|backend| backend.as_ref().err())
    }

    /// gRPC clients report 503 as `UNAVAILABLE`, which the specification asks for.
    fn failure_status(&self) -> StatusCode {
        match self.resource {
            Resource::GrpcRoute => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Older routes must be added first.
    pub fn add_to(&self, routes: &mut Routes) {
        let owner: Arc<str> = self.identity.to_string().into();

        for (rule, targets) in &self.rules {
            let handler = self.handler(rule, targets, routes);
            let hosts = self
                .attachments
                .values()
                .flat_map(|(scope, hostnames)| hostnames.iter().map(move |hostname| (scope, hostname)));

            for (scope, hostname) in hosts {
                for (path, conditions) in &rule.matches {
                    let route = Route {
                        owner: owner.clone(),
                        counter: Counter::of(&owner),
                        scope: scope.clone(),
                        path: path.clone(),
                        conditions: conditions.clone(),
                        handler: handler.clone(),
                    };
                    routes.insert(hostname.as_str(), route);
                }
            }
        }
    }

    fn handler(&self, rule: &Rule, targets: &Targets, routes: &mut Routes) -> Result<Handler, StatusCode> {
        let settings = rule.settings.clone().map_err(|_| self.failure_status())?;

        let mut shares = Vec::new();
        for (spec, resolved) in rule.backends.iter().zip(&targets.backends) {
            let backend = resolved.as_ref().ok().map(|resolved| resolved.add_to(routes));
            shares.push(Share { weight: spec.weight, backend, headers: spec.headers.clone() });
        }

        // An invalid mirror does not affect the original requests.
        let mut mirrors = Vec::new();
        for (spec, resolved) in rule.mirrors.iter().zip(&targets.mirrors) {
            if let Ok(resolved) = resolved {
                mirrors.push(Mirror::new(resolved.add_to(routes), spec.fraction));
            }
        }

        let split = Split::new(shares, self.failure_status()).into();
        Ok(Handler {
            settings,
            rewrite: None,
            auth_backend: None,
            split,
            canary: None,
            mirrors: mirrors.into(),
        })
    }
}

fn resolve(
    route: &RouteSpec,
    backend: &BackendTarget,
    verdicts: &mut Verdicts,
    inputs: &mut dyn Inputs,
) -> Result<Resolved, Problem> {
    let reference = &backend.reference;
    let name = &reference.name;
    if !reference.is_of_kind(Service::KIND) {
        return Err(Reason::InvalidKind.because(format!("The backend {name} is not a Service")));
    }

    let own_namespace = &route.identity.namespace;
    let namespace = permitted_namespace(route.resource, own_namespace, Service::KIND, reference, inputs)?;
    let service = inputs.object(Service::KIND, namespace, name).ok_or_else(|| {
        Reason::BackendNotFound.because(format!("Service {name} not found in namespace {namespace}"))
    })?;

    // The proxy runs on the node's network, so an external name could reach any pod (CVE-2021-25740).
    let spec = Service::of(&service).spec();
    if !spec.external_name().is_empty() {
        return Err(Reason::InvalidKind.because(format!(
            "Service {name} has an external name, which a route cannot use: give it an EndpointSlice instead"
        )));
    }

    let number = backend.port.unwrap_or(0);
    let mut tcp_ports = spec.ports().filter(|port| port.protocol() != typed::Protocol::UDP);
    let port = tcp_ports.find(|port| port.port() == i64::from(number)).ok_or_else(|| {
        Reason::BackendNotFound.because(format!(
            "Service {name} has no port {number}: use a port of the Service, not of its pods"
        ))
    })?;

    let policies = ServicePolicies::new(&service, inputs.tls_policies(namespace));
    verdicts.insert((namespace.into(), name.clone()), policies.verdicts());
    let tls = policies.tls_for(port.name())?;

    let mut protocol = port.app_protocol().and_then(Protocol::from_name).unwrap_or_default();
    protocol.tls |= tls.is_some();
    protocol.http2 |= route.resource == Resource::GrpcRoute;

    let port = ServicePort {
        namespace: namespace.into(),
        service: name.clone(),
        port: number.to_string(),
        protocol: Some(protocol),
    };
    Ok(Resolved { port, tls })
}
