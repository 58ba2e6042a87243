//! How a route checks, changes and forwards its requests.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use api::ingress::proxies::Ranges;
use hyper::header::HeaderValue;

use crate::auth::ForwardAuth;
use crate::cors::Cors;
use crate::filters::{HeaderFilters, PathChange, Redirect};
use crate::passwords::Users;

/// The default timeouts, the same as in ingress-nginx.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The only nginx variable supported in a permanent redirect: the request's path and query.
pub const REQUEST_URI: &str = "$request_uri";

/// The protocol of a backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Protocol {
    pub tls: bool,
    pub http2: bool,
}

impl Protocol {
    /// Parses the `backend-protocol` annotation or a Service's `appProtocol`.
    pub fn from_name(name: &str) -> Option<Protocol> {
        let (tls, http2) = match name.to_ascii_lowercase().trim_start_matches("kubernetes.io/") {
            "http" | "ws" => (false, false),
            "https" | "wss" => (true, false),
            "grpc" | "h2c" => (false, true),
            "grpcs" => (true, true),
            _ => return None,
        };

        Some(Protocol { tls, http2 })
    }
}

pub struct Settings {
    /// A client must be in each of these lists.
    pub allowed_ranges: Vec<Ranges>,
    pub denied_ranges: Vec<Ranges>,
    pub users: Option<Users>,
    pub auth: Option<ForwardAuth>,
    /// The annotations that the access checks come from, with their values.
    pub access_annotations: BTreeSet<(String, String)>,

    /// Whether HTTP is redirected to HTTPS. With `None`, it is if an Ingress lists the host under `tls`.
    pub ssl_redirect: Option<bool>,
    pub app_root: Option<HeaderValue>,
    pub permanent_redirect: Option<String>,
    pub redirect: Option<Redirect>,

    pub path: Option<PathChange>,
    pub host: Option<HeaderValue>,
    pub prefix: Option<HeaderValue>,
    pub headers: HeaderFilters,
    pub cors: Option<Cors>,

    pub max_body_bytes: u64,
    pub connect_timeout: Duration,
    /// The timeout for a backend that neither accepts request data nor starts its response.
    pub response_timeout: Duration,
    /// The timeout between two chunks of the backend's response.
    pub idle_timeout: Option<Duration>,
    /// The timeout for the whole exchange with the backend.
    pub total_timeout: Option<Duration>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            allowed_ranges: Vec::new(),
            denied_ranges: Vec::new(),
            users: None,
            auth: None,
            access_annotations: BTreeSet::new(),
            ssl_redirect: Some(false),
            app_root: None,
            permanent_redirect: None,
            redirect: None,
            path: None,
            host: None,
            prefix: None,
            headers: HeaderFilters::default(),
            cors: None,
            max_body_bytes: u64::MAX,
            connect_timeout: CONNECT_TIMEOUT,
            response_timeout: RESPONSE_TIMEOUT,
            idle_timeout: None,
            total_timeout: None,
        }
    }
}

impl Settings {
    pub fn admits(&self, client: IpAddr) -> bool {
        self.allowed_ranges.iter().all(|ranges| ranges.contains(client))
            && !self.denied_ranges.iter().any(|ranges| ranges.denies(client))
    }
}
