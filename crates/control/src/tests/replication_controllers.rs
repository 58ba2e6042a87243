//! Tests that the other controllers treat a ReplicationController like a ReplicaSet.

use api::Object;
use serde_json::json;

use super::fixture::{Fixture, deployment};

const KIND: &str = "ReplicationController";

fn with_running_controller(replicas: i64) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    let template = deployment("web", replicas)["spec"]["template"].take();
    fixture.create(
        KIND,
        json!({"metadata": {"name": "web"}, "spec": {"replicas": replicas, "template": template}}),
    );
    fixture.converge();

    fixture
}

#[test]
fn pods_are_created_counted_and_replaced() {
    let mut fixture = with_running_controller(3);
    assert_eq!(fixture.get(KIND, "web").unwrap().int("/status/readyReplicas"), 3);
    assert_eq!(fixture.settle(), 0);

    fixture.kill_node("a");
    fixture.converge();
    assert_eq!((fixture.active_pods().len(), fixture.pods_per_node().get("a")), (3, None));

    fixture.delete(KIND, "web", None);
    fixture.converge();
    assert!(fixture.active_pods().is_empty());
}

#[test]
fn only_matching_pods_are_adopted_and_kept() {
    let mut fixture = with_running_controller(0);
    let spec = json!({"containers": [{"name": "c", "image": "nginx:1"}]});
    for app in ["web", "other"] {
        fixture.create("Pod", json!({"metadata": {"name": app, "labels": {"app": app}}, "spec": spec}));
    }

    fixture.change(KIND, "web", |set| set.set(&["spec", "replicas"], json!(1)));
    fixture.converge();
    let owned_pods = |fixture: &Fixture| {
        let pods = fixture.active_pods().into_iter().filter(|pod| pod.controller_uid().is_some());
        pods.map(|pod| pod.name().to_string()).collect::<Vec<_>>()
    };
    assert_eq!((owned_pods(&fixture), fixture.active_pods().len()), (vec!["web".into()], 2));

    fixture.change(KIND, "web", |set| {
        set.set(&["spec", "selector", "app"], json!("other"));
        set.set(&["spec", "template", "metadata", "labels", "app"], json!("other"));
    });
    fixture.converge();
    assert_eq!((owned_pods(&fixture), fixture.active_pods().len()), (vec!["other".into()], 2));
}

#[test]
fn disruption_budgets_and_autoscalers_read_its_scale() {
    let mut fixture = with_running_controller(3);
    let spec = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}});
    fixture.create("PodDisruptionBudget", json!({"metadata": {"name": "b"}, "spec": spec}));
    fixture.converge();
    let budget = fixture.get("PodDisruptionBudget", "b").unwrap();
    assert_eq!((budget.int("/status/expectedPods"), budget.int("/status/disruptionsAllowed")), (3, 1));

    let autoscaler =
        Object(json!({"spec": {"scaleTargetRef": {"apiVersion": "v1", "kind": KIND, "name": "web"}}}));
    assert_eq!(
        crate::autoscaler::target_kind(&autoscaler, std::iter::empty()).map(|kind| kind.kind),
        Some(KIND)
    );
}
