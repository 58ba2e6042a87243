//! Tests that pods which can move free capacity for one that cannot.

use api::skein_v1::RebalancePlan;
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use super::rebalancing::{enable_rebalancing, plan, put_key, revive_node};
use super::single_writers::with_volume;
use crate::rebalance::REQUEST;

fn requesting(name: &str, replicas: i64, cpu: &str) -> Value {
    let mut workload = deployment(name, replicas);
    workload["spec"]["template"]["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": cpu}});
    workload
}

fn important(name: &str, replicas: i64, cpu: &str) -> Value {
    let mut workload = requesting(name, replicas, cpu);
    workload["spec"]["template"]["spec"]["priorityClassName"] = json!("high");
    workload
}

/// The pod `db-0` has its volume on node a, and needs three of its four CPUs.
fn database() -> Fixture {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut set = requesting("db", 1, "3");
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);

    let mut fixture = Fixture::new(&["a"]);
    fixture.create("PriorityClass", json!({"metadata": {"name": "high"}, "value": 1000}));
    fixture.create("StatefulSet", set);
    fixture.converge();
    fixture
}

/// These Deployments have preempted the database while node b was dead, and b has just returned.
fn after_preemption(deployments: impl IntoIterator<Item = Value>) -> Fixture {
    let mut fixture = database();
    fixture.add_node("b", json!({}));
    fixture.kill_node("b");
    for deployment in deployments {
        fixture.create("Deployment", deployment);
    }
    fixture.converge();
    fixture.advance(3);
    assert_eq!(database_node(&fixture), "");

    revive_node(&mut fixture, "b");
    fixture.settle();
    fixture
}

fn database_node(fixture: &Fixture) -> String {
    fixture.get("Pod", "db-0").unwrap().text("/spec/nodeName").into()
}

/// Runs the cluster, and checks every second that no Deployment lacks a ready pod.
fn run_checked(fixture: &mut Fixture, seconds: u64) {
    for _ in 0..seconds {
        fixture.advance(1);
        for workload in fixture.list("Deployment") {
            assert!(
                workload.int("/status/readyReplicas") >= workload.int("/spec/replicas"),
                "{}",
                workload.0
            );
        }
        fixture.run_nodes();
    }
}

fn move_summaries(plan: &RebalancePlan) -> Vec<String> {
    plan.moves
        .iter()
        .map(|planned| format!("{} {} {}", planned.deployment, planned.from, planned.to))
        .collect()
}

#[test]
fn single_replica_moves_without_the_usual_wait() {
    let mut fixture = after_preemption([important("web", 1, "3")]);
    run_checked(&mut fixture, 60);
    assert_eq!(database_node(&fixture), "", "automatic rebalancing is off");

    enable_rebalancing(&mut fixture, 300);
    run_checked(&mut fixture, 10);
    assert_eq!(database_node(&fixture), "a");
    assert_eq!(fixture.event_count("Rebalanced"), 1);

    let revision = fixture.view().revision();
    fixture.advance(1_000);
    assert_eq!(fixture.view().revision(), revision);
}

#[test]
fn request_moves_only_the_planned_blocking_pods() {
    let deployments =
        [important("large", 1, "2"), important("medium", 1, "1500m"), important("small", 1, "100m")];
    let mut fixture = after_preemption(deployments);
    let planned = plan(&fixture);
    assert_eq!(move_summaries(&planned), ["large a b", "medium a b"]);
    assert!(planned.skipped.is_empty(), "{planned:?}");

    put_key(&mut fixture, REQUEST, json!({}));
    run_checked(&mut fixture, 20);

    assert_eq!(database_node(&fixture), "a");
    assert_eq!(fixture.event_count("Rebalanced"), 2);
    assert!(fixture.view().get(REQUEST.as_bytes()).is_none() && plan(&fixture).moves.is_empty());
}

#[test]
fn pod_stranded_later_also_gets_capacity() {
    let mut fixture = database();
    fixture.add_node("b", json!({}));
    enable_rebalancing(&mut fixture, 300);
    fixture.advance(1_000);

    let mut web = requesting("web", 1, "1");
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["a"]}]});
    let preferred = json!([{"weight": 100, "preference": term}]);
    web["spec"]["template"]["spec"]["affinity"] =
        json!({"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": preferred}});
    fixture.create("Deployment", web);
    fixture.converge();
    assert_eq!(fixture.pods_per_node()["a"], 2);

    let larger_template = requesting("db", 1, "4")["spec"]["template"].take();
    fixture.change("StatefulSet", "db", |db| db.set(&["spec", "template"], larger_template));
    run_checked(&mut fixture, 20);
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 1), ("b".to_string(), 1)].into());
}

#[test]
fn nothing_moves_unless_the_stranded_pod_then_fits() {
    let scratch = with_volume(important("scratch", 1, "2"), json!({"emptyDir": {}}));
    let mut fixture = after_preemption([scratch, important("web", 1, "1500m")]);
    enable_rebalancing(&mut fixture, 300);
    run_checked(&mut fixture, 30);
    assert_eq!(fixture.event_count("Rebalancing"), 0);

    let planned = plan(&fixture);
    let skipped = planned.skipped.iter().find(|skip| skip.deployment == "scratch").unwrap();
    assert!(planned.moves.is_empty() && skipped.reason.contains("emptyDir"), "{planned:?}");
}

#[test]
fn move_whose_new_pod_crashes_is_not_repeated() {
    let mut fixture = after_preemption([important("web", 1, "3")]);
    enable_rebalancing(&mut fixture, 300);
    fixture.advance(21);

    let new_pod = fixture.active_pods().into_iter().find(|pod| pod.text("/spec/nodeName") == "b").unwrap();
    fixture.change("Pod", new_pod.name(), |pod| {
        pod.set(&["status", "containerStatuses"], json!([{"name": "c", "restartCount": 1}]));
    });
    run_checked(&mut fixture, 120);

    assert_eq!(fixture.event_count("RebalanceFailed"), 1);
    assert_eq!(fixture.event_count("Rebalancing"), 1);
}

#[test]
fn preemption_prefers_a_victim_that_can_run_elsewhere() {
    // The name of the preemptor breaks ties between nodes.
    for name in ["one", "two", "three", "four", "five", "six"] {
        let mut fixture = database();
        fixture.add_node("b", json!({}));
        fixture.create("Deployment", requesting("batch", 1, "3"));
        fixture.converge();

        let spec = important(name, 1, "3")["spec"]["template"]["spec"].take();
        fixture.create("Pod", json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec}));
        fixture.converge();

        assert_eq!(database_node(&fixture), "a", "{name}");
        assert_eq!(fixture.get("Pod", name).unwrap().text("/spec/nodeName"), "b");
    }
}
