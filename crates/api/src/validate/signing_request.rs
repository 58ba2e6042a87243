//! Validates CertificateSigningRequests. The API server parses the request and the certificate themselves.

use serde_json::json;

use super::values::{check_unique, items_with_paths};
use crate::errors::Cause;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::signing_requests::{APPROVED, DENIED, FINAL_CONDITIONS};
use crate::typed::CertificateSigningRequest;

const MIN_EXPIRATION_S: i64 = 600;
const MAX_DOMAIN_BYTES: usize = 253;
/// A domain, a slash, and a namespace and name joined by a dot.
const MAX_SIGNER_BYTES: usize = 571;
/// Only `certificates.k8s.io/v1beta1` could name it.
const LEGACY_SIGNER: &str = "kubernetes.io/legacy-unknown";

const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

pub fn check(object: &Object) -> Vec<Cause> {
    let request = CertificateSigningRequest::of(object);
    let spec = request.spec();
    let mut causes = Vec::new();

    if let Some(why) = signer_problem(spec.signer_name()) {
        causes.push(Cause::invalid("spec.signerName", &json!(spec.signer_name()), why));
    }

    if spec.usages().is_empty() {
        causes.push(Cause::required("spec.usages", "name at least one, such as \"client auth\""));
    }
    for (at, usage) in items_with_paths("spec", "usages", spec.usages()) {
        if !USAGES.contains(&usage) {
            causes.push(Cause::not_supported(&at, usage, &USAGES));
        }
    }
    check_unique(items_with_paths("spec", "usages", spec.usages()), &mut causes);

    if let Some(seconds @ ..MIN_EXPIRATION_S) = spec.expiration_seconds() {
        let why = format!("must be at least {MIN_EXPIRATION_S} seconds");
        causes.push(Cause::invalid("spec.expirationSeconds", &json!(seconds), &why));
    }

    check_conditions(request, &mut causes);
    causes
}

fn signer_problem(name: &str) -> Option<&'static str> {
    let (domain, path) = name.split_once('/').unwrap_or((name, ""));
    let is_domain =
        domain.len() <= MAX_DOMAIN_BYTES && domain.contains('.') && domain.split('.').all(names::is_label);
    let is_path = path.split('.').all(|part| names::problem(NameForm::Subdomain, part).is_none());

    if name == LEGACY_SIGNER {
        Some("this signer is obsolete: use kubernetes.io/kube-apiserver-client or a signer of your own")
    } else if !is_domain || !is_path || name.len() > MAX_SIGNER_BYTES {
        Some("must be DOMAIN/NAME in lower case, such as example.com/signer")
    } else {
        None
    }
}

fn check_conditions(request: CertificateSigningRequest<'_>, causes: &mut Vec<Cause>) {
    let conditions = || items_with_paths("status", "conditions", request.status().conditions());

    for (at, condition) in conditions() {
        if condition.type_().is_empty() {
            causes.push(Cause::required(&format!("{at}.type"), ""));
        }

        let is_final = FINAL_CONDITIONS.contains(&condition.type_());
        let allowed: &[&str] = if is_final { &["True"] } else { &["False", "True", "Unknown"] };
        if condition.status().is_empty() {
            causes.push(Cause::required(&format!("{at}.status"), ""));
        } else if !allowed.contains(&condition.status()) {
            causes.push(Cause::not_supported(&format!("{at}.status"), condition.status(), allowed));
        }
    }

    check_unique(conditions().map(|(at, condition)| (format!("{at}.type"), condition.type_())), causes);

    if request.has_condition(APPROVED) && request.has_condition(DENIED) {
        let why = "a request cannot be both approved and denied";
        causes.push(Cause::invalid("status.conditions", &json!(DENIED), why));
    }
}

pub fn check_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = CertificateSigningRequest::of(old);
    let new = CertificateSigningRequest::of(new);
    let mut causes = Vec::new();

    for name in FINAL_CONDITIONS {
        if old.has_condition(name) && !new.has_condition(name) {
            let why = format!("the condition {name} cannot be removed: create another request");
            causes.push(Cause::forbidden("status.conditions", &why));
        }
    }

    if old.is_issued() && old.status().certificate() != new.status().certificate() {
        let why = "an issued certificate cannot be changed: create another request";
        causes.push(Cause::forbidden("status.certificate", why));
    }

    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signer_is_a_domain_and_a_name() {
        for valid in ["example.com/a", "example.com/team.a-b", "kubernetes.io/kube-apiserver-client"] {
            assert_eq!(signer_problem(valid), None, "{valid}");
        }

        for invalid in
            ["", "a/b", "example.com", "example.com/", "example.com/a/b", "example.com/*", LEGACY_SIGNER]
        {
            assert!(signer_problem(invalid).is_some(), "{invalid}");
        }
    }

    #[test]
    fn decision_and_certificate_are_final() {
        let issued = Object(json!({"status": {"certificate": "YQ==", "conditions": [{"type": APPROVED}]}}));
        let causes = check_update(&issued, &Object(json!({"status": {"conditions": [{"type": DENIED}]}})));

        let fields: Vec<&str> = causes.iter().map(|cause| cause.field.as_str()).collect();
        assert_eq!(fields, ["status.conditions", "status.certificate"]);
        assert_eq!(check_update(&issued, &issued), []);
    }
}
