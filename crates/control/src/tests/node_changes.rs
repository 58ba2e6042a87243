//! Tests that the work which a node's change queues is all that a full reconciliation would do.

use api::Object;
use api::fitness::Cause;
use serde_json::json;

use super::fixture::{Fixture, deployment};
use crate::health::{self, Health};
use crate::step::Random;

const NODES: [&str; 4] = ["a", "b", "c", "d"];

/// Workloads that depend on their nodes in different ways.
fn cluster() -> Fixture {
    let mut fixture = Fixture::new(&NODES);
    let workload = |name: &str, change: &dyn Fn(&mut Object)| {
        let mut workload = Object(deployment(name, 3));
        change(&mut workload);
        workload.0
    };
    let pod_field = |name: &'static str, value: serde_json::Value| {
        move |workload: &mut Object| workload.set(&["spec", "template", "spec", name], value.clone())
    };

    fixture.create("Deployment", deployment("web", 4));
    fixture.create("Deployment", workload("host", &pod_field("hostNetwork", json!(true))));
    fixture.create("Deployment", workload("fast", &pod_field("nodeSelector", json!({"disk": "fast"}))));
    fixture.create("StatefulSet", deployment("db", 2));
    fixture.create("DaemonSet", workload("logs", &pod_field("nodeSelector", json!({"disk": "fast"}))));

    for name in ["web", "host", "db"] {
        let spec = json!({"selector": {"app": name}, "ports": [{"port": 80}]});
        fixture.create("Service", json!({"metadata": {"name": name}, "spec": spec}));
    }

    let spec = json!({"minAvailable": 3, "selector": {"matchLabels": {"app": "web"}}});
    fixture.create("PodDisruptionBudget", json!({"metadata": {"name": "web"}, "spec": spec}));

    fixture.converge();
    fixture
}

fn change_at_random(node: &mut Object, random: &Random, now: jiff::Timestamp) {
    let is_on = random.next().is_multiple_of(2);
    let number = random.next() % 200;

    match random.next() % 12 {
        0 => node.set_annotation("example.com/note", &number.to_string()),
        1 => node.set_annotation(health::UNREACHABLE_PEERS, if is_on { "a" } else { "" }),
        2 => node.set(&["status", "images"], json!([{"names": ["web:1"], "sizeBytes": number}])),
        3 => node.set_label("disk", if is_on { "fast" } else { "slow" }),
        4 => node.set(&["spec", "unschedulable"], json!(is_on)),
        5 => node.set(&["status", "allocatable", "pods"], json!(if is_on { "110" } else { "2" })),
        6 => {
            let address = json!({"type": "ExternalIP", "address": format!("192.0.2.{number}")});
            node.set(&["status", "addresses"], json!([address]));
        }
        7 => {
            let effect = if is_on { "NoExecute" } else { "NoSchedule" };
            node.set(&["spec", "taints"], json!([{"key": "example.com/drill", "effect": effect}]));
        }
        8 => *node = health::with_health(node, if is_on { Health::Dead } else { Health::AgentDown }, now),
        9 => {
            let cause = if is_on { Cause::StoreFull } else { Cause::PeersUnreachable };
            *node = health::with_verdict(node, Some(cause), now);
        }
        _ => {
            *node = health::with_verdict(&health::with_health(node, Health::Healthy, now), None, now);
            node.set(&["spec", "taints"], json!([]));
        }
    }
}

#[test]
fn full_reconciliation_finds_nothing_left_after_any_node_change() {
    for seed in 0..6 {
        let random = Random::new(seed);
        let mut fixture = cluster();

        for round in 0..25 {
            let name = NODES[(random.next() % 4) as usize];
            let now = fixture.now().wall;
            fixture.change("Node", name, |node| change_at_random(node, &random, now));
            fixture.settle();

            fixture.control.queue_all();
            let missed = fixture.plan();
            let keys = missed.iter().flat_map(|batch| &batch.transaction.ops).map(|op| op.key());
            assert_eq!(keys.collect::<Vec<_>>(), [] as [&raft_store::Key; 0], "seed {seed}, round {round}");

            fixture.run_nodes();
            fixture.advance(2);
        }
    }
}
