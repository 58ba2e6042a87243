//! Tests the leader's side of replicated volumes. The tests play the nodes by editing the records.

mod failover;
mod moves;
mod other_schedulers;
mod provisioning;

use api::Object;
use api::replication::ReplicaState::{InSync, New, Stale};
use api::replication::{CAPACITY_ANNOTATION, Capacity, DirectoryCapacity, Record, Replica, Request};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::health::{self, Health};
use crate::{conditions, replication};

const GIB: u64 = 1 << 30;

/// Nodes `a`, `b` and `c`. They have less free space in that order, so a secondary prefers the first.
fn cluster() -> Fixture {
    let mut fixture = cluster_without_reports();
    for (node, free_gib) in [("a", 300), ("b", 200), ("c", 100)] {
        publish_space(&mut fixture, node, free_gib * GIB);
    }

    fixture.settle();
    fixture
}

fn cluster_without_reports() -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.control.required_voters = 1;
    for node in ["a", "b", "c"] {
        fixture.set_member(node, true);
    }

    fixture
}

fn publish(fixture: &mut Fixture, node: &str, capacity: &Capacity) {
    let text = serde_json::to_string(capacity).unwrap();
    fixture.change("Node", node, |node| node.set_annotation(CAPACITY_ANNOTATION, &text));
}

fn publish_space(fixture: &mut Fixture, node: &str, bytes: u64) {
    let directories = [(String::new(), DirectoryCapacity::Available(bytes))].into();
    publish(fixture, node, &Capacity { problem: None, directories });
}

fn claim(name: &str) -> Value {
    let resources = json!({"requests": {"storage": "1Gi"}});
    let spec =
        json!({"storageClassName": "replicated", "accessModes": ["ReadWriteOnce"], "resources": resources});
    json!({"metadata": {"name": name}, "spec": spec})
}

/// A workload with one replica that mounts these claims.
fn workload(name: &str, claims: &[&str]) -> Value {
    let volumes =
        claims.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let mounts = claims.iter().map(|name| json!({"name": name, "mountPath": format!("/{name}")}));

    let mut workload = deployment(name, 1);
    let spec = &mut workload["spec"]["template"]["spec"];
    spec["volumes"] = volumes.collect();
    spec["containers"][0]["volumeMounts"] = mounts.collect();
    workload
}

fn bare_pod(name: &str, claims: &[&str]) -> Value {
    json!({"metadata": {"name": name}, "spec": workload(name, claims)["spec"]["template"]["spec"]})
}

/// A cluster in which the object's pod runs on `a`, with the secondaries of these claims in sync on `b`.
fn running(kind: &str, object: Value, claims: &[&str]) -> Fixture {
    let mut fixture = cluster();
    for name in claims {
        fixture.create("PersistentVolumeClaim", claim(name));
    }

    set_cordoned(&mut fixture, &["b", "c"], true);
    fixture.create(kind, object);
    fixture.converge();
    set_cordoned(&mut fixture, &["b", "c"], false);

    for name in claims {
        finish_sync(&mut fixture, name);
        assert_eq!(nodes_of(&fixture, name), ["a", "b"]);
    }

    fixture
}

/// The StatefulSet `db`, with the claim `data`.
pub fn database() -> Fixture {
    running("StatefulSet", workload("db", &["data"]), &["data"])
}

fn set_cordoned(fixture: &mut Fixture, nodes: &[&str], is_cordoned: bool) {
    for node in nodes {
        fixture.change("Node", node, |node| node.0["spec"]["unschedulable"] = json!(is_cordoned));
    }
    fixture.settle();
}

fn set_health(fixture: &mut Fixture, node: &str, health: Health) {
    let now = fixture.now().wall;
    fixture.change("Node", node, |node| *node = health::with_health(node, health, now));
    fixture.settle();
}

fn remove_node(fixture: &mut Fixture, node: &str) {
    fixture.delete("Node", node, None);
    fixture.set_member(node, false);
    fixture.settle();
}

fn volume(fixture: &Fixture, claim: &str) -> Object {
    let claim = fixture.get("PersistentVolumeClaim", claim).unwrap();
    fixture.get("PersistentVolume", claim.text("/spec/volumeName")).unwrap()
}

pub fn record(fixture: &Fixture, claim: &str) -> Record {
    Record::of(&volume(fixture, claim)).unwrap()
}

fn request(fixture: &Fixture, claim: &str) -> Option<Request> {
    record(fixture, claim).request
}

/// The nodes of the primary and the secondary.
fn nodes_of(fixture: &Fixture, claim: &str) -> [String; 2] {
    record(fixture, claim).replicas().map(|replica| replica.node.clone())
}

pub fn edit(fixture: &mut Fixture, claim: &str, change: impl FnOnce(&mut Record)) {
    let name = volume(fixture, claim).name().to_string();
    edit_volume(fixture, &name, change);
}

fn edit_volume(fixture: &mut Fixture, name: &str, change: impl FnOnce(&mut Record)) {
    fixture.change("PersistentVolume", name, |volume| {
        let mut record = Record::of(volume).unwrap();
        change(&mut record);
        replication::write(volume, &record);
    });
    fixture.settle();
}

/// The nodes allocate, connect and format the copies.
fn finish_sync(fixture: &mut Fixture, claim: &str) {
    edit(fixture, claim, |record| {
        record.is_confirmed = true;
        record.file_system_size = record.size;
        for replica in [&mut record.primary, &mut record.secondary] {
            replica.state = InSync;
            replica.size = record.size;
        }
    });
}

/// The nodes carry out the request, which must be this one.
fn carry_out(fixture: &mut Fixture, claim: &str, expected: &Request) {
    edit(fixture, claim, |record| {
        assert_eq!(record.request.take().as_ref(), Some(expected));

        if let Request::Replace(node) = expected {
            let old = std::mem::replace(&mut record.secondary, Replica::new(node, New));
            record.retired.push(old.node);
            record.lost_since = None;
        } else {
            std::mem::swap(&mut record.primary, &mut record.secondary);
        }
        if *expected == Request::Takeover {
            record.secondary.state = Stale;
        }
    });
}

/// The node of the only active pod.
fn pod_node(fixture: &Fixture) -> String {
    let pods = fixture.active_pods();
    assert_eq!(pods.len(), 1);
    pods[0].text("/spec/nodeName").into()
}

#[track_caller]
fn assert_pod_says(fixture: &Fixture, condition: &str, expected: &str) {
    let pod = fixture.active_pods().pop().unwrap();
    let message = conditions::get(&pod, condition).unwrap().message();
    assert!(message.contains(expected), "{message}");
}

#[track_caller]
fn assert_last_event(fixture: &Fixture, reason: &str, expected: &str) {
    let (_, message) = fixture.events.iter().rfind(|(event_reason, _)| event_reason == reason).unwrap();
    assert!(message.contains(expected), "{message}");
}
