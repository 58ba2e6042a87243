//! Which Ingresses skein serves and which annotations it supports, shared by the API server, the controller
//! and the proxy. The proxy interprets the annotations.

pub mod access;
pub mod loans;
pub mod proxies;

use crate::errors::Cause;
use crate::typed::IngressClass;
use crate::{Kind, Object};

/// The `spec.controller` of skein's IngressClasses, and the name of the built-in class.
pub const CONTROLLER: &str = "skein.dev/ingress";
pub const CLASS: &str = "skein";
/// Namespace and name of the Service that provides the Ingress address when an address pool exists.
pub const SERVICE: (&str, &str) = ("kube-system", "skein-ingress");
/// The Node condition that shows that the proxy is listening.
pub const READY: &str = "IngressReady";
/// The TTL of the proxy's packets. No forwarded packet can have it (RFC 5082), so policies use it to identify
/// the proxy.
pub const PROXY_TTL: u32 = 255;
pub const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// On an Ingress or its issuer, "false" orders certificates without checking the challenge URL first.
pub const ACME_SELF_CHECK: &str = "skein.dev/acme-self-check";
/// On an Ingress, any new value ends the back-off after failed orders.
pub const ACME_RETRY: &str = "skein.dev/acme-retry";

/// The class of k3s's Ingress controller.
pub const TRAEFIK: &str = "traefik";
/// "true" lets skein serve an Ingress of class `traefik`. Only a new Ingress gets it automatically, and only while
/// Traefik is not installed, so neither an upgrade nor the removal of Traefik publishes anything.
pub const REPLACES_TRAEFIK: &str = "skein.dev/replaces-traefik";

const ISSUERS: [(&str, &str); 2] =
    [("ClusterIssuer", "cert-manager.io/cluster-issuer"), ("Issuer", "cert-manager.io/issuer")];
const SUPPORTED_ANNOTATIONS: &str = "allowlist-source-range app-root auth-always-set-cookie auth-method \
    auth-proxy-set-headers auth-realm auth-request-redirect auth-response-headers auth-secret auth-secret-type auth-signin \
    auth-signin-redirect-param auth-snippet auth-type auth-url backend-protocol canary canary-by-cookie canary-by-header \
    canary-by-header-pattern canary-by-header-value canary-weight canary-weight-total custom-headers denylist-source-range \
    force-ssl-redirect permanent-redirect proxy-body-size proxy-connect-timeout proxy-read-timeout proxy-send-timeout \
    rewrite-target ssl-redirect upstream-vhost use-regex whitelist-source-range x-forwarded-prefix";

pub fn class(ingress: &Object) -> &str {
    let class_name = ingress.0["spec"]["ingressClassName"].as_str().filter(|name| !name.is_empty());
    class_name.or(ingress.annotation("kubernetes.io/ingress.class")).unwrap_or("")
}

/// Whether an IngressClass shows that Traefik is installed, or that another controller has its name.
pub fn is_traefik(class: &Object) -> bool {
    let controller = IngressClass::of(class).spec().controller();
    controller == "traefik.io/ingress-controller" || class.name() == TRAEFIK && controller != CONTROLLER
}

/// The IngressClass that decides who serves an Ingress: the named or the default one, or else Traefik's.
pub fn deciding_class<'a>(ingress: &Object, classes: impl Iterator<Item = &'a Object>) -> Option<&'a Object> {
    let is_default =
        |class: &Object| class.annotation("ingressclass.kubernetes.io/is-default-class") == Some("true");
    let name = class(ingress);
    let candidates = classes.filter(|class| match name {
        "" => is_default(class),
        _ => class.name() == name || name == TRAEFIK && is_traefik(class),
    });

    candidates.min_by_key(|class| class.name() != name)
}

/// Without a deciding class, skein also serves the classes `nginx` and `traefik`.
pub fn is_ours<'a>(ingress: &Object, classes: impl Iterator<Item = &'a Object>) -> bool {
    match (deciding_class(ingress, classes), class(ingress)) {
        (Some(class), _) => IngressClass::of(class).spec().controller() == CONTROLLER,
        (None, TRAEFIK) => flag(ingress, REPLACES_TRAEFIK) == Ok(Some(true)),
        (None, name) => matches!(name, "" | CLASS | "nginx"),
    }
}

/// Why nothing serves an Ingress, if its class does not exist.
pub fn unknown_class<'a>(ingress: &Object, classes: impl Iterator<Item = &'a Object>) -> Option<String> {
    let is_unknown = deciding_class(ingress, classes).is_none() && !is_ours(ingress, std::iter::empty());
    let remedy = match class(ingress) {
        _ if !is_unknown => return None,
        TRAEFIK if flag(ingress, REPLACES_TRAEFIK) == Ok(Some(false)) => return None,
        TRAEFIK => format!("annotate this Ingress with {REPLACES_TRAEFIK}=true to have skein serve it"),
        _ => "set 'ingressClassName: skein' to have this Ingress served".into(),
    };

    Some(format!("IngressClass {} not found: {remedy}", class(ingress)))
}

