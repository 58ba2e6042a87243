//! Filters headers and adds the forwarding headers. What a client claims about its own origin is never passed
//! on as trusted.

use std::sync::Arc;

use hyper::Version;
use hyper::header::{CONNECTION, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue, TE, UPGRADE};
use hyper::http::request::Parts;
use tokio::sync::OwnedSemaphorePermit;

use crate::framing::Signs;
use crate::origin::Origin;
use crate::settings::Settings;

static FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static CLAIMED: HeaderName = HeaderName::from_static("x-original-forwarded-for");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
static ASKED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The client of a connection.
pub struct Client {
    pub origin: Origin,
    pub signs: Arc<Signs>,
    pub _slot: OwnedSemaphorePermit,
    pub _entry: crate::clients::Entry,
}

/// Removes hop-by-hop headers (RFC 9110, 7.6.1), and those for which `should_remove` returns true.
pub fn end_to_end(headers: &mut HeaderMap, should_remove: impl Fn(&str) -> bool) {
    let lines = headers.get_all(CONNECTION);
    let named: Vec<&[u8]> =
        lines.iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).take(32).collect();
    let is_hop_by_hop = |name: &str| {
        matches!(
            name,
            "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade"
        ) || named.iter().any(|named| named.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
    };

    let removed: Vec<HeaderName> = headers
        .keys()
        .filter(|name| is_hop_by_hop(name.as_str()) || should_remove(name.as_str()))
        .cloned()
        .collect();
    for name in &removed {
        headers.remove(name);
    }
}

/// Whether a client's header must be removed. CGI treats `_` as `-`, and turns `Proxy` into `HTTP_PROXY`.
fn is_ours_to_say(name: &str) -> bool {
    if name.contains('_') {
        return is_ours_to_say(&name.replace('_', "-"));
    }
    name.starts_with("x-forwarded-") || matches!(name, "x-real-ip" | "forwarded" | "proxy" | "expect")
}

/// Joins the values of a repeated header. `None` if it is not repeated.
fn joined(headers: &HeaderMap, name: &HeaderName, separator: &[u8]) -> Option<HeaderValue> {
    let lines: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    if lines.len() < 2 {
        return None;
    }

    HeaderValue::from_bytes(&lines.join(separator)).ok()
}

/// Rewrites a client's headers for the backend. `Upgrade` is kept only if the upgrade is allowed.
pub fn for_backend(head: &mut Parts, authority: HeaderValue, origin: &Origin, settings: &Settings) {
    let headers = &mut head.headers;

    // After an upgrade to HTTP/2, a client could request any path from the backend and bypass routing.
    let is_harmless =
        |to: &&HeaderValue| !to.as_bytes().windows(2).any(|pair| pair.eq_ignore_ascii_case(b"h2"));
    let upgrade =
        headers.get(UPGRADE).filter(is_harmless).filter(|_| head.version == Version::HTTP_11).cloned();
    let trailers = headers.get(TE).filter(|te| *te == "trailers").cloned();
    let claimed = joined(headers, &FOR, b", ").or_else(|| headers.get(&FOR).cloned());
    // HTTP/2 may split `Cookie` into several fields, but HTTP/1 requires one.
    let cookie = joined(headers, &COOKIE, b"; ");

    end_to_end(headers, is_ours_to_say);
    headers.reserve(6);

    let mut put = |name: &HeaderName, value: Option<HeaderValue>| {
        if let Some(value) = value {
            headers.insert(name, value);
        }
    };
    put(&HOST, Some(settings.host.as_ref().unwrap_or(&authority).clone()));
    put(&FOR, Some(origin.address_text.clone()));
    put(&REAL_IP, Some(origin.address_text.clone()));
    put(&ASKED_HOST, Some(origin.authority.clone().unwrap_or(authority)));
    put(&PROTO, Some(HeaderValue::from_static(origin.scheme())));
    put(&PORT, Some(origin.port()));
    put(&PREFIX, settings.prefix.clone());
    put(&CLAIMED, claimed);
    put(&COOKIE, cookie);
    put(&TE, trailers);
    put(&CONNECTION, upgrade.is_some().then(|| HeaderValue::from_static("upgrade")));
    put(&UPGRADE, upgrade);
}
