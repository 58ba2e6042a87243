//! Tests that a DaemonSet runs one pod on each eligible node.

use std::collections::BTreeMap;

use api::Object;
use serde_json::{Value, json};

use super::bed::{Bed, kind};
use crate::health::{self, Health};

fn set(extra: Value) -> Value {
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

fn bed(nodes: &[&str], template: Value) -> Bed {
    let mut bed = Bed::new(nodes);
    let mut body = set(json!({}));
    body["spec"]["template"]["spec"].as_object_mut().unwrap().extend(template.as_object().unwrap().clone());
    bed.create("DaemonSet", body);
    bed.converge();
    bed
}

/// The machines of active pods, with the tags of their images.
fn pods(bed: &Bed) -> String {
    let tag = |pod: &Object| pod.list("/spec/containers")[0]["image"].as_str().unwrap()[6..].to_string();
    let mut pods: Vec<String> =
        bed.active().iter().map(|pod| format!("{}:{}", pod.text("/spec/nodeName"), tag(pod))).collect();
    pods.sort();
    pods.join(" ")
}

fn set_image(bed: &mut Bed, tag: &str) {
    bed.change("DaemonSet", "log", |set| {
        set.0["spec"]["template"]["spec"]["containers"][0]["image"] = json!(format!("nginx:{tag}"))
    });
}

fn counts(bed: &Bed) -> BTreeMap<String, i64> {
    let set = bed.get("DaemonSet", "log").unwrap();
    let counts = set.0["status"].as_object().unwrap().iter().filter(|(field, _)| field.contains("umber"));
    counts
        .map(|(field, count)| (field.replace("Number", " ").replace("number", ""), count.as_i64().unwrap()))
        .collect()
}

fn all(count: i64) -> BTreeMap<String, i64> {
    let mut counts = BTreeMap::from([("Misscheduled".to_string(), 0)]);
    for field in ["current Scheduled", "desired Scheduled", "updated Scheduled", "Ready", "Available"] {
        counts.insert(field.into(), count);
    }
    counts
}

#[test]
fn each_machine_has_one_bound_to_it_also_those_that_come_later() {
    let mut bed = bed(&["a", "b"], json!({"hostNetwork": true}));
    assert_eq!((pods(&bed).as_str(), counts(&bed)), ("a:1 b:1", all(2)));
    let pod = bed.active().remove(0);
    assert!(api::validate::create(kind("Pod"), &pod).is_ok());
    let required = "/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution";
    let bound = json!([{"key": "metadata.name", "operator": "In", "values": [pod.text("/spec/nodeName")]}]);
    assert_eq!(pod.0.pointer(required).unwrap()["nodeSelectorTerms"], json!([{"matchFields": bound}]));
    assert_eq!(pod.list("/spec/tolerations").len(), 7);
    let revision = bed.list("ControllerRevision").remove(0);
    assert_eq!(pod.label("controller-revision-hash"), revision.label("controller-revision-hash"));
    bed.add_node("c", json!({}));
    bed.converge();
    assert_eq!((pods(&bed).as_str(), bed.settle()), ("a:1 b:1 c:1", 0));
}

#[test]
fn only_machines_that_fit_have_one_and_it_goes_when_they_do_not_any_more() {
    let mut bed = bed(&["a"], json!({"nodeSelector": {"disk": "ssd"}}));
    assert_eq!(pods(&bed), "");
    bed.change("Node", "a", |node| node.set_label("disk", "ssd"));
    bed.add_node("b", json!({"disk": "ssd"}));
    bed.converge();
    assert_eq!(pods(&bed), "a:1 b:1");
    bed.change("Node", "a", |node| node.set_label("disk", "slow"));
    let taint = |effect: &str| json!([{"key": "mine", "effect": effect}]);
    bed.change("Node", "b", |node| node.set(&["spec", "taints"], taint("NoSchedule")));
    bed.converge();
    assert_eq!(pods(&bed), "b:1", "what runs there already may stay");
    assert_eq!((counts(&bed)["desired Scheduled"], counts(&bed)["Misscheduled"]), (0, 1));
    bed.change("Node", "b", |node| node.set(&["spec", "taints"], taint("NoExecute")));
    bed.converge();
    assert_eq!((pods(&bed).as_str(), bed.list("Pod").len()), ("", 0));
}

#[test]
fn a_cordon_does_not_keep_them_away() {
    let mut bed = bed(&[], json!({}));
    bed.add_node("a", json!({}));
    bed.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(true)));
    bed.deployment("web", 1);
    bed.converge();
    assert_eq!(pods(&bed), ":1 a:1", "the other one waits");
}

