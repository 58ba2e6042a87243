//! Tests how pods get their priority, and the order in which they are scheduled.

use api::Object;
use api::typed::{Pod, PreemptionPolicy};
use raft_store::{Command, Version};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::features;

/// Creates the class `pVALUE`.
pub fn create_class(fixture: &mut Fixture, value: i64, policy: &str) {
    let class =
        json!({"metadata": {"name": format!("p{value}")}, "value": value, "preemptionPolicy": policy});
    fixture.create("PriorityClass", class);
}

/// A Deployment whose pods name the class `pVALUE`.
pub fn workload(name: &str, replicas: i64, value: i64, cpu: &str) -> Value {
    let mut workload = deployment(name, replicas);
    let spec = &mut workload["spec"]["template"]["spec"];
    spec["priorityClassName"] = json!(format!("p{value}"));
    spec["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    workload
}

/// The active pods of a workload.
pub fn pods(fixture: &Fixture, app: &str) -> Vec<Object> {
    fixture.active_pods().into_iter().filter(|pod| pod.label("app") == Some(app)).collect()
}

pub fn scheduled_count(fixture: &Fixture, app: &str) -> usize {
    pods(fixture, app).iter().filter(|pod| !Pod::of(pod).spec().node_name().is_empty()).count()
}

fn priority(fixture: &Fixture, app: &str) -> Option<i64> {
    Pod::of(&pods(fixture, app)[0]).spec().priority()
}

#[test]
fn priority_comes_from_the_class_not_the_template() {
    let mut fixture = Fixture::new(&["a"]);
    create_class(&mut fixture, 7, "Never");
    fixture.create("Deployment", workload("named", 1, 7, "0"));

    for (name, class) in [("plain", ""), ("missing", "p9")] {
        let mut forged_workload = deployment(name, 1);
        forged_workload["spec"]["template"]["spec"]["priority"] = json!(2_000_000_000);
        forged_workload["spec"]["template"]["spec"]["priorityClassName"] = json!(class);
        fixture.create("Deployment", forged_workload);
    }

    fixture.converge();
    assert_eq!(Pod::of(&pods(&fixture, "named")[0]).spec().preemption_policy(), PreemptionPolicy::Never);
    assert_eq!(["named", "plain", "missing"].map(|app| priority(&fixture, app)), [Some(7), Some(0), None]);
    assert_eq!(scheduled_count(&fixture, "missing"), 1);

    create_class(&mut fixture, 9, "Never");
    fixture
        .create("PriorityClass", json!({"metadata": {"name": "usual"}, "value": 3, "globalDefault": true}));
    fixture.create_deployment("later", 1);
    fixture.converge();
    assert_eq!(["plain", "missing", "later"].map(|app| priority(&fixture, app)), [Some(0), Some(9), Some(3)]);
    assert_eq!(Pod::of(&pods(&fixture, "later")[0]).spec().priority_class_name(), "usual");
}

#[test]
fn legacy_pods_get_a_priority_before_preemption() {
    let mut fixture = Fixture::at_version(&["a"], Version(4));
    for value in [5, 9] {
        create_class(&mut fixture, value, "PreemptLowerPriority");
    }

    fixture
        .create("PriorityClass", json!({"metadata": {"name": "usual"}, "value": 5, "globalDefault": true}));
    fixture.create("Deployment", workload("high", 1, 9, "1"));
    fixture.create("Deployment", workload("missing", 1, 1, "1"));

    let mut plain = workload("plain", 1, 0, "2");
    plain["spec"]["template"]["spec"]["priorityClassName"] = json!("");
    fixture.create("Deployment", plain);
    fixture.converge();
    fixture.create("Deployment", workload("waiting", 1, 5, "1"));
    fixture.converge();

    let apps = ["high", "missing", "plain", "waiting"];
    assert_eq!(apps.map(|app| priority(&fixture, app)), [None; 4]);

    fixture.propose(Command::SetVersion { version: features::HEALING, epoch: fixture.epoch() });
    fixture.converge();
    assert_eq!(apps.map(|app| priority(&fixture, app)), [Some(9), None, Some(5), Some(5)]);
    assert_eq!((fixture.event_count("Preempted"), scheduled_count(&fixture, "waiting")), (0, 0));
}

/// With 100 replicas, the important pods are recreated over several steps.
#[test]
fn failover_schedules_high_priority_pods_first() {
    for (replicas, cpu) in [(4, "1"), (100, "40m")] {
        let mut fixture = Fixture::new(&["a"]);
        fixture.change("Node", "a", |node| node.set(&["status", "allocatable", "cpu"], json!("6")));

        for value in [1, 9] {
            create_class(&mut fixture, value, "Never");
        }

        fixture.create("Deployment", workload("batch", 2, 1, "1"));
        fixture.create("Deployment", workload("web", replicas, 9, cpu));
        fixture.converge();
        fixture.add_node("b", json!({}));
        fixture.kill_node("a");
        fixture.converge();
        assert_eq!(
            (scheduled_count(&fixture, "web"), scheduled_count(&fixture, "batch")),
            (replicas as usize, 0)
        );
    }
}

#[test]
fn low_priority_pods_wait_for_writes_in_flight() {
    let mut fixture = Fixture::new(&["a"]);
    for value in [1, 9] {
        create_class(&mut fixture, value, "Never");
    }

    fixture.create("Deployment", workload("batch", 2, 1, "1"));
    fixture.create("Deployment", workload("web", 1, 9, "2"));
    fixture.converge();
    fixture.add_node("b", json!({}));
    fixture.change("Node", "b", |node| node.set(&["status", "allocatable", "cpu"], json!("3")));
    fixture.settle();
    fixture.set_pod_status(&pods(&fixture, "web")[0], "Running", false);

    let mut batches = fixture.plan();
    fixture.kill_node("a");
    batches.extend(fixture.plan());

    for batch in batches {
        assert!(fixture.apply(batch));
    }

    fixture.converge();
    assert_eq!((scheduled_count(&fixture, "web"), scheduled_count(&fixture, "batch")), (1, 1));
}
