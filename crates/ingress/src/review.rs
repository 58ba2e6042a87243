//! Finds routes that are valid by themselves, but that together do not do what their authors expect. Also tells a
//! diagnosis what the proxy makes of an `auth-url` or a rule.

use std::sync::Arc;

use api::gateway::is_standard_port;
use hyper::Request;

use crate::auth::{AuthServer, AuthTarget, ForwardAuth};
use crate::entrance::Entrance;
use crate::filters::Scheme;
use crate::matching::{PathKind, RequestKey};
use crate::routes::{Backend, Route, Routes, Scope, ServicePort};
use crate::target::HostKeys;

/// A warning for the object that defines a route.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// Its `NAMESPACE/NAME`.
    pub owner: Arc<str>,
    pub is_for_ingress: bool,
    pub reason: &'static str,
    pub message: String,
}

impl Finding {
    fn new(route: &Route, reason: &'static str, message: String) -> Finding {
        Finding { owner: route.owner.clone(), is_for_ingress: route.is_from_ingress(), reason, message }
    }
}

/// Why the proxy cannot serve the certificate in a Secret.
pub fn certificate_error(secret: &api::Object) -> Option<String> {
    crate::certificates::from_secret(secret).err()
}

pub fn review(routes: &Routes) -> Vec<Finding> {
    let mut findings = Vec::new();

    for (host, host_routes) in &routes.by_host {
        let ingress_routes = host_routes.iter().chain(routes.defaults.get(host)).enumerate();

        for (index, ingress) in ingress_routes.filter(|(_, route)| route.is_from_ingress()) {
            let (earlier, later) = host_routes.split_at(index);
            findings.extend(auth_loop(routes, host, ingress));

            for route in earlier.iter().filter(|route| shares_ports(route)) {
                findings.extend(precedence(route, ingress, host));
            }

            for route in later.iter().filter(|route| shares_ports(route) && is_identical(route, ingress)) {
                let message =
                    format!("{} goes to Ingress {}: remove it there", describe(host, route), ingress.owner);
                findings.push(Finding::new(route, "Shadowed", message));
            }
        }
    }

    findings.sort();
    findings.dedup();
    findings
}

/// Whether it is a Gateway's route on a port that Ingresses use too.
fn shares_ports(route: &Route) -> bool {
    matches!(route.scope, Scope::Listener { entrance: Entrance::Shared, port, .. } if is_standard_port(port))
}

fn is_identical(route: &Route, ingress: &Route) -> bool {
    route.path.is_same(&ingress.path) && route.conditions.is_empty()
}

/// The findings for a Gateway's route that is tried before a route of an Ingress.
fn precedence(route: &Route, ingress: &Route, host: &str) -> Vec<Finding> {
    let path = if route.path.path.is_empty() { "/" } else { &route.path.path };
    let overlaps = route.path.kind == PathKind::Pattern || ingress.path.matches(path);
    let requests = describe(host, route);

    if overlaps && ingress.restricts_access() {
        let message = format!(
            "Route {} takes requests for {requests} from Ingress {}, whose access control does not apply to them",
            route.owner, ingress.owner
        );
        return [route, ingress].map(|subject| Finding::new(subject, "Unprotected", message.clone())).into();
    }

    let message = format!("{requests} goes to the older route {}: remove it there", route.owner);
    Vec::from_iter(is_identical(route, ingress).then(|| Finding::new(ingress, "Shadowed", message)))
}

/// The finding for a route whose `auth-url` leads to a route that needs authentication itself.
fn auth_loop(routes: &Routes, host: &str, protected: &Route) -> Option<Finding> {
    let auth = protected.handler.as_ref().ok()?.settings.auth.as_ref()?;
    let AuthTarget::Proxy { host: fixed_host, scheme } = &auth.target else { return None };
    if fixed_host.as_ref().is_some_and(|fixed_host| fixed_host != host) {
        return None;
    }

    let scheme = scheme.unwrap_or(Scheme::Https);
    let path = auth.path_and_query.literal_start().split('?').next()?;
    let (head, ()) = Request::new(()).into_parts();
    let request =
        RequestKey { entrance: &Entrance::Shared, host, port: scheme.default_port(), path, head: &head };

    let server = routes.route_for(host, &request).or_else(|| routes.default_for(host, &request))?;
    server.handler.as_ref().ok()?.settings.auth.as_ref()?;

    let message = format!(
        "The Ingress returns 500, because its auth-url needs authentication itself: serve {}://{host}{path} with an \
         Ingress that has no auth-url",
        scheme.as_str()
    );
    Some(Finding::new(protected, "Invalid", message))
}

