//! Normalizes a request's host and path. A path that a backend could interpret differently is either rejected
//! or routed by that interpretation.

use std::borrow::Cow;

use hyper::Version;
use hyper::header::{HOST, HeaderValue};
use hyper::http::request::Parts;
use percent_encoding::percent_decode_str;

/// The host and port as the client sent them. `None` if they are invalid, ambiguous, or missing where required.
pub fn authority(head: &Parts) -> Option<HeaderValue> {
    let mut headers = head.headers.get_all(HOST).iter();
    let authority = match (head.uri.authority(), headers.next(), headers.next()) {
        (None, Some(host), None) => host.clone(),
        (Some(uri_authority), host, None)
            if host.is_none_or(|host| {
                host.as_bytes().eq_ignore_ascii_case(uri_authority.as_str().as_bytes())
            }) =>
        {
            uri_authority.as_str().parse().ok()?
        }
        (None, None, _) if head.version == Version::HTTP_10 => HeaderValue::from_static(""),
        _ => return None,
    };

    is_authority(&authority).then_some(authority)
}

pub fn is_authority(value: &HeaderValue) -> bool {
    value.as_bytes().iter().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(byte))
}

/// The host name in lower case, without port and trailing dot. An IPv6 address keeps its brackets.
pub fn host(authority: &HeaderValue) -> Cow<'_, str> {
    let authority = authority.to_str().unwrap_or("");
    let name = match authority.find(']') {
        Some(end) if authority.starts_with('[') => &authority[..=end],
        _ => authority.split(':').next().unwrap_or("").trim_end_matches('.'),
    };

    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        name.to_ascii_lowercase().into()
    } else {
        name.into()
    }
}

/// The keys under which a host may be listed. For `a.b.test`, from the most specific: `a.b.test`, `.b.test` for an
/// Ingress's wildcard, `*.b.test` and `*.test` for a Gateway's, and the empty key for all hosts.
#[derive(Clone, Copy)]
pub struct HostKeys<'a>(pub &'a str);

impl<'a> HostKeys<'a> {
    pub const ALL: &'static str = "";
    /// A longer name is invalid in DNS, and would only make the lookup slow.
    const MAX_HOST_LENGTH: usize = 253;

    pub fn is_deep_wildcard(key: &str) -> bool {
        key.starts_with('*')
    }

    pub fn exact(self) -> Option<&'a str> {
        Some(self.0).filter(|host| !host.is_empty())
    }

    pub fn wildcard(self) -> Option<&'a str> {
        self.0.find('.').map(|dot| &self.0[dot..])
    }

    pub fn deep_wildcards(self) -> impl Iterator<Item = String> + use<'a> {
        let host = if self.0.len() <= HostKeys::MAX_HOST_LENGTH { self.0 } else { "" };
        host.match_indices('.').map(move |(dot, _)| format!("*{}", &host[dot..]))
    }
}

/// Normalizes a path for matching: decoded, without empty segments and `;parameters`. `None` if it is invalid
/// or has a `.` or `..` segment.
pub fn canonical(path: &str) -> Option<Cow<'_, str>> {
    if !path.starts_with('/') {
        return None;
    }

    let needs_normalizing = |pair: &[u8]| matches!(pair, [_, b'%' | b';' | b'\\'] | [b'/', b'/' | b'.']);
    if !path.as_bytes().windows(2).any(needs_normalizing) {
        return Some(path.into());
    }

    let mut normalized = String::new();
    for segment in percent_decode_str(path).decode_utf8_lossy().split(['/', '\\']) {
        let name =
            segment.split(';').next().filter(|name| !matches!(*name, "." | "..") && !name.contains('\0'))?;
        if !normalized.ends_with('/') {
            normalized.push('/');
        }
        normalized.push_str(name);
    }

    Some(normalized.into())
}
