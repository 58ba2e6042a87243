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

/// The host name in lower case, without port and trailing dot.
pub fn host(authority: &HeaderValue) -> Cow<'_, str> {
    let name = authority.to_str().unwrap_or("").split(':').next().unwrap_or("").trim_end_matches('.');
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        name.to_ascii_lowercase().into()
    } else {
        name.into()
    }
}

/// The keys under which a host may be listed: its name, its wildcard without the `*`, and the empty catch-all key.
pub fn host_keys(host: &str) -> [Option<&str>; 3] {
    [Some(host).filter(|host| !host.is_empty()), host.find('.').map(|dot| &host[dot..]), Some("")]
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
