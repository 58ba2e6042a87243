//! Compiles Ingresses into [`Routes`]. If two claim the same host and path, the older one wins.

mod annotations;
mod borrowed;
mod canary;
mod forward_auth;

use std::sync::Arc;

use api::Object;
use api::ingress::access::restrictions;
use api::ingress::loans;
use api::typed::Secret;
use hyper::StatusCode;
use regex::Regex;
use serde_json::{Value, json};

use crate::auth::AuthTarget;
use crate::matching::{self, Conditions, PathKind, PathMatch};
use crate::routes::{Backend, BackendId, Handler, Lookup, Route, Routes, Scope, ServicePort};
use crate::settings::{Protocol, Settings};
use crate::split::Split;
use crate::target::canonical;
use crate::totals::Counter;
use crate::{certificates, rewrite};
use annotations::Annotations;
pub use borrowed::add_borrowed;

const OPERATORS: [char; 11] = ['(', '[', '{', '*', '+', '?', '|', '^', '$', '\\', ')'];
const UNAVAILABLE: StatusCode = StatusCode::SERVICE_UNAVAILABLE;

/// The keys of the hosts that adding this Ingress may affect.
pub fn host_keys(ingress: &Object) -> Vec<String> {
    let tls = ingress.list("/spec/tls");
    let is_default = !has_rules(ingress) || tls.iter().any(|entry| entry["hosts"][0].is_null());
    let tls_hosts = tls.iter().filter_map(|entry| entry["hosts"].as_array()).flatten().map(host_key);
    let borrowed_hosts = loans::borrowed_hosts(ingress).into_iter().map(String::from);

    rule_hosts(ingress).chain(borrowed_hosts).chain(tls_hosts).chain(is_default.then(String::new)).collect()
}

/// The problems of an Ingress that do not depend on other objects.
pub fn problems_of(mut ingress: Object) -> Vec<String> {
    if api::ingress::is_canary(&ingress) {
        return match canary::rules(&ingress) {
            Ok(rules) => Vec::from_iter(canary::excess_weight(&rules)),
            Err(problem) => vec![problem],
        };
    }

    ingress.set(&["spec", "tls"], Value::Null);
    ingress.set_annotation(&format!("{}auth-secret-type", api::ingress::NGINX_PREFIX), "");
    add(&mut Routes::default(), &ingress, &mut |_, _, _| Ok(Object(json!({"data": {"auth": ""}}))))
}

/// Adds an Ingress and returns messages about its problems. Add the oldest first, and canaries last.
/// The hosts that it borrows are left to [`add_borrowed`].
pub fn add(routes: &mut Routes, ingress: &Object, lookup: &mut Lookup<'_>) -> Vec<String> {
    if api::ingress::is_canary(ingress) {
        return canary::add(routes, ingress);
    }

    let mut compiler = Compiler { routes, ingress, common: None, problems: Vec::new() };
    compiler.add_certificates(lookup);

    match compiler.read_annotations(lookup) {
        Ok(common) => compiler.common = Some(common),
        Err(reason) => compiler.problems.push(format!("The Ingress returns 503: {reason}")),
    }

    for (host, path) in paths(ingress) {
        compiler.add_path(host, path);
    }

    if let Some(backend) = default_backend(ingress) {
        compiler.add_default_backend(backend);
    }

    compiler.problems
}

/// What all routes of an Ingress share.
struct Common {
    settings: Arc<Settings>,
    rewrite_target: Option<String>,
    protocol: Option<Protocol>,
    auth_backend: Option<BackendId>,
}

struct Compiler<'a> {
    routes: &'a mut Routes,
    ingress: &'a Object,
    /// `None` if an annotation is invalid.
    common: Option<Common>,
    problems: Vec<String>,
}

