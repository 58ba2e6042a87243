//! Parses ingress-nginx's annotations for forward authentication.
//!
//! Every node checks the reach of an `auth-url` all the time, because networks and policies change later. It
//! asks whether some pod of the namespace could connect, because a tenant chooses its pods' labels.
//!
//! The client chooses the `Host` header, and must not choose the server with it. So `$host` never goes
//! through DNS, and is looked up only at the protected route's host or a less specific one. Another host is
//! not looked up in the routes, where any namespace could claim it.

use api::Object;
use api::gateway::is_standard_port;
use api::ingress::NGINX_PREFIX;
use api::ingress::access::{is_ignored, is_off};
use hyper::Method;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::uri::Authority;

use super::annotations::Annotations;
use crate::auth::{AuthLocation, AuthServer, AuthTarget, ForwardAuth};
use crate::filters::{self, Scheme};
use crate::routes::Lookup;
use crate::template::Template;

/// What the server learns about the client's request, under the names of ingress-nginx and of Traefik.
const REQUEST_HEADERS: [(&str, &str); 10] = [
    ("x-original-url", "$scheme://$http_host$request_uri"),
    ("x-original-uri", "$request_uri"),
    ("x-original-method", "$request_method"),
    ("x-scheme", "$scheme"),
    ("x-auth-request-redirect", "$request_uri"),
    ("x-forwarded-method", "$request_method"),
    ("x-forwarded-proto", "$scheme"),
    ("x-forwarded-host", "$http_host"),
    ("x-forwarded-uri", "$request_uri"),
    ("x-sent-from", "skein-ingress"),
];

/// Each only modifies `auth-url`.
const DEPENDENT_ANNOTATIONS: [&str; 8] = [
    "auth-always-set-cookie",
    "auth-method",
    "auth-proxy-set-headers",
    "auth-request-redirect",
    "auth-response-headers",
    "auth-signin",
    "auth-signin-redirect-param",
    "auth-snippet",
];

fn url(annotations: Annotations<'_>) -> Option<&str> {
    if is_ignored(annotations.0, &format!("{NGINX_PREFIX}auth-url")) {
        return None;
    }

    annotations.text("auth-url").filter(|url| !is_off(url))
}

/// A warning if the Ingress looks protected, but is not.
pub fn unused_annotation(annotations: Annotations<'_>) -> Option<String> {
    if annotations.text("auth-url").is_some() {
        return None;
    }

    // A template leaves it empty if its value is not set.
    let url_name = format!("{NGINX_PREFIX}auth-url");
    if annotations.0.annotation(&url_name).is_some() && !is_ignored(annotations.0, &url_name) {
        return Some(format!("{url_name} is empty, so it requires no login: set a URL, or remove it"));
    }

    let name = DEPENDENT_ANNOTATIONS.into_iter().find(|name| annotations.text(name).is_some())?;
    Some(format!("{NGINX_PREFIX}{name} has no effect without auth-url"))
}

pub fn parse(annotations: Annotations<'_>, lookup: &mut Lookup<'_>) -> Result<Option<ForwardAuth>, String> {
    let Some(url) = url(annotations) else { return Ok(None) };
    let (target, path_and_query) = parse_url(url, annotations.0).map_err(invalid("auth-url"))?;

    let method = annotations.read("auth-method", "a method such as GET", |text| {
        text.parse::<Method>().ok().filter(|method| *method != Method::CONNECT)
    })?;

    Ok(Some(ForwardAuth {
        target,
        method: method.unwrap_or(Method::GET),
        path_and_query,
        request_headers: request_headers(annotations, lookup)?,
        identity_headers: identity_headers(annotations).map_err(invalid("auth-response-headers"))?,
        sign_in: sign_in(annotations).map_err(invalid("auth-signin"))?,
        always_sets_cookies: annotations.flag("auth-always-set-cookie")?.unwrap_or(false),
    }))
}

fn invalid(name: &str) -> impl Fn(String) -> String {
    move |why| format!("{NGINX_PREFIX}{name} is invalid: {why}")
}

fn parse_url(url: &str, ingress: &Object) -> Result<(AuthTarget, Template), String> {
    let (scheme, rest) = match url.split_once("://") {
        Some(("http", rest)) => (Some(Scheme::Http), rest),
        Some(("https", rest)) => (Some(Scheme::Https), rest),
        Some(("$scheme", rest)) => (None, rest),
        _ => return Err("expected a URL such as http://NAME.NAMESPACE.svc.cluster.local/auth".into()),
    };

    // `$request_uri` starts with a slash.
    let authority_end = [rest.find(['/', '?']), rest.find("$request_uri")].into_iter().flatten().min();
    let (authority, path) = rest.split_at(authority_end.unwrap_or(rest.len()));
    if path.contains([' ', '#']) {
        return Err("it must not contain a space or a fragment".into());
    }

    let leading_slash = if path.starts_with(['/', '$']) { "" } else { "/" };
    let path_and_query = Template::parse(&format!("{leading_slash}{path}"))?;

    Ok((parse_target(scheme, authority, ingress)?, path_and_query))
}

