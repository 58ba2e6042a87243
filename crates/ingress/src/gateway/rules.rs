//! Parses the rules of a route. A rule that skein cannot apply in full fails closed: it still matches its requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::gateway::{Resource, Route};
use hyper::header::{CONTENT_TYPE, HeaderName};
use serde::Deserialize;
use serde_json::Value;

use super::filters::{self, BackendTarget, FilterSpec, MirrorSpec};
use crate::filters::HeaderFilters;
use crate::matching::{self, Conditions, PathKind, PathMatch, ValueMatch};
use crate::settings::Settings;
use crate::target::canonical;

pub struct Rule {
    /// A request must meet one of them.
    pub matches: Vec<(PathMatch, Conditions)>,
    /// The error says why the rule is invalid.
    pub settings: Result<Arc<Settings>, String>,
    pub backends: Vec<BackendSpec>,
    pub mirrors: Vec<MirrorSpec>,
}

/// What a valid rule does with its requests.
struct Actions {
    settings: Settings,
    backends: Vec<BackendSpec>,
    mirrors: Vec<MirrorSpec>,
}

pub struct BackendSpec {
    pub target: BackendTarget,
    pub weight: u32,
    pub headers: HeaderFilters,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RuleSpec {
    filters: Vec<FilterSpec>,
    backend_refs: Vec<BackendRef>,
    /// `request` and `backendRequest`, which are the same because a route has no retries of its own.
    timeouts: BTreeMap<String, String>,
}

const RULE_FIELDS: [&str; 5] = ["name", "matches", "filters", "backendRefs", "timeouts"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct BackendRef {
    #[serde(flatten)]
    target: BackendTarget,
    weight: Option<u32>,
    filters: Vec<FilterSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct HttpMatch {
    path: Option<TypedValue>,
    method: Option<String>,
    headers: Vec<TypedValue>,
    query_params: Vec<TypedValue>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GrpcMatch {
    method: GrpcMethod,
    headers: Vec<TypedValue>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GrpcMethod {
    r#type: Option<MatchType>,
    service: Option<String>,
    method: Option<String>,
}

/// The match for a path, a header or a query parameter.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TypedValue {
    r#type: Option<MatchType>,
    name: String,
    value: String,
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
enum MatchType {
    Exact,
    PathPrefix,
    RegularExpression,
}

pub fn compile(route: &Route) -> Vec<Rule> {
    // The default of an HTTPRoute is one rule without backends.
    if route.rules.is_empty() {
        return vec![compile_rule(route.resource, &Value::Object(Default::default()))];
    }

    route.rules.iter().map(|rule| compile_rule(route.resource, rule)).collect()
}

fn compile_rule(resource: Resource, json: &Value) -> Rule {
    let match_all = [Value::Object(Default::default())];
    let match_specs = json["matches"].as_array().filter(|specs| !specs.is_empty());

    let mut matches = Vec::new();
    let mut invalid_match = None;
    for spec in match_specs.map_or(&match_all[..], Vec::as_slice) {
        let compiled = if resource == Resource::GrpcRoute { grpc_match(spec) } else { http_match(spec) };
        match compiled {
            Ok(compiled) => matches.push(compiled),
            Err(reason) => invalid_match = Some(reason),
        }
    }

    match invalid_match.map_or_else(|| compile_actions(resource, json, &matches), Err) {
        Ok(Actions { settings, backends, mirrors }) => {
            Rule { matches, settings: Ok(settings.into()), backends, mirrors }
        }
        Err(reason) => Rule { matches, settings: Err(reason), backends: Vec::new(), mirrors: Vec::new() },
    }
}

fn compile_actions(
    resource: Resource,
    json: &Value,
    matches: &[(PathMatch, Conditions)],
) -> Result<Actions, String> {
    let mut fields = json.as_object().into_iter().flatten().map(|(name, _)| name);
    if let Some(name) = fields.find(|name| !RULE_FIELDS.contains(&name.as_str())) {
        return Err(format!("{name} is not supported"));
    }

    let spec: RuleSpec = parse(json)?;
    let has_only_prefixes = matches.iter().all(|(path, _)| path.kind == PathKind::Prefix);
    let (mut settings, mirrors) = filters::of_rule(&spec.filters, has_only_prefixes)?;

    // A gRPC server need not respond before its first message, and the client has a deadline of its own.
    if resource == Resource::GrpcRoute || !spec.timeouts.is_empty() {
        settings.response_timeout = Duration::MAX;
    }
    settings.total_timeout = shortest_timeout(&spec.timeouts)?;

    let mut backends = Vec::new();
    for BackendRef { target, weight, filters } in spec.backend_refs {
        let headers = filters::of_backend(&filters)?;
        backends.push(BackendSpec { target, weight: weight.unwrap_or(1), headers });
    }

    Ok(Actions { settings, backends, mirrors })
}

/// Zero turns a timeout off.
fn shortest_timeout(timeouts: &BTreeMap<String, String>) -> Result<Option<Duration>, String> {
    let mut limits = Vec::new();
    for (name, text) in timeouts {
        let limit = api::duration::parse(text).and_then(|limit| Duration::try_from(limit).ok());
        limits.push(limit.ok_or_else(|| format!("timeouts.{name} must be a duration such as 30s"))?);
    }

    Ok(limits.into_iter().filter(|limit| !limit.is_zero()).min())
}

fn parse<'a, T: Deserialize<'a>>(json: &'a Value) -> Result<T, String> {
    T::deserialize(json).map_err(|error| error.to_string())
}

fn http_match(json: &Value) -> Result<(PathMatch, Conditions), String> {
    let spec: HttpMatch = parse(json)?;
    let TypedValue { r#type, value, .. } = spec.path.unwrap_or_default();
    let text = if value.is_empty() { "/" } else { &value };
    let normalized = canonical(text).unwrap_or(text.into());

    let path = match r#type.unwrap_or(MatchType::PathPrefix) {
        MatchType::Exact => PathMatch::literal(PathKind::Exact, &normalized),
        MatchType::PathPrefix => PathMatch::literal(PathKind::Prefix, &normalized),
        MatchType::RegularExpression => path_pattern(text, text)?,
    };

    let method = spec.method.map(|name| name.parse().map_err(|_| format!("{name:?} is not a method")));
    let mut conditions = Conditions {
        method: method.transpose()?,
        headers: header_matches(&spec.headers)?,
        query: Vec::new(),
    };

    for parameter in &spec.query_params {
        if conditions.query.iter().all(|(name, _)| *name != parameter.name) {
            conditions.query.push((parameter.name.clone(), value_match(parameter)?));
        }
    }

    Ok((path, conditions))
}

/// A call has the path `/SERVICE/METHOD`.
fn grpc_match(json: &Value) -> Result<(PathMatch, Conditions), String> {
    const ANY_NAME: &str = "[^/]+";

    let GrpcMatch { method: GrpcMethod { r#type, service, method }, headers } = parse(json)?;
    let is_pattern = r#type == Some(MatchType::RegularExpression);

    let path = match (service.as_deref(), method.as_deref()) {
        (None, None) => PathMatch::literal(PathKind::Prefix, "/"),
        (service, method) if is_pattern => {
            let expression =
                format!("/(?:{})/(?:{})", service.unwrap_or(ANY_NAME), method.unwrap_or(ANY_NAME));
            path_pattern(&format!("/{}", service.unwrap_or("")), &expression)?
        }
        (Some(service), Some(method)) => PathMatch::literal(PathKind::Exact, &format!("/{service}/{method}")),
        (Some(service), None) => PathMatch::literal(PathKind::Prefix, &format!("/{service}")),
        // It ranks below every match for a service.
        (None, Some(method)) => path_pattern("/", &format!("/{ANY_NAME}/{}", regex::escape(method)))?,
    };

    // The content type lets an HTTPRoute for the same host keep the other requests.
    let mut headers = header_matches(&headers)?;
    headers.push((CONTENT_TYPE, ValueMatch::Prefix("application/grpc")));

    Ok((path, Conditions { headers, ..Conditions::default() }))
}

/// Matches the whole path. The length of `ranked_as` decides the precedence.
fn path_pattern(ranked_as: &str, expression: &str) -> Result<PathMatch, String> {
    let pattern = matching::compile(&whole(expression)).map_err(invalid_pattern(expression))?;
    Ok(PathMatch::pattern(ranked_as, pattern))
}

/// Only the first match for a name counts.
fn header_matches(specs: &[TypedValue]) -> Result<Vec<(HeaderName, ValueMatch)>, String> {
    let mut headers: Vec<(HeaderName, ValueMatch)> = Vec::new();
    for spec in specs {
        let name: HeaderName =
            spec.name.parse().map_err(|_| format!("{:?} is not a header name", spec.name))?;
        if headers.iter().all(|(other, _)| *other != name) {
            headers.push((name, value_match(spec)?));
        }
    }

    Ok(headers)
}

fn value_match(spec: &TypedValue) -> Result<ValueMatch, String> {
    match spec.r#type {
        Some(MatchType::RegularExpression) => {
            ValueMatch::pattern(&whole(&spec.value)).map_err(invalid_pattern(&spec.value))
        }
        _ => Ok(ValueMatch::Exact(spec.value.clone())),
    }
}

fn whole(expression: &str) -> String {
    format!("^(?s:{expression})$")
}

fn invalid_pattern(expression: &str) -> impl Fn(String) -> String {
    move |reason| format!("the regular expression {expression:?} is invalid: {reason}")
}
