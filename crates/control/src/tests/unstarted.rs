//! Tests what the controllers do about a node that cannot start pods.

use api::Object;
use api::fitness::{ANNOTATION, CANNOT_START_PODS, UNSTARTED_PODS};
use api::skein_v1::{NodeForecast, QuorumForecast};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use super::unreachable::{job, stateful_set};
use crate::forecast::Forecaster;
use crate::health;

fn set_failing(fixture: &mut Fixture, node: &str, is_failing: bool) {
    let now = fixture.now().wall;
    let status = if is_failing { "True" } else { "False" };

    fixture.change("Node", node, |node| health::set_condition(node, CANNOT_START_PODS, status, "", "", now));
    fixture.settle();
}

fn with_spec(mut workload: Value, field: &str, value: Value) -> Value {
    workload["spec"]["template"]["spec"][field] = value;
    workload
}

/// Nodes `a` and `b`, with these objects and their pods waiting on `a`.
fn waiting_on_first_node(objects: &[(&str, Value)]) -> Fixture {
    let mut fixture = Fixture::new(&["a"]);
    for (kind, object) in objects {
        fixture.create(kind, object.clone());
    }

    fixture.settle();
    fixture.add_node("b", json!({}));
    fixture.settle();
    fixture.advance(60);
    fixture
}

fn uids_on(fixture: &Fixture, node: &str) -> Vec<String> {
    let pods = fixture.active_pods().into_iter().filter(|pod| pod.text("/spec/nodeName") == node);
    pods.map(|pod| pod.uid().to_string()).collect()
}

fn scale(fixture: &mut Fixture, replicas: i64) {
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(replicas)));
    fixture.settle();
}

#[test]
fn running_pods_stay_and_waiting_ones_leave() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 2);
    fixture.converge();
    let running = uids_on(&fixture, "a");

    scale(&mut fixture, 4);
    set_failing(&mut fixture, "a", true);
    assert_eq!(uids_on(&fixture, "a").len(), 2, "the waiting pod is too young");

    fixture.new_leader();
    fixture.settle();
    fixture.advance(11);
    scale(&mut fixture, 8);
    fixture.advance(3_600);
    assert_eq!(uids_on(&fixture, "a"), running);
    assert_eq!(uids_on(&fixture, "b").len(), 7);

    fixture.new_leader();
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn pods_of_stateful_sets_and_jobs_leave() {
    let mut fixture =
        waiting_on_first_node(&[("StatefulSet", stateful_set("db", 1)), ("Job", job("work", 3))]);
    set_failing(&mut fixture, "a", true);
    fixture.converge();
    fixture.advance(60);
    fixture.converge();

    assert_eq!(fixture.pods_per_node(), [("b".to_string(), 2)].into());
}

#[test]
fn pods_that_would_not_be_replaced_elsewhere_stay() {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    let selector = json!({"kubernetes.io/hostname": "a"});

    let mut fixture = waiting_on_first_node(&[
        ("PersistentVolumeClaim", json!({"metadata": {"name": "data"}, "spec": claim})),
        ("Deployment", with_spec(deployment("local", 1), "volumes", volumes)),
        ("Deployment", with_spec(deployment("named", 1), "nodeName", json!("a"))),
        ("Deployment", with_spec(deployment("selected", 1), "nodeSelector", selector)),
        ("DaemonSet", deployment("daemon", 1)),
        ("Job", job("once", 0)),
        (
            "Pod",
            json!({"metadata": {"name": "bare"}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}}),
        ),
    ]);
    let waiting = uids_on(&fixture, "a");
    assert_eq!(waiting.len(), 6);

    set_failing(&mut fixture, "a", true);
    fixture.advance(3_600);
    assert_eq!(uids_on(&fixture, "a"), waiting);
}

#[test]
fn pod_with_restarts_leaves_only_if_its_node_says_that_it_never_ran() {
    let mut fixture = waiting_on_first_node(&[("Deployment", deployment("web", 3))]);
    let pods = fixture.active_pods();
    for (pod, state) in pods.iter().zip(["waiting", "waiting", "running"]) {
        let status = json!({"name": "c", "restartCount": 2, "state": {state: {}}});
        fixture.change("Pod", pod.name(), |pod| pod.set(&["status", "containerStatuses"], json!([status])));
    }

    set_failing(&mut fixture, "a", true);
    assert_eq!(uids_on(&fixture, "a").len(), 3);

    let listed_uids = format!("{},{}", pods[1].uid(), pods[2].uid());
    fixture.change("Node", "a", |node| node.set_annotation(UNSTARTED_PODS, &listed_uids));
    fixture.settle();
    assert_eq!(uids_on(&fixture, "a"), [&pods[0], &pods[2]].map(Object::uid));
}

#[test]
fn nothing_moves_or_is_held_back_while_all_nodes_fail() {
    let mut fixture = waiting_on_first_node(&[("Deployment", deployment("web", 1))]);
    set_failing(&mut fixture, "b", true);
    set_failing(&mut fixture, "a", true);

    scale(&mut fixture, 4);
    fixture.advance(3_600);
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 2), ("b".to_string(), 2)].into());
    assert_eq!(fixture.event_count("NodeCannotStartPods"), 0);

    set_failing(&mut fixture, "b", false);
    assert_eq!(fixture.pods_per_node(), [("b".to_string(), 4)].into());
}

#[test]
fn report_of_an_exempt_node_is_ignored() {
    let mut fixture = waiting_on_first_node(&[("Deployment", deployment("web", 1))]);
    fixture.change("Node", "a", |node| node.set_annotation(ANNOTATION, "false"));
    set_failing(&mut fixture, "a", true);

    scale(&mut fixture, 4);
    assert_eq!(uids_on(&fixture, "a").len(), 2);
}

#[test]
fn forecast_does_not_count_on_a_failing_node() {
    let mut fixture = waiting_on_first_node(&[("Deployment", deployment("web", 1))]);
    fixture.converge();
    set_failing(&mut fixture, "b", true);

    let quorum = QuorumForecast { holds: true, ..Default::default() };
    let mut forecaster = Forecaster::new(fixture.view(), fixture.now(), Default::default(), false);
    let forecast = forecaster.predict(NodeForecast { node: "a".into(), quorum, ..Default::default() });

    assert!(forecast.unschedulable[0].reason.contains("cannot start pods"), "{forecast:?}");
}
