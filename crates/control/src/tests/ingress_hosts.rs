//! Tests which Ingresses a change of IngressClasses withholds.

use api::Object;
use api::ingress::CONTROLLER;
use raft_store::{Key, Op, Transaction, Value};
use serde_json::json;

use super::fixture::Fixture;
use crate::ingress_hosts::{GatewayObjects, Hosts, LOCK, WITHHELD, hosts, withhold};

const FOREIGN: &str = "example.com/other";

fn ingress(namespace: &str, class: &str, host: &str, created_second: u8) -> Object {
    let created = format!("2026-01-01T00:00:{created_second:02}Z");
    Object(json!({
        "metadata": {"name": "web", "namespace": namespace, "generation": 1, "creationTimestamp": created},
        "spec": {"ingressClassName": class, "rules": [{"host": host}]},
    }))
}

fn class(name: &str, controller: &str, is_default: bool) -> Object {
    let annotations = json!({"ingressclass.kubernetes.io/is-default-class": is_default.to_string()});
    Object(
        json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"controller": controller}}),
    )
}

/// The namespaces of the withheld Ingresses.
fn withheld(ingresses: &[&Object], before: &[&Object], after: &[&Object]) -> String {
    let marked =
        withhold(ingresses, before, after, &GatewayObjects::default(), |_, service| service == "external");
    marked.iter().map(Object::namespace).collect::<Vec<_>>().join(" ")
}

#[test]
fn class_change_never_gives_away_a_served_host() {
    let owner = ingress("owner", "skein", "shop.test", 2);
    let our_class = class("nginx", CONTROLLER, false);
    let foreign_class = class("nginx", FOREIGN, false);
    let foreign_default = class("nginx", FOREIGN, true);
    let our_default = class("edge", CONTROLLER, true);

    for (change, name, before, after) in [
        ("created", "edge", vec![], vec![&our_default]),
        ("deleted", "nginx", vec![&foreign_class], vec![]),
        ("replaced", "nginx", vec![&foreign_class], vec![&our_class]),
        ("no longer the default", "", vec![&foreign_default], vec![&foreign_class]),
        ("made the default", "", vec![&foreign_default], vec![&our_default, &foreign_default]),
    ] {
        for (host, expected) in [("shop.test", "rival"), ("*.test", "rival"), ("", "rival"), ("own.test", "")]
        {
            let rival = ingress("rival", name, host, 1);
            assert_eq!(withheld(&[&owner, &rival], &before, &after), expected, "{change}: {host}");
        }
    }
}

#[test]
fn certificates_and_external_backends_are_checked_too() {
    let owner = ingress("owner", "skein", "shop.test", 1);
    for (field, value) in [
        ("tls", json!([{"hosts": ["shop.test"]}])),
        ("defaultBackend", json!({"service": {"name": "external"}})),
    ] {
        let mut rival = ingress("rival", "edge", "own.test", 2);
        rival.0["spec"][field] = value;
        assert_eq!(withheld(&[&owner, &rival], &[], &[&class("edge", CONTROLLER, false)]), "rival");
    }
}

#[test]
fn host_that_is_already_shared_stays_shared() {
    let first = ingress("a", "nginx", "shop.test", 1);
    let second = ingress("b", "nginx", "shop.test", 2);
    let third = ingress("b", "edge", "shop.test", 3);
    let after = [&class("edge", CONTROLLER, true), &class("nginx", CONTROLLER, false)];

    assert_eq!(withheld(&[&first, &second, &third], &[], &after), "");
}

#[test]
fn only_a_provably_earlier_ingress_is_served() {
    let mut first = ingress("a", "edge", "shop.test", 1);
    let second = ingress("b", "edge", "shop.test", 2);
    let after = [&class("edge", CONTROLLER, false)];
    assert_eq!(withheld(&[&first, &second], &[], &after), "b");

    first.edit_meta().generation().set(2);
    assert_eq!(withheld(&[&first, &second], &[], &after), "a b");
}

#[test]
fn waiting_ingress_reserves_only_available_hosts() {
    let served_ingress = ingress("a", "skein", "shop.test", 1);
    let waiting_ingress = ingress("b", "edge", "*.test", 2);
    let new_ingress = ingress("a", "skein", "blog.test", 3);

    let gateways = GatewayObjects::default();
    assert_eq!(
        Hosts::new(&[&waiting_ingress], &[], &gateways).conflicts(&new_ingress, hosts(&new_ingress)).len(),
        1
    );
    assert!(
        Hosts::new(&[&served_ingress, &waiting_ingress], &[], &gateways)
            .conflicts(&new_ingress, hosts(&new_ingress))
            .is_empty()
    );
}

#[test]
fn collected_class_gives_away_no_host() {
    let mut fixture = Fixture::new(&[]);
    fixture.create("IngressClass", class("nginx", FOREIGN, false).0);
    fixture.create("Ingress", ingress("owner", "skein", "shop.test", 1).0);
    fixture.settle();

    // The rival is written, as the API server writes it, while the removal is in flight.
    fixture.delete("IngressClass", "nginx", Some("foregroundDeletion"));
    let batches = fixture.plan();
    fixture.create("Ingress", ingress("default", "nginx", "shop.test", 2).0);
    let lock = Op::Put { key: Key::from(LOCK), value: Value::from(b"1".to_vec()) };
    fixture.transact(Transaction { ops: vec![lock], ..Transaction::default() }, None);
    for batch in batches {
        fixture.apply(batch);
    }

    fixture.settle();
    fixture.advance(10);
    assert!(fixture.get("IngressClass", "nginx").is_none());
    assert!(fixture.get("Ingress", "web").unwrap().annotation(WITHHELD).is_some());
}
