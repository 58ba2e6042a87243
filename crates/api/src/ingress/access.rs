//! Interprets the access-control annotations of other Ingress controllers. Each is either enforced or makes the
//! Ingress fail closed. Controllers share many short names, so one table serves all their prefixes.

use super::{NGINX_PREFIX, is_supported};
use crate::Object;

/// Comma-separated names of annotations that this module must skip.
pub const IGNORE: &str = "skein.dev/ignore-annotations";

/// Annotation prefixes, including their subdomains.
const DOMAINS: &str = "ingress.kubernetes.io nginx.org nginx.com f5.com haproxy.org haproxy.com haproxy-ingress.github.io \
    konghq.com projectcontour.io apisix.apache.org";
const ALLOW_LIST_NAMES: &str =
    "allowlist-source-range whitelist-source-range allow-list whitelist inbound-cidrs";
const DENY_LIST_NAMES: &str = "denylist-source-range blocklist-source-range deny-list blacklist";
const UNSUPPORTED_NAMES: &str = "auth-url auth-uri auth-type auth-secret auth-tls-secret oauth client-ca basic-auth-secret jwt-key \
    policies app-protect-policy router.middlewares router.tls.options plugins methods plugin-config-name http-allow-methods \
    http-block-methods security-groups security-group-prefix-lists mutual-authentication jwt-validation waf-acl-id \
    wafv2-acl-arn use-private-ip waf-policy-for-path appgw-ssl-profile";
/// Words that restrict access in a configuration snippet.
const DENYING_WORDS: &str = "deny internal auth auth_basic auth_request auth_jwt ssl_verify_client reject tarpit silent-drop 401 403 404 444";

/// What an annotation asks for.
#[derive(Clone, Copy, PartialEq)]
pub enum Restriction {
    AllowSources,
    DenySources,
    HttpsOnly,
    Unsupported,
}

fn contains_word(list: &str, word: &str) -> bool {
    list.split_whitespace().any(|entry| entry == word)
}

/// The name, value and meaning of each restricting annotation, except the supported ones of ingress-nginx.
pub fn restrictions(ingress: &Object) -> impl Iterator<Item = (&str, &str, Restriction)> {
    let annotations = ingress.0["metadata"]["annotations"].as_object().into_iter().flatten();
    annotations.filter(|(name, _)| !is_ignored(ingress, name)).filter_map(|(name, value)| {
        let value = value.as_str()?.trim();
        Some((name.as_str(), value, restriction(name, value)?))
    })
}

/// Whether [`IGNORE`] lists an annotation.
pub fn is_ignored(ingress: &Object, name: &str) -> bool {
    ingress.annotation(IGNORE).unwrap_or("").split(',').any(|entry| entry.trim() == name)
}

/// Whether the value of a restricting annotation turns it off.
pub fn is_off(value: &str) -> bool {
    ["", "false", "off", "none"].iter().any(|word| value.eq_ignore_ascii_case(word))
}

fn restriction(name: &str, value: &str) -> Option<Restriction> {
    let value = value.to_ascii_lowercase();
    if name == "kubernetes.io/ingress.allow-http" {
        return (value == "false").then_some(Restriction::HttpsOnly);
    }

    let (domain, short_name) = name.split_once('/')?;
    let is_known =
        DOMAINS.split_whitespace().any(|suffix| domain == suffix || domain.ends_with(&format!(".{suffix}")));
    let is_native = name.starts_with(NGINX_PREFIX) && is_supported(short_name);
    if !is_known || is_native || is_off(&value) {
        return None;
    }

    let mentions = |list| {
        value
            .split(|c: char| c.is_whitespace() || ",;{}\"'".contains(c))
            .any(|word| contains_word(list, word))
    };
    match short_name {
        _ if contains_word(ALLOW_LIST_NAMES, short_name) => Some(Restriction::AllowSources),
        _ if contains_word(DENY_LIST_NAMES, short_name) => Some(Restriction::DenySources),
        "router.tls" | "force-ssl-redirect" => Some(Restriction::HttpsOnly),
        "router.entrypoints" | "frontend-entry-points" | "protocols" if mentions("web http grpc ws") => None,
        "router.entrypoints" | "frontend-entry-points" | "protocols" => {
            // Any other entry point may be a private listener.
            Some(if mentions("websecure https grpcs wss") {
                Restriction::HttpsOnly
            } else {
                Restriction::Unsupported
            })
        }
        "listen-ports" if domain.starts_with("alb.") => (!mentions("http")).then_some(Restriction::HttpsOnly),
        "scheme" => (value == "internal").then_some(Restriction::Unsupported),
        _ if short_name.contains("snippet") || short_name.starts_with("config-") => {
            mentions(DENYING_WORDS).then_some(Restriction::Unsupported)
        }
        _ => (contains_word(UNSUPPORTED_NAMES, short_name) || short_name.starts_with("conditions."))
            .then_some(Restriction::Unsupported),
    }
}
