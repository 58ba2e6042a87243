//! The routing model: for each host, an ordered list of routes. A route matches requests and says what happens to them.
//!
//! [`crate::ingresses`] and [`crate::gateway`] compile objects into it. Nothing here knows either API.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api::gateway::{HTTPS_PORT, Hostname, is_standard_port};
use api::{Kind, Object};
use hyper::StatusCode;
use rustls::sign::CertifiedKey;
use rustls_pki_types::CertificateDer;

use crate::auth::AuthServer;
use crate::backend_tls::BackendTls;
use crate::certificates;
use crate::entrance::Entrance;
use crate::matching::{Conditions, PathMatch, RequestKey};
use crate::mirror::Mirror;
use crate::settings::{Protocol, Settings};
use crate::split::{Canary, Split};
use crate::totals::Counter;

/// Looks up a Secret or a ConfigMap by namespace and name, or returns an error message.
pub type Lookup<'a> = dyn FnMut(&Kind, &str, &str) -> Result<Object, String> + 'a;

/// Where the proxy sends requests. The agent resolves it to endpoints.
#[derive(Clone, Debug, PartialEq)]
pub enum Backend {
    Service(ServicePort),
    Auth(AuthServer),
}

#[derive(Clone, Debug, PartialEq)]
pub struct ServicePort {
    pub namespace: String,
    pub service: String,
    /// The port's number or name.
    pub port: String,
    /// Overrides the port's `appProtocol`.
    pub protocol: Option<Protocol>,
}

/// An index into [`Routes::backends`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BackendId(pub(crate) usize);

/// Where a route accepts requests.
#[derive(Clone)]
pub enum Scope {
    /// Ports 80 and 443 of the shared entrance.
    Ingress,
    Listener {
        entrance: Entrance,
        port: u16,
        /// The hosts that belong to more specific listeners of the same Gateway.
        excluded: Arc<[Hostname]>,
    },
}

pub struct Route {
    /// The `NAMESPACE/NAME` of the object that defines it.
    pub owner: Arc<str>,
    pub(crate) counter: Arc<Counter>,
    pub(crate) scope: Scope,
    pub(crate) path: PathMatch,
    pub(crate) conditions: Conditions,
    /// An invalid route has a status instead. It still matches, so that its requests do not reach another route.
    pub(crate) handler: Result<Handler, StatusCode>,
}

#[derive(Clone)]
pub struct Handler {
    pub settings: Arc<Settings>,
    /// The `rewrite-target`, if it applies to this path.
    pub rewrite: Option<String>,
    /// The authentication server, unless the proxy itself routes to it.
    pub auth_backend: Option<BackendId>,
    pub split: Arc<Split>,
    pub canary: Option<Arc<Canary>>,
    pub mirrors: Arc<[Mirror]>,
}

impl Route {
    /// The sort key: exact paths first, then longer paths, then more conditions.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        (self.path.rank(), Reverse(self.conditions.specificity()))
    }

    /// An invalid Ingress may have been meant to.
    pub(crate) fn restricts_access(&self) -> bool {
        match &self.handler {
            Ok(handler) => !handler.settings.access_annotations.is_empty(),
            Err(_) => self.is_from_ingress(),
        }
    }

    pub(crate) fn is_from_ingress(&self) -> bool {
        matches!(self.scope, Scope::Ingress)
    }

    fn matches(&self, request: &RequestKey<'_>) -> bool {
        let is_in_scope = match &self.scope {
            Scope::Ingress => *request.entrance == Entrance::Shared && is_standard_port(request.port),
            Scope::Listener { entrance, port, excluded } => {
                entrance == request.entrance
                    && *port == request.port
                    && !excluded.iter().any(|hostname| hostname.matches(request.host))
            }
        };

        is_in_scope && self.path.matches(request.path) && self.conditions.matches(request.head)
    }
}

