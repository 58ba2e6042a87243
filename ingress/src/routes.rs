//! The routing table: by host, matches in their order, each with settings and a backend.
//!
//! Decides which route a request takes, and that of two Ingresses that want the same the older one has it. Only [`Routes::add`] knows
//! what an Ingress looks like.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use api::Object;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use regex::{Regex, RegexBuilder};
use serde_json::Value;

use crate::certificates::{self, Certificates};
use crate::settings::{Protocol, Secrets, Settings, has_patterns};
use crate::target::{by_host, canonical};

/// The memory that one regular expression may take.
const PATTERN_BYTES: usize = 1 << 20;
const OPERATORS: [char; 11] = ['(', '[', '{', '*', '+', '?', '|', '^', '$', '\\', ')'];
const NOT_IN_PATHS: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'%').add(b'<').add(b'>').add(b'?').add(b'`');

/// A port of a service.
#[derive(Clone, Debug, PartialEq)]
pub struct Backend {
    pub namespace: String,
    pub service: String,
    /// Its number or its name.
    pub port: String,
    /// Where the Ingress says it.
    pub protocol: Option<Protocol>,
}

enum Match {
    Exact,
    /// Of whole segments.
    Prefix,
    /// Of characters.
    Beginning,
    Pattern(Regex),
}

pub struct Route {
    /// `NAMESPACE/NAME` of its Ingress.
    pub owner: Arc<str>,
    path: String,
    by: Match,
    /// With the backend's place in [`Routes::backends`]. None: it is faulty, and keeps its requests from other routes.
    pub(crate) leads: Option<(Arc<Settings>, usize)>,
}

#[derive(Default)]
pub struct Routes {
    paths: HashMap<String, Vec<Route>>,
    /// For what no path matches.
    defaults: HashMap<String, Route>,
    pub(crate) certificates: Certificates,
    pub backends: Vec<Backend>,
}

