//! Parses an Ingress's annotations. An Ingress with an invalid annotation, or with an unsupported access
//! restriction, fails closed.

use std::net::IpAddr;
use std::time::Duration;

use api::Object;
use api::ingress::NGINX_PREFIX;
use api::ingress::access::{IGNORE, Restriction, restrictions};
use api::ingress::proxies::Ranges;
use hyper::header::HeaderValue;

use crate::passwords::Users;

/// The default timeouts, the same as in ingress-nginx.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

const RANGES_FORMAT: &str = "CIDR ranges such as 192.0.2.0/24,198.51.100.7";

/// The only nginx variable supported in a permanent redirect: the request's path and query.
pub const REQUEST_URI: &str = "$request_uri";

/// Looks up a Secret by namespace and name, or returns an error message.
pub type Secrets<'a> = dyn FnMut(&str, &str) -> Result<Object, String> + 'a;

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
    pub rewrite: Option<String>,
    pub protocol: Option<Protocol>,
    /// Whether HTTP is redirected to HTTPS. With `None`, it is if the host is listed under `tls`.
    pub ssl_redirect: Option<bool>,
    pub app_root: Option<HeaderValue>,
    pub permanent_redirect: Option<String>,
    pub host: Option<HeaderValue>,
    pub prefix: Option<HeaderValue>,
    pub max_body_bytes: u64,
    pub connect_timeout: Duration,
    /// The timeout for a backend that neither accepts request data nor starts its response.
    pub response_timeout: Duration,
    /// The timeout between two chunks of the backend's response.
    pub idle_timeout: Option<Duration>,
    /// A client must be in each of these lists.
    allowed_ranges: Vec<Ranges>,
    denied_ranges: Vec<Ranges>,
    pub users: Option<Users>,
}

impl Settings {
    pub fn from_ingress(ingress: &Object, secrets: &mut Secrets<'_>) -> Result<Settings, String> {
        let annotations = Annotations(ingress);
        let mut allowed = Vec::from_iter(
            annotations.ranges("allowlist-source-range")?.or(annotations.ranges("whitelist-source-range")?),
        );
        let mut denied = Vec::from_iter(annotations.ranges("denylist-source-range")?);
        let mut forced_redirect = annotations.flag("force-ssl-redirect")?.filter(|on| *on);
        for (name, value, restriction) in restrictions(ingress) {
            let parse_ranges = || {
                Ranges::parse(value).ok_or_else(|| {
                    format!("{name} has the invalid value {value:?}: expected {RANGES_FORMAT}")
                })
            };
            match restriction {
                Restriction::AllowSources => allowed.push(parse_ranges()?),
                Restriction::DenySources => denied.push(parse_ranges()?),
                Restriction::HttpsOnly => forced_redirect = Some(true),
                Restriction::Unsupported => {
                    return Err(format!(
                        "{name} is not supported, and ignoring it could bypass access control: remove it, or list it in the annotation {IGNORE}"
                    ));
                }
            }
        }

        let read_timeout = annotations.seconds("proxy-read-timeout")?;
        let send_timeout = annotations.seconds("proxy-send-timeout")?;
        let parse_path = |text: &str| {
            let has_valid_start =
                ["/", "$", "http://", "https://"].iter().any(|start| text.starts_with(start));
            let is_printable = text.bytes().all(|byte| byte.is_ascii_graphic());
            (has_valid_start && is_printable).then(|| text.into())
        };

        Ok(Settings {
            rewrite: annotations.read("rewrite-target", "a path such as /$2", parse_path)?,
            protocol: annotations.read(
                "backend-protocol",
                "HTTP, HTTPS, GRPC or GRPCS",
                Protocol::from_name,
            )?,
            ssl_redirect: forced_redirect.or(annotations.flag("ssl-redirect")?.filter(|on| !on)),
            app_root: annotations.header("app-root")?,
            permanent_redirect: annotations.read(
                "permanent-redirect",
                "a URL, which may end with $request_uri",
                |text| parse_path(text).filter(|_| !text.trim_end_matches(REQUEST_URI).contains('$')),
            )?,
            host: annotations.header("upstream-vhost")?,
            prefix: annotations.header("x-forwarded-prefix")?,
            max_body_bytes: annotations
                .read("proxy-body-size", "a size such as 8m", parse_size)?
                .filter(|size| *size > 0)
                .unwrap_or(u64::MAX),
            connect_timeout: annotations.seconds("proxy-connect-timeout")?.unwrap_or(CONNECT_TIMEOUT),
            response_timeout: read_timeout.unwrap_or(RESPONSE_TIMEOUT).max(send_timeout.unwrap_or_default()),
            idle_timeout: read_timeout,
            allowed_ranges: allowed,
            denied_ranges: denied,
            users: annotations.users(secrets)?,
        })
    }

