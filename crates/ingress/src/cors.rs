//! The CORS filter: answers preflight requests, and tells browsers which origins may read a response.

use api::gateway::{HTTP_PORT, HTTPS_PORT, Hostname};
use hyper::Method;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
    ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, HeaderMap, HeaderName, HeaderValue,
    ORIGIN, VARY,
};
use hyper::http::request::Parts;
use serde::Deserialize;

const DEFAULT_MAX_AGE_SECONDS: u32 = 5;
const WILDCARD: &str = "*";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CorsSpec {
    allow_origins: Vec<String>,
    allow_methods: Vec<String>,
    allow_headers: Vec<String>,
    expose_headers: Vec<String>,
    allow_credentials: bool,
    max_age: Option<u32>,
}

pub struct Cors {
    allows_all_origins: bool,
    origins: Vec<WebOrigin>,
    methods: Names,
    headers: Names,
    exposed_headers: Names,
    allows_credentials: bool,
    max_age_seconds: u32,
}

struct WebOrigin {
    is_https: bool,
    host: Hostname,
    port: u16,
}

impl WebOrigin {
    fn parse(text: &str) -> Option<WebOrigin> {
        let text = text.to_ascii_lowercase();
        let (is_https, authority) = match text.split_once("://")? {
            ("https", authority) => (true, authority),
            ("http", authority) => (false, authority),
            _ => return None,
        };
        let (host, port) = match authority.split_once(':') {
            Some((host, port)) => (host, port.parse().ok()?),
            None => (authority, if is_https { HTTPS_PORT } else { HTTP_PORT }),
        };

        let name = host.strip_prefix("*.").unwrap_or(host);
        let is_name = !name.is_empty()
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        (is_name || host == WILDCARD).then(|| WebOrigin { is_https, host: host.into(), port })
    }

    fn covers(&self, other: &WebOrigin) -> bool {
        self.is_https == other.is_https && self.port == other.port && self.host.covers(&other.host)
    }
}

/// Methods, or names of headers.
enum Names {
    Empty,
    Listed(HeaderValue),
    All,
}

impl Names {
    fn parse(names: &[String]) -> Result<Names, String> {
        if let Some(name) = names.iter().find(|name| name.parse::<HeaderName>().is_err()) {
            return Err(format!("{name:?} in the CORS filter is not a method or a header name"));
        }

        if names.is_empty() {
            Ok(Names::Empty)
        } else if names.iter().any(|name| name == WILDCARD) {
            Ok(Names::All)
        } else {
            names.join(", ").parse::<HeaderValue>().map(Names::Listed).map_err(|error| error.to_string())
        }
    }

    /// Browsers take `*` literally in a request with credentials, so the wildcard is spelled out as `all`.
    fn value(&self, all: impl FnOnce() -> Option<HeaderValue>) -> Option<HeaderValue> {
        match self {
            Names::Empty => None,
            Names::Listed(value) => Some(value.clone()),
            Names::All => all(),
        }
    }
}

impl Cors {
    pub fn new(spec: &CorsSpec) -> Result<Cors, String> {
        let mut origins = Vec::new();
        for text in spec.allow_origins.iter().filter(|text| *text != WILDCARD) {
            let invalid =
                || format!("the origin {text:?} must have the form https://HOST or https://HOST:PORT");
            origins.push(WebOrigin::parse(text).ok_or_else(invalid)?);
        }

        Ok(Cors {
            allows_all_origins: spec.allow_origins.iter().any(|text| text == WILDCARD),
            origins,
            methods: Names::parse(&spec.allow_methods)?,
            headers: Names::parse(&spec.allow_headers)?,
            exposed_headers: Names::parse(&spec.expose_headers)?,
            allows_credentials: spec.allow_credentials,
            max_age_seconds: spec.max_age.unwrap_or(DEFAULT_MAX_AGE_SECONDS),
        })
    }

    /// The request's origin, if it may read the response.
    pub fn allowed_origin(&self, request: &HeaderMap) -> Option<HeaderValue> {
        let value = request.get(ORIGIN)?;
        if self.allows_all_origins {
            return Some(value.clone());
        }

        let origin = WebOrigin::parse(value.to_str().ok()?)?;
        self.origins.iter().any(|allowed| allowed.covers(&origin)).then(|| value.clone())
    }

    /// The headers of the response, if the request is a preflight.
    pub fn preflight(&self, request: &Parts) -> Option<HeaderMap> {
        let method = request.headers.get(ACCESS_CONTROL_REQUEST_METHOD)?;
        if request.method != Method::OPTIONS || !request.headers.contains_key(ORIGIN) {
            return None;
        }

        let origin = self.allowed_origin(&request.headers);
        let mut response = HeaderMap::new();
        if origin.is_some() {
            let headers = self.headers.value(|| request.headers.get(ACCESS_CONTROL_REQUEST_HEADERS).cloned());
            set(&mut response, ACCESS_CONTROL_ALLOW_HEADERS, headers);
            set(&mut response, ACCESS_CONTROL_ALLOW_METHODS, self.methods.value(|| Some(method.clone())));
            response.insert(ACCESS_CONTROL_MAX_AGE, self.max_age_seconds.into());
        }

        self.apply(origin, &mut response);
        Some(response)
    }

    /// Replaces the backend's own CORS headers, so that the filter alone decides.
    pub fn apply(&self, allowed_origin: Option<HeaderValue>, response: &mut HeaderMap) {
        let is_allowed = allowed_origin.is_some();
        let all_names = || {
            if !self.allows_credentials {
                return Some(HeaderValue::from_static(WILDCARD));
            }

            response.keys().map(HeaderName::as_str).collect::<Vec<_>>().join(", ").parse().ok()
        };
        let exposed = if is_allowed { self.exposed_headers.value(all_names) } else { None };
        let credentials = (is_allowed && self.allows_credentials).then(|| HeaderValue::from_static("true"));

        set(response, ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin);
        set(response, ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials);
        set(response, ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
        response.append(VARY, HeaderValue::from_static("Origin"));
    }
}

fn set(headers: &mut HeaderMap, name: HeaderName, value: Option<HeaderValue>) {
    match value {
        Some(value) => headers.insert(name, value),
        None => headers.remove(name),
    };
}
