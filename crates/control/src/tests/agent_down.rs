//! Tests that pods on a node with an unreachable agent stay for as long as they tolerate it.

use api::duration::rfc3339;
use serde_json::json;

use super::fixture::Fixture;
use crate::health::{AGENT_DOWN_REASON, UNREACHABLE};

fn stop_agent(fixture: &mut Fixture, node: &str) {
    let now = rfc3339(fixture.now().wall);
    fixture.change("Node", node, |node| {
        node.set(
            &["status", "conditions"],
            json!([{"type": "Ready", "status": "Unknown", "reason": AGENT_DOWN_REASON}]),
        );
        node.set(&["spec", "taints"], json!([{"key": UNREACHABLE, "effect": "NoExecute", "timeAdded": now}]));
    });
}

fn restore_agent(fixture: &mut Fixture, node: &str) {
    fixture.change("Node", node, |node| {
        node.set(&["status", "conditions"], json!([{"type": "Ready", "status": "True"}]));
        node.set(&["spec", "taints"], json!([]));
    });
}

#[test]
fn pods_stay_ready_for_five_minutes() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 4);
    fixture.converge();
    stop_agent(&mut fixture, "b");
    fixture.advance(299);
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 2), ("b".to_string(), 2)].into());
    assert_eq!(fixture.get("Deployment", "web").unwrap().int("/status/readyReplicas"), 4);

    fixture.advance(2);
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 4)].into());
    assert_eq!(
        fixture.list("Pod").len(),
        6,
        "the old pods stay terminating until the agent recovers or the node is declared dead"
    );

    fixture.kill_node("b");
    fixture.settle();
    assert_eq!(fixture.list("Pod").len(), 4);
}

#[test]
fn agent_recovery_cancels_eviction() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 4);
    fixture.converge();

    let names =
        |fixture: &Fixture| fixture.list("Pod").iter().map(|pod| pod.name().to_string()).collect::<Vec<_>>();
    let names_before = names(&fixture);
    stop_agent(&mut fixture, "b");
    fixture.advance(200);
    restore_agent(&mut fixture, "b");
    fixture.advance(200);
    assert_eq!(names(&fixture), names_before);
}

#[test]
fn toleration_seconds_set_the_eviction_delay() {
    for (seconds, elapsed_seconds, is_moved) in
        [(json!(10), 11, true), (json!(10), 8, false), (json!(null), 10_000, false)]
    {
        let mut fixture = Fixture::new(&["a", "b"]);
        let mut web = super::fixture::deployment("web", 2);
        let toleration = json!({"key": UNREACHABLE, "operator": "Exists", "tolerationSeconds": seconds});
        web["spec"]["template"]["spec"]["tolerations"] = json!([toleration]);
        fixture.create("Deployment", web);
        fixture.converge();

        stop_agent(&mut fixture, "b");
        fixture.advance(elapsed_seconds);
        assert_eq!(
            !fixture.pods_per_node().contains_key("b"),
            is_moved,
            "{seconds} after {elapsed_seconds} s"
        );
    }
}

#[test]
fn pending_pods_are_evicted_immediately() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 4);
    fixture.settle();
    stop_agent(&mut fixture, "b");
    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 4)].into());
}

#[test]
fn eviction_pauses_while_most_agents_are_down() {
    let mut fixture = Fixture::new(&["a", "b", "c", "d"]);
    fixture.create_deployment("web", 8);
    fixture.converge();

    for node in ["b", "c", "d"] {
        stop_agent(&mut fixture, node);
    }

    fixture.advance(400);
    assert_eq!(fixture.pods_per_node().len(), 4);

    restore_agent(&mut fixture, "d");
    fixture.advance(31);
    assert_eq!(fixture.pods_per_node().keys().collect::<Vec<_>>(), ["a", "d"]);
}
