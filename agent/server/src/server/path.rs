//! Parses an API path into the resource that it names.

use agent_operations::monitor::Report;
use api::errors::ApiError;
use api::kinds::{Kind, METRICS, REVIEWS};
use percent_encoding::percent_decode_str;

/// What a path leads to.
#[derive(Debug, PartialEq)]
pub enum Route {
    Version,
    Core,
    Groups,
    Group(String),
    GroupVersion(String, String),
    OpenApiIndex,
    OpenApi(String),
    OpenApiV2,
    /// The discovery document and the keys of the issuer of service account tokens.
    Issuer,
    IssuerKeys,
    /// `/skein/v1/...`, the rest of the path.
    Skein(String),
    Resource(Resource),
    /// A path of an APIService.
    Aggregated(super::aggregation::AggregatedPath),
    /// Usage in the metrics API.
    Metrics(Resource),
    /// One of the responding node's reports.
    Report(Report),
    /// The collection of a kind that is only created, and its namespace if it has one.
    Review(&'static Kind, String),
}

/// A collection, an object, or a subresource.
#[derive(Debug, PartialEq)]
pub struct Resource {
    pub kind: &'static Kind,
    pub namespace: Option<String>,
    pub name: Option<String>,
    pub subresource: Option<String>,
}

/// Finds a kind by group, version and plural.
type KindLookup<'a> = &'a dyn Fn(&str, &str, &str) -> Option<&'static Kind>;

/// Parses a path without its trailing slash.
pub fn parse(path: &str, find_kind: KindLookup<'_>) -> Result<Route, ApiError> {
    // The leading slash yields an empty first segment.
    let parts: Vec<String> = path.split('/').skip(1).map(unescape).collect();
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    match parts.as_slice() {
        ["version"] => Ok(Route::Version),
        ["metrics" | "stats", ..] => {
            Report::from_path(&parts.join("/")).map(Route::Report).ok_or(ApiError::NoSuchPath)
        }
        ["api"] => Ok(Route::Core),
        ["apis"] => Ok(Route::Groups),
        ["apis", group] => Ok(Route::Group((*group).into())),
        ["openapi", "v2"] => Ok(Route::OpenApiV2),
        ["openapi", "v3"] => Ok(Route::OpenApiIndex),
        ["openapi", "v3", rest @ ..] => Ok(Route::OpenApi(rest.join("/"))),
        [".well-known", "openid-configuration"] => Ok(Route::Issuer),
        ["openid", "v1", "jwks"] => Ok(Route::IssuerKeys),
        ["skein", "v1", rest @ ..] => Ok(Route::Skein(rest.join("/"))),
        ["api", version] => Ok(Route::GroupVersion(String::new(), (*version).into())),
        ["apis", group, version] => Ok(Route::GroupVersion((*group).into(), (*version).into())),
        ["api", version, rest @ ..] => parse_resource("", version, rest, find_kind),
        ["apis", group, version, rest @ ..] => parse_resource(group, version, rest, find_kind),
        _ => Err(ApiError::NoSuchPath),
    }
}

fn parse_resource(
    group: &str,
    version: &str,
    rest: &[&str],
    find_kind: KindLookup<'_>,
) -> Result<Route, ApiError> {
    let mut reviews = REVIEWS.iter().filter(|kind| (kind.group, kind.version) == (group, version));
    let (review_namespace, plural) = match rest {
        ["namespaces", namespace, plural] => (Some(*namespace), *plural),
        [plural] => (None, *plural),
        _ => (None, ""),
    };

    if let Some(kind) =
        reviews.find(|kind| kind.plural == plural && kind.namespaced == review_namespace.is_some())
    {
        return Ok(Route::Review(kind, review_namespace.unwrap_or("").into()));
    }

    // `namespaces/NS/status` is a subresource of a namespace, `namespaces/NS/pods` a collection within it.
    let (namespace, rest) = match rest {
        ["namespaces", namespace, tail @ ..]
            if !tail.is_empty() && find_kind(group, version, tail[0]).is_some() =>
        {
            (Some(*namespace), tail)
        }
        segments => (None, segments),
    };

    let (plural, tail) = rest.split_first().ok_or(ApiError::NoSuchPath)?;
    let kind = find_kind(group, version, plural).ok_or(ApiError::NoSuchPath)?;
    if namespace.is_some() && !kind.namespaced {
        return Err(ApiError::NoSuchPath);
    }

    let (name, subresource) = match tail {
        [] => (None, None),
        [name] => (Some(*name), None),
        [name, sub] if kind.subresources.contains(sub) => (Some(*name), Some(*sub)),
        // The rest is the path on the proxied server.
        [name, "proxy", ..] if kind.subresources.contains(&"proxy") => (Some(*name), Some("proxy")),
        _ => return Err(ApiError::NoSuchPath),
    };

    if kind.namespaced && namespace.is_none() && name.is_some() {
        return Err(ApiError::NoSuchPath);
    }

    let route = if METRICS.contains(kind) { Route::Metrics } else { Route::Resource };
    Ok(route(Resource {
        kind,
        namespace: namespace.map(String::from),
        name: name.map(String::from),
        subresource: subresource.map(String::from),
    }))
}

/// Whether the path is below a group version that has built-in kinds. There, a 404 is a `Status`, not plain text.
pub fn is_in_builtin_group(path: &str) -> bool {
    let (group, version) = match path.split('/').collect::<Vec<_>>()[..] {
        ["", "api", version, _, ..] => ("", version),
        ["", "apis", group, version, _, ..] => (group, version),
        _ => return false,
    };
    api::KINDS.iter().any(|kind| (kind.group, kind.version) == (group, version))
}

/// Percent-decoding (RFC 3986); a broken escape is kept as it is.
pub(super) fn unescape(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Parameters of a query, decoded, in order.
#[derive(Debug, Clone, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(query: Option<&str>) -> Query {
        let pairs = query.unwrap_or("").split('&').filter(|pair| !pair.is_empty());
        let unescape_component = |text: &str| unescape(&text.replace('+', " "));
        Query(
            pairs
                .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
                .map(|(key, value)| (unescape_component(key), unescape_component(value)))
                .collect(),
        )
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
            .filter(|value| !value.is_empty())
    }

