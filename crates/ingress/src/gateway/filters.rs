//! Parses the filters of a rule or of one of its backends. The error names a filter that skein cannot apply.

use api::gateway::Reference;
use hyper::StatusCode;
use hyper::http::uri::PathAndQuery;
use serde::Deserialize;

use crate::cors::{Cors, CorsSpec};
use crate::filters::{self, HeaderFilter, HeaderFilters, PathChange, Redirect, Scheme};
use crate::mirror::Fraction;
use crate::settings::Settings;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FilterSpec {
    r#type: String,
    request_header_modifier: HeaderModifier,
    response_header_modifier: HeaderModifier,
    request_redirect: UrlModifier,
    url_rewrite: UrlModifier,
    cors: CorsSpec,
    request_mirror: MirrorFilter,
}

/// A port of a Service.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub struct BackendTarget {
    #[serde(flatten)]
    pub reference: Reference,
    pub port: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct MirrorFilter {
    backend_ref: Option<BackendTarget>,
    percent: Option<u32>,
    fraction: Option<FractionSpec>,
}

#[derive(Deserialize)]
struct FractionSpec {
    numerator: u32,
    denominator: Option<u32>,
}

pub struct MirrorSpec {
    pub target: BackendTarget,
    pub fraction: Fraction,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct HeaderModifier {
    set: Vec<Header>,
    add: Vec<Header>,
    remove: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Header {
    name: String,
    value: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct UrlModifier {
    scheme: Option<String>,
    hostname: Option<String>,
    port: Option<u16>,
    path: Option<PathModifier>,
    status_code: Option<u16>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PathModifier {
    r#type: String,
    replace_full_path: String,
    replace_prefix_match: String,
}

/// `matches_prefixes` tells whether every match of the rule is a `PathPrefix`.
pub fn of_rule(specs: &[FilterSpec], matches_prefixes: bool) -> Result<(Settings, Vec<MirrorSpec>), String> {
    let mut mirrors = Vec::new();
    let mut settings = Settings::default();
    for spec in specs {
        match spec.r#type.as_str() {
            "RequestRedirect" => settings.redirect = Some(spec.request_redirect.redirect(matches_prefixes)?),
            "CORS" => settings.cors = Some(Cors::new(&spec.cors)?),
            "RequestMirror" => mirrors.push(spec.request_mirror.parse()?),
            "URLRewrite" => {
                let host = spec.url_rewrite.hostname.as_ref().map(|host| host.parse());
                settings.host = host.transpose().map_err(|_| "the hostname of URLRewrite is invalid")?;
                settings.path = spec.url_rewrite.path_change(matches_prefixes)?;
            }
            _ => spec.add_header_filter(&mut settings.headers, "")?,
        }
    }

    Ok((settings, mirrors))
}

pub fn of_backend(specs: &[FilterSpec]) -> Result<HeaderFilters, String> {
    let mut headers = HeaderFilters::default();
    for spec in specs {
        spec.add_header_filter(&mut headers, " on a backend")?;
    }

    Ok(headers)
}

impl FilterSpec {
    fn add_header_filter(&self, headers: &mut HeaderFilters, place: &str) -> Result<(), String> {
        match self.r#type.as_str() {
            "RequestHeaderModifier" => self.request_header_modifier.add_to(&mut headers.request),
            "ResponseHeaderModifier" => self.response_header_modifier.add_to(&mut headers.response),
            other => Err(format!("the filter {other} is not supported{place}")),
        }
    }
}

impl MirrorFilter {
    fn parse(&self) -> Result<MirrorSpec, String> {
        let target = self.backend_ref.clone().ok_or("the filter RequestMirror needs a backendRef")?;
        let fraction = match (&self.fraction, self.percent) {
            (Some(_), Some(_)) => return Err("a mirror has either a percent or a fraction".into()),
            (Some(spec), None) => {
                Fraction { numerator: spec.numerator, denominator: spec.denominator.unwrap_or(100) }
            }
            (None, percent) => Fraction { numerator: percent.unwrap_or(100), denominator: 100 },
        };

        if fraction.denominator == 0 || fraction.numerator > fraction.denominator {
            return Err("a mirror's share must be between 0 and 100 percent".into());
        }

        Ok(MirrorSpec { target, fraction })
    }
}

impl HeaderModifier {
    fn add_to(&self, filter: &mut HeaderFilter) -> Result<(), String> {
        let earlier_changes = filter.remove.len() + filter.add.len();
        filters::check_header_count(earlier_changes + self.remove.len() + self.set.len() + self.add.len())
            .map_err(|why| format!("a header modifier is invalid: {why}"))?;

        for name in &self.remove {
            filter.remove.push(filters::header_name(name)?);
        }

        // Of two entries for one name, the first counts.
        for Header { name, value } in self.set.iter().rev() {
            let (name, value) = filters::header(name, value)?;
            filter.set(name, value);
        }

        for Header { name, value } in &self.add {
            filter.add.push(filters::header(name, value)?);
        }

        Ok(())
    }
}

impl UrlModifier {
    fn redirect(&self, matches_prefixes: bool) -> Result<Redirect, String> {
        let scheme = match self.scheme.as_deref() {
            None => None,
            Some("http") => Some(Scheme::Http),
            Some("https") => Some(Scheme::Https),
            Some(other) => return Err(format!("the scheme {other:?} is not supported")),
        };

        let status =
            StatusCode::from_u16(self.status_code.unwrap_or(302)).ok().filter(StatusCode::is_redirection);
        Ok(Redirect {
            status: status.ok_or("the statusCode is not that of a redirect")?,
            scheme,
            host: self.hostname.clone(),
            port: self.port,
            path: self.path_change(matches_prefixes)?,
        })
    }

    fn path_change(&self, matches_prefixes: bool) -> Result<Option<PathChange>, String> {
        let Some(modifier) = &self.path else { return Ok(None) };

        match modifier.r#type.as_str() {
            "ReplaceFullPath" => Ok(Some(PathChange::Replace(path(&modifier.replace_full_path)?))),
            "ReplacePrefixMatch" if matches_prefixes => {
                Ok(Some(PathChange::ReplacePrefix(path(&modifier.replace_prefix_match)?)))
            }
            "ReplacePrefixMatch" => Err("ReplacePrefixMatch needs a PathPrefix match".into()),
            other => Err(format!("the path type {other} is not supported")),
        }
    }
}

fn path(text: &str) -> Result<String, String> {
    let is_path =
        text.starts_with('/') && text.parse::<PathAndQuery>().is_ok_and(|parsed| parsed.path() == text);
    if is_path || text.is_empty() {
        return Ok(text.into());
    }

    Err(format!("the path {text:?} must start with a slash, and contain no space, query or fragment"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changes_of_all_header_modifiers_are_limited_together() {
        let headers = vec![json!({"name": "a", "value": "b"}); 16];
        let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"add": headers}});
        let problem_of = |count: usize| {
            let specs: Vec<FilterSpec> = serde_json::from_value(json!(vec![&filter; count])).unwrap();
            of_backend(&specs).err()
        };

        assert_eq!(problem_of(16), None);
        assert!(problem_of(17).unwrap().contains("more than 256 headers"));
    }
}
