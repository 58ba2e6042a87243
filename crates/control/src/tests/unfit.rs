//! Tests what the controllers do about a node that the leader has found unfit.

use api::fitness::Cause;
use api::{Object, balancer};
use raft_store::{Key, Op, Transaction};
use serde_json::{Value, json};

use super::fixture::Fixture;
use super::unreachable::stateful_set;
use crate::fencing::{self, Leases, Record};
use crate::{conditions, health};

fn set_verdict(fixture: &mut Fixture, node: &str, verdict: Option<Cause>) {
    let now = fixture.now().wall;
    fixture.change("Node", node, |node| *node = health::with_verdict(node, verdict, now));
    fixture.settle();
}

/// A cluster of three nodes with a Deployment `web` behind a Service with this spec.
fn with_service(replicas: i64, mut spec: Value) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    spec["selector"] = json!({"app": "web"});
    spec["ports"] = json!([{"port": 80}]);

    fixture.create("AddressPool", json!({"metadata": {"name": "p"}, "spec": {"addresses": ["192.0.2.100"]}}));
    fixture.create("Service", json!({"metadata": {"name": "web"}, "spec": spec}));
    fixture.create_deployment("web", replicas);
    fixture.converge();
    fixture
}

/// The names of the nodes with a ready endpoint, in order.
fn ready_endpoints(fixture: &Fixture) -> String {
    let slices = fixture.list("EndpointSlice");
    let endpoints = slices.iter().flat_map(|slice| slice.list("/endpoints"));
    let ready = endpoints.filter(|endpoint| endpoint["conditions"]["ready"] == true);

    let mut nodes: Vec<&str> = ready.filter_map(|endpoint| endpoint["nodeName"].as_str()).collect();
    nodes.sort_unstable();
    nodes.concat()
}

fn holder(fixture: &Fixture) -> String {
    balancer::assigned_address(&fixture.get("Service", "web").unwrap()).unwrap().1.into()
}

fn explanation(fixture: &Fixture, pod: &Object) -> Option<String> {
    let pod = fixture.get("Pod", pod.name())?;
    Some(conditions::get(&pod, "NodeUnfit")?.message().into())
}

#[test]
fn unfit_node_loses_its_address_and_gets_no_pods() {
    for cause in Cause::ALL {
        let mut fixture = with_service(3, json!({"type": "LoadBalancer"}));
        let unfit_node = holder(&fixture);
        set_verdict(&mut fixture, &unfit_node, Some(cause));
        assert_ne!(holder(&fixture), unfit_node, "{cause:?}");

        fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(9)));
        fixture.converge();
        assert_eq!(fixture.pods_per_node()[&unfit_node], 1, "{cause:?}");

        fixture.new_leader();
        assert_eq!(fixture.settle(), 0, "{cause:?}");
    }
}

