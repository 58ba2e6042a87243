//! Tests that a DaemonSet runs one pod on each eligible node.

use std::collections::BTreeMap;

use api::Object;
use serde_json::{Value, json};

use super::fixture::{Fixture, kind};
use crate::health::{self, Health};

fn daemon_set(extra: Value) -> Value {
    let spec = json!({"containers": [{"name": "c", "image": "nginx:1"}]});
    let mut set = json!({
        "metadata": {"name": "log"},
        "spec": {"selector": {"matchLabels": {"app": "log"}}, "template": {"metadata": {"labels": {"app": "log"}}, "spec": spec}},
    });

    for (field, value) in extra.as_object().unwrap() {
        set["spec"][field] = value.clone();
    }

    set
}

fn fixture(nodes: &[&str], template: Value) -> Fixture {
    let mut fixture = Fixture::new(nodes);
    let mut body = daemon_set(json!({}));
    body["spec"]["template"]["spec"].as_object_mut().unwrap().extend(template.as_object().unwrap().clone());
    fixture.create("DaemonSet", body);
    fixture.converge();
    fixture
}

/// The nodes of the active pods, with their image tags.
fn pod_summary(fixture: &Fixture) -> String {
    // The tag follows `nginx:`.
    let tag = |pod: &Object| pod.list("/spec/containers")[0]["image"].as_str().unwrap()[6..].to_string();
    let mut pods: Vec<String> = fixture
        .active_pods()
        .iter()
        .map(|pod| format!("{}:{}", pod.text("/spec/nodeName"), tag(pod)))
        .collect();
    pods.sort();
    pods.join(" ")
}

fn set_image(fixture: &mut Fixture, tag: &str) {
    fixture.change("DaemonSet", "log", |set| {
        set.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!(format!("nginx:{tag}"))
    });
}

/// The counts in the status, with `number` and `Number` taken out of their names.
fn counts(fixture: &Fixture) -> BTreeMap<String, i64> {
    let set = fixture.get("DaemonSet", "log").unwrap();
    let counts = set.0["status"].as_object().unwrap().iter().filter(|(field, _)| field.contains("umber"));
    counts
        .map(|(field, count)| (field.replace("Number", " ").replace("number", ""), count.as_i64().unwrap()))
        .collect()
}

fn all_ready_counts(count: i64) -> BTreeMap<String, i64> {
    let mut counts = BTreeMap::from([("Misscheduled".to_string(), 0)]);
    for field in ["current Scheduled", "desired Scheduled", "updated Scheduled", "Ready", "Available"] {
        counts.insert(field.into(), count);
    }
    counts
}

#[test]
fn daemon_set_runs_one_pod_on_every_node() {
    let mut fixture = fixture(&["a", "b"], json!({"hostNetwork": true}));
    assert_eq!((pod_summary(&fixture).as_str(), counts(&fixture)), ("a:1 b:1", all_ready_counts(2)));

    let pod = fixture.active_pods().remove(0);
    assert!(api::validate::create(kind("Pod"), &pod).is_ok());

    let required_path = "/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution";
    let node_name_rule =
        json!([{"key": "metadata.name", "operator": "In", "values": [pod.text("/spec/nodeName")]}]);
    assert_eq!(
        pod.0.pointer(required_path).unwrap()["nodeSelectorTerms"],
        json!([{"matchFields": node_name_rule}])
    );
    assert_eq!(pod.list("/spec/tolerations").len(), 7);

    let revision = fixture.list("ControllerRevision").remove(0);
    assert_eq!(pod.label("controller-revision-hash"), revision.label("controller-revision-hash"));

    fixture.add_node("c", json!({}));
    fixture.converge();
    assert_eq!((pod_summary(&fixture).as_str(), fixture.settle()), ("a:1 b:1 c:1", 0));
}

#[test]
fn pods_run_only_on_eligible_nodes() {
    let mut fixture = fixture(&["a"], json!({"nodeSelector": {"disk": "ssd"}}));
    assert_eq!(pod_summary(&fixture), "");

    fixture.change("Node", "a", |node| node.set_label("disk", "ssd"));
    fixture.add_node("b", json!({"disk": "ssd"}));
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "a:1 b:1");

    fixture.change("Node", "a", |node| node.set_label("disk", "slow"));
    let taint = |effect: &str| json!([{"key": "mine", "effect": effect}]);
    fixture.change("Node", "b", |node| node.set(&["spec", "taints"], taint("NoSchedule")));
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "b:1", "NoSchedule does not evict a running pod");
    assert_eq!((counts(&fixture)["desired Scheduled"], counts(&fixture)["Misscheduled"]), (0, 1));

    fixture.change("Node", "b", |node| node.set(&["spec", "taints"], taint("NoExecute")));
    fixture.converge();
    assert_eq!((pod_summary(&fixture).as_str(), fixture.list("Pod").len()), ("", 0));
}