impl Routes {
    /// Takes in the next younger Ingress. Answers what is wrong with it, for people.
    pub fn add(&mut self, ingress: &Object, secrets: &mut Secrets<'_>) -> Vec<String> {
        let mut faults = self.add_certificates(ingress, secrets);
        let settings = Settings::of(ingress, secrets)
            .map_err(|why| faults.push(format!("It answers 503: {why}")))
            .ok()
            .map(Arc::new);
        let owner: Arc<str> = format!("{}/{}", ingress.namespace(), ingress.name()).into();
        for rule in ingress.list("/spec/rules") {
            for path in rule["http"]["paths"].as_array().into_iter().flatten() {
                let leads = self.backend(ingress, &settings, &path["backend"], &mut faults);
                let route = Route::of(path, has_patterns(ingress), owner.clone(), leads, &mut faults);
                let routes = self.paths.entry(key(&rule["host"])).or_default();
                let is_same = |other: &&Route| other.rank() == route.rank() && other.path == route.path;
                match routes.iter().find(is_same) {
                    Some(other) => {
                        let [host, path] =
                            [&rule["host"], &path["path"]].map(|text| text.as_str().unwrap_or(""));
                        faults.push(format!(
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
            let leads = self.backend(ingress, &settings, backend, &mut faults);
            for host in hosts(ingress).chain(ingress.list("/spec/rules").is_empty().then(String::new)) {
                let route = Route {
                    owner: owner.clone(),
                    path: String::new(),
                    by: Match::Prefix,
                    leads: leads.clone(),
                };
                self.defaults.entry(host).or_insert(route);
            }
        }
        faults
    }

    /// What is wrong with an Ingress whatever else there is.
    pub fn faults_of(mut ingress: Object) -> Vec<String> {
        ingress.set(&["spec", "tls"], Value::Null);

        ingress.set_annotation(&format!("{}auth-secret-type", api::ingress::NGINX), "");
        Routes::default().add(&ingress, &mut |_, _| Ok(Object(serde_json::json!({"data": {"auth": ""}}))))
    }

    fn add_certificates(&mut self, ingress: &Object, secrets: &mut Secrets<'_>) -> Vec<String> {
        let mut faults = Vec::new();
        for tls in ingress.list("/spec/tls") {
            let found = tls["secretName"].as_str().filter(|name| !name.is_empty()).and_then(|name| {
                let secret = secrets(ingress.namespace(), name);
                let found = secret.and_then(|secret| {
                    certificates::of(&secret).map_err(|why| format!("Secret {name}: {why}"))
                });
                // One that is ordered has events of its own.
                let is_ordered = api::ingress::issuer(ingress).is_some();
                found
                    .map_err(|why| {
                        faults.extend((!is_ordered).then(|| format!("It has no certificate: {why}")))
                    })
                    .ok()
            });
            let mut named: Vec<String> = tls["hosts"].as_array().into_iter().flatten().map(key).collect();
            if named.is_empty() {
                named.extend(hosts(ingress).chain([String::new()]));
            }
            for host in named {
                let shown = self.certificates.0.entry(host).or_default();
                *shown = shown.take().or(found.clone());
            }
        }
        faults
    }

    fn backend(
        &mut self,
        ingress: &Object,
        settings: &Option<Arc<Settings>>,
        said: &Value,
        faults: &mut Vec<String>,
    ) -> Option<(Arc<Settings>, usize)> {
        let Some(service) = said["service"]["name"].as_str() else {
            faults.push("A backend that is a resource answers 503: name a service".into());
            return None;
        };
        let (settings, port) = (settings.clone()?, &said["service"]["port"]);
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

    /// For a canonical path.
    pub(crate) fn find(&self, host: &str, path: &str) -> Option<&Route> {
        let found = by_host(&self.paths, host).flatten().find(|route| route.matches(path));
        found.or_else(|| by_host(&self.defaults, host).next())
    }
}

fn key(host: &Value) -> String {
    host.as_str().unwrap_or("").trim_start_matches('*').into()
}

fn hosts(ingress: &Object) -> impl Iterator<Item = String> {
    ingress.list("/spec/rules").iter().map(|rule| key(&rule["host"]))
}

impl Route {
    fn of(
        said: &Value,
        has_patterns: bool,
        owner: Arc<str>,
        mut leads: Option<(Arc<Settings>, usize)>,
        faults: &mut Vec<String>,
    ) -> Route {
        let text = said["path"].as_str().unwrap_or("");
        let plain = canonical(text).unwrap_or(text.into());
        let (path, by) = match (said["pathType"].as_str(), text.find(OPERATORS).filter(|_| has_patterns)) {
            (Some("Exact"), _) => (&*plain, Match::Exact),
            (Some("Prefix"), None) => (plain.trim_end_matches('/'), Match::Prefix),
            (_, None) => (&*plain, Match::Beginning),
            (_, Some(at)) => {
                let mut pattern = RegexBuilder::new(&format!("^(?is:{text})"));
                match pattern.size_limit(PATTERN_BYTES).build() {
                    Ok(pattern) => (text, Match::Pattern(pattern)),
                    Err(error) => {
                        let why = error.to_string().lines().last().unwrap_or("").replace("error: ", "");
                        faults.push(format!("The path {text:?} answers 503: {why}"));
                        leads = None;
                        (text[..at].trim_end_matches('.'), Match::Beginning)
                    }
                }
            }
        };
        Route { owner, path: path.into(), by, leads }
    }

    /// Exact paths first, then the longest.
    fn rank(&self) -> (bool, Reverse<usize>) {
        (!matches!(self.by, Match::Exact), Reverse(self.path.len()))
    }

    fn matches(&self, path: &str) -> bool {
        match &self.by {
            Match::Exact => path == self.path,
            Match::Prefix => {
                path.strip_prefix(&self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            Match::Beginning => path.starts_with(&self.path),
            Match::Pattern(pattern) => pattern.is_match(path),
        }
    }

    /// The template with the groups of the path for `$1` to `$9`, and the query. None: that leads upwards.
    pub(crate) fn rewritten(&self, template: &str, uri: &hyper::Uri) -> Option<hyper::Uri> {
        let encoded = utf8_percent_encode(&canonical(uri.path())?, NOT_IN_PATHS).to_string();
        let groups = match &self.by {
            Match::Pattern(pattern) => pattern.captures(uri.path()).or_else(|| pattern.captures(&encoded)),
            _ => None,
        };
        let mut parts = template.split('$');
        let mut made = parts.next().unwrap_or("").to_string();
        for part in parts {
            let group = |number: u32| Some(groups.as_ref()?.get(number as usize)?.as_str());
            made.extend(match part.chars().next().and_then(|digit| digit.to_digit(10)) {
                Some(number) => [group(number).unwrap_or(""), &part[1..]],
                None => ["$", part],
            });
        }
        if let Some(query) = uri.query() {
            made.extend([if made.contains('?') { "&" } else { "?" }, query]);
        }
        let root = if template.starts_with("http") { "" } else { "/" };
        let made: hyper::Uri = format!("{root}{}", made.trim_start_matches('/')).parse().ok()?;
        canonical(made.path()).is_some().then_some(made)
    }
}