    pub fn admits(&self, client: IpAddr) -> bool {
        let contains_client = |ranges: &Ranges| ranges.contains(client);
        self.allowed_ranges.iter().all(contains_client) && !self.denied_ranges.iter().any(contains_client)
    }
}

/// Whether a path of an Ingress is a regular expression.
pub fn is_pattern(ingress: &Object, path: &str) -> bool {
    Annotations(ingress).flag("use-regex") == Ok(Some(true))
        || Annotations(ingress).text("rewrite-target").is_some_and(|target| target != path)
}

/// An Ingress's ingress-nginx annotations, by their names without the prefix.
struct Annotations<'a>(&'a Object);

impl Annotations<'_> {
    fn text(&self, name: &str) -> Option<&str> {
        self.0.annotation(&format!("{NGINX_PREFIX}{name}")).map(str::trim).filter(|text| !text.is_empty())
    }

    fn read<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let read = |text| {
            parse(text).ok_or_else(|| {
                format!("{NGINX_PREFIX}{name} has the invalid value {text:?}: expected {expected}")
            })
        };
        self.text(name).map(read).transpose()
    }

    fn flag(&self, name: &str) -> Result<Option<bool>, String> {
        self.read(name, "\"true\" or \"false\"", |text| text.to_ascii_lowercase().parse().ok())
    }

    fn header(&self, name: &str) -> Result<Option<HeaderValue>, String> {
        self.read(name, "one line without variables", |text| {
            text.parse().ok().filter(|_| !text.contains('$'))
        })
    }

    fn seconds(&self, name: &str) -> Result<Option<Duration>, String> {
        let seconds =
            self.read(name, "a number of seconds", |text| text.trim_end_matches('s').parse::<u32>().ok())?;
        Ok(seconds.filter(|seconds| *seconds > 0).map(|seconds| Duration::from_secs(seconds.into())))
    }

    fn ranges(&self, name: &str) -> Result<Option<Ranges>, String> {
        self.read(name, RANGES_FORMAT, Ranges::parse)
    }

    fn users(&self, secrets: &mut Secrets<'_>) -> Result<Option<Users>, String> {
        let kind = self.read("auth-type", "basic", |text| (text == "basic").then_some(()))?;
        let name = match (kind, self.text("auth-secret")) {
            (None, None) => return Ok(None),
            (_, None) => {
                return Err(format!(
                    "{NGINX_PREFIX}auth-secret is missing: set it to a Secret that lists the users"
                ));
            }
            (_, Some(name)) => name.trim_start_matches(&format!("{}/", self.0.namespace())),
        };

        let secret = secrets(self.0.namespace(), name)?;
        let is_map = self.text("auth-secret-type") == Some("auth-map");
        let users = Users::from_secret(&secret, is_map, self.text("auth-realm").unwrap_or(""));

        users.map(Some).map_err(|why| format!("Secret {name}: {why}"))
    }
}

fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let power = ["", "k", "m", "g"]
        .iter()
        .position(|suffix| *suffix == unit.to_ascii_lowercase().trim_end_matches(['b', 'i']))?;
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}
