//! Parses an Ingress's annotations. An Ingress with an invalid annotation, or with an unsupported access
//! restriction, fails closed.

use std::collections::BTreeSet;
use std::time::Duration;

use api::Object;
use api::ingress::NGINX_PREFIX;
use api::ingress::access::{IGNORE, Restriction, restrictions};
use api::ingress::proxies::Ranges;
use api::typed::{ConfigMap, Secret};
use hyper::header::HeaderValue;

use crate::filters::{self, HeaderFilter};
use crate::matching::ValueMatch;
use crate::passwords::Users;
use crate::routes::Lookup;
use crate::settings::{CONNECT_TIMEOUT, Protocol, REQUEST_URI, RESPONSE_TIMEOUT, Settings};
use crate::split::CanaryRules;
use crate::template;

const RANGES_FORMAT: &str = "CIDR ranges such as 192.0.2.0/24,198.51.100.7";
const ACCESS_ANNOTATIONS: [&str; 5] =
    ["allowlist-source-range", "whitelist-source-range", "denylist-source-range", "auth-secret", "auth-url"];

/// An Ingress's ingress-nginx annotations, by their names without the prefix.
#[derive(Clone, Copy)]
pub struct Annotations<'a>(pub &'a Object);

impl<'a> Annotations<'a> {
    pub fn settings(self, lookup: &mut Lookup<'_>) -> Result<Settings, String> {
        let read_timeout = self.seconds("proxy-read-timeout")?;
        let send_timeout = self.seconds("proxy-send-timeout")?;
        let body_size = self.read("proxy-body-size", "a size such as 8m", parse_size)?;

        self.check_variable_count("permanent-redirect")?;
        let parse_redirect = |text: &str| {
            let has_other_variables = text.trim_end_matches(REQUEST_URI).contains('$');
            if has_other_variables { None } else { parse_target(text) }
        };

        let mut settings = Settings {
            users: self.users(lookup)?,
            auth: super::forward_auth::parse(self, lookup)?,
            access_annotations: self.access_annotations(),
            app_root: self.header("app-root")?,
            permanent_redirect: self.read(
                "permanent-redirect",
                "a URL, which may end with $request_uri",
                parse_redirect,
            )?,
            host: self.header("upstream-vhost")?,
            prefix: self.header("x-forwarded-prefix")?,
            max_body_bytes: body_size.filter(|size| *size > 0).unwrap_or(u64::MAX),
            connect_timeout: self.seconds("proxy-connect-timeout")?.unwrap_or(CONNECT_TIMEOUT),
            response_timeout: read_timeout.unwrap_or(RESPONSE_TIMEOUT).max(send_timeout.unwrap_or_default()),
            idle_timeout: read_timeout,
            ..Settings::default()
        };
        self.add_restrictions(&mut settings)?;

        Ok(settings)
    }

    /// Adds the source ranges and the redirect to HTTPS, including those of other controllers.
    fn add_restrictions(self, settings: &mut Settings) -> Result<(), String> {
        let allowed = self.ranges("allowlist-source-range")?.or(self.ranges("whitelist-source-range")?);
        settings.allowed_ranges.extend(allowed);
        settings.denied_ranges.extend(self.ranges("denylist-source-range")?);

        let forced_redirect = self.flag("force-ssl-redirect")?.filter(|on| *on);
        settings.ssl_redirect = forced_redirect.or(self.flag("ssl-redirect")?.filter(|on| !on));

        for (name, value, restriction) in restrictions(self.0) {
            let parse_ranges = || {
                Ranges::parse(value).ok_or_else(|| {
                    format!("{name} has the invalid value {value:?}: expected {RANGES_FORMAT}")
                })
            };

            match restriction {
                Restriction::AllowSources => settings.allowed_ranges.push(parse_ranges()?),
                Restriction::DenySources => settings.denied_ranges.push(parse_ranges()?),
                Restriction::HttpsOnly => settings.ssl_redirect = Some(true),
                Restriction::Unsupported => {
                    return Err(format!(
                        "{name} is not supported, and ignoring it could bypass access control: remove it, or list it in the annotation {IGNORE}"
                    ));
                }
            }
        }

        Ok(())
    }

    pub fn access_annotations(self) -> BTreeSet<(String, String)> {
        let native = ACCESS_ANNOTATIONS
            .into_iter()
            .filter_map(|name| Some((format!("{NGINX_PREFIX}{name}"), self.text(name)?.into())));
        let foreign = restrictions(self.0).map(|(name, value, _)| (name.into(), value.into()));

        native.chain(foreign).collect()
    }

    pub fn rewrite_target(self) -> Result<Option<String>, String> {
        self.check_variable_count("rewrite-target")?;
        self.read("rewrite-target", "a path such as /$2", parse_target)
    }

