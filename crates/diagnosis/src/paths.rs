//! Follows the paths of an Ingress or a route to their Services.

use api::Object;
use api::skein_v1::{BackendState, Health};
use api::typed::{NetworkPolicy, Pod, Protocol, Service};

use crate::finding::{Cause, Finding, link, listed, named_link, softened, worst};
use crate::pods;
use crate::reader::Reader;
use crate::services::{self, PortState};
use crate::source::{Direction, Peer, Port};

pub struct Path<'a> {
    /// Its host and path.
    pub route: String,
    pub action: Action<'a>,
    /// What keeps its requests from getting as far as the action.
    pub obstacles: Vec<Cause>,
}

pub enum Action<'a> {
    Forward(Backend<'a>),
    Redirect,
    /// The path's obstacles say why.
    Fail,
}

pub struct Backend<'a> {
    pub namespace: &'a str,
    pub service: &'a str,
    /// A name or a number.
    pub port: String,
}

/// Examines the paths. `own_causes` are those of the object that has them, and `is_proxied` tells whether the built-in
/// proxy serves it.
pub fn examine(
    reader: &Reader<'_>,
    paths: &[Path<'_>],
    mut own_causes: Vec<Cause>,
    is_proxied: bool,
) -> Finding {
    let is_served = own_causes.iter().all(|cause| cause.health() != Health::Failing);
    let mut backends = Vec::new();
    let mut causes = Vec::new();
    let mut working = 0;

    for path in paths {
        let outcome = follow(reader, path, is_proxied);
        working += usize::from(outcome.works);
        backends.push(outcome.backend);
        causes.extend(outcome.causes);
    }

    let summary = if !is_served {
        "not served".into()
    } else if causes.iter().any(|cause| cause.health() == Health::Unknown) {
        format!("{working} of {} paths are known to work", paths.len())
    } else {
        format!("{working} of {} paths work", paths.len())
    };

    own_causes.extend(softened(causes, working > 0));
    Finding { backends, ..Finding::new(summary, own_causes) }
}

struct Outcome {
    backend: BackendState,
    causes: Vec<Cause>,
    works: bool,
}

fn follow(reader: &Reader<'_>, path: &Path<'_>, is_proxied: bool) -> Outcome {
    let without_backend = |target: &str, works| Outcome {
        backend: BackendState { target: target.into(), ..BackendState::default() },
        causes: Vec::new(),
        works,
    };
    let outcome = match &path.action {
        Action::Forward(backend) => follow_backend(reader, backend, is_proxied),
        Action::Redirect => without_backend("(redirect)", true),
        Action::Fail => without_backend("(none)", false),
    };

    let causes = [path.obstacles.clone(), outcome.causes].concat();
    let problem = worst(&causes).map_or("", Cause::message).to_string();
    let backend = BackendState { route: path.route.clone(), problem, ..outcome.backend };

    Outcome { backend, causes, works: outcome.works && path.obstacles.is_empty() }
}

/// Who sends requests to a backend. NetworkPolicies are checked only for the proxy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Client {
    Proxy,
    ApiServer,
}

/// Why a client gets no response from a backend. Empty if the backend works, at least in part.
pub fn outage(reader: &Reader<'_>, backend: &Backend<'_>, client: Client) -> Vec<Cause> {
    let outcome = follow_backend(reader, backend, client == Client::Proxy);
    if outcome.works { Vec::new() } else { outcome.causes }
}

fn follow_backend(reader: &Reader<'_>, backend: &Backend<'_>, is_proxied: bool) -> Outcome {
    let outcome = |state: &PortState, causes: Vec<Cause>, works| {
        let target = format!("{}:{}", backend.service, backend.port);
        Outcome { backend: state.backend(String::new(), target, &causes), causes, works }
    };

    let service = match services::find(reader, backend.namespace, backend.service) {
        Ok(service) => service,
        Err(cause) => return outcome(&PortState::default(), vec![*cause], false),
    };
    let alias = Service::of(&service).spec().external_name();
    if !alias.is_empty() {
        let cause = services::alias_cause(reader, alias).filter(|cause| cause.health().is_fault());
        let causes =
            Vec::from_iter(cause.map(|cause| cause.via(link(Service::KIND, &service, "ExternalName"))));
        let works = causes.is_empty();

        return outcome(&PortState::default(), causes, works);
    }

    let mut ports = services::ports_named(&service, &backend.port).into_iter();
    let Some(port) = ports.find(|port| port.protocol() != Protocol::UDP) else {
        return outcome(&PortState::default(), vec![services::missing_port(&service, &backend.port)], false);
    };

    let state = services::port_state(reader, &service, port);
    let mut causes = state.traced(&service);
    let blockage = if is_proxied { proxy_blockage(reader, &service, &state) } else { None };
    let works = state.works() && blockage.is_none();
    causes.extend(blockage);

    outcome(&state, causes, works)
}

/// The cause if NetworkPolicies keep the proxy from the Service's first endpoint.
fn proxy_blockage(reader: &Reader<'_>, service: &Object, state: &PortState) -> Option<Cause> {
    let namespace = service.namespace();
    let target = state.ready.first()?;
    let pod = reader.get(Pod::KIND, namespace, &target.pod).ok()?;

    let port = Port { protocol: Protocol::TCP, number: target.port };
    let policies = reader.blocking_policies(&pod, Direction::Ingress, Peer::Proxy, port)?;
    let first = policies.first()?;

    let (proxy_namespace, proxy_name) = api::ingress::SERVICE;
    let message = format!(
        "The Ingress proxy may not connect to port {} of the pods of Service {}, which these NetworkPolicies isolate: {}",
        target.port,
        service.name(),
        listed(&policies)
    );
    let remedy = format!(
        "Allow ingress from pods in namespace {proxy_namespace} with the label app.kubernetes.io/name={proxy_name}"
    );

    let cause = Cause::failing("ProxyBlockedByPolicy", &message)
        .remedy(&remedy)
        .via(named_link(NetworkPolicy::KIND, namespace, first, "has no rule for the proxy"))
        .via(link(Pod::KIND, &pod, &pods::state(&pod)));
    Some(cause.via(link(Service::KIND, service, &state.summary())))
}
