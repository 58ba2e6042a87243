//! Tests large workloads: steps are bounded in size, and no object is starved.

use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::replica_set::MAX_UNSCHEDULED;

/// A template whose pods together exceed the size limit of a store command.
fn large_template(labels: &Value) -> Value {
    let container = json!({"name": "c", "image": "x:1", "args": ["x".repeat(40_000)]});
    json!({"metadata": {"labels": labels, "finalizers": ["example.com/wait"]}, "spec": {"containers": [container]}})
}

fn create_large_deployment(fixture: &mut Fixture, replicas: i64) {
    let mut body = deployment("fat", replicas);
    body["spec"]["template"] = large_template(&json!({"app": "fat"}));
    fixture.create("Deployment", body);
    fixture.converge();
    assert_eq!(fixture.active_pods().len() as i64, replicas);
}

#[test]
fn many_pods_are_removed_in_steps() {
    let mut fixture = Fixture::new(&["a", "b"]);
    create_large_deployment(&mut fixture, 120);
    fixture.change("Deployment", "fat", |object| object.set(&["spec", "replicas"], json!(3)));
    fixture.converge();
    assert_eq!(fixture.active_pods().len(), 3);
    assert_eq!(fixture.get("Deployment", "fat").unwrap().int("/status/replicas"), 3);
}

#[test]
fn many_pods_of_a_dead_node_are_replaced_in_steps() {
    let mut fixture = Fixture::new(&["a", "b", "c", "d"]);
    create_large_deployment(&mut fixture, 120);
    fixture.kill_node("a");
    fixture.kill_node("b");
    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [("c".to_string(), 60), ("d".to_string(), 60)].into());
}

#[test]
fn many_orphans_are_adopted_in_steps() {
    let mut fixture = Fixture::new(&["a", "b"]);
    create_large_deployment(&mut fixture, 120);
    fixture.delete("Deployment", "fat", Some("orphan"));
    fixture.settle();

    let set = fixture.list("ReplicaSet").pop().unwrap();
    fixture.delete("ReplicaSet", set.name(), Some("orphan"));
    fixture.settle();
    assert!(fixture.active_pods().iter().all(|pod| pod.controller_uid().is_none()));

    let set = fixture.create("ReplicaSet", json!({"metadata": {"name": "new"}, "spec": set.0["spec"]}));
    fixture.settle();
    assert_eq!(fixture.active_pods().len(), 120);
    assert!(fixture.active_pods().iter().all(|pod| pod.controller_uid() == Some(set.uid())));
}

#[test]
fn many_pods_of_a_job_are_stopped_in_steps() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let mut template = large_template(&json!({"app": "fat"}));
    template["spec"]["restartPolicy"] = json!("Never");

    let spec = json!({"parallelism": 120, "completions": 120, "template": template});
    fixture.create("Job", json!({"metadata": {"name": "fat"}, "spec": spec}));
    fixture.converge();
    assert_eq!(fixture.get("Job", "fat").unwrap().int("/status/active"), 120);

    fixture.change("Job", "fat", |job| job.set(&["spec", "parallelism"], json!(90)));
    fixture.settle();
    assert_eq!(fixture.active_pods().len(), 90);

    fixture.change("Job", "fat", |job| job.set(&["spec", "suspend"], json!(true)));
    fixture.settle();
    assert_eq!(
        (fixture.active_pods().len(), fixture.get("Job", "fat").unwrap().int("/status/active")),
        (0, 0)
    );
}

#[test]
fn large_namespace_is_emptied_in_steps() {
    let mut fixture = Fixture::new(&["a", "b"]);
    create_large_deployment(&mut fixture, 120);
    fixture.change("Namespace", "default", |namespace| {
        namespace.set(&["metadata", "deletionTimestamp"], json!("2027-01-15T08:00:00Z"));
    });
    fixture.settle();
    assert!(fixture.active_pods().is_empty());

    fixture.converge();
    assert!(fixture.list("ReplicaSet").is_empty());
}

#[test]
fn large_replica_sets_are_written_in_steps() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("Deployment", deployment("web", 40));

    for round in 0..12 {
        // No pod becomes ready, so all ReplicaSets keep their pods.
        fixture.change("Deployment", "web", |web| {
            web.set_annotation("round", &"x".repeat(200_000));
            web.set(&["spec", "template", "metadata", "annotations"], json!({"round": round.to_string()}));
        });
        fixture.settle();
    }

    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(0)));
    fixture.settle();
    assert!(fixture.active_pods().is_empty());
}

/// A Deployment with more replicas than any cluster can hold, and a node selector that matches no node.
fn oversized_deployment(name: &str) -> Value {
    let mut body = deployment(name, 50_000);
    body["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "none"});
    body
}

fn run_rounds(fixture: &mut Fixture, count: usize) {
    for _ in 0..count {
        for batch in fixture.plan() {
            assert!(fixture.apply(batch));
        }
    }
}

#[test]
fn large_deployments_do_not_starve_a_small_one() {
    let mut fixture = Fixture::new(&["a", "b"]);
    for name in ["a", "b", "c", "d", "e"] {
        fixture.create("Deployment", oversized_deployment(name));
    }

    run_rounds(&mut fixture, 3);
    fixture.create_deployment("web", 3);
    run_rounds(&mut fixture, 4);
    assert_eq!(fixture.active_pods().iter().filter(|pod| !pod.text("/spec/nodeName").is_empty()).count(), 3);

    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(1)));
    run_rounds(&mut fixture, 4);
    assert_eq!(fixture.active_pods().iter().filter(|pod| !pod.text("/spec/nodeName").is_empty()).count(), 1);
}

#[test]
fn deleted_deployment_creates_no_more_pods() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create("Deployment", oversized_deployment("a"));
    run_rounds(&mut fixture, 3);
    let created_count = fixture.list("Pod").len();
    assert!(created_count > 0);

    fixture.delete("Deployment", "a", None);
    run_rounds(&mut fixture, 1);
    assert!(fixture.list("Pod").len() < created_count, "{} after {created_count}", fixture.list("Pod").len());

    fixture.settle();
    assert!(fixture.list("Pod").is_empty() && fixture.list("ReplicaSet").is_empty());
}

#[test]
fn job_reports_reaching_the_unscheduled_pod_limit() {
    let mut fixture = Fixture::new(&["a"]);
    let spec = json!({"containers": [{"name": "c", "image": "nginx:1"}], "restartPolicy": "Never", "nodeSelector": {"disk": "none"}});
    let job = json!({"parallelism": MAX_UNSCHEDULED + 100, "completions": MAX_UNSCHEDULED + 100, "template": {"metadata": {}, "spec": spec}});
    fixture.create("Job", json!({"metadata": {"name": "many"}, "spec": job}));

    fixture.settle();
    assert_eq!(
        (fixture.list("Pod").len(), fixture.event_count("FailedCreate")),
        (MAX_UNSCHEDULED as usize, 1)
    );
}
