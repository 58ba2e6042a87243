//! Tests the selection and validation of solvers.

use serde_json::Value;

use super::*;
use crate::typed::Read;

fn issuer(account: &str, solvers: Value) -> Object {
    Object(json!({"spec": {"acme": {"privateKeySecretRef": {"name": account}, "solvers": solvers}}}))
}

/// A solver that is recognized by its name server.
fn dns(server: &str, selector: Value) -> Value {
    json!({"dns01": {"rfc2136": {"nameserver": server}}, "selector": selector})
}

fn selected(issuer: &Object, name: &str, labels: Value) -> String {
    match select(Issuer::of(issuer).spec().acme(), name, Map::read(&labels)) {
        Ok(Challenge::Http) => "http".into(),
        Ok(Challenge::Dns(solver)) => solver.rfc2136().nameserver().into(),
        Err(error) => error,
    }
}

#[test]
fn most_specific_selector_wins() {
    let issuer = issuer(
        "account",
        json!([
            {"http01": {}},
            dns("default", json!({})),
            dns("labeled", json!({"matchLabels": {"dns": "yes"}})),
            dns("zone", json!({"dnsZones": ["A.test."]})),
            dns("same-zone", json!({"dnsZones": ["a.test"]})),
            dns("subzone", json!({"dnsZones": ["sub.a.test"]})),
            dns("name", json!({"dnsNames": ["www.sub.a.test"]})),
        ]),
    );

    for (name, labels, expected) in [
        ("b.test", json!({}), "http"),
        ("nota.test", json!({}), "http"),
        ("*.b.test", json!({}), "default"),
        ("b.test", json!({"dns": "yes"}), "labeled"),
        ("a.test", json!({"dns": "yes"}), "zone"),
        ("*.a.test", json!({}), "zone"),
        ("x.sub.a.test", json!({}), "subzone"),
        ("www.sub.a.test", json!({}), "name"),
    ] {
        assert_eq!(selected(&issuer, name, labels), expected, "{name}");
    }
}

#[test]
fn name_without_a_solver_is_refused() {
    let issuer = issuer("account", json!([dns("zone", json!({"dnsZones": ["a.test"]}))]));
    assert!(selected(&issuer, "b.test", json!({})).contains("no solver"));
    assert!(selected(&issuer, "*.b.test", json!({})).contains("requires the DNS-01 challenge"));
}

#[test]
fn issuers_of_earlier_releases_still_use_http_for_every_name() {
    let both = json!({"http01": {}, "dns01": {"route53": {}}, "selector": {"dnsZones": ["a.test"]}});
    let stored = issuer("account", json!([both]));

    assert_eq!(check(&stored), []);
    assert_eq!(warnings(&stored).len(), 2);
    for name in ["a.test", "b.test"] {
        assert_eq!(selected(&stored, name, json!({})), "http");
    }
    assert!(selected(&stored, "*.a.test", json!({})).contains("requires the DNS-01 challenge"));
    assert_eq!(selected(&issuer("account", Value::Null), "a.test", json!({})), "http");
}

#[test]
fn dns_proof_considers_any_labels_and_shared_accounts() {
    let by_label = dns("labeled", json!({"dnsZones": ["a.test"], "matchLabels": {"dns": "yes"}}));
    let issuers = [
        issuer("shared", json!([{"http01": {}}, dns("default", json!({})), by_label])),
        issuer("shared", json!([{"http01": {}}])),
        issuer("separate", json!([{"http01": {}}])),
    ];

    for (name, expected) in [
        ("b.test", [false, false, false]),
        ("*.b.test", [true, true, false]),
        ("WWW.A.test", [true, true, false]),
    ] {
        assert_eq!(issuers.each_ref().map(|issuer| can_prove_by_dns(issuer, issuers.iter(), name)), expected);
    }
}

#[test]
fn invalid_dns_solvers_are_rejected_by_field() {
    let secret = json!({"name": "dns", "key": "key"});
    let signed = |algorithm: &str| {
        json!({"rfc2136": {
            "nameserver": "ns.test:5353", "tsigKeyName": "k", "tsigAlgorithm": algorithm, "tsigSecretSecretRef": secret,
        }})
    };

    for (solver, field) in [
        (signed("hmacsha512"), None),
        (json!({"rfc2136": {"nameserver": "[2001:db8::1]"}, "cnameStrategy": "Follow"}), None),
        (json!({"cloudflare": {"apiTokenSecretRef": secret}}), None),
        (json!({"acmeDNS": {"host": "https://auth.test", "accountSecretRef": secret}}), None),
        (json!({}), Some("")),
        (json!({"route53": {}}), Some(".route53")),
        (signed(""), Some(".rfc2136.tsigAlgorithm")),
        (json!({"rfc2136": {"nameserver": "ns.test:dns"}}), Some(".rfc2136.nameserver")),
        (json!({"rfc2136": {"nameserver": "ns.test", "protocol": "TLS"}}), Some(".rfc2136.protocol")),
        (json!({"rfc2136": {"nameserver": "ns.test"}, "cnameStrategy": "follow"}), Some(".cnameStrategy")),
        (json!({"cloudflare": {"apiKeySecretRef": secret}}), Some(".cloudflare.email")),
        (
            json!({"cloudflare": {"apiTokenSecretRef": {"name": "../kube-system/dns", "key": "key"}}}),
            Some(".cloudflare.apiTokenSecretRef"),
        ),
        (
            json!({"acmeDNS": {"host": "https://auth.test/?", "accountSecretRef": secret}}),
            Some(".acmeDNS.host"),
        ),
    ] {
        let causes = check(&issuer("account", json!([{"dns01": solver}])));
        let fields: Vec<String> = causes.into_iter().map(|cause| cause.field).collect();
        let expected = field.map(|field| format!("spec.acme.solvers[0].dns01{field}"));
        assert_eq!(fields, Vec::from_iter(expected), "{solver}");
    }
}

#[test]
fn resolvers_are_addresses_with_optional_ports() {
    let parse = |text: &str| resolvers(&Object(json!({"metadata": {"annotations": {RESOLVERS: text}}})));
    let addresses = parse("192.0.2.1, [2001:db8::1]:5353").unwrap();

    assert_eq!(format!("{addresses:?}"), "[192.0.2.1:53, [2001:db8::1]:5353]");
    assert!(parse("dns.test").is_err() && parse("").is_err());
}
