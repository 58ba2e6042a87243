//! Follows the `auth-url` of an Ingress to its server, without which every request gets 500, and checks that
//! its `auth-signin` is open.
//!
//! The proxy's events outlast their faults, so they count only for what cannot be checked here.

use api::Object;
use api::gateway::{Gateway, ParentReference, Resource, Route};
use api::ingress::loans::LEND_PATHS;
use api::skein_v1::Health;
use api::typed::{Event, Ingress};
use ingress::review::{AuthDestination, auth_destination, protected_sign_in};
use ingress::{AuthLocation, AuthServer, Routes};

use super::lending;
use crate::finding::Cause;
use crate::paths::{self, Backend, Client};
use crate::reader::{Reader, Recorded};
use crate::services;

/// The proxy's events about an `auth-url` begin with the same words.
const FAILURE: &str = "The Ingress returns 500, because its auth-url";
const REASON: &str = "UnusableAuthUrl";
/// The proxy repeats an event every 30 minutes while its fault lasts.
const EVENT_VALIDITY_SECONDS: i64 = 31 * 60;
pub const CONFIRM_EVENT: &str =
    "Confirm this with a request: it is the proxy's last event, which can be 30 minutes old";

/// Why the requests for the host of a rule cannot be authenticated.
pub fn causes(reader: &Reader<'_>, ingress: &Object, routes: &Routes, host: &str) -> Vec<Cause> {
    let owner = format!("{}/{}", ingress.namespace(), ingress.name());
    let login = Login { reader, ingress, host };

    match auth_destination(routes, &owner, host) {
        None => Vec::new(),
        Some(AuthDestination::Server(server)) => login.server_causes(&server),
        Some(AuthDestination::Backend(port)) => login.outage(&Backend {
            namespace: &port.namespace,
            service: &port.service,
            port: port.port.clone(),
        }),
        Some(AuthDestination::Loop { url }) => vec![login.routing_cause(&url, "needs authentication itself")],
        Some(AuthDestination::Unserved { url }) => vec![login.routing_cause(&url, "leads to no valid path")],
    }
}

/// Why nobody can sign in at the host of a rule. Existing sessions still work.
pub fn sign_in_cause(reader: &Reader<'_>, ingress: &Object, routes: &Routes, host: &str) -> Option<Cause> {
    let owner = format!("{}/{}", ingress.namespace(), ingress.name());
    let url = protected_sign_in(routes, &owner, host)?;

    let login = Login { reader, ingress, host };
    if login.may_have_other_routes() {
        let message = format!("Its auth-signin is not checked: a route or another Ingress may serve {url}");
        return Some(Cause::new(Health::Unknown, "SignInNotChecked", &message));
    }

    let message =
        format!("Its auth-signin leads to {url}, which needs a login itself, so signing in can loop");
    let remedy = format!(
        "Serve that path with an Ingress that has no auth-url. If that is in another namespace, lend it the path \
         with the annotation {LEND_PATHS}"
    );
    Some(Cause::degraded("SignInNeedsLogin", &message).remedy(&remedy))
}

struct Login<'a> {
    reader: &'a Reader<'a>,
    ingress: &'a Object,
    host: &'a str,
}

