//! Tests issuance and the decision to reissue.

use super::*;

const NOW: i64 = 1_800_000_000;

fn issue_secret(spec: &Value, authority: Option<&Credential>, old: Option<&Object>, now: i64) -> Object {
    let spec = CertificateSpec::new(spec);
    let data = issue(spec, authority, old, now).unwrap();
    Object(json!({"metadata": {"annotations": {SPEC_DIGEST_ANNOTATION: spec_digest(spec)}}, "data": data}))
}

fn authority(secret: &Object) -> Credential {
    Credential::authority(secret, NOW).unwrap().0
}

#[test]
fn certificate_is_kept_until_spec_or_ca_changes() {
    let root_spec = json!({"isCA": true, "commonName": "root", "privateKey": {"algorithm": "Ed25519"}});
    let root = issue_secret(&root_spec, None, None, NOW);
    let intermediate =
        issue_secret(&json!({"isCA": true, "commonName": "middle"}), Some(&authority(&root)), None, NOW);
    let spec = json!({"dnsNames": ["*.a.test"], "ipAddresses": ["2001:DB8::1"], "duration": "3h"});
    let leaf = issue_secret(&spec, Some(&authority(&intermediate)), None, NOW);
    assert_eq!(Credential::from_secret(&leaf).unwrap().chain.len(), 2, "the root is not sent");
    assert_eq!(leaf.0["data"]["ca.crt"], root.0["data"]["tls.crt"]);

    let check = |spec: &Value, ca: Option<&Object>| {
        current_validity(CertificateSpec::new(spec), ca.map(authority).as_ref(), &leaf)
    };
    assert_eq!(check(&spec, Some(&intermediate)).unwrap().renews_at, NOW + 7200);

    let check_with_field = |field: &str, value: Value| {
        let mut spec = spec.clone();
        spec[field] = value;
        check(&spec, Some(&intermediate))
    };
    assert_eq!(check_with_field("renewBefore", json!("2h")).unwrap().renews_at, NOW + 3600);
    assert_eq!(check_with_field("usages", json!(["client auth"])), None);
    assert_eq!(check_with_field("dnsNames", json!(["b.test"])), None);

    let same_name =
        issue_secret(&json!({"isCA": true, "commonName": "middle"}), Some(&authority(&root)), None, NOW);
    for other in [None, Some(&root), Some(&same_name)] {
        assert_eq!(check(&spec, other), None);
    }

    assert!(Credential::authority(&leaf, NOW).is_err() && Credential::authority(&root, 2 * NOW).is_err());
}

#[test]
fn only_a_ca_keeps_its_key_by_default() {
    for (spec, is_kept) in [
        (json!({"commonName": "a", "isCA": true}), true),
        (json!({"commonName": "a", "isCA": true, "privateKey": {"rotationPolicy": "Always"}}), false),
        (json!({"commonName": "a"}), false),
        (json!({"commonName": "a", "privateKey": {"rotationPolicy": "Never"}}), true),
    ] {
        let old = issue_secret(&spec, None, None, NOW);
        let new = issue_secret(&spec, None, Some(&old), NOW + 60);
        assert_eq!(old.0["data"]["tls.key"] == new.0["data"]["tls.key"], is_kept, "{spec}");
    }
}

#[test]
fn key_of_a_ca_that_cannot_be_kept_is_replaced_only_on_request() {
    let ca_with_key = |key: Value| json!({"commonName": "a", "isCA": true, "privateKey": key});
    let reissue = |key: Value, old: &Object| {
        let spec = ca_with_key(key);
        issue(CertificateSpec::new(&spec), None, Some(old), NOW + 60).map_err(|error| error.to_string())
    };

    let old = issue_secret(&ca_with_key(json!({"algorithm": "Ed25519"})), None, None, NOW);
    let only_key = Object(json!({"data": {"tls.key": old.0["data"]["tls.key"]}}));
    let placeholder = Object(json!({"data": {"tls.crt": "", "tls.key": ""}}));

    for policy in ["", "Never"] {
        let error = reissue(json!({"algorithm": "ECDSA", "rotationPolicy": policy}), &old).unwrap_err();
        assert!(error.contains("does not match privateKey.algorithm"), "{error}");

        let error = reissue(json!({"rotationPolicy": policy}), &only_key).unwrap_err();
        assert!(error.contains("Correct the Secret"), "{error}");

        assert!(reissue(json!({"rotationPolicy": policy}), &placeholder).is_ok());
    }

    let replaced = reissue(json!({"algorithm": "ECDSA", "rotationPolicy": "Always"}), &old).unwrap();
    assert_ne!(replaced["tls.key"], old.0["data"]["tls.key"]);
}

