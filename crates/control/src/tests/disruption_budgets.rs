//! Tests PodDisruptionBudgets.

use serde_json::{Value, json};

use super::fixture::Fixture;

fn create_budget(fixture: &mut Fixture, mut spec: Value) {
    spec["selector"] = json!({"matchLabels": {"app": "web"}});
    fixture.create("PodDisruptionBudget", json!({"metadata": {"name": "b"}, "spec": spec}));
    fixture.converge();
}

/// The expected, healthy and desired healthy pods and the allowed disruptions, with the condition's reason.
fn status(fixture: &Fixture) -> ([i64; 4], String) {
    let budget = fixture.get("PodDisruptionBudget", "b").unwrap();
    let counts = ["expectedPods", "currentHealthy", "desiredHealthy", "disruptionsAllowed"];
    let reason = budget.list("/status/conditions")[0]["reason"].as_str().unwrap().to_string();
    (counts.map(|count| budget.int(&format!("/status/{count}"))), reason)
}

#[test]
fn budget_accepts_integers_and_percentages() {
    for (spec, counts, reason) in [
        (json!({"minAvailable": 5}), [7, 7, 5, 2], "SufficientPods"),
        (json!({"minAvailable": "50%"}), [7, 7, 4, 3], "SufficientPods"),
        (json!({"maxUnavailable": 1}), [7, 7, 6, 1], "SufficientPods"),
        (json!({"maxUnavailable": "10%"}), [7, 7, 6, 1], "SufficientPods"),
        (json!({"maxUnavailable": 0}), [7, 7, 7, 0], "InsufficientPods"),
        (json!({"minAvailable": 9}), [7, 7, 9, 0], "InsufficientPods"),
    ] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.create_deployment("web", 7);
        create_budget(&mut fixture, spec.clone());
        assert_eq!(status(&fixture), (counts, reason.into()), "{spec}");
        assert_eq!(fixture.settle(), 0);
    }
}

#[test]
fn unready_and_lost_pods_are_not_healthy() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create_deployment("web", 4);
    create_budget(&mut fixture, json!({"maxUnavailable": 2}));

    let pod = fixture.active_pods()[0].clone();
    fixture.set_pod_status(&pod, "Running", false);
    fixture.settle();
    assert_eq!(status(&fixture).0, [4, 3, 2, 1]);

    fixture.eviction_paused = true;
    fixture.kill_node("a");
    fixture.kill_node("b");
    fixture.settle();
    assert_eq!(status(&fixture).0, [4, 0, 2, 0]);
}

#[test]
fn percentage_follows_the_replica_count() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 4);
    create_budget(&mut fixture, json!({"minAvailable": "50%"}));
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(10)));
    fixture.converge();
    assert_eq!(status(&fixture).0, [10, 10, 5, 5]);
}

#[test]
fn unscalable_controller_causes_sync_failed() {
    let mut fixture = Fixture::new(&["a"]);
    let template = json!({"metadata": {"labels": {"app": "web"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}});
    fixture.create("Job", json!({"metadata": {"name": "j"}, "spec": {"template": template}}));
    create_budget(&mut fixture, json!({"maxUnavailable": 1}));
    assert_eq!((status(&fixture).0[3], status(&fixture).1), (0, "SyncFailed".into()));

    let condition = fixture.get("PodDisruptionBudget", "b").unwrap().list("/status/conditions")[0].clone();
    assert_eq!(condition["message"], "jobs.batch does not implement the scale subresource");
}