impl Login<'_> {
    fn server_causes(&self, server: &AuthServer) -> Vec<Cause> {
        match &server.location {
            AuthLocation::Service { namespace, name } => {
                self.service_causes(&Backend { namespace, service: name, port: server.port.to_string() })
            }
            AuthLocation::External(host) => {
                Vec::from_iter(self.reported(&[host.as_str(), "outside the cluster"]))
            }
        }
    }

    fn service_causes(&self, backend: &Backend<'_>) -> Vec<Cause> {
        let namespace = backend.namespace;
        let name = backend.service;
        if services::is_alias(self.reader, namespace, name) {
            let message = format!("{FAILURE} names Service {name}, which has an external name");
            return vec![Cause::failing(REASON, &message).remedy("Use that name in the URL")];
        }

        let causes = self.outage(backend);
        let title = format!("Service {namespace}/{name}");
        let reported = match causes.as_slice() {
            // Only the proxy checks whether one namespace may reach another.
            [] => self.reported(&[&format!("from {title}:"), &format!("{title} is in another network")]),
            [end] if end.health() == Health::Unknown => {
                self.reported(&[&title, &format!("Service {name} ")]).map(|cause| cause.continued_by(end))
            }
            _ => None,
        };

        reported.map_or(causes, |cause| vec![cause])
    }

    fn outage(&self, backend: &Backend<'_>) -> Vec<Cause> {
        let explain = |cause: Cause| {
            let message = match cause.health() {
                Health::Unknown => format!("Its auth-url is not checked. {}", cause.message()),
                _ => format!("{FAILURE} is unavailable. {}", cause.message()),
            };
            cause.reworded(&message)
        };

        paths::outage(self.reader, backend, Client::Proxy).into_iter().map(explain).collect()
    }

    /// For a URL that the namespace's Ingresses do not serve without a login.
    fn routing_cause(&self, url: &str, problem: &str) -> Cause {
        if self.may_have_other_routes() {
            let message = format!("Its auth-url is not checked: a route or another Ingress may serve {url}");
            return self
                .reported(&[url])
                .unwrap_or_else(|| Cause::new(Health::Unknown, "AuthUrlNotChecked", &message));
        }

        Cause::failing(REASON, &format!("{FAILURE} {problem}"))
            .remedy(&format!("Serve {url} with an Ingress that has no auth-url"))
    }

    /// Whether objects that were not compiled may serve paths of the host.
    fn may_have_other_routes(&self) -> bool {
        let namespace = self.ingress.namespace();
        if !self.reader.may_list(Ingress::KIND, namespace) || !self.reader.may_list(Event::KIND, namespace) {
            return true;
        }

        let objects = self.reader.list(Resource::HttpRoute.kind(), namespace).unwrap_or_default();
        let mut routes = objects.iter().filter_map(|object| Route::of(Resource::HttpRoute, object));
        let has_route = routes.any(|route| {
            let has_host = route.hostnames.is_empty()
                || route.hostnames.iter().any(|hostname| hostname.matches(self.host));
            has_host && !self.has_only_own_addresses(&route)
        });

        has_route
            || lending::has_hidden_borrower(self.reader, namespace, self.host)
            || recent_events(self.reader, self.ingress).iter().any(|event| event.reason == "SharedHost")
    }

    /// Whether all of a route's Gateways are known to stay off the address of Ingresses.
    fn has_only_own_addresses(&self, route: &Route) -> bool {
        let has_own_address = |parent: &ParentReference| {
            let object = self.reader.get(Resource::Gateway.kind(), parent.namespace(route), &parent.name);
            object
                .ok()
                .and_then(|object| Gateway::of(&object))
                .is_some_and(|gateway| gateway.asks_for_address())
        };

        !route.parents.is_empty() && route.parents.iter().all(has_own_address)
    }

    /// The proxy's newest complaint about the `auth-url` that has one of these phrases. Events have only text.
    fn reported(&self, phrases: &[&str]) -> Option<Cause> {
        let event = recent_events(self.reader, self.ingress).into_iter().find(|event| {
            event.message.starts_with(FAILURE) && phrases.iter().any(|phrase| event.message.contains(*phrase))
        });

        Some(Cause::failing(REASON, &event?.message).remedy(CONFIRM_EVENT))
    }
}

pub fn recent_events(reader: &Reader<'_>, ingress: &Object) -> Vec<Recorded> {
    let mut events = reader.events(ingress);
    events.retain(|event| reader.is_within(EVENT_VALIDITY_SECONDS, event.time));
    events
}

pub fn is_login_outage(cause: &Cause) -> bool {
    cause.message().starts_with(FAILURE)
}