#[test]
fn imported_ca_is_renewed_with_its_key_whatever_the_algorithm() {
    let original = json!({"commonName": "a", "isCA": true, "privateKey": {"algorithm": "Ed25519"}});
    let imported = Object(json!({"data": issue_secret(&original, None, None, NOW).0["data"]}));

    let spec = json!({"commonName": "a", "isCA": true, "privateKey": {"algorithm": "ECDSA"}});
    let first = issue_secret(&spec, None, Some(&imported), NOW + 60);
    let second = issue_secret(&spec, None, Some(&first), NOW + 120);

    assert_eq!(second.0["data"]["tls.key"], imported.0["data"]["tls.key"]);
}

#[test]
fn renewed_ca_keeps_its_subject_key_identifier_and_constraints() {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "root");
    params
        .distinguished_name
        .push(DnType::CountryName, rcgen::DnValue::PrintableString("DE".try_into().unwrap()));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(vec![7; 20]);
    params.name_constraints = Some(rcgen::NameConstraints {
        permitted_subtrees: vec![rcgen::GeneralSubtree::DnsName("a.test".into())],
        excluded_subtrees: Vec::new(),
    });

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let original = params.self_signed(&key).unwrap();
    let data =
        json!({"tls.crt": STANDARD.encode(original.pem()), "tls.key": STANDARD.encode(key.serialize_pem())});
    let original = parse(original.der()).unwrap();

    let spec = json!({"commonName": "root", "isCA": true});
    let first = issue_secret(&spec, None, Some(&Object(json!({"data": data}))), NOW);
    let second = issue_secret(&spec, None, Some(&first), NOW + 60);
    let credential = authority(&second);
    let renewed = parse(&credential.chain[0]).unwrap();

    assert_eq!(renewed.subject().as_raw(), original.subject().as_raw());
    for extension in original.iter_extensions() {
        let copy = renewed.get_extension_unique(&extension.oid).unwrap().unwrap();
        assert_eq!((copy.critical, copy.value), (extension.critical, extension.value), "{}", extension.oid);
    }

    let renamed = issue_secret(&json!({"commonName": "other", "isCA": true}), None, Some(&second), NOW + 120);
    assert_eq!(parse(&authority(&renamed).chain[0]).unwrap().subject().to_string(), "CN=other");
}

#[test]
fn ed25519_key_is_in_version_1_of_pkcs8() {
    let spec = json!({"privateKey": {"algorithm": "Ed25519"}});
    let key = generate_key(CertificateSpec::new(&spec)).unwrap();

    // Version 2 has the number 1, and appends the public key.
    assert_eq!((key.serialized_der()[4], key.serialized_der().len()), (0, 48));
}

#[test]
fn signing_request_keeps_a_key_only_on_request_and_with_the_right_algorithm() {
    let old = issue_secret(&json!({"commonName": "a"}), None, None, NOW);

    for (key, is_kept) in [
        (json!({}), false),
        (json!({"rotationPolicy": "Never"}), true),
        (json!({"rotationPolicy": "Never", "algorithm": "ECDSA", "size": 384}), false),
    ] {
        let spec = json!({"privateKey": key});
        let request =
            SigningRequest::new(&["*.a.test".into()].into(), CertificateSpec::new(&spec), Some(&old));
        assert_eq!(
            request.unwrap().secret_data("")["tls.key"] == old.0["data"]["tls.key"],
            is_kept,
            "{spec}"
        );
    }
}

/// Another digest or default algorithm would make an upgrade replace stored keys.
#[test]
fn digest_and_default_key_are_those_of_earlier_releases() {
    let issuer = json!({"name": "bootstrap", "kind": "ClusterIssuer"});
    let spec = json!({"secretName": "root", "isCA": true, "commonName": "Home", "issuerRef": issuer});
    assert_eq!(spec_digest(CertificateSpec::new(&spec)), "LHjeMA1BGVRr");

    for key in [json!({}), json!({"algorithm": "ECDSA"})] {
        let spec = json!({"privateKey": key});
        assert_eq!(key_algorithm(CertificateSpec::new(&spec)), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}
