//! Which Gateways get a Service, and when they lose it.

use api::gateway::address::{self, OWN_ADDRESS};
use api::gateway::{CONTROLLER, CURRENT_BEHAVIOR};

use super::*;

fn class(annotations: Value) -> Class {
    let object = json!({"metadata": {"annotations": annotations}, "spec": {"controllerName": CONTROLLER}});
    Class::ours(&Object(object)).unwrap()
}

fn gateway(annotations: Value, addresses: Value) -> Gateway {
    let metadata = json!({"namespace": "shop", "name": "edge", "uid": "u", "annotations": annotations});
    let listeners = json!([{"protocol": "HTTPS", "port": 8443}, {"protocol": "TCP", "port": 22}]);
    let spec = json!({"addresses": addresses, "listeners": listeners});

    Gateway::of(&Object(json!({"metadata": metadata, "spec": spec}))).unwrap()
}

fn created(gateway: &Gateway, class: &Class) -> Option<Object> {
    match plan(&[(gateway, ClassOf::Ours(class))], &[]).pop()? {
        Change::Create(service) => Some(service),
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_request_creates_a_service() {
    for (of_gateway, addresses, of_class, expected) in [
        (json!({}), json!([]), json!({}), false),
        (json!({OWN_ADDRESS: "true"}), json!([]), json!({}), true),
        (json!({}), json!([]), json!({address::POOL: "lan"}), true),
        (json!({OWN_ADDRESS: "false"}), json!([]), json!({OWN_ADDRESS: "true"}), false),
        (json!({CURRENT_BEHAVIOR: "true"}), json!([{"type": "IPAddress"}]), json!({}), true),
        // An earlier release has stored and refused it.
        (json!({}), json!([{"value": "192.0.2.9"}]), json!({}), false),
    ] {
        let gateway = gateway(of_gateway, addresses);
        assert_eq!(created(&gateway, &class(of_class)).is_some(), expected, "{gateway:?}");
    }
}

#[test]
fn second_pass_reverts_only_what_the_gateway_decides() {
    let class = class(json!({address::POOL: "lan"}));
    let gateway = gateway(json!({CURRENT_BEHAVIOR: "true"}), json!([{"value": "192.0.2.9"}]));
    let gateways = [(&gateway, ClassOf::Ours(&class))];

    let mut service = created(&gateway, &class).unwrap();
    assert_eq!(service.annotation(POOL), Some("lan"));
    assert_eq!(service.text("/spec/loadBalancerIP"), "192.0.2.9");

    service.0["spec"]["loadBalancerSourceRanges"] = json!(["192.0.2.0/24"]);
    assert!(plan(&gateways, &[&service]).is_empty());

    let mut edited = service.clone();
    edited.0["spec"]["ports"][0]["targetPort"] = json!(22);
    let targets: Value = endpoint_ports(&edited).iter().map(|port| port["port"].clone()).collect();
    assert_eq!(targets, json!([80, 443]));
    assert_eq!(plan(&gateways, &[&edited]), [Change::Update(service)]);
}

#[test]
fn address_is_released_on_purpose_only() {
    let class = class(json!({}));
    let own = gateway(json!({OWN_ADDRESS: "true"}), json!([]));
    let mistaken = gateway(json!({OWN_ADDRESS: "true"}), json!([{"value": "soon"}]));
    let sharing = gateway(json!({}), json!([]));
    let service = created(&own, &class).unwrap();

    assert!(plan(&[(&mistaken, ClassOf::Ours(&class))], &[&service]).is_empty());
    assert!(plan(&[(&own, ClassOf::Missing)], &[&service]).is_empty());

    for gateways in [vec![], vec![(&sharing, ClassOf::Ours(&class))], vec![(&own, ClassOf::Foreign)]] {
        assert_eq!(plan(&gateways, &[&service]), [Change::Delete(service.clone())]);
    }
}
