//! Validates cert-manager's Certificates and issuers, as far as skein implements them.

pub mod accounts;
pub mod solvers;

use std::net::IpAddr;

use jiff::SignedDuration;
use serde_json::json;

use crate::errors::Cause;
use crate::kind::Kind;
use crate::names::{self, NameForm};
use crate::object::Object;
use crate::typed::{Certificate, CertificateSpec, ClusterIssuer, Issuer};

const DEFAULT_DURATION_S: i64 = 90 * 86_400;
const DURATIONS_S: std::ops::RangeInclusive<i64> = 3600..=100 * 366 * 86_400;
/// The shortest time between the issuance of a certificate and its renewal.
const MIN_AGE_S: i64 = 10;
const NEEDS_CERT_MANAGER: &str =
    "skein's built-in issuers do not support this: remove it, or install cert-manager";
const USAGES: [&str; 17] = [
    "signing",
    "digital signature",
    "content commitment",
    "key encipherment",
    "key agreement",
    "data encipherment",
    "cert sign",
    "crl sign",
    "encipher only",
    "decipher only",
    "any",
    "server auth",
    "client auth",
    "code signing",
    "email protection",
    "timestamping",
    "ocsp signing",
];

fn seconds(text: &str) -> Option<i64> {
    text.parse::<SignedDuration>().ok().map(|duration| duration.as_secs())
}

pub fn duration_s(spec: CertificateSpec<'_>) -> i64 {
    seconds(spec.duration()).unwrap_or(DEFAULT_DURATION_S)
}

/// How long before its expiry a certificate with this lifetime is renewed.
pub fn renew_before_s(spec: CertificateSpec<'_>, lifetime_s: i64) -> i64 {
    let percentage = Some(spec.renew_before_percentage()).filter(|percent| (1..100).contains(percent));
    seconds(spec.renew_before())
        .or(percentage.map(|percent| lifetime_s * percent / 100))
        .unwrap_or(lifetime_s / 3)
}

pub fn issuer_kind(name: &str) -> &'static Kind {
    if name == ClusterIssuer::KIND.kind { ClusterIssuer::KIND } else { Issuer::KIND }
}

pub fn check(certificate: &Object) -> Vec<Cause> {
    let spec = Certificate::of(certificate).spec();
    let mut causes = Vec::new();
    // Only a field that is present can fail.
    let mut require = |is_valid: bool, field: &str, why: &str| {
        let value = certificate.0["spec"].pointer(&format!("/{}", field.replace('.', "/")));
        if let Some(value) = value.filter(|_| !is_valid) {
            causes.push(Cause::invalid(&format!("spec.{field}"), value, why));
        }
    };

    require(is_name(spec.secret_name()), "secretName", "must be the name of a Secret");
    let issuer = spec.issuer_ref();
    require(is_name(issuer.name()), "issuerRef.name", "must be the name of an issuer");
    require(["", "Issuer", "ClusterIssuer"].contains(&issuer.kind()), "issuerRef.kind", NEEDS_CERT_MANAGER);
    require(["", Issuer::KIND.group].contains(&issuer.group()), "issuerRef.group", NEEDS_CERT_MANAGER);

    // These fields are invalid whenever they are present.
    for field in [
        "keystores",
        "additionalOutputFormats",
        "literalSubject",
        "otherNames",
        "nameConstraints",
        "signatureAlgorithm",
    ] {
        require(false, field, NEEDS_CERT_MANAGER);
    }

    require(spec.common_name().len() <= 64, "commonName", "must be at most 64 bytes");
    for (field, values) in spec.subject().json().as_object().into_iter().flatten() {
        require(
            values[1].is_null(),
            &format!("subject.{field}"),
            "more than one value requires cert-manager",
        );
    }

    for (field, mut values) in
        [("dnsNames", spec.dns_names()), ("uris", spec.uris()), ("emailAddresses", spec.email_addresses())]
    {
        let is_valid =
            values.all(|value| !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_graphic()));
        require(is_valid, field, "must be ASCII without spaces");
    }

    require(
        spec.ip_addresses().all(|value| value.parse::<IpAddr>().is_ok()),
        "ipAddresses",
        "must be IP addresses",
    );

    require(
        spec.usages().all(|value| USAGES.contains(&value)),
        "usages",
        &format!("must be among: {}", USAGES.join(", ")),
    );

    let is_valid = seconds(spec.duration()).is_some_and(|seconds| DURATIONS_S.contains(&seconds));
    require(is_valid, "duration", "must be from 1 hour to 100 years, written like 2160h");

    let max_renew_before_s = duration_s(spec).saturating_sub(MIN_AGE_S);
    let is_valid =
        seconds(spec.renew_before()).is_some_and(|seconds| (1..=max_renew_before_s).contains(&seconds));
    require(
        is_valid,
        "renewBefore",
        "must be at least 10 seconds shorter than the duration, written like 360h",
    );

    let is_valid = (1..100).contains(&spec.renew_before_percentage()) && spec.renew_before().is_empty();
    require(is_valid, "renewBeforePercentage", "must be from 1 to 99, and excludes renewBefore");

    let key = spec.private_key();
    require(
        ["RSA", "ECDSA", "Ed25519"].contains(&key.algorithm()),
        "privateKey.algorithm",
        "must be ECDSA, Ed25519 or RSA",
    );

    require(
        key.algorithm() != "ECDSA" || [0, 256, 384].contains(&key.size()),
        "privateKey.size",
        "must be 256 or 384",
    );

    require(
        ["Always", "Never"].contains(&key.rotation_policy()),
        "privateKey.rotationPolicy",
        "must be Always or Never",
    );

    let names = [spec.dns_names(), spec.ip_addresses(), spec.uris(), spec.email_addresses()];
    if spec.common_name().is_empty() && names.iter().all(|list| list.is_empty()) {
        causes.push(Cause::required("spec.dnsNames", "or commonName, ipAddresses, uris or emailAddresses"));
    }

    causes
        .extend(crate::validate::check_labels("spec.secretTemplate.labels", spec.secret_template().labels()));

    causes
}

