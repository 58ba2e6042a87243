//! Tests which request gets a Secret.

use super::*;
use crate::ingress::acme::requests::{of_certificate, of_ingress};

fn issuers() -> Issuers {
    let acme = |account: &str, solver: Value| json!({"acme": {"privateKeySecretRef": {"name": account}, "solvers": [solver]}});
    let specs = [
        ("http", acme("a", json!({"http01": {}}))),
        ("other-http", acme("b", json!({"http01": {}}))),
        ("dns", acme("c", json!({"dns01": {"rfc2136": {"nameserver": "ns.test"}}}))),
        ("self", json!({"selfSigned": {}})),
    ];

    let objects = specs.into_iter().map(|(name, spec)| {
        let issuer = Object(json!({"metadata": {"name": name, "uid": name}, "spec": spec}));
        ((String::new(), name.into()), Arc::new(issuer))
    });
    Issuers {
        objects: objects.collect(),
        taken_over: Vec::new(),
        serves_acme_certificates: true,
        checks_acme_issuers: true,
    }
}

/// Also the issuer `ca`, which signs with the requests' Secret.
fn issuers_with_ca() -> Issuers {
    let issuer =
        Object(json!({"metadata": {"name": "ca", "uid": "ca"}, "spec": {"ca": {"secretName": "tls"}}}));

    let mut issuers = issuers();
    issuers.objects.insert((String::new(), "ca".into()), Arc::new(issuer));
    issuers
}

/// All requests of these tests are for the Secret `kube-system/tls`.
fn ingress(name: &str, issuer: &str, host: &str) -> Request {
    let annotations = json!({"cert-manager.io/cluster-issuer": issuer});
    let mut requests = of_ingress(&Object(json!({
        "metadata": {"namespace": "kube-system", "name": name, "uid": name, "annotations": annotations},
        "spec": {"tls": [{"hosts": [host], "secretName": "tls"}]},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}},
    })));
    requests.remove(0)
}

fn certificate(name: &str, issuer: &str, host: &str) -> Request {
    of_certificate(&Object(json!({
        "metadata": {"namespace": "kube-system", "name": name, "uid": name},
        "spec": {"secretName": "tls", "dnsNames": [host], "issuerRef": {"kind": "ClusterIssuer", "name": issuer}},
    })))
}

fn key(owner: &str) -> TaskKey {
    (owner.into(), "tls".into())
}

fn ordered_names(tasks: &Tasks, owner: &str) -> Vec<String> {
    assert_eq!(tasks.acme.len(), 1);
    tasks.acme[&key(owner)].names.iter().cloned().collect()
}

fn refusal(tasks: &Tasks, owner: &str) -> String {
    tasks.signing[&key(owner)].authority.clone().err().unwrap()
}

#[test]
fn ingresses_that_share_a_secret_pool_their_hosts() {
    let requests = vec![
        ingress("a", "http", "a.test"),
        ingress("b", "other-http", "b.test"),
        ingress("c", "absent", "c.test"),
    ];
    assert_eq!(ordered_names(&assign(requests, &issuers()), "a"), ["a.test", "b.test", "c.test"]);
}

#[test]
fn shared_secret_gives_no_access_to_a_dns_solver() {
    let requests = vec![
        ingress("approved", "dns", "a.test"),
        ingress("same", "dns", "*.a.test"),
        ingress("other", "http", "bank.test"),
        ingress("missing", "absent", "bank.test"),
    ];
    let tasks = assign(requests, &issuers());

    assert_eq!(ordered_names(&tasks, "approved"), ["*.a.test", "a.test"]);
    for owner in ["other", "missing"] {
        assert!(refusal(&tasks, owner).contains("another issuer"));
    }
}

#[test]
fn acme_certificate_takes_no_secret_from_a_working_ingress() {
    let tasks =
        assign(vec![certificate("old", "http", "*.a.test"), ingress("web", "http", "a.test")], &issuers());
    assert_eq!(ordered_names(&tasks, "web"), ["a.test"]);
    assert!(refusal(&tasks, "old").contains("belongs to Ingress web"));

    let tasks =
        assign(vec![certificate("new", "dns", "*.A.test"), ingress("web", "absent", "a.test")], &issuers());
    assert_eq!(ordered_names(&tasks, "new"), ["*.a.test"]);
}