    pub fn is_true(&self, name: &str) -> bool {
        matches!(self.get(name), Some("true" | "1" | "True"))
    }

    pub fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        self.get(name)
            .map(|text| {
                text.parse().map_err(|_| {
                    ApiError::BadRequest(format!("{name}: \"{text}\" is not an integer of 0 or more"))
                })
            })
            .transpose()
    }

    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Kind, namespace, name and subresource, `-` for what is absent.
    fn describe(path: &str) -> String {
        let text = |part: Option<String>| part.unwrap_or_else(|| "-".into());
        match parse(path, &Kind::by_path) {
            Ok(Route::Resource(resource)) => {
                format!(
                    "{} {} {} {}",
                    resource.kind.kind,
                    text(resource.namespace),
                    text(resource.name),
                    text(resource.subresource)
                )
            }
            _ => "nothing".into(),
        }
    }

    #[test]
    fn paths_name_collections_objects_and_subresources() {
        assert_eq!(describe("/api/v1/pods"), "Pod - - -");
        assert_eq!(describe("/api/v1/namespaces/a/pods/b/log"), "Pod a b log");
        assert_eq!(describe("/api/v1/namespaces/a/pods/b:80/proxy/c/log"), "Pod a b:80 proxy");
        assert_eq!(describe("/api/v1/namespaces/a"), "Namespace - a -");
        assert_eq!(describe("/api/v1/namespaces/a/status"), "Namespace - a status");
        assert_eq!(describe("/apis/apps/v1/namespaces/a/deployments/b/scale"), "Deployment a b scale");

        for invalid_path in [
            "/api/v1/namespaces/a/nodes",
            "/api/v1/pods/b",
            "/api/v1/nodes/a/nothing",
            "/apis/x/v1/things",
            "/",
        ] {
            assert_eq!(describe(invalid_path), "nothing", "{invalid_path}");
        }
    }

    #[test]
    fn an_escape_needs_two_hex_digits() {
        for text in ["%+1", "%-1", "%1", "%"] {
            assert_eq!(unescape(text), text);
        }
        assert_eq!(unescape("%41%2f%C3%A9"), "A/é");
    }

    #[test]
    fn queries_are_decoded() {
        let query = Query::parse(Some("labelSelector=a%3Db%2Cc+in+%28d%29&watch=1&limit=x&bad=%zz"));
        assert_eq!(query.get("labelSelector"), Some("a=b,c in (d)"));
        assert!(query.is_true("watch") && query.number("limit").is_err());
        assert_eq!(query.get("bad"), Some("%zz"));
    }
}
