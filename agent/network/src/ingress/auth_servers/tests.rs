//! Tests which authentication servers the namespace `shop` may use. The Service `login` is in `default`.

use agent_cluster::testing::Bed;
use raft_store::Op;
use serde_json::{Value, json};

use super::*;

fn cluster() -> Bed {
    let mut bed = Bed::upgraded();
    for name in ["default", "shop"] {
        bed.create("Namespace", json!({"metadata": {"name": name, "labels": {"name": name}}}));
    }

    let container = json!({"name": "c", "ports": [{"name": "http", "containerPort": 4180}]});
    bed.create(
        "Pod",
        json!({"metadata": {"name": "p", "labels": {"app": "login"}}, "spec": {"containers": [container]}}),
    );
    bed.create("Service", json!({"metadata": {"name": "login"}, "spec": {"ports": [{"port": 80}]}}));
    bed.create(
        "EndpointSlice",
        json!({
            "metadata": {"name": "s", "labels": {"kubernetes.io/service-name": "login"}},
            "addressType": "IPv4", "ports": [{"name": "", "port": 4180}],
            "endpoints": [{"addresses": ["10.42.1.5"], "targetRef": {"kind": "Pod", "name": "p"}}],
        }),
    );

    bed
}

fn add_policy(bed: &mut Bed, namespace: &str, spec: Value) {
    let policy = json!({"metadata": {"name": "policy", "namespace": namespace}, "spec": spec});
    let key = keys::object(NetworkPolicy::KIND, namespace, "policy");
    bed.write(vec![Op::Put { key: key.into(), value: policy.to_string().into_bytes().into() }]);
}

fn resolve(
    bed: &Bed,
    client_namespace: &str,
    location: AuthLocation,
    port: u16,
) -> Result<Endpoints, String> {
    let view = bed.view();
    let mut backends = Backends::default();
    backends.follow(&view, BTreeSet::new());

    let server = AuthServer { client_namespace: client_namespace.into(), location, port, has_tls: false };
    endpoints(&server, &backends, &view, &mut BTreeSet::new())
}

fn reaches_login(bed: &Bed, client_namespace: &str) -> bool {
    let location = AuthLocation::Service { namespace: "default".into(), name: "login".into() };
    resolve(bed, client_namespace, location, 80).is_ok_and(|endpoints| endpoints.ready.len() == 1)
}

fn reaches_address(bed: &Bed, address: &str, port: u16) -> bool {
    let by_name = resolve(bed, "shop", AuthLocation::External("sso.example".into()), port);
    let is_in_reach =
        by_name.is_ok_and(|endpoints| endpoints.reach.unwrap().contains(address.parse().unwrap()));

    assert_eq!(resolve(bed, "shop", AuthLocation::External(address.into()), port).is_ok(), is_in_reach);
    is_in_reach
}

#[test]
fn service_in_another_network_is_out_of_reach() {
    let mut bed = cluster();
    assert!(reaches_login(&bed, "shop"));

    let spec = json!({"cidr": "10.50.0.0/16", "vni": 7, "blockSize": 24});
    bed.create("Network", json!({"metadata": {"name": "own"}, "spec": spec}));
    bed.change("Namespace", "shop", |namespace| namespace.set_annotation(network::NETWORK, "own"));
    assert!(!reaches_login(&bed, "shop"));

    bed.change("Namespace", "shop", |namespace| namespace.set_annotation(ALL_NETWORKS, "true"));
    assert!(reaches_login(&bed, "shop"));
}

#[test]
fn servers_policy_must_admit_the_namespace_and_not_just_the_proxy() {
    let from = |namespace: &str| json!([{"namespaceSelector": {"matchLabels": {"name": namespace}}, "podSelector": {"matchLabels": {"any": "label"}}}]);

    for (app, rules, expected) in [
        ("login", json!([]), false),
        ("other", json!([]), true),
        ("login", json!([{"from": from("kube-system")}]), false),
        ("login", json!([{"from": [{"podSelector": {}}]}]), false),
        ("login", json!([{"from": from("shop")}]), true),
        ("login", json!([{"from": from("shop"), "ports": [{"port": 9090}]}]), false),
        ("login", json!([{"ports": [{"port": "http"}]}]), true),
        ("login", json!([{"from": [{"ipBlock": {"cidr": "10.42.1.1/32"}}]}]), false),
    ] {
        let mut bed = cluster();
        add_policy(
            &mut bed,
            "default",
            json!({"podSelector": {"matchLabels": {"app": app}}, "ingress": rules}),
        );

        assert_eq!(reaches_login(&bed, "shop"), expected, "{app} {rules}");
        assert!(reaches_login(&bed, "default"), "it could be the Ingress's own backend");
    }
}

#[test]
fn egress_policy_for_all_pods_applies() {
    let to_login = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "login"}}}]);
    let to_outside = json!([{"ipBlock": {"cidr": "192.0.2.0/24"}}]);

    for (selector, rules, service, external) in [
        (json!({}), json!([]), false, false),
        (json!({"matchLabels": {"app": "one"}}), json!([]), true, true),
        (json!({}), json!([{"to": to_login, "ports": [{"port": "http"}]}]), true, false),
        (json!({}), json!([{"to": to_outside, "ports": [{"port": 443}]}]), false, true),
        (json!({}), json!([{"to": to_outside, "ports": [{"port": 53}]}]), false, false),
    ] {
        let mut bed = cluster();
        add_policy(
            &mut bed,
            "shop",
            json!({"podSelector": selector, "policyTypes": ["Egress"], "egress": rules}),
        );

        assert_eq!(reaches_login(&bed, "shop"), service, "{rules}");
        assert_eq!(reaches_address(&bed, "192.0.2.7", 443), external, "{rules}");
    }
}

#[test]
fn external_name_cannot_lead_into_the_cluster() {
    let mut bed = cluster();
    bed.create("AddressPool", json!({"metadata": {"name": "pool"}, "spec": {"addresses": ["192.0.2.0/28"]}}));

    let service = json!({
        "metadata": {"annotations": {balancer::HOLDER_ANNOTATION: "host1"}},
        "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.3"}]}},
    });
    bed.write(vec![Op::Put {
        key: proxy_service_key().into(),
        value: service.to_string().into_bytes().into(),
    }]);

    for (address, port, expected) in [
        ("198.51.100.1", 9000, true),
        ("10.42.1.5", 80, false),
        ("10.43.0.1", 443, false),
        ("192.0.2.2", 443, false),
        ("192.0.2.4", 443, false),
        ("192.0.2.3", 443, true),
        ("192.0.2.3", 8443, false),
    ] {
        assert_eq!(reaches_address(&bed, address, port), expected, "{address}:{port}");
    }
}