#[test]
fn pods_of_a_silent_machine_are_left_to_it_and_go_with_it() {
    let mut bed = bed(&["a", "b"], json!({}));
    let before: Vec<String> = bed.active().iter().map(|pod| pod.uid().to_string()).collect();
    for health in [Health::Away, Health::Dead] {
        let node = health::marked(&bed.get("Node", "b").unwrap(), health, bed.now().wall);
        bed.store(&node);
        bed.pass(1_000);
        assert_eq!((pods(&bed).as_str(), counts(&bed)["Ready"]), ("a:1 b:1", 1), "{health:?}");
    }
    let node = health::marked(&bed.get("Node", "b").unwrap(), Health::Well, bed.now().wall);
    bed.store(&node);
    bed.converge();
    let after: Vec<String> = bed.active().iter().map(|pod| pod.uid().to_string()).collect();
    assert_eq!(before, after);
    let node = bed.get("Node", "b").unwrap();
    bed.remove(&node);
    bed.settle();
    assert_eq!(pods(&bed), "a:1");
}

#[test]
fn an_update_goes_from_machine_to_machine() {
    let mut bed = bed(&["a", "b", "c"], json!({}));
    set_image(&mut bed, "2");
    bed.settle();
    assert_eq!(pods(&bed), "b:1 c:1");
    bed.list("Pod").iter().filter(|pod| pod.is_deleting()).for_each(|pod| bed.remove(pod));
    bed.pass(1_000);
    assert_eq!((pods(&bed).as_str(), counts(&bed)["updated Scheduled"]), ("a:2 b:1 c:1", 1));
    bed.converge();
    assert_eq!((pods(&bed).as_str(), counts(&bed)), ("a:2 b:2 c:2", all(3)));
    assert_eq!(bed.list("ControllerRevision").len(), 2);
}

#[test]
fn with_surge_the_old_one_stays_until_the_new_one_works() {
    let mut bed = Bed::new(&["a", "b"]);
    let rolling = json!({"maxSurge": 1, "maxUnavailable": 0});
    bed.create("DaemonSet", set(json!({"updateStrategy": {"rollingUpdate": rolling}})));
    bed.converge();
    set_image(&mut bed, "2");
    bed.pass(1_000);
    assert_eq!(pods(&bed), "a:1 a:2 b:1");
    bed.converge();
    assert_eq!(pods(&bed), "a:2 b:2");
}

#[test]
fn a_bad_update_that_is_taken_back_recovers() {
    let mut bed = bed(&["a", "b"], json!({}));
    set_image(&mut bed, "bad");
    bed.settle();
    bed.list("Pod").iter().filter(|pod| pod.is_deleting()).for_each(|pod| bed.remove(pod));
    bed.settle();
    assert_eq!(pods(&bed), "a:bad b:1");
    set_image(&mut bed, "1");
    bed.converge();
    assert_eq!((pods(&bed).as_str(), counts(&bed)), ("a:1 b:1", all(2)));
}

#[test]
fn who_updates_on_delete_deletes() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.create("DaemonSet", set(json!({"updateStrategy": {"type": "OnDelete"}})));
    bed.converge();
    set_image(&mut bed, "2");
    bed.converge();
    assert_eq!(pods(&bed), "a:1 b:1");
    let pod = bed.active().remove(0);
    bed.remove(&pod);
    bed.converge();
    assert_eq!(pods(&bed).matches(":2").count(), 1);
}

#[test]
fn a_pod_that_ended_is_made_anew_after_a_pause() {
    let mut bed = bed(&["a"], json!({}));
    let failed = bed.active().remove(0);
    bed.set_pod(&failed, "Failed", false);
    bed.pass(20);
    assert_eq!(pods(&bed), "");
    bed.pass(11);
    bed.converge();
    assert_eq!((pods(&bed).as_str(), bed.told("FailedDaemonPod")), ("a:1", 1));
}
