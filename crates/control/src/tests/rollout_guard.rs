//! Tests how long an update waits for its new pods.

use api::Object;
use serde_json::json;

use super::fixture::{Fixture, deployment};
use crate::health::{Health, with_health};

/// Twelve replicas, whose first batch of three has been created late in a second.
fn updating(min_ready_seconds: i64) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    let mut body = deployment("web", 12);
    body["spec"]["minReadySeconds"] = json!(min_ready_seconds);
    body["spec"]["strategy"] =
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 3, "maxUnavailable": 0}});
    fixture.create("Deployment", body);
    fixture.converge();
    fixture.advance(60);

    fixture.millis = fixture.millis.next_multiple_of(1000) + 900;
    fixture.change("Deployment", "web", |web| {
        web.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!("new");
    });
    fixture.settle();
    fixture
}

fn new_pods(fixture: &Fixture) -> Vec<Object> {
    let mut pods = fixture.active_pods();
    pods.retain(|pod| pod.text("/spec/containers/0/image") == "new");
    pods
}

fn old_count(fixture: &Fixture) -> usize {
    fixture.active_pods().len() - new_pods(fixture).len()
}

fn start_pods(fixture: &mut Fixture) {
    fixture.run_nodes();
    fixture.settle();
}

fn wait_ms(fixture: &mut Fixture, millis: u64) {
    fixture.millis += millis;
    fixture.settle();
}

fn restart(fixture: &mut Fixture, pod: &Object) {
    fixture.change("Pod", pod.name(), |pod| {
        pod.set(&["status", "containerStatuses"], json!([{"name": "web", "restartCount": 1}]));
    });
    fixture.settle();
}

/// The first batch has replaced three pods, and the second is still to start.
fn after_first_batch() -> (Fixture, Vec<Object>) {
    let mut fixture = updating(0);
    let first_batch = new_pods(&fixture);
    start_pods(&mut fixture);
    fixture.advance(2);

    assert_eq!(old_count(&fixture), 9);
    (fixture, first_batch)
}

#[test]
fn first_batch_waits_for_two_whole_seconds() {
    let mut fixture = updating(0);
    start_pods(&mut fixture);

    wait_ms(&mut fixture, 1999);
    assert_eq!(old_count(&fixture), 12);

    wait_ms(&mut fixture, 1);
    assert_eq!(old_count(&fixture), 9);
}

#[test]
fn later_batches_proceed_on_readiness() {
    let (mut fixture, _) = after_first_batch();

    for expected in [6, 3, 0] {
        start_pods(&mut fixture);
        assert_eq!(old_count(&fixture), expected);
    }
}

#[test]
fn slow_pod_of_the_first_batch_waits_too() {
    let mut fixture = updating(0);
    let first_batch = new_pods(&fixture);
    fixture.set_pod_status(&first_batch[0], "Running", true);
    fixture.advance(5);
    assert_eq!(old_count(&fixture), 11);

    fixture.set_pod_status(&first_batch[1], "Running", true);
    fixture.settle();
    assert_eq!(old_count(&fixture), 11);

    fixture.advance(2);
    assert_eq!(old_count(&fixture), 10);
}

#[test]
fn restart_brings_the_wait_back() {
    let (mut fixture, first_batch) = after_first_batch();
    restart(&mut fixture, &first_batch[0]);
    fixture.advance(5);

    start_pods(&mut fixture);
    assert_eq!(old_count(&fixture), 9);

    fixture.advance(2);
    assert_eq!(old_count(&fixture), 6);
}

#[test]
fn pod_that_was_unready_for_a_moment_brings_the_wait_back() {
    let (mut fixture, first_batch) = after_first_batch();
    for is_ready in [false, true] {
        fixture.set_pod_status(&first_batch[0], "Running", is_ready);
        fixture.advance(5);
    }

    start_pods(&mut fixture);
    assert_eq!(old_count(&fixture), 9);
}

#[test]
fn restart_starts_the_wait_again_even_if_the_pod_stays_ready() {
    let mut fixture = updating(0);
    start_pods(&mut fixture);

    wait_ms(&mut fixture, 1500);
    for pod in new_pods(&fixture) {
        restart(&mut fixture, &pod);
    }

    wait_ms(&mut fixture, 1999);
    assert_eq!(old_count(&fixture), 12);
}

#[test]
fn new_leader_does_not_shorten_the_wait() {
    let mut fixture = updating(0);
    start_pods(&mut fixture);
    fixture.restart_controllers();

    wait_ms(&mut fixture, 1999);
    assert_eq!(old_count(&fixture), 12);

    fixture.advance(1);
    assert_eq!(old_count(&fixture), 9);
}

#[test]
fn min_ready_seconds_apply_to_every_batch() {
    let mut fixture = updating(5);

    for before in [12, 9] {
        start_pods(&mut fixture);
        fixture.advance(4);
        assert_eq!(old_count(&fixture), before);

        fixture.advance(1);
        assert_eq!(old_count(&fixture), before - 3);
    }
}

#[test]
fn new_pod_on_an_unreachable_node_replaces_no_old_one() {
    let mut fixture = updating(0);
    start_pods(&mut fixture);

    let now = fixture.now().wall;
    let set_health = |fixture: &mut Fixture, health| {
        for node in ["a", "b", "c"] {
            fixture.change("Node", node, |node| *node = with_health(node, health, now));
        }
    };

    set_health(&mut fixture, Health::AgentDown);
    fixture.advance(30);
    assert_eq!(old_count(&fixture), 12);

    set_health(&mut fixture, Health::Healthy);
    fixture.advance(2);
    assert_eq!(old_count(&fixture), 9);
}
