//! Validates Ingresses and certificate issuers.

use serde_json::{Value, json};

use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;

const PATH_TYPES: [&str; 3] = ["Exact", "ImplementationSpecific", "Prefix"];

pub fn check(ingress: &Object) -> Vec<Cause> {
    let mut causes = Vec::from_iter(crate::ingress::flag(ingress, crate::ingress::REPLACES_TRAEFIK).err());
    match ingress.0["spec"].get("defaultBackend") {
        Some(said) => causes.extend(backend("spec.defaultBackend", said)),
        None if ingress.list("/spec/rules").is_empty() => causes.push(Cause::invalid(
            "spec",
            &Value::Null,
            "either rules or defaultBackend must be specified",
        )),
        None => {}
    }

    for (at, rule) in super::items("spec", &ingress.0["spec"], "rules") {
        causes.extend(host(&format!("{at}.host"), &rule["host"]));

        for (at, path) in super::items(&format!("{at}.http"), &rule["http"], "paths") {
            let [text, kind] = ["path", "pathType"].map(|field| path[field].as_str().unwrap_or(""));
            if !PATH_TYPES.contains(&kind) {
                causes.push(Cause::not_supported(&format!("{at}.pathType"), kind, &PATH_TYPES));
            }
            if !text.starts_with('/') && (text, kind) != ("", "ImplementationSpecific") {
                causes.push(Cause::invalid(&format!("{at}.path"), &json!(text), "must begin with /"));
            }

            causes.extend(backend(&format!("{at}.backend"), &path["backend"]));
        }
    }

    for (at, tls) in super::items("spec", &ingress.0["spec"], "tls") {
        causes.extend(super::items(&at, tls, "hosts").filter_map(|(at, name)| host(&at, name)));
    }

    causes
}

fn host(at: &str, said: &Value) -> Option<Cause> {
    let name = said.as_str().filter(|name| !name.is_empty())?;
    let address = name
        .parse::<std::net::IpAddr>()
        .ok()
        .map(|_| "must be a DNS name: omit the host to match all addresses");
    let why = address.or(names::problem(NameForm::Subdomain, name.strip_prefix("*.").unwrap_or(name)))?;

    Some(Cause::invalid(at, said, why))
}

fn backend(at: &str, said: &Value) -> Option<Cause> {
    if said["service"].is_null() == said["resource"].is_null() {
        return Some(Cause::required(at, "must specify either a service or a resource"));
    }

    let port = &said.get("service")?["port"];
    let name = port["name"].as_str().unwrap_or("");
    let number = port["number"].as_i64().unwrap_or(0);
    let is_right = if name.is_empty() { (1..=65535).contains(&number) } else { number == 0 };

    (!is_right).then(|| {
        Cause::invalid(&format!("{at}.service.port"), port, "must have a name, or a number from 1 to 65535")
    })
}

/// Validates an ACME issuer.
pub fn check_issuer(issuer: &Object) -> Vec<Cause> {
    let server = issuer.text("/spec/acme/server");
    let why = "must be the https:// address of an ACME directory";
    let wrong =
        (!server.starts_with("https://")).then(|| Cause::invalid("spec.acme.server", &json!(server), why));
    let others = super::items("spec.acme", &issuer.0["spec"]["acme"], "solvers")
        .filter(|(_, solver)| solver["http01"].is_null());

    others
        .map(|(at, _)| {
            Cause::required(&format!("{at}.http01"), "HTTP-01 is the only supported challenge type")
        })
        .chain(wrong)
        .collect()
}
