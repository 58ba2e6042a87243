//! Forward authentication: before a request reaches its backend, a server is asked whether to admit it.
//!
//! This module builds that subrequest and interprets the response. Only a 2xx status admits a request.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use hyper::header::{
    CONTENT_LENGTH, HeaderMap, HeaderName, HeaderValue, LOCATION, SET_COOKIE, UPGRADE, WWW_AUTHENTICATE,
};
use hyper::http::request::Parts;
use hyper::{Method, Request, StatusCode};

use crate::filters::{HeaderFilter, Scheme};
use crate::template::{Template, Values};

/// Marks a subrequest. If it reaches a route that needs authentication itself, it fails instead of looping.
pub static SUBREQUEST: HeaderName = HeaderName::from_static("x-skein-auth-subrequest");

/// The default headers repeat the request's URL four times, and it may have 64 KiB.
const MAX_ADDED_HEADER_BYTES: usize = 512 << 10;

/// An authentication server that the proxy connects to.
#[derive(Clone, Debug, PartialEq)]
pub struct AuthServer {
    /// The namespace that asks for it. The proxy may reach only what that namespace's pods may.
    pub client_namespace: String,
    pub location: AuthLocation,
    pub port: u16,
    pub has_tls: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub enum AuthLocation {
    Service {
        namespace: String,
        name: String,
    },
    /// A host name or an address.
    External(String),
}

/// The addresses that an external server's name may resolve to. Checked for each connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Reach {
    pub allowed: Vec<RangeInclusive<Ipv4Addr>>,
    pub denied: Vec<RangeInclusive<Ipv4Addr>>,
    /// Whether it may be an address of this node.
    pub includes_own_node: bool,
}

impl Reach {
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        let has_address = |range: &RangeInclusive<Ipv4Addr>| range.contains(&address);
        self.allowed.iter().any(has_address) && !self.denied.iter().any(has_address)
    }
}

pub enum AuthTarget {
    /// The proxy's own routes for the host of the request, or for another host of the same Ingress.
    Proxy {
        host: Option<HeaderValue>,
        scheme: Option<Scheme>,
    },
    Server {
        server: AuthServer,
        authority: HeaderValue,
    },
}

pub struct ForwardAuth {
    pub target: AuthTarget,
    pub method: Method,
    pub path_and_query: Template,
    /// They describe the client's request to the server. A later one replaces an earlier one of its name.
    pub request_headers: Vec<(HeaderName, Template)>,
    /// The headers that are copied from the server's response to the request. A client cannot send them.
    pub identity_headers: Vec<HeaderName>,
    /// Where a 401 redirects to.
    pub sign_in: Option<Template>,
    /// Whether the server's cookies are also set when the backend responds with an error.
    pub always_sets_cookies: bool,
}

/// The request to the server.
pub struct Subrequest {
    /// It still has the client's headers.
    pub head: Parts,
    /// To be applied after the client's headers have been filtered.
    pub trusted_headers: HeaderFilter,
}

pub enum Verdict {
    Admit(Admission),
    /// The response for the client.
    Reject(StatusCode, HeaderMap),
    /// The server responded with this status, which is no decision.
    Invalid(StatusCode),
}

pub struct Admission {
    pub identity: HeaderFilter,
    cookies: Vec<HeaderValue>,
    always_sets_cookies: bool,
}

impl ForwardAuth {
    /// `None` if a variable makes the URL or a header invalid, or the headers too large.
    pub fn subrequest(&self, values: &Values<'_>) -> Option<Subrequest> {
        let request =
            Request::builder().method(&self.method).uri(self.path_and_query.expand(values)).body(());
        let (mut head, ()) = request.ok()?.into_parts();
        head.headers = values.head.headers.clone();
        head.headers.remove(CONTENT_LENGTH);
        head.headers.remove(UPGRADE);

        // A server may echo request headers, which would then count as its own.
        let mut trusted_headers = HeaderFilter::default();
        let echoed_names = self.identity_headers.iter().filter(|name| !is_credential(name));
        trusted_headers.remove.extend(echoed_names.cloned());

        let mut remaining_bytes = MAX_ADDED_HEADER_BYTES;
        for (name, template) in &self.request_headers {
            let value = template.expand(values);
            remaining_bytes = remaining_bytes.checked_sub(value.len())?;
            trusted_headers.set(name.clone(), value.parse().ok()?);
        }

        // As in nginx, an empty value only removes the header.
        trusted_headers.add.retain(|(_, value)| !value.is_empty());
        trusted_headers.set(SUBREQUEST.clone(), HeaderValue::from_static("1"));

        Some(Subrequest { head, trusted_headers })
    }

    pub fn verdict(&self, status: StatusCode, headers: &HeaderMap, values: &Values<'_>) -> Verdict {
        if status.is_success() {
            return Verdict::Admit(Admission {
                identity: HeaderFilter {
                    remove: self.identity_headers.clone(),
                    add: copy_headers(headers, &self.identity_headers).collect(),
                },
                cookies: headers.get_all(SET_COOKIE).iter().cloned().collect(),
                always_sets_cookies: self.always_sets_cookies,
            });
        }

        match (status, &self.sign_in) {
            (StatusCode::UNAUTHORIZED, Some(sign_in)) => {
                let Ok(location) = sign_in.expand(values).parse() else { return Verdict::Invalid(status) };
                let mut response_headers: HeaderMap = copy_headers(headers, &[SET_COOKIE]).collect();
                response_headers.insert(LOCATION, location);
                Verdict::Reject(StatusCode::FOUND, response_headers)
            }
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
                Verdict::Reject(status, copy_headers(headers, &[WWW_AUTHENTICATE, SET_COOKIE]).collect())
            }
            _ => Verdict::Invalid(status),
        }
    }
}

/// The server must see these, even if it also replaces them for the backend.
fn is_credential(name: &HeaderName) -> bool {
    matches!(name.as_str(), "authorization" | "proxy-authorization" | "cookie")
}

fn copy_headers(
    headers: &HeaderMap,
    names: &[HeaderName],
) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
    names.iter().flat_map(|name| headers.get_all(name).into_iter().map(|value| (name.clone(), value.clone())))
}

impl Admission {
    /// Passes on the cookies with which the server renews a session.
    pub fn set_cookies(self, status: StatusCode, headers: &mut HeaderMap) {
        let is_error = status.is_client_error() || status.is_server_error();
        if is_error && !self.always_sets_cookies {
            return;
        }

        for cookie in self.cookies {
            headers.append(SET_COOKIE, cookie);
        }
    }
}