/// Where an `auth-url` leads.
pub enum AuthDestination {
    Server(AuthServer),
    /// The backend of one of the proxy's own routes.
    Backend(ServicePort),
    /// A route that needs authentication itself.
    Loop {
        url: String,
    },
    /// No route, or an invalid one.
    Unserved {
        url: String,
    },
}

/// Follows the `auth-url` of the Ingress `NAMESPACE/NAME` for the host of one of its rules. `None` if it has none.
pub fn auth_destination(routes: &Routes, owner: &str, rule_host: &str) -> Option<AuthDestination> {
    let auth = forward_auth_of(routes, owner, rule_host)?;

    let (host, scheme) = match &auth.target {
        AuthTarget::Server { server, .. } => return Some(AuthDestination::Server(server.clone())),
        AuthTarget::Proxy { host: Some(host), scheme } => (host.to_str().ok()?.split(':').next()?, scheme),
        AuthTarget::Proxy { host: None, scheme } => (rule_host, scheme),
    };
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let scheme = scheme.unwrap_or(Scheme::Https);
    let path = auth.path_and_query.literal_start().split('?').next()?;
    let url =
        format!("{}://{}{path}", scheme.as_str(), if host.is_empty() { "$host" } else { host.as_str() });

    let (head, ()) = Request::new(()).into_parts();
    let request = RequestKey {
        entrance: &Entrance::Shared,
        host: &host,
        port: scheme.default_port(),
        path,
        head: &head,
    };
    let Some(Ok(handler)) = ingress_route_for(routes, &request).map(|route| &route.handler) else {
        return Some(AuthDestination::Unserved { url });
    };
    if handler.settings.auth.is_some() {
        return Some(AuthDestination::Loop { url });
    }

    let backend = handler.split.backends().next()?;
    match &routes.backends[backend.0] {
        Backend::Service(port) => Some(AuthDestination::Backend(port.clone())),
        Backend::Auth(_) => None,
    }
}

fn forward_auth_of<'a>(routes: &'a Routes, owner: &str, rule_host: &str) -> Option<&'a ForwardAuth> {
    let key = rule_host.trim_start_matches('*');
    let host_routes = routes.by_host.get(key).into_iter().flatten().chain(routes.defaults.get(key));
    let mut own_routes = host_routes.filter(|route| &*route.owner == owner);

    own_routes.find_map(|route| route.handler.as_ref().ok()?.settings.auth.as_ref())
}

/// The host and path of the `auth-signin` of the Ingress `NAMESPACE/NAME`, if they need a login themselves.
pub fn protected_sign_in(routes: &Routes, owner: &str, rule_host: &str) -> Option<String> {
    let url = forward_auth_of(routes, owner, rule_host)?.sign_in.as_ref()?.start_for_host(rule_host);
    let url = url.split(['?', '#']).next()?;
    let (host, path) = match url.split_once("//") {
        Some((_, rest)) => rest.find('/').map_or((rest, "/"), |slash| rest.split_at(slash)),
        None => (rule_host, url),
    };

    // A host that only a wildcard matches may be served elsewhere.
    if host != rule_host && !routes.by_host.contains_key(host) {
        return None;
    }

    let (head, ()) = Request::new(()).into_parts();
    let request = RequestKey {
        entrance: &Entrance::Shared,
        host,
        port: Scheme::Https.default_port(),
        path,
        head: &head,
    };
    let handler = ingress_route_for(routes, &request)?.handler.as_ref().ok()?;

    handler.settings.auth.is_some().then(|| format!("{host}{path}"))
}

/// Tries the hosts of Ingresses in the proxy's order.
fn ingress_route_for<'a>(routes: &'a Routes, request: &RequestKey<'_>) -> Option<&'a Route> {
    let keys = [HostKeys(request.host).exact(), HostKeys(request.host).wildcard(), Some(HostKeys::ALL)];
    let route = keys.into_iter().flatten().find_map(|key| routes.route_for(key, request));

    route.or_else(|| keys.into_iter().flatten().find_map(|key| routes.default_for(key, request)))
}

/// For each rule of a Gateway's route, the reason if the proxy drops it. A route without rules has one by default.
pub fn rule_errors(route: &api::gateway::Route) -> Vec<Option<String>> {
    crate::gateway::rules::compile(route).into_iter().map(|rule| rule.settings.err()).collect()
}

fn describe(host: &str, route: &Route) -> String {
    let path = &route.path.text;
    format!("{host}{}", if path.is_empty() { "/" } else { path })
}
