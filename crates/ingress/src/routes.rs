//! The routing table: for each host, an ordered list of path matches with their settings and backends.
//!
//! If two Ingresses claim the same host and path, the older one wins. Only [`Routes::add`] reads Ingress
//! objects.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use api::Object;
use api::ingress::access::restrictions;
use regex::{Regex, RegexBuilder};
use rustls::sign::CertifiedKey;
use serde_json::Value;

use crate::certificates;
use crate::rewrite;
use crate::settings::{Protocol, Secrets, Settings, is_pattern};
use crate::target::canonical;

/// The memory limit of one compiled regular expression.
const MAX_PATTERN_BYTES: usize = 1 << 20;
const OPERATORS: [char; 11] = ['(', '[', '{', '*', '+', '?', '|', '^', '$', '\\', ')'];

/// A port of a Service.
#[derive(Clone, Debug, PartialEq)]
pub struct Backend {
    pub namespace: String,
    pub service: String,
    /// The port's number or name.
    pub port: String,
    /// The backend protocol, if the Ingress specifies one.
    pub protocol: Option<Protocol>,
}

enum Match {
    Exact,
    /// Matches a prefix of whole path segments.
    Prefix,
    /// Matches a prefix of characters.
    StringPrefix,
    /// Matches only by [`Route::pattern`].
    Pattern,
}

pub struct Route {
    /// The `NAMESPACE/NAME` of the route's Ingress.
    pub owner: Arc<str>,
    path: String,
    kind: Match,
    /// The path as written.
    text: String,
    /// Whether `text` is a regular expression without operators, which matches as a case-insensitive prefix.
    is_plain_pattern: bool,
    pub(crate) pattern: Option<Regex>,
    /// The `rewrite-target`, if it applies to this path.
    pub(crate) rewrite: Option<String>,
    /// The settings and the backend's index in [`Routes::backends`]. `None` if the route is misconfigured; it
    /// still matches, so that its requests do not fall through to another route.
    pub(crate) destination: Option<(Arc<Settings>, usize)>,
}

#[derive(Default)]
pub struct Routes {
    paths: HashMap<String, Vec<Route>>,
    /// Each host's default backend, for requests that match no path.
    pub(crate) defaults: HashMap<String, Route>,
    /// The hosts with a path that is a regular expression.
    regex_hosts: HashSet<String>,
    /// `None` for a host that is listed under `tls` but has no usable certificate.
    pub(crate) certificates: HashMap<String, Option<Arc<CertifiedKey>>>,
    pub backends: Vec<Backend>,
}

impl Routes {
    /// The hosts that have a certificate, and that certificate.
    pub fn certificates(&self) -> impl Iterator<Item = (&str, &rustls::pki_types::CertificateDer<'static>)> {
        self.certificates
            .iter()
            .filter_map(|(host, pair)| Some((host.as_str(), pair.as_ref()?.cert.first()?)))
    }