impl Compiler<'_> {
    fn read_annotations(&mut self, lookup: &mut Lookup<'_>) -> Result<Common, String> {
        let annotations = Annotations(self.ingress);
        let mut settings = annotations.settings(lookup)?;
        let rewrite_target = annotations.rewrite_target()?;
        let protocol = annotations.backend_protocol()?;
        self.problems.extend(forward_auth::unused_annotation(annotations));
        self.problems.extend(canary::unused_annotation(annotations));

        // They restrict no access, so the Ingress is served without them.
        match annotations.response_headers(lookup) {
            Ok(filter) => settings.headers.response = filter,
            Err(reason) => self.problems.push(format!("custom-headers has no effect: {reason}")),
        }

        let auth_backend = match settings.auth.as_ref().map(|auth| &auth.target) {
            Some(AuthTarget::Server { server, .. }) => {
                Some(self.routes.add_backend(Backend::Auth(server.clone())))
            }
            Some(AuthTarget::Proxy { .. }) | None => None,
        };

        Ok(Common { settings: settings.into(), rewrite_target, protocol, auth_backend })
    }

    fn add_certificates(&mut self, lookup: &mut Lookup<'_>) {
        let ingress = self.ingress;
        let borrowed = loans::borrowed_hosts(ingress);

        for tls in ingress.list("/spec/tls") {
            let mut tls_hosts: Vec<String> =
                tls["hosts"].as_array().into_iter().flatten().map(host_key).collect();
            if tls_hosts.is_empty() {
                tls_hosts.extend(rule_hosts(ingress).chain([String::new()]));
            }

            tls_hosts.retain(|host| !borrowed.contains(host.as_str()));
            if tls_hosts.is_empty() {
                continue;
            }

            let name = tls["secretName"].as_str().filter(|name| !name.is_empty());
            let loaded =
                name.map(|name| certificates::load(lookup(Secret::KIND, ingress.namespace(), name)?));

            // A certificate from an issuer is reported by its own events.
            if let Some(Err(reason)) = &loaded
                && api::ingress::issuer(ingress).is_none()
            {
                self.problems.push(format!("The Ingress has no certificate: {reason}"));
            }

            let certificate = loaded.and_then(Result::ok);
            for host in tls_hosts {
                let current = self.routes.ingress_certificates.entry(host).or_default();
                *current = current.take().or(certificate.clone());
            }
        }
    }

    fn add_path(&mut self, host: &Value, spec: &Value) {
        let key = host_key(host);
        let is_pattern = Annotations(self.ingress).is_pattern(path_text(spec));
        let handler = self.handler(&spec["backend"]);
        let mut route = self.route(spec, is_pattern, handler);

        // Traefik matches prefixes of characters, or patterns. None of those requests may reach an open route.
        let is_for_traefik = restrictions(self.ingress).any(|(name, ..)| name.starts_with("traefik."));
        if is_for_traefik && self.common.is_none() && !is_pattern {
            route.path.is_plain_pattern = route.path.kind != PathKind::Exact;
            also_match_as_pattern(&mut route.path);
        }

        let host_routes = self.routes.by_host.entry(key.clone()).or_default();

        // As in ingress-nginx, one regular expression enables them for the host's other paths.
        if is_pattern && self.routes.regex_hosts.insert(key.clone()) {
            for other in host_routes.iter_mut().filter(|other| other.is_from_ingress()) {
                also_match_as_pattern(&mut other.path);
            }
        } else if !is_pattern && self.routes.regex_hosts.contains(&key) {
            also_match_as_pattern(&mut route.path);
        }

        self.insert_unless_taken(host, spec, route);
    }

    fn insert_unless_taken(&mut self, host: &Value, spec: &Value, route: Route) {
        let key = host_key(host);
        let host_routes = self.routes.by_host.entry(key.clone()).or_default();

        match host_routes.iter().find(|other| other.is_from_ingress() && other.path.is_same(&route.path)) {
            Some(other) => self.problems.push(format!(
                "{} already belongs to Ingress {}: choose another host or path",
                describe(host, spec),
                other.owner
            )),
            None => self.routes.insert(&key, route),
        }
    }

    fn add_default_backend(&mut self, backend: &Value) {
        let handler = self.handler(backend);
        for host in default_hosts(self.ingress) {
            let mut route = self.route(&json!({"path": "/", "pathType": "Prefix"}), false, handler.clone());

            // ingress-nginx does not rewrite for an Ingress without rules.
            if let Ok(handler) = &mut route.handler
                && !has_rules(self.ingress)
            {
                handler.rewrite = None;
            }

            self.routes.defaults.entry(host).or_insert(route);
        }
    }

    fn handler(&mut self, backend: &Value) -> Result<Handler, StatusCode> {
        let Some(service_port) = service_port(self.ingress, backend) else {
            self.problems
                .push("Resource backends are not supported and return 503: use a service backend".into());
            return Err(UNAVAILABLE);
        };

        let common = self.common.as_ref().ok_or(UNAVAILABLE)?;
        let backend = Backend::Service(ServicePort { protocol: common.protocol, ..service_port });

        Ok(Handler {
            settings: common.settings.clone(),
            rewrite: common.rewrite_target.clone(),
            auth_backend: common.auth_backend,
            split: Split::single(self.routes.add_backend(backend)).into(),
            canary: None,
            mirrors: Arc::default(),
        })
    }

    fn route(&mut self, spec: &Value, is_pattern: bool, mut handler: Result<Handler, StatusCode>) -> Route {
        let text = path_text(spec);
        let (path, error) = path_match(spec, is_pattern);
        if let Some(reason) = error {
            self.problems.push(format!("The path {text:?} returns 503: {reason}"));
            handler = Err(UNAVAILABLE);
        }

        if let Ok(Handler { rewrite, .. }) = &mut handler {
            rewrite.take_if(|target| *target == text);

            if let Some(target) = rewrite
                && let Some(variable) = rewrite::unknown_variable(target, path.pattern.as_ref())
            {
                self.problems.push(format!("{variable} in rewrite-target is neither a group of the path {text:?} nor a supported variable, and is sent unchanged"));
            }
        }

        let owner: Arc<str> = format!("{}/{}", self.ingress.namespace(), self.ingress.name()).into();
        let counter = Counter::of(&owner);
        Route { owner, counter, scope: Scope::Ingress, path, conditions: Conditions::default(), handler }
    }
}

