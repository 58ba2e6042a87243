//! Changes to a request or a response: its headers, its URL, or a redirect in its place.

use api::gateway::{HTTP_PORT, HTTPS_PORT, is_standard_port};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use hyper::{StatusCode, Uri};

use crate::matching::PathMatch;
use crate::target::canonical;

/// The headers that frame or address a message. Changing one would let a route smuggle requests to a backend.
const PROTECTED_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "host",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Each request pays for every change, and a `HeaderMap` panics beyond some 24,000 names.
const MAX_HEADERS: usize = 256;

/// Checks the number of headers that a route changes in one place.
pub fn check_header_count(count: usize) -> Result<(), String> {
    if count > MAX_HEADERS {
        return Err(format!("it names more than {MAX_HEADERS} headers: remove some"));
    }

    Ok(())
}

/// Parses the name of a header that a route may change.
pub fn header_name(text: &str) -> Result<HeaderName, String> {
    let name: HeaderName = text.parse().map_err(|_| format!("{text:?} is not a valid header name"))?;
    if PROTECTED_HEADERS.contains(&name.as_str()) {
        return Err(format!("the header {text} cannot be changed"));
    }

    Ok(name)
}

pub fn header(name: &str, value: &str) -> Result<(HeaderName, HeaderValue), String> {
    let value = value.parse().map_err(|_| format!("the value of the header {name:?} must be one line"))?;
    Ok((header_name(name)?, value))
}

/// Removes headers, then adds others.
#[derive(Clone, Default)]
pub struct HeaderFilter {
    pub remove: Vec<HeaderName>,
    pub add: Vec<(HeaderName, HeaderValue)>,
}

impl HeaderFilter {
    /// Makes the filter replace a header.
    pub fn set(&mut self, name: HeaderName, value: HeaderValue) {
        self.add.retain(|(other, _)| *other != name);
        self.remove.push(name.clone());
        self.add.push((name, value));
    }

    pub fn apply(&self, headers: &mut HeaderMap) {
        if !self.remove.is_empty() {
            let is_removed =
                |name: &&HeaderName| self.remove.iter().any(|other| is_same_variable(name, other));
            let removed_names: Vec<HeaderName> = headers.keys().filter(is_removed).cloned().collect();
            for name in removed_names {
                headers.remove(name);
            }
        }

        for (name, value) in &self.add {
            headers.append(name, value.clone());
        }
    }
}

/// CGI, PHP and WSGI turn `X-User`, `X_User` and `X.User` into the same variable.
fn is_same_variable(first: &HeaderName, second: &HeaderName) -> bool {
    let normalize = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    first.as_str().bytes().map(normalize).eq(second.as_str().bytes().map(normalize))
}

#[derive(Clone, Default)]
pub struct HeaderFilters {
    pub request: HeaderFilter,
    pub response: HeaderFilter,
}

#[derive(Clone)]
pub enum PathChange {
    Replace(String),
    /// Replaces the prefix that the route matches.
    ReplacePrefix(String),
}

impl PathChange {
    /// The new path and the request's query. `None` if the request encodes a separator within the prefix.
    pub fn apply(&self, uri: &Uri, matched: &PathMatch) -> Option<String> {
        let mut target = match self {
            PathChange::Replace(path) => path.clone(),
            PathChange::ReplacePrefix(prefix) => {
                format!("{}{}", prefix.trim_end_matches('/'), after_prefix(uri.path(), &matched.path)?)
            }
        };

        if target.is_empty() {
            target.push('/');
        }

        if let Some(query) = uri.query() {
            target.push('?');
            target.push_str(query);
        }

        Some(target)
    }
}

/// The rest of a path, in the client's encoding, after a normalized prefix of whole segments.
fn after_prefix<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    let mut rest = path;
    for _ in prefix.matches('/') {
        rest = rest.trim_start_matches('/');
        rest = &rest[rest.find('/').unwrap_or(rest.len())..];
    }

    let skipped = &path[..path.len() - rest.len()];
    (prefix.is_empty() || canonical(skipped)? == prefix).then_some(rest)
}

#[derive(Clone, Copy, PartialEq)]
pub enum Scheme {
    Http,
    Https,
}

impl Scheme {
    pub fn as_str(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
        }
    }

    pub fn default_port(self) -> u16 {
        match self {
            Scheme::Http => HTTP_PORT,
            Scheme::Https => HTTPS_PORT,
        }
    }
}

/// The parts that it leaves out are those of the request.
#[derive(Clone)]
pub struct Redirect {
    pub status: StatusCode,
    pub scheme: Option<Scheme>,
    pub host: Option<String>,
    pub port: Option<u16>,
    pub path: Option<PathChange>,
}

/// Where a client sent a request.
pub struct RequestedUrl<'a> {
    pub scheme: Scheme,
    pub host: &'a str,
    pub listener_port: u16,
    pub uri: &'a Uri,
}

impl Redirect {
    pub fn location(&self, requested: &RequestedUrl<'_>, matched: &PathMatch) -> Option<HeaderValue> {
        let scheme = self.scheme.unwrap_or(requested.scheme);
        let host = self.host.as_deref().unwrap_or(requested.host);

        // A load balancer that terminates TLS sends HTTPS requests to port 80.
        let keeps_port = self.scheme.is_none() && !is_standard_port(requested.listener_port);
        let implied_port = if keeps_port { requested.listener_port } else { scheme.default_port() };
        let port = self.port.unwrap_or(implied_port);
        let authority = if port == scheme.default_port() { host.into() } else { format!("{host}:{port}") };

        let target = match &self.path {
            Some(change) => change.apply(requested.uri, matched)?,
            None => requested.uri.path_and_query()?.to_string(),
        };

        format!("{}://{authority}{target}", scheme.as_str()).parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::matching::PathKind;

    #[test]
    fn prefix_is_replaced_by_whole_segments() {
        for (request, prefix, replacement, expected) in [
            ("/old/a?x=1", "/old", "/new", Some("/new/a?x=1")),
            ("/old/a", "/old/", "/new/", Some("/new/a")),
            ("/old", "/old", "/new", Some("/new")),
            ("/old/", "/old", "/new", Some("/new/")),
            ("/old/a", "/old", "", Some("/a")),
            ("/old", "/old", "/", Some("/")),
            ("/a", "/", "/new", Some("/new/a")),
            ("//%6fld;p/a%2Fb", "/old", "/new", Some("/new/a%2Fb")),
            ("/old%2Fa/b", "/old", "/new", None),
        ] {
            let matched = PathMatch::literal(PathKind::Prefix, prefix);
            let target =
                PathChange::ReplacePrefix(replacement.into()).apply(&request.parse().unwrap(), &matched);

            assert_eq!(target.as_deref(), expected, "{request} {prefix} {replacement}");
        }
    }
}