#[test]
fn unfit_node_keeps_an_address_that_only_it_can_serve() {
    let mut fixture = with_service(1, json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local"}));
    let unfit_node = holder(&fixture);

    set_verdict(&mut fixture, &unfit_node, Some(Cause::StoreFull));
    assert_eq!(holder(&fixture), unfit_node);
}

#[test]
fn endpoints_on_unfit_nodes_are_a_last_resort() {
    let mut fixture = with_service(3, json!({}));
    set_verdict(&mut fixture, "a", Some(Cause::StoreStalled));
    set_verdict(&mut fixture, "b", Some(Cause::NetworkBlocked));
    assert_eq!(ready_endpoints(&fixture), "c");

    let last_fit_pod =
        fixture.active_pods().into_iter().find(|pod| pod.text("/spec/nodeName") == "c").unwrap();
    fixture.set_pod_status(&last_fit_pod, "Running", false);
    fixture.settle();
    assert_eq!(ready_endpoints(&fixture), "ab");

    fixture.set_pod_status(&last_fit_pod, "Running", true);
    set_verdict(&mut fixture, "a", None);
    assert_eq!(ready_endpoints(&fixture), "ac");
}

#[test]
fn endpoints_stay_ready_for_clients_that_have_no_other() {
    for (spec, cause) in [
        (json!({"clusterIP": "None"}), Cause::StoreFull),
        (json!({"internalTrafficPolicy": "Local"}), Cause::StoreFull),
        (json!({}), Cause::PeersUnreachable),
    ] {
        let mut fixture = with_service(3, spec);
        set_verdict(&mut fixture, "a", Some(cause));
        assert_eq!(ready_endpoints(&fixture), "abc");
    }
}

#[test]
fn unfit_node_is_not_an_api_endpoint() {
    for cause in Cause::ALL {
        let mut fixture = Fixture::new(&["a", "b"]);
        for name in ["a", "b"] {
            let member = json!({"name": name, "address": format!("192.0.2.{}:7443", name.as_bytes()[0]), "api_port": 6443});
            let op = Op::Put {
                key: Key::from(&format!("m/{name}")),
                value: member.to_string().into_bytes().into(),
            };
            fixture.transact(Transaction { compares: vec![], ops: vec![op] }, None);
        }

        set_verdict(&mut fixture, "a", Some(cause));
        assert_eq!(ready_endpoints(&fixture), "b", "{cause:?}");
    }
}

#[test]
fn stale_node_loses_pending_then_running_pods() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 2);
    fixture.converge();
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(4)));
    fixture.settle();

    // The five minutes do not count the time in which the node still followed the state.
    set_verdict(&mut fixture, "b", Some(Cause::NetworkBlocked));
    fixture.advance(1_000);
    assert_eq!(fixture.pods_per_node()["b"], 2, "a node that manages its pods keeps them");

    set_verdict(&mut fixture, "b", Some(Cause::StoreStalled));
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 3), ("b".to_string(), 1)].into());
    fixture.advance(299);
    assert_eq!(fixture.pods_per_node()["b"], 1);
    fixture.advance(2);
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 4)].into());

    let terminating: Vec<Object> = fixture.list("Pod").into_iter().filter(Object::is_deleting).collect();
    assert_eq!(terminating.len(), 2);
    for pod in &terminating {
        assert!(explanation(&fixture, pod).unwrap().contains("confirms that it has stopped"));
    }
}

/// A StatefulSet's only pod, after its node has published its fencing record.
fn with_fenced_pod(is_armed: bool) -> (Fixture, Object, String) {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create("StatefulSet", stateful_set("db", 1));
    fixture.converge();

    let pod = fixture.active_pods().remove(0);
    let node = pod.text("/spec/nodeName").to_string();
    let update = Leases::new(&node, [].into()).renew(0, &fixture.view(), is_armed).unwrap();
    fixture.store(&update.node);
    (fixture, pod, node)
}

#[test]
fn fenced_pod_leaves_a_stale_node_after_its_lease() {
    let (mut fixture, pod, node) = with_fenced_pod(true);
    set_verdict(&mut fixture, &node, Some(Cause::StoreFull));
    assert_eq!(fencing::confirmed_record(&fixture.view(), &node), Record::default());
    assert!(explanation(&fixture, &pod).unwrap().contains("after its lease has expired"));

    fixture.advance(12);
    assert_eq!(fixture.active_pods()[0].uid(), pod.uid());
    fixture.advance(1);
    assert_ne!(fixture.active_pods()[0].text("/spec/nodeName"), node);
}

#[test]
fn pod_without_a_lease_waits_for_its_stale_node() {
    let (mut fixture, pod, node) = with_fenced_pod(false);
    set_verdict(&mut fixture, &node, Some(Cause::StoreStalled));
    fixture.advance(3_600);
    assert_eq!(fixture.active_pods()[0].uid(), pod.uid());
    assert!(explanation(&fixture, &pod).unwrap().contains("waits for the node to recover"));
    assert_eq!(fixture.event_count("NodeUnfit"), 1);

    set_verdict(&mut fixture, &node, None);
    assert_eq!(explanation(&fixture, &pod), None);
}

#[test]
fn node_with_an_unfit_network_keeps_its_leases() {
    let (mut fixture, pod, node) = with_fenced_pod(true);
    set_verdict(&mut fixture, &node, Some(Cause::NetworkBlocked));
    fixture.advance(3_600);

    assert!(fencing::confirmed_record(&fixture.view(), &node).lease(&pod).is_some());
    assert_eq!(fixture.active_pods()[0].uid(), pod.uid());
}