fn parse_target(scheme: Option<Scheme>, authority: &str, ingress: &Object) -> Result<AuthTarget, String> {
    if matches!(authority, "$host" | "$http_host" | "$best_http_host") {
        return Ok(AuthTarget::Proxy { host: None, scheme });
    }

    // Any other variable would let the client choose the server.
    let invalid_host = || format!("the host {authority:?} must be $host, a name or an IPv4 address");
    if !authority.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte)) {
        return Err(invalid_host());
    }

    let parsed: Authority = authority.parse().map_err(|_| invalid_host())?;
    let header: HeaderValue = authority.parse().map_err(|_| invalid_host())?;
    let host = parsed.host().trim_end_matches('.').to_ascii_lowercase();
    let port = parsed.port_u16();
    if host.is_empty() || port.is_none() && authority.contains(':') {
        return Err(invalid_host());
    }

    // Only its own hosts skip DNS. Otherwise another namespace could claim the server's name, and admit anyone.
    if port.is_none_or(is_standard_port) && api::ingress::hosts(ingress).any(|own_host| own_host == host) {
        return Ok(AuthTarget::Proxy { host: Some(header), scheme });
    }

    let scheme = scheme.ok_or("the scheme must be http or https, unless the host is $host")?;
    let server = AuthServer {
        client_namespace: ingress.namespace().into(),
        location: locate(host, ingress.namespace()),
        port: port.unwrap_or(scheme.default_port()),
        has_tls: scheme == Scheme::Https,
    };

    Ok(AuthTarget::Server { server, authority: header })
}

fn locate(host: String, own_namespace: &str) -> AuthLocation {
    let qualified_name = host.trim_end_matches(".cluster.local").strip_suffix(".svc");
    match qualified_name.and_then(|name| name.split_once('.')) {
        Some((name, namespace)) => AuthLocation::Service { namespace: namespace.into(), name: name.into() },
        None if host.contains('.') => AuthLocation::External(host),
        None => AuthLocation::Service { namespace: own_namespace.into(), name: host },
    }
}

fn request_headers(
    annotations: Annotations<'_>,
    lookup: &mut Lookup<'_>,
) -> Result<Vec<(HeaderName, Template)>, String> {
    let parse = |name: &str, value: &str| -> Result<(HeaderName, Template), String> {
        Ok((filters::header_name(name)?, Template::parse(value)?))
    };

    let mut headers = Vec::new();
    for (name, value) in REQUEST_HEADERS {
        headers.push(parse(name, value)?);
    }

    if let Some(value) = annotations.text("auth-request-redirect") {
        headers.push(parse("x-auth-request-redirect", value).map_err(invalid("auth-request-redirect"))?);
    }

    let entries = annotations.config_map_entries("auth-proxy-set-headers", lookup);
    for (name, value) in entries.map_err(invalid("auth-proxy-set-headers"))? {
        headers.push(parse(&name, &value).map_err(invalid("auth-proxy-set-headers"))?);
    }

    let directives = annotations.text("auth-snippet").unwrap_or("").split(';').map(str::trim);
    let directives = directives.filter(|directive| !directive.is_empty());
    filters::check_header_count(directives.clone().count()).map_err(invalid("auth-snippet"))?;

    for directive in directives {
        let (name, value) = parse_directive(directive).map_err(invalid("auth-snippet"))?;

        // The proxy already removes the headers that cannot be changed, such as `Content-Length`.
        if !value.is_empty() || filters::header_name(name).is_ok() {
            headers.push(parse(name, value).map_err(invalid("auth-snippet"))?);
        }
    }

    Ok(headers)
}

/// The name and the value in `proxy_set_header NAME VALUE`.
fn parse_directive(directive: &str) -> Result<(&str, &str), String> {
    let arguments = directive.strip_prefix("proxy_set_header ");
    let header = arguments.and_then(|arguments| arguments.trim().split_once(char::is_whitespace));
    let (name, value) =
        header.ok_or_else(|| format!("only proxy_set_header is supported, not {directive:?}"))?;

    Ok((name, value.trim().trim_matches(['"', '\''])))
}

fn identity_headers(annotations: Annotations<'_>) -> Result<Vec<HeaderName>, String> {
    let names = annotations.text("auth-response-headers").unwrap_or("").split(',').map(str::trim);

    let mut headers = Vec::new();
    for name in names.filter(|name| !name.is_empty()) {
        let header = filters::header_name(name)?;
        if !headers.contains(&header) {
            headers.push(header);
        }
        filters::check_header_count(headers.len())?;
    }

    Ok(headers)
}

/// The sign-in URL, with a parameter that leads back to the request unless it already has one.
fn sign_in(annotations: Annotations<'_>) -> Result<Option<Template>, String> {
    let Some(url) = annotations.text("auth-signin") else { return Ok(None) };
    let parameter = annotations.text("auth-signin-redirect-param").unwrap_or("rd");

    let query = url.split_once('?').map(|(_, query)| query);
    let mut pairs = query.unwrap_or("").split('&').filter_map(|pair| pair.split_once('='));
    if pairs.any(|(name, _)| name == parameter) {
        return Template::parse(url).map(Some);
    }

    let separator = if query.is_some() { '&' } else { '?' };
    Template::parse(&format!("{url}{separator}{parameter}=$scheme://$http_host$escaped_request_uri"))
        .map(Some)
}