#[test]
fn acme_certificate_waits_for_the_upgrade() {
    let mixed_versions = Issuers { serves_acme_certificates: false, ..issuers() };
    let tasks = assign(vec![certificate("early", "http", "a.test")], &mixed_versions);
    assert!(tasks.acme.is_empty() && refusal(&tasks, "early").contains("upgraded"));
}

#[test]
fn acme_issuers_get_a_status_after_the_upgrade() {
    let checked = |issuers| Vec::from_iter(assign(Vec::new(), &issuers).acme_issuers.into_keys());

    assert_eq!(checked(issuers()), ["dns", "http", "other-http"]);
    assert_eq!(checked(Issuers { checks_acme_issuers: false, ..issuers() }), [""; 0]);
}

#[test]
fn acme_certificate_has_only_host_names() {
    for host in ["a.test:8080/admin?", "192.0.2.1", "a.*.test"] {
        let tasks = assign(vec![certificate("odd", "http", host)], &issuers());
        assert!(tasks.acme.is_empty() && refusal(&tasks, "odd").contains("not a host name"), "{host}");
    }
}

#[test]
fn signed_requests_precede_acme_and_keep_their_spec() {
    let requests = vec![
        ingress("acme", "http", "c.test"),
        ingress("b", "self", "b.test"),
        ingress("a", "self", "a.test"),
    ];
    let tasks = assign(requests, &issuers());

    let spec = json!({
        "secretName": "tls", "issuerRef": {"kind": "ClusterIssuer", "name": "self"},
        "usages": ["signing", "server auth"], "dnsNames": ["b.test", "a.test"],
    });
    assert!(tasks.acme.is_empty());
    assert_eq!(tasks.signing[&key("b")].spec, Some(spec));
}

#[test]
fn certificate_cannot_be_its_own_ca() {
    let tasks = assign(vec![certificate("root", "ca", "a.test")], &issuers_with_ca());
    assert!(refusal(&tasks, "root").contains("circular"));
}

#[test]
fn only_a_certificate_of_a_ca_gets_the_secret_of_an_issuer() {
    for request in [
        certificate("leaf", "self", "a.test"),
        certificate("leaf", "http", "a.test"),
        ingress("leaf", "self", "a.test"),
        ingress("leaf", "http", "a.test"),
    ] {
        let tasks = assign(vec![request], &issuers_with_ca());
        assert!(tasks.acme.is_empty() && refusal(&tasks, "leaf").contains("the CA of the issuer ca"));
    }

    let mut root = certificate("root", "self", "a.test");
    root.certificate.as_mut().unwrap().spec["isCA"] = json!(true);
    assert!(assign(vec![root], &issuers_with_ca()).signing[&key("root")].authority.is_ok());
}

#[test]
fn cert_manager_takes_over_ingresses_silently() {
    let taken_over = Issuers { taken_over: vec![ClusterIssuer::KIND], objects: BTreeMap::new(), ..issuers() };
    let tasks = assign(vec![ingress("web", "http", "a.test")], &taken_over);
    assert!(tasks.acme.is_empty() && tasks.signing.is_empty());
}

#[test]
fn names_that_a_wildcard_covers_are_not_ordered() {
    let hosts = ["app.a.test", "*.a.test", "a.test", "x.app.a.test"];
    let tasks = assign(hosts.map(|host| ingress(host, "dns", host)).into(), &issuers());
    assert_eq!(ordered_names(&tasks, hosts[0]), hosts[1..]);

    let solvers = tasks.acme[&key(hosts[0])].issuer.clone().unwrap().dns_solvers.unwrap();
    assert_eq!(Vec::from_iter(solvers.into_keys()), hosts[1..]);
}

#[test]
fn borrowed_hosts_get_no_certificate() {
    let annotations = json!({"cert-manager.io/cluster-issuer": "http", "skein.dev/borrowed-hosts": "a.test"});
    let tls = json!([{"hosts": ["a.test"], "secretName": "one"}, {"hosts": ["a.test", "b.test"], "secretName": "two"}]);
    let requests =
        of_ingress(&Object(json!({"metadata": {"annotations": annotations}, "spec": {"tls": tls}})));

    assert_eq!(Vec::from_iter(requests.into_iter().map(|request| request.names)), [["b.test"]]);
}