/// The certificates of a Gateway's listener.
pub struct ListenerCertificates {
    /// The `NAMESPACE/NAME` of the Gateway.
    pub gateway: String,
    pub entrance: Entrance,
    pub detects_misdirection: bool,
    pub port: u16,
    /// Empty if none can be loaded.
    pub choices: Vec<Arc<CertifiedKey>>,
}

/// The routes and certificates of some hosts. The maps have the keys of [`crate::target::HostKeys`].
#[derive(Default)]
pub struct Routes {
    pub(crate) by_host: HashMap<String, Vec<Route>>,
    /// Each host's default backend, for requests that match no route.
    pub(crate) defaults: HashMap<String, Route>,
    /// The hosts with an Ingress path that is a regular expression.
    pub(crate) regex_hosts: HashSet<String>,
    /// `None` for a host that an Ingress lists under `tls`, but that has no usable certificate.
    pub(crate) ingress_certificates: HashMap<String, Option<Arc<CertifiedKey>>>,
    pub(crate) listener_certificates: HashMap<String, Vec<ListenerCertificates>>,
    pub backends: Vec<Backend>,
    pub(crate) backend_tls: HashMap<BackendId, BackendTls>,
}

impl Routes {
    /// The hosts that have a certificate, and that certificate.
    pub fn certificates(&self) -> impl Iterator<Item = (&str, &CertificateDer<'static>)> {
        let of_ingresses =
            self.ingress_certificates.iter().filter_map(|(host, pair)| Some((host, pair.as_ref()?)));
        let of_listeners = self.listener_certificates.iter().filter_map(|(host, listeners)| {
            Some((host, listeners.iter().find_map(|listener| listener.choices.first())?))
        });

        of_ingresses.chain(of_listeners).filter_map(|(host, pair)| Some((host.as_str(), pair.cert.first()?)))
    }

    /// The keys of all hosts with a route or a TLS entry. Keys may repeat.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &String> {
        let routed_hosts = self.by_host.keys().chain(self.defaults.keys());
        routed_hosts.chain(self.ingress_certificates.keys()).chain(self.listener_certificates.keys())
    }

    pub(crate) fn add_backend(&mut self, backend: Backend) -> BackendId {
        self.backends.push(backend);
        BackendId(self.backends.len() - 1)
    }

    /// Among routes of the same rank, the one that was inserted first takes precedence. But an Ingress with access
    /// control precedes a Gateway's route with its path, so that a login takes effect whichever is older.
    pub(crate) fn insert(&mut self, host: &str, route: Route) {
        let routes = self.by_host.entry(host.into()).or_default();
        let mut index = routes.partition_point(|other| other.rank() <= route.rank());

        if route.restricts_access() {
            let is_open_twin = |other: &Route| {
                !other.is_from_ingress() && other.rank() == route.rank() && other.path.is_same(&route.path)
            };
            index = routes.iter().position(is_open_twin).unwrap_or(index);
        }

        routes.insert(index, route);
    }

    pub(crate) fn route_for(&self, key: &str, request: &RequestKey<'_>) -> Option<&Route> {
        self.by_host.get(key)?.iter().find(|route| route.matches(request))
    }

    pub(crate) fn default_for(&self, key: &str, request: &RequestKey<'_>) -> Option<&Route> {
        self.defaults.get(key).filter(|route| route.matches(request))
    }

    pub(crate) fn tls_listener(
        &self,
        key: &str,
        entrance: &Entrance,
        port: u16,
    ) -> Option<&ListenerCertificates> {
        let listeners = self.listener_certificates.get(key)?;
        listeners.iter().find(|listener| listener.entrance == *entrance && listener.port == port)
    }

    pub(crate) fn certificate_for(
        &self,
        key: &str,
        entrance: &Entrance,
        port: u16,
        host: &str,
    ) -> Option<Arc<CertifiedKey>> {
        if port == HTTPS_PORT
            && *entrance == Entrance::Shared
            && let Some(Some(certificate)) = self.ingress_certificates.get(key)
        {
            return Some(certificate.clone());
        }

        certificates::choose(&self.tls_listener(key, entrance, port)?.choices, host)
    }
}