    /// The keys of all hosts with a path, a default backend or a TLS entry. Keys may repeat.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &String> {
        self.paths.keys().chain(self.defaults.keys()).chain(self.certificates.keys())
    }

    /// The keys of the hosts that adding this Ingress may affect.
    pub fn hosts_of(ingress: &Object) -> Vec<String> {
        let tls = ingress.list("/spec/tls");
        let is_default =
            ingress.list("/spec/rules").is_empty() || tls.iter().any(|entry| entry["hosts"][0].is_null());
        let tls_hosts = tls.iter().filter_map(|entry| entry["hosts"].as_array()).flatten().map(host_key);
        hosts(ingress).chain(tls_hosts).chain(is_default.then(String::new)).collect()
    }

    /// Adds an Ingress and returns messages about its problems. Ingresses must be added oldest first.
    pub fn add(&mut self, ingress: &Object, secrets: &mut Secrets<'_>) -> Vec<String> {
        let mut problems = self.add_certificates(ingress, secrets);
        let settings = match Settings::from_ingress(ingress, secrets) {
            Ok(settings) => Some(Arc::new(settings)),
            Err(reason) => {
                problems.push(format!("The Ingress returns 503: {reason}"));
                None
            }
        };
        let owner: Arc<str> = format!("{}/{}", ingress.namespace(), ingress.name()).into();

        let is_for_traefik = restrictions(ingress).any(|(name, ..)| name.starts_with("traefik."));
        for rule in ingress.list("/spec/rules") {
            for path in rule["http"]["paths"].as_array().into_iter().flatten() {
                let destination = self.add_backend(ingress, &settings, &path["backend"], &mut problems);
                let host = host_key(&rule["host"]);
                let is_pattern = is_pattern(ingress, path_text(path));
                let mut route = Route::from_spec(path, is_pattern, owner.clone(), destination, &mut problems);

                // Traefik matches prefixes of characters, or patterns. None of those requests may reach an open route.
                if is_for_traefik && settings.is_none() && !is_pattern {
                    route.is_plain_pattern = !matches!(route.kind, Match::Exact);
                    route.also_match_as_pattern();
                }

                let routes = self.paths.entry(host.clone()).or_default();
                // As in ingress-nginx, one regular expression enables them for the host's other paths.
                if is_pattern && self.regex_hosts.insert(host.clone()) {
                    for other in routes.iter_mut() {
                        other.also_match_as_pattern();
                    }
                } else if !is_pattern && self.regex_hosts.contains(&host) {
                    route.also_match_as_pattern();
                }

                let is_same = |other: &&Route| other.rank() == route.rank() && other.path == route.path;
                match routes.iter().find(is_same) {
                    Some(other) => {
                        let [host, path] =
                            [&rule["host"], &path["path"]].map(|text| text.as_str().unwrap_or(""));
                        problems.push(format!(
                            "{host}{path} already belongs to Ingress {}: choose another host or path",
                            other.owner
                        ));
                    }
                    None => {
                        routes.insert(routes.partition_point(|other| other.rank() <= route.rank()), route)
                    }
                }
            }
        }

        if let Some(backend) = ingress.0["spec"].get("defaultBackend") {
            let destination = self.add_backend(ingress, &settings, backend, &mut problems);
            for host in hosts(ingress).chain(ingress.list("/spec/rules").is_empty().then(String::new)) {
                let root = serde_json::json!({"path": "/", "pathType": "Prefix"});
                let mut route =
                    Route::from_spec(&root, false, owner.clone(), destination.clone(), &mut problems);
                // ingress-nginx does not rewrite for an Ingress without rules.
                if ingress.list("/spec/rules").is_empty() {
                    route.rewrite = None;
                }
                self.defaults.entry(host).or_insert(route);
            }
        }

        problems
    }

    /// The problems of an Ingress that do not depend on other objects.
    pub fn problems_of(mut ingress: Object) -> Vec<String> {
        ingress.set(&["spec", "tls"], Value::Null);
        ingress.set_annotation(&format!("{}auth-secret-type", api::ingress::NGINX_PREFIX), "");
        Routes::default().add(&ingress, &mut |_, _| Ok(Object(serde_json::json!({"data": {"auth": ""}}))))
    }

    fn add_certificates(&mut self, ingress: &Object, secrets: &mut Secrets<'_>) -> Vec<String> {
        let mut problems = Vec::new();
        for tls in ingress.list("/spec/tls") {
            let certificate = tls["secretName"].as_str().filter(|name| !name.is_empty()).and_then(|name| {
                let secret = secrets(ingress.namespace(), name);
                let certificate = secret.and_then(|secret| {
                    certificates::from_secret(&secret).map_err(|reason| format!("Secret {name}: {reason}"))
                });

                match certificate {
                    Ok(certificate) => Some(certificate),
                    // A certificate from an issuer is reported by its own events.
                    Err(_) if api::ingress::issuer(ingress).is_some() => None,
                    Err(reason) => {
                        problems.push(format!("The Ingress has no certificate: {reason}"));
                        None
                    }
                }
            });

            let mut tls_hosts: Vec<String> =
                tls["hosts"].as_array().into_iter().flatten().map(host_key).collect();
            if tls_hosts.is_empty() {
                tls_hosts.extend(hosts(ingress).chain([String::new()]));
            }

            for host in tls_hosts {
                let current = self.certificates.entry(host).or_default();
                *current = current.take().or(certificate.clone());
            }
        }

        problems
    }

    fn add_backend(
        &mut self,
        ingress: &Object,
        settings: &Option<Arc<Settings>>,
        backend: &Value,
        problems: &mut Vec<String>,
    ) -> Option<(Arc<Settings>, usize)> {
        let Some(service) = backend["service"]["name"].as_str() else {
            problems.push("Resource backends are not supported and return 503: use a service backend".into());
            return None;
        };

        let settings = settings.clone()?;
        let port = &backend["service"]["port"];
        let port = port["name"]
            .as_str()
            .filter(|name| !name.is_empty())
            .map_or_else(|| port["number"].to_string(), String::from);

        self.backends.push(Backend {
            namespace: ingress.namespace().into(),
            service: service.into(),
            port,
            protocol: settings.protocol,
        });

        Some((settings, self.backends.len() - 1))
    }

    /// The first route under a host's key that matches a normalized path.
    pub(crate) fn route_for_path(&self, key: &str, path: &str) -> Option<&Route> {
        self.paths.get(key)?.iter().find(|route| route.matches(path))
    }

    #[cfg(test)]
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<&Route> {
        let keys = crate::target::host_keys(host).into_iter().flatten();
        keys.clone()
            .find_map(|key| self.route_for_path(key, path))
            .or_else(|| keys.into_iter().find_map(|key| self.defaults.get(key)))
    }
}