/// Whether this is a canary Ingress, which gets a share of another's requests.
pub fn is_canary(ingress: &Object) -> bool {
    flag(ingress, &format!("{NGINX_PREFIX}canary")) == Ok(Some(true))
}

pub fn is_service(service: &Object) -> bool {
    (service.namespace(), service.name()) == SERVICE
}

/// The kind and name of its certificate issuer.
pub fn issuer(ingress: &Object) -> Option<(&'static str, &str)> {
    ISSUERS.into_iter().find_map(|(kind, annotation)| Some((kind, ingress.annotation(annotation)?)))
}

/// The value of a boolean annotation.
pub fn flag(object: &Object, name: &str) -> Result<Option<bool>, Cause> {
    let parse = |text: &str| {
        text.trim().to_ascii_lowercase().parse().map_err(|_| {
            Cause::invalid(
                &format!("metadata.annotations[{name}]"),
                &text.into(),
                "must be \"true\" or \"false\"",
            )
        })
    };

    object.annotation(name).map(parse).transpose()
}

/// The annotations of other ingress controllers that skein ignores.
fn ignored_annotations(ingress: &Object) -> impl Iterator<Item = (&str, &str)> {
    let annotations = ingress.0["metadata"]["annotations"].as_object().into_iter().flatten();
    annotations.filter_map(|(name, text)| Some((name.as_str(), text.as_str()?))).filter(
        |(name, _)| match name.strip_prefix(NGINX_PREFIX) {
            Some(short_name) => !is_supported(short_name),
            None if proxies::misplaced_warning(name).is_some() => true,
            None => ["ingress.kubernetes.io/", "nginx.org/"].iter().any(|part| name.contains(part)),
        },
    )
}

fn is_supported(short_name: &str) -> bool {
    SUPPORTED_ANNOTATIONS.split(' ').any(|supported_name| supported_name == short_name)
}

/// Warnings about ignored annotations. The proxy enforces or reports those that restrict access.
pub fn warnings(ingress: &Object) -> Vec<String> {
    let non_restricting = ignored_annotations(ingress)
        .filter(|(name, _)| access::restrictions(ingress).all(|(other, ..)| other != *name));
    let ignored_warning = |name| format!("{name} has no effect: this release ignores it");
    non_restricting
        .map(|(name, _)| proxies::misplaced_warning(name).unwrap_or_else(|| ignored_warning(name)))
        .collect()
}

/// Warnings about the annotations that only cert-manager reads, for a cluster without it.
pub fn cert_manager_warnings(ingress: &Object) -> Vec<String> {
    let is_cert_managers =
        |name: &&String| name.contains("cert-manager.io/") || *name == "kubernetes.io/tls-acme";
    let names_issuer = |name: &&String| ISSUERS.iter().any(|(_, annotation)| annotation == name);

    let annotations = ingress.0["metadata"]["annotations"].as_object().into_iter().flatten();
    let ignored =
        annotations.map(|(name, _)| name).filter(is_cert_managers).filter(|name| !names_issuer(name));
    ignored.map(|name| format!("{name} has no effect: this release ignores it")).collect()
}

/// The host names of an Ingress's rules, without those that it borrows.
pub fn hosts(ingress: &Object) -> impl Iterator<Item = &str> {
    let borrowed = loans::borrowed_hosts(ingress);
    ingress
        .list("/spec/rules")
        .iter()
        .filter_map(|rule| rule["host"].as_str())
        .filter(move |host| !host.is_empty() && !borrowed.contains(host))
}

/// The warning for an Ingress or a route whose host is also used by `other`, in another namespace.
pub fn shared_host_warning(host: &str, other_kind: &Kind, other: &Object) -> String {
    format!(
        "Host {host} is also used by {} {}/{} in another namespace: each request goes to the most specific path of either",
        other_kind.kind,
        other.namespace(),
        other.name()
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn traefik_class_needs_mark_and_no_traefik() {
        let class = |name, controller| {
            Object(json!({"metadata": {"name": name}, "spec": {"controller": controller}}))
        };
        let mut ingress = Object(json!({"metadata": {}, "spec": {"ingressClassName": "traefik"}}));
        let real = class("edge", "traefik.io/ingress-controller");
        let ours = class("traefik", CONTROLLER);
        assert!(!is_ours(&ingress, [].iter()) && is_ours(&ingress, [&real, &ours].into_iter()));
        assert!(unknown_class(&ingress, [].iter()).unwrap().contains(REPLACES_TRAEFIK));

        ingress.set_annotation(REPLACES_TRAEFIK, "true");
        assert!(is_ours(&ingress, [class("other", "example.com/other")].iter()));

        for other in [real, class("traefik", "example.com/other")] {
            assert!(!is_ours(&ingress, [&other].into_iter()));
            assert_eq!(unknown_class(&ingress, [&other].into_iter()), None);
        }
    }
}
