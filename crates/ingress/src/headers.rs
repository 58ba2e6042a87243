//! Filters headers and adds the forwarding headers. What a client claims about its own origin is never passed
//! on as trusted.

use std::net::SocketAddrV4;
use std::sync::{Arc, OnceLock};

use hyper::Version;
use hyper::header::{CONNECTION, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue, TE, UPGRADE};
use hyper::http::request::Parts;
use tokio::sync::OwnedSemaphorePermit;

use crate::entrance::Entrance;
use crate::framing::ConnectionFlags;
use crate::origin::Origin;
use crate::settings::Settings;

static FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
static ORIGINAL_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-original-forwarded-for");
static REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
static FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
static FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
static FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
static FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The client of a connection.
pub struct Client {
    pub origin: Origin,
    /// The port that it connected to.
    pub port: u16,
    /// What the node has translated to the proxy's socket.
    pub destination: Option<SocketAddrV4>,
    pub entrance: Entrance,
    /// The name in its TLS handshake.
    pub server_name: OnceLock<String>,
    pub flags: Arc<ConnectionFlags>,
    pub _slot: OwnedSemaphorePermit,
    pub _entry: crate::clients::Entry,
}

/// Removes hop-by-hop headers (RFC 9110, 7.6.1), and those for which `should_remove` returns true.
pub fn remove_hop_by_hop(headers: &mut HeaderMap, should_remove: impl Fn(&str) -> bool) {
    let lines = headers.get_all(CONNECTION);
    let listed_names: Vec<&[u8]> =
        lines.iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).take(32).collect();
    let is_hop_by_hop = |name: &str| {
        matches!(
            name,
            "connection" | "keep-alive" | "proxy-connection" | "te" | "transfer-encoding" | "upgrade"
        ) || listed_names.iter().any(|listed| listed.trim_ascii().eq_ignore_ascii_case(name.as_bytes()))
    };

    let names_to_remove: Vec<HeaderName> = headers
        .keys()
        .filter(|name| is_hop_by_hop(name.as_str()) || should_remove(name.as_str()))
        .cloned()
        .collect();
    for name in &names_to_remove {
        headers.remove(name);
    }
}

/// Whether a client's header must be removed. CGI treats `_` as `-`, and turns `Proxy` into `HTTP_PROXY`.
fn is_reserved(name: &str) -> bool {
    if name.contains('_') {
        return is_reserved(&name.replace('_', "-"));
    }
    name.starts_with("x-forwarded-") || matches!(name, "x-real-ip" | "forwarded" | "proxy" | "expect")
}

/// Joins the values of a repeated header. `None` if it is not repeated.
fn join_repeated(headers: &HeaderMap, name: &HeaderName, separator: &[u8]) -> Option<HeaderValue> {
    let lines: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    if lines.len() < 2 {
        return None;
    }

    HeaderValue::from_bytes(&lines.join(separator)).ok()
}

/// Rewrites a client's headers for the backend. `Upgrade` is kept only if the upgrade is allowed.
pub fn rewrite_for_backend(head: &mut Parts, authority: HeaderValue, origin: &Origin, settings: &Settings) {
    let headers = &mut head.headers;

    // After an upgrade to HTTP/2, a client could request any path from the backend and bypass routing.
    let is_harmless = |protocol: &&HeaderValue| {
        !protocol.as_bytes().windows(2).any(|pair| pair.eq_ignore_ascii_case(b"h2"))
    };
    let upgrade =
        headers.get(UPGRADE).filter(is_harmless).filter(|_| head.version == Version::HTTP_11).cloned();
    let trailers = headers.get(TE).filter(|te| *te == "trailers").cloned();
    let claimed_addresses =
        join_repeated(headers, &FORWARDED_FOR, b", ").or_else(|| headers.get(&FORWARDED_FOR).cloned());
    // HTTP/2 may split `Cookie` into several fields, but HTTP/1 requires one.
    let cookie = join_repeated(headers, &COOKIE, b"; ");

    remove_hop_by_hop(headers, is_reserved);
    headers.reserve(6);

    let mut set_header = |name: &HeaderName, value: Option<HeaderValue>| {
        if let Some(value) = value {
            headers.insert(name, value);
        }
    };
    set_header(&HOST, Some(settings.host.as_ref().unwrap_or(&authority).clone()));
    set_header(&FORWARDED_FOR, Some(origin.address_text.clone()));
    set_header(&REAL_IP, Some(origin.address_text.clone()));
    set_header(&FORWARDED_HOST, Some(origin.authority.clone().unwrap_or(authority)));
    set_header(&FORWARDED_PROTO, Some(HeaderValue::from_static(origin.scheme().as_str())));
    set_header(&FORWARDED_PORT, Some(origin.port()));
    set_header(&FORWARDED_PREFIX, settings.prefix.clone());
    set_header(&ORIGINAL_FORWARDED_FOR, claimed_addresses);
    set_header(&COOKIE, cookie);
    set_header(&TE, trailers);
    set_header(&CONNECTION, upgrade.is_some().then(|| HeaderValue::from_static("upgrade")));
    set_header(&UPGRADE, upgrade);
}