fn is_name(name: &str) -> bool {
    names::problem(NameForm::Subdomain, name).is_none()
}

pub fn warnings(certificate: &Object) -> Vec<String> {
    let key = Certificate::of(certificate).spec().private_key();
    let is_rsa = key.algorithm() == "RSA" || key.algorithm().is_empty() && key.size() > 0;
    Vec::from_iter(is_rsa.then(|| {
        "spec.privateKey: skein generates an ECDSA P-256 key instead of an RSA key; for RSA, install cert-manager".into()
    }))
}

/// The names that an ACME order for a Certificate has, in lowercase.
pub fn host_names(spec: CertificateSpec<'_>) -> Vec<String> {
    let common_name = Some(spec.common_name()).filter(|name| !name.is_empty());
    spec.dns_names().chain(common_name).map(str::to_ascii_lowercase).collect()
}

/// Fails with the reason if a valid Certificate asks for more than an ACME order can have.
pub fn check_for_acme(spec: CertificateSpec<'_>) -> Result<(), String> {
    let other_names = [spec.ip_addresses(), spec.uris(), spec.email_addresses()];
    if spec.is_ca() || other_names.iter().any(|list| !list.is_empty()) {
        return Err(
            "an ACME issuer supports only host names: remove isCA, ipAddresses, uris and emailAddresses"
                .into(),
        );
    }

    for name in host_names(spec) {
        if !is_name(name.strip_prefix("*.").unwrap_or(&name)) || name.parse::<IpAddr>().is_ok() {
            return Err(format!("{name:?} is not a host name, as an ACME issuer requires"));
        }
    }

    Ok(())
}

/// Whether an event tells that an ACME order for a Secret fails, or that none is needed any more. An object can have
/// several Secrets, and only the message names one.
pub fn is_order_result(reason: &str, message: &str, secret: &str) -> bool {
    match reason {
        "OrderFailed" | "SelfCheckFailed" => message.contains(&format!("for Secret {secret:?}:")),
        "Issued" | "UpToDate" => message.starts_with(&format!("Secret {secret} ")),
        _ => false,
    }
}

/// The warnings for a Certificate whose issuer uses ACME.
pub fn acme_warnings(spec: CertificateSpec<'_>) -> Vec<String> {
    let mut warnings = Vec::from_iter(check_for_acme(spec).err());
    for (field, is_set) in [
        ("duration", !spec.duration().is_empty()),
        ("subject", spec.subject().exists()),
        ("usages", !spec.usages().is_empty()),
    ] {
        if is_set {
            warnings.push(format!("spec.{field} has no effect: the ACME server decides it"));
        }
    }

    warnings
}

pub fn check_issuer(issuer: &Object) -> Vec<Cause> {
    let spec = Issuer::of(issuer).spec();
    let types: Vec<&str> =
        spec.json().as_object().into_iter().flatten().map(|(key, _)| key.as_str()).collect();
    match types[..] {
        ["acme"] => {
            let mut causes = solvers::check(issuer);
            causes.extend(accounts::check(spec.acme()));
            causes.extend(crate::validate::ingress::check_issuer(issuer));
            causes
        }
        ["ca"] if !is_name(spec.ca().secret_name()) => {
            vec![Cause::invalid(
                "spec.ca.secretName",
                &json!(spec.ca().secret_name()),
                "must be the name of a Secret",
            )]
        }
        ["ca" | "selfSigned"] => Vec::new(),
        [other @ ("vault" | "venafi")] => {
            vec![Cause::forbidden(&format!("spec.{other}"), NEEDS_CERT_MANAGER)]
        }
        _ => vec![Cause::required("spec", "exactly one of acme, ca and selfSigned")],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_certificates_are_rejected_by_field() {
        let fields = |field: &str, value| {
            let mut certificate =
                Object(json!({"spec": {"secretName": "s", "issuerRef": {"name": "i"}, "dnsNames": ["a"]}}));
            certificate.0["spec"][field] = value;
            check(&certificate).into_iter().map(|cause| cause.field).collect::<String>()
        };
        assert_eq!(fields("duration", json!("8760h0m0s")), "");

        for (field, value) in [
            ("duration", json!("90d")),
            ("duration", json!("-5h")),
            ("renewBefore", json!("2160h")),
            ("renewBeforePercentage", json!(100)),
            ("dnsNames", json!([])),
            ("dnsNames", json!(["bücher.test"])),
            ("ipAddresses", json!(["a"])),
            ("usages", json!(["server"])),
            ("secretName", json!("../a")),
            ("keystores", json!({"jks": {}})),
            ("subject", json!({"organizations": ["a", "b"]})),
            ("privateKey", json!({"algorithm": "ECDSA", "size": 521})),
        ] {
            assert!(fields(field, value).starts_with(&format!("spec.{field}")), "{field}");
        }
    }

    #[test]
    fn an_issuer_has_exactly_one_supported_type() {
        let causes = |spec| check_issuer(&Object(json!({"spec": spec})));
        assert_eq!(causes(json!({"selfSigned": {}})), []);
        assert!(causes(json!({"vault": {}}))[0].message.contains("install cert-manager"));
        assert!(causes(json!({"selfSigned": {}, "ca": {}}))[0].message.contains("exactly one"));
        assert!(causes(json!({}))[0].message.contains("exactly one"));
    }
}