#[test]
fn pods_are_scheduled_on_cordoned_nodes() {
    let mut fixture = fixture(&[], json!({}));
    fixture.add_node("a", json!({}));
    fixture.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(true)));
    fixture.create_deployment("web", 1);
    fixture.converge();
    assert_eq!(pod_summary(&fixture), ":1 a:1", "the Deployment's pod stays pending");
}

#[test]
fn pods_stay_until_an_unreachable_node_is_deleted() {
    let mut fixture = fixture(&["a", "b"], json!({}));
    let uids_before: Vec<String> = fixture.active_pods().iter().map(|pod| pod.uid().to_string()).collect();

    for health in [Health::AgentDown, Health::Dead] {
        let node = health::with_health(&fixture.get("Node", "b").unwrap(), health, fixture.now().wall);
        fixture.store(&node);
        fixture.advance(1_000);
        assert_eq!((pod_summary(&fixture).as_str(), counts(&fixture)["Ready"]), ("a:1 b:1", 1), "{health:?}");
    }

    let node = health::with_health(&fixture.get("Node", "b").unwrap(), Health::Healthy, fixture.now().wall);
    fixture.store(&node);
    fixture.converge();
    let uids_after: Vec<String> = fixture.active_pods().iter().map(|pod| pod.uid().to_string()).collect();
    assert_eq!(uids_before, uids_after);

    let node = fixture.get("Node", "b").unwrap();
    fixture.remove(&node);
    fixture.settle();
    assert_eq!(pod_summary(&fixture), "a:1");
}

#[test]
fn rolling_update_replaces_one_node_at_a_time() {
    let mut fixture = fixture(&["a", "b", "c"], json!({}));
    set_image(&mut fixture, "2");
    fixture.settle();
    assert_eq!(pod_summary(&fixture), "b:1 c:1");

    for pod in fixture.list("Pod").iter().filter(|pod| pod.is_deleting()) {
        fixture.remove(pod);
    }

    fixture.advance(1_000);
    assert_eq!((pod_summary(&fixture).as_str(), counts(&fixture)["updated Scheduled"]), ("a:2 b:1 c:1", 1));

    fixture.converge();
    assert_eq!((pod_summary(&fixture).as_str(), counts(&fixture)), ("a:2 b:2 c:2", all_ready_counts(3)));
    assert_eq!(fixture.list("ControllerRevision").len(), 2);
}

#[test]
fn surge_keeps_the_old_pod_until_it_is_replaced() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let rolling = json!({"maxSurge": 1, "maxUnavailable": 0});
    fixture.create("DaemonSet", daemon_set(json!({"updateStrategy": {"rollingUpdate": rolling}})));
    fixture.converge();
    set_image(&mut fixture, "2");
    fixture.advance(1_000);
    assert_eq!(pod_summary(&fixture), "a:1 a:2 b:1");

    fixture.converge();
    assert_eq!(pod_summary(&fixture), "a:2 b:2");
}

#[test]
fn failed_update_recovers_after_a_rollback() {
    let mut fixture = fixture(&["a", "b"], json!({}));
    set_image(&mut fixture, "bad");
    fixture.settle();

    for pod in fixture.list("Pod").iter().filter(|pod| pod.is_deleting()) {
        fixture.remove(pod);
    }

    fixture.settle();
    assert_eq!(pod_summary(&fixture), "a:bad b:1");

    set_image(&mut fixture, "1");
    fixture.converge();
    assert_eq!((pod_summary(&fixture).as_str(), counts(&fixture)), ("a:1 b:1", all_ready_counts(2)));
}

#[test]
fn on_delete_updates_only_deleted_pods() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create("DaemonSet", daemon_set(json!({"updateStrategy": {"type": "OnDelete"}})));
    fixture.converge();
    set_image(&mut fixture, "2");
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "a:1 b:1");

    let pod = fixture.active_pods().remove(0);
    fixture.remove(&pod);
    fixture.converge();
    assert_eq!(pod_summary(&fixture).matches(":2").count(), 1);
}

#[test]
fn failed_pod_is_recreated_after_a_backoff() {
    let mut fixture = fixture(&["a"], json!({}));
    let failed_pod = fixture.active_pods().remove(0);
    fixture.set_pod_status(&failed_pod, "Failed", false);
    fixture.advance(20);
    assert_eq!(pod_summary(&fixture), "");

    fixture.advance(11);
    fixture.converge();
    assert_eq!((pod_summary(&fixture).as_str(), fixture.event_count("FailedDaemonPod")), ("a:1", 1));
}

#[test]
fn failed_pod_from_the_future_is_recreated() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.offset_clock(400);
    fixture.create("DaemonSet", daemon_set(json!({})));
    fixture.converge();

    fixture.offset_clock(0);
    let failed_pod = fixture.active_pods().remove(0);
    fixture.set_pod_status(&failed_pod, "Failed", false);
    fixture.converge();
    assert_eq!(pod_summary(&fixture), "a:1");
}
