//! Validates Ingresses and certificate issuers.

use serde_json::{Value, json};

use super::values::{is_port, items_with_paths};
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::typed::{Ingress, IngressBackend, Issuer};

const PATH_TYPES: [&str; 3] = ["Exact", "ImplementationSpecific", "Prefix"];

pub fn check(ingress: &Object) -> Vec<Cause> {
    let spec = Ingress::of(ingress).spec();
    let mut causes = Vec::from_iter(crate::ingress::flag(ingress, crate::ingress::REPLACES_TRAEFIK).err());
    causes.extend(crate::ingress::loans::check(ingress));

    if spec.default_backend().exists() {
        causes.extend(check_backend("spec.defaultBackend", spec.default_backend()));
    } else if spec.rules().is_empty() {
        causes.push(Cause::invalid("spec", &Value::Null, "either rules or defaultBackend must be specified"));
    }

    for (at, rule) in items_with_paths("spec", "rules", spec.rules()) {
        causes.extend(check_host(&format!("{at}.host"), rule.host()));

        for (at, path) in items_with_paths(&at, "http.paths", rule.http().paths()) {
            let text = path.path();
            let path_type = path.path_type().as_str();
            if !PATH_TYPES.contains(&path_type) {
                causes.push(Cause::not_supported(&format!("{at}.pathType"), path_type, &PATH_TYPES));
            }
            if !text.starts_with('/') && (text, path_type) != ("", "ImplementationSpecific") {
                causes.push(Cause::invalid(&format!("{at}.path"), &json!(text), "must begin with /"));
            }

            causes.extend(check_backend(&format!("{at}.backend"), path.backend()));
        }
    }

    for (at, tls) in items_with_paths("spec", "tls", spec.tls()) {
        causes.extend(
            items_with_paths(&at, "hosts", tls.hosts()).filter_map(|(at, host)| check_host(&at, host)),
        );
    }

    causes
}

fn check_host(at: &str, host: &str) -> Option<Cause> {
    if host.is_empty() {
        return None;
    }

    let why = if host.parse::<std::net::IpAddr>().is_ok() {
        "must be a DNS name: omit the host to match all addresses"
    } else {
        names::problem(NameForm::Subdomain, host.strip_prefix("*.").unwrap_or(host))?
    };
    Some(Cause::invalid(at, &json!(host), why))
}

fn check_backend(at: &str, backend: IngressBackend<'_>) -> Option<Cause> {
    if backend.service().exists() == backend.resource().exists() {
        return Some(Cause::required(at, "must specify either a service or a resource"));
    }

    let port = backend.service().port();
    let is_valid = if port.name().is_empty() { is_port(port.number()) } else { port.number() == 0 };
    let why = "must have a name, or a number from 1 to 65535";
    (backend.service().exists() && !is_valid)
        .then(|| Cause::invalid(&format!("{at}.service.port"), port.json(), why))
}

/// Validates an ACME issuer, apart from its solvers.
pub fn check_issuer(issuer: &Object) -> Vec<Cause> {
    let acme = Issuer::of(issuer).spec().acme();
    let mut causes = Vec::new();
    if !acme.server().starts_with("https://") {
        let why = "must be the https:// address of an ACME directory";
        causes.push(Cause::invalid("spec.acme.server", &json!(acme.server()), why));
    }

    causes
}