fn host_key(host: &Value) -> String {
    host.as_str().unwrap_or("").trim_start_matches('*').into()
}

fn hosts(ingress: &Object) -> impl Iterator<Item = String> {
    ingress.list("/spec/rules").iter().map(|rule| host_key(&rule["host"]))
}

fn path_text(path: &Value) -> &str {
    path["path"].as_str().filter(|text| !text.is_empty()).unwrap_or("/")
}

fn compile(text: &str) -> Result<Regex, regex::Error> {
    RegexBuilder::new(&format!("^(?is:{text})")).size_limit(MAX_PATTERN_BYTES).build()
}

impl Route {
    fn from_spec(
        spec: &Value,
        is_pattern: bool,
        owner: Arc<str>,
        mut destination: Option<(Arc<Settings>, usize)>,
        problems: &mut Vec<String>,
    ) -> Route {
        let text = path_text(spec);
        let mut pattern = None;

        let raw_path = spec["path"].as_str().unwrap_or("");
        let canonical_path = canonical(raw_path).unwrap_or(raw_path.into());
        let operator = if is_pattern { text.find(OPERATORS) } else { None };
        let (path, kind) = match (spec["pathType"].as_str(), operator) {
            (Some("Exact"), None) => (&*canonical_path, Match::Exact),
            (Some("Prefix"), None) => (canonical_path.trim_end_matches('/'), Match::Prefix),
            (_, None) => (&*canonical_path, Match::StringPrefix),
            (_, Some(operator_index)) => match compile(text) {
                Ok(compiled) => {
                    pattern = Some(compiled);
                    (text, Match::Pattern)
                }
                Err(error) => {
                    let reason = error.to_string().lines().last().unwrap_or("").replace("error: ", "");
                    problems.push(format!("The path {text:?} returns 503: {reason}"));
                    destination = None;
                    (text[..operator_index].trim_end_matches('.'), Match::StringPrefix)
                }
            },
        };

        let target = destination.as_ref().and_then(|(settings, _)| settings.rewrite.clone());
        let rewrite = target.filter(|target| target != text);
        let unknown_variable =
            rewrite.as_ref().and_then(|target| rewrite::unknown_variable(target, pattern.as_ref()));
        if let Some(variable) = unknown_variable {
            problems.push(format!("{variable} in rewrite-target is neither a group of the path {text:?} nor a supported variable, and is sent unchanged"));
        }

        let is_plain_pattern = is_pattern && operator.is_none() && !matches!(kind, Match::Exact);
        Route {
            owner,
            path: path.into(),
            kind,
            text: text.into(),
            is_plain_pattern,
            pattern,
            rewrite,
            destination,
        }
    }

    /// The path keeps its literal meaning too, because its Ingress did not ask for a regular expression.
    fn also_match_as_pattern(&mut self) {
        if self.text.contains(OPERATORS) && !matches!(self.kind, Match::Exact) {
            self.pattern = compile(&self.text).ok();
        }
    }

    /// The sort key: exact paths first, then longer paths.
    fn rank(&self) -> (bool, Reverse<usize>) {
        (!matches!(self.kind, Match::Exact), Reverse(self.path.len()))
    }

    fn matches(&self, path: &str) -> bool {
        let matches_literally = match self.kind {
            Match::Exact => path == self.path,
            Match::Prefix => {
                path.strip_prefix(&self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            Match::StringPrefix => path.starts_with(&self.path),
            Match::Pattern => false,
        };

        matches_literally
            || self.pattern.as_ref().is_some_and(|pattern| pattern.is_match(path))
            || self.is_plain_pattern
                && path.get(..self.text.len()).is_some_and(|start| start.eq_ignore_ascii_case(&self.text))
    }
}
