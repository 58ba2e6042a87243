//! Tests large workloads: steps are bounded in size, and no object is starved.

use serde_json::{Value, json};

use super::bed::{Bed, deployment};
use crate::replica_set::WAITING;

/// A template whose pods are together more than one command of the store takes.
fn fat(labels: &Value) -> Value {
    let container = json!({"name": "c", "image": "x:1", "args": ["x".repeat(40_000)]});
    json!({"metadata": {"labels": labels, "finalizers": ["example.com/wait"]}, "spec": {"containers": [container]}})
}

fn fat_deployment(bed: &mut Bed, replicas: i64) {
    let mut body = deployment("fat", replicas);
    body["spec"]["template"] = fat(&json!({"app": "fat"}));
    bed.create("Deployment", body);
    bed.converge();
    assert_eq!(bed.active().len() as i64, replicas);
}

#[test]
fn many_pods_are_removed_in_steps() {
    let mut bed = Bed::new(&["a", "b"]);
    fat_deployment(&mut bed, 120);
    bed.change("Deployment", "fat", |fat| fat.set(&["spec", "replicas"], json!(3)));
    bed.converge();
    assert_eq!(bed.active().len(), 3);
    assert_eq!(bed.get("Deployment", "fat").unwrap().int("/status/replicas"), 3);
}

#[test]
fn many_pods_of_a_dead_node_are_replaced_in_steps() {
    let mut bed = Bed::new(&["a", "b", "c", "d"]);
    fat_deployment(&mut bed, 120);
    bed.kill_node("a");
    bed.kill_node("b");
    bed.settle();
    assert_eq!(bed.spread(), [("c".to_string(), 60), ("d".to_string(), 60)].into());
}

#[test]
fn many_orphans_are_adopted_in_steps() {
    let mut bed = Bed::new(&["a", "b"]);
    fat_deployment(&mut bed, 120);
    bed.delete("Deployment", "fat", Some("orphan"));
    bed.settle();
    let set = bed.list("ReplicaSet").pop().unwrap();
    bed.delete("ReplicaSet", set.name(), Some("orphan"));
    bed.settle();
    assert!(bed.active().iter().all(|pod| pod.controller_uid().is_none()));
    let set = bed.create("ReplicaSet", json!({"metadata": {"name": "new"}, "spec": set.0["spec"]}));
    bed.settle();
    assert_eq!(bed.active().len(), 120);
    assert!(bed.active().iter().all(|pod| pod.controller_uid() == Some(set.uid())));
}

#[test]
fn many_pods_of_a_job_are_stopped_in_steps() {
    let mut bed = Bed::new(&["a", "b"]);
    let mut template = fat(&json!({"app": "fat"}));
    template["spec"]["restartPolicy"] = json!("Never");
    let spec = json!({"parallelism": 120, "completions": 120, "template": template});
    bed.create("Job", json!({"metadata": {"name": "fat"}, "spec": spec}));
    bed.converge();
    assert_eq!(bed.get("Job", "fat").unwrap().int("/status/active"), 120);
    bed.change("Job", "fat", |job| job.set(&["spec", "parallelism"], json!(90)));
    bed.settle();
    assert_eq!(bed.active().len(), 90);
    bed.change("Job", "fat", |job| job.set(&["spec", "suspend"], json!(true)));
    bed.settle();
    assert_eq!((bed.active().len(), bed.get("Job", "fat").unwrap().int("/status/active")), (0, 0));
}

#[test]
fn a_namespace_with_much_in_it_is_emptied_in_steps() {
    let mut bed = Bed::new(&["a", "b"]);
    fat_deployment(&mut bed, 120);
    bed.change("Namespace", "default", |namespace| {
        namespace.set(&["metadata", "deletionTimestamp"], json!("2027-01-15T08:00:00Z"));
    });
    bed.settle();
    assert!(bed.active().is_empty());
    bed.converge();
    assert!(bed.list("ReplicaSet").is_empty());
}

#[test]
fn a_deployment_with_many_fat_sets_is_written_in_steps() {
    let mut bed = Bed::new(&["a"]);
    bed.create("Deployment", deployment("web", 40));
    for round in 0..12 {
        // None of them becomes ready: all sets keep their pods.
        bed.change("Deployment", "web", |web| {
            web.set_annotation("round", &"x".repeat(200_000));
            web.set(&["spec", "template", "metadata", "annotations"], json!({"round": round.to_string()}));
        });
        bed.settle();
    }
    bed.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(0)));
    bed.settle();
    assert!(bed.active().is_empty());
}

/// Wants more pods than any cluster has room for, on nodes that there are not.
fn greedy(name: &str) -> Value {
    let mut body = deployment(name, 50_000);
    body["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "none"});
    body
}

fn rounds(bed: &mut Bed, count: usize) {
    for _ in 0..count {
        for batch in bed.plan() {
            assert!(bed.apply(batch));
        }
    }
}

#[test]
fn who_wants_thousands_of_pods_does_not_hold_up_who_wants_three() {
    let mut bed = Bed::new(&["a", "b"]);
    for name in ["a", "b", "c", "d", "e"] {
        bed.create("Deployment", greedy(name));
    }
    rounds(&mut bed, 3);
    bed.deployment("web", 3);
    rounds(&mut bed, 4);
    assert_eq!(bed.active().iter().filter(|pod| !pod.text("/spec/nodeName").is_empty()).count(), 3);
    bed.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(1)));
    rounds(&mut bed, 4);
    assert_eq!(bed.active().iter().filter(|pod| !pod.text("/spec/nodeName").is_empty()).count(), 1);
}

#[test]
fn a_deleted_deployments_set_makes_no_more_pods() {
    let mut bed = Bed::new(&["a"]);
    bed.create("Deployment", greedy("a"));
    rounds(&mut bed, 3);
    let made = bed.list("Pod").len();
    assert!(made > 0);
    bed.delete("Deployment", "a", None);
    rounds(&mut bed, 1);
    assert!(bed.list("Pod").len() < made, "{} after {made}", bed.list("Pod").len());
    bed.settle();
    assert!(bed.list("Pod").is_empty() && bed.list("ReplicaSet").is_empty());
}

#[test]
fn a_job_whose_pods_find_no_node_says_that_it_makes_no_more() {
    let mut bed = Bed::new(&["a"]);
    let spec = json!({"containers": [{"name": "c", "image": "nginx:1"}], "restartPolicy": "Never", "nodeSelector": {"disk": "none"}});
    let job = json!({"parallelism": WAITING + 100, "completions": WAITING + 100, "template": {"metadata": {}, "spec": spec}});
    bed.create("Job", json!({"metadata": {"name": "many"}, "spec": job}));
    bed.settle();
    assert_eq!((bed.list("Pod").len(), bed.told("FailedCreate")), (WAITING as usize, 1));
}