/// An invalid regular expression yields its error, and a match for the literal text that it starts with.
fn path_match(spec: &Value, is_pattern: bool) -> (PathMatch, Option<String>) {
    let text = path_text(spec);
    if is_pattern && let Some(operator_index) = text.find(OPERATORS) {
        return match compile(text) {
            Ok(pattern) => (PathMatch::pattern(text, pattern), None),
            Err(reason) => {
                let start = text[..operator_index].trim_end_matches('.');
                (PathMatch::literal(PathKind::StringPrefix, start), Some(reason))
            }
        };
    }

    let kind = match spec["pathType"].as_str() {
        Some("Exact") => PathKind::Exact,
        Some("Prefix") => PathKind::Prefix,
        _ => PathKind::StringPrefix,
    };

    let raw_path = spec["path"].as_str().unwrap_or("");
    let mut path = PathMatch::literal(kind, &canonical(raw_path).unwrap_or(raw_path.into()));
    path.text = text.into();
    path.is_plain_pattern = is_pattern && kind != PathKind::Exact;

    (path, None)
}

/// The path keeps its literal meaning too, because its Ingress did not ask for a regular expression.
fn also_match_as_pattern(path: &mut PathMatch) {
    if path.text.contains(OPERATORS) && path.kind != PathKind::Exact {
        path.pattern = compile(&path.text).ok();
    }
}

fn compile(text: &str) -> Result<Regex, String> {
    matching::compile(&format!("^(?is:{text})"))
}

/// `None` for a resource backend.
fn service_port(ingress: &Object, backend: &Value) -> Option<ServicePort> {
    let service = backend["service"]["name"].as_str()?;
    let port = &backend["service"]["port"];
    let port_name = port["name"].as_str().filter(|name| !name.is_empty());

    Some(ServicePort {
        namespace: ingress.namespace().into(),
        service: service.into(),
        port: port_name.map_or_else(|| port["number"].to_string(), String::from),
        protocol: None,
    })
}

/// Like [`all_paths`], without those on borrowed hosts.
fn paths(ingress: &Object) -> impl Iterator<Item = (&Value, &Value)> {
    let borrowed = loans::borrowed_hosts(ingress);
    all_paths(ingress).filter(move |(host, _)| !borrowed.contains(host.as_str().unwrap_or("")))
}

/// Each path, with the host of its rule.
fn all_paths(ingress: &Object) -> impl Iterator<Item = (&Value, &Value)> {
    ingress.list("/spec/rules").iter().flat_map(|rule| {
        let paths = rule["http"]["paths"].as_array().into_iter().flatten();
        paths.map(move |path| (&rule["host"], path))
    })
}

fn default_backend(ingress: &Object) -> Option<&Value> {
    ingress.0["spec"].get("defaultBackend")
}

fn has_rules(ingress: &Object) -> bool {
    !ingress.list("/spec/rules").is_empty()
}

fn host_key(host: &Value) -> String {
    host.as_str().unwrap_or("").trim_start_matches('*').into()
}

/// Without the borrowed ones.
fn rule_hosts(ingress: &Object) -> impl Iterator<Item = String> {
    let borrowed = loans::borrowed_hosts(ingress);
    let keys = ingress.list("/spec/rules").iter().map(|rule| host_key(&rule["host"]));
    keys.filter(move |key| !borrowed.contains(key.as_str()))
}

/// The keys of the hosts that the default backend applies to.
fn default_hosts(ingress: &Object) -> impl Iterator<Item = String> {
    rule_hosts(ingress).chain((!has_rules(ingress)).then(String::new))
}

fn path_text(path: &Value) -> &str {
    path["path"].as_str().filter(|text| !text.is_empty()).unwrap_or("/")
}

fn describe(host: &Value, path: &Value) -> String {
    format!("{}{}", host.as_str().unwrap_or(""), path["path"].as_str().unwrap_or(""))
}