    pub fn backend_protocol(self) -> Result<Option<Protocol>, String> {
        self.read("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", Protocol::from_name)
    }

    /// Whether a path of the Ingress is a regular expression.
    pub fn is_pattern(self, path: &str) -> bool {
        self.flag("use-regex") == Ok(Some(true))
            || self.text("rewrite-target").is_some_and(|target| target != path)
    }

    pub fn response_headers(self, lookup: &mut Lookup<'_>) -> Result<HeaderFilter, String> {
        let mut filter = HeaderFilter::default();
        for (name, value) in self.config_map_entries("custom-headers", lookup)? {
            if value.contains('$') {
                return Err(format!("the value of {name} contains a variable"));
            }

            let (name, value) = filters::header(&name, &value)?;
            filter.set(name, value);
        }

        Ok(filter)
    }

    pub fn canary_rules(self) -> Result<CanaryRules, String> {
        let number = |name| self.read(name, "a whole number", |text| text.parse::<u32>().ok());
        let pattern = self.read("canary-by-header-pattern", "a regular expression", |text| {
            ValueMatch::pattern(text).ok()
        })?;

        Ok(CanaryRules {
            header: self.read("canary-by-header", "a header name", |text| text.parse().ok())?,
            header_value: self
                .text("canary-by-header-value")
                .map(|text| ValueMatch::Exact(text.into()))
                .or(pattern),
            cookie: self.text("canary-by-cookie").map(String::from),
            weight: number("canary-weight")?.unwrap_or(0),
            total_weight: number("canary-weight-total")?.filter(|total| *total > 0).unwrap_or(100),
        })
    }

    pub fn text(self, name: &str) -> Option<&'a str> {
        self.0.annotation(&format!("{NGINX_PREFIX}{name}")).map(str::trim).filter(|text| !text.is_empty())
    }

    pub fn read<T>(
        self,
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

    pub fn flag(self, name: &str) -> Result<Option<bool>, String> {
        self.read(name, "\"true\" or \"false\"", |text| text.to_ascii_lowercase().parse().ok())
    }

    fn check_variable_count(self, name: &str) -> Result<(), String> {
        template::check_variable_count(self.text(name).unwrap_or(""))
            .map_err(|why| format!("{NGINX_PREFIX}{name} is invalid: {why}"))
    }

    /// The headers in the ConfigMap that an annotation names.
    pub fn config_map_entries(
        self,
        name: &str,
        lookup: &mut Lookup<'_>,
    ) -> Result<Vec<(String, String)>, String> {
        let Some(reference) = self.text(name) else { return Ok(Vec::new()) };
        let namespace = self.0.namespace();
        let config_map_name = reference.trim_start_matches(&format!("{namespace}/"));
        if config_map_name.contains('/') {
            return Err(format!("ConfigMap {reference} is in another namespace: copy it to {namespace}"));
        }

        let config_map = lookup(ConfigMap::KIND, namespace, config_map_name)?;
        let entries = config_map.0["data"].as_object().into_iter().flatten();
        filters::check_header_count(entries.clone().count())?;

        Ok(entries.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.trim().into()))).collect())
    }

    fn header(self, name: &str) -> Result<Option<HeaderValue>, String> {
        self.read(name, "one line without variables", |text| {
            if text.contains('$') { None } else { text.parse().ok() }
        })
    }

    fn seconds(self, name: &str) -> Result<Option<Duration>, String> {
        let seconds =
            self.read(name, "a number of seconds", |text| text.trim_end_matches('s').parse::<u32>().ok())?;
        Ok(seconds.filter(|seconds| *seconds > 0).map(|seconds| Duration::from_secs(seconds.into())))
    }

    fn ranges(self, name: &str) -> Result<Option<Ranges>, String> {
        self.read(name, RANGES_FORMAT, Ranges::parse)
    }

    fn users(self, lookup: &mut Lookup<'_>) -> Result<Option<Users>, String> {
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

        let secret = lookup(Secret::KIND, self.0.namespace(), name)?;
        let is_map = self.text("auth-secret-type") == Some("auth-map");
        let users = Users::from_secret(&secret, is_map, self.text("auth-realm").unwrap_or(""));

        users.map(Some).map_err(|why| format!("Secret {name}: {why}"))
    }
}

/// Parses a path or a URL.
fn parse_target(text: &str) -> Option<String> {
    let has_valid_start = ["/", "$", "http://", "https://"].iter().any(|start| text.starts_with(start));
    let is_printable = text.bytes().all(|byte| byte.is_ascii_graphic());

    (has_valid_start && is_printable).then(|| text.into())
}

fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let power = ["", "k", "m", "g"]
        .iter()
        .position(|suffix| *suffix == unit.to_ascii_lowercase().trim_end_matches(['b', 'i']))?;
    number.parse::<u64>().ok()?.checked_mul(1 << (10 * power))
}
