//! Rebalancing after a node returns: what moves, what never does, and that it ends.

use std::collections::BTreeMap;

use api::Object;
use api::skein_v1::{RebalancePlan, RebalancingSetting};
use raft_store::{Key, Op, Transaction};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::rebalance::{self, REQUEST, SETTING};
use crate::step::Random;

pub fn put_key(fixture: &mut Fixture, key: &str, value: Value) {
    let op = Op::Put { key: Key::from(key), value: value.to_string().into_bytes().into() };
    fixture.transact(Transaction { compares: vec![], ops: vec![op] }, None);
}

pub fn enable_rebalancing(fixture: &mut Fixture, after_seconds: u64) {
    put_key(fixture, SETTING, json!(RebalancingSetting { enabled: true, after_seconds }));
}

pub fn revive_node(fixture: &mut Fixture, node: &str) {
    fixture.change("Node", node, |node| {
        node.set(&["status", "conditions"], json!([{"type": "Ready", "status": "True"}]));
    });
}

/// Three nodes, of which `c` has just returned empty.
fn after_failure(deployments: impl IntoIterator<Item = Value>) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.kill_node("c");

    for workload in deployments {
        fixture.create("Deployment", workload);
    }

    fixture.converge();
    fixture.advance(3);
    revive_node(&mut fixture, "c");
    fixture.settle();

    fixture
}

/// Runs the cluster, and checks every second that no Deployment lacks a ready pod and that at most one has an extra pod.
fn run_checked(fixture: &mut Fixture, seconds: u64) {
    for _ in 0..seconds {
        fixture.advance(1);
        let mut extra_pods = 0;
        for workload in fixture.list("Deployment") {
            assert!(
                workload.int("/status/readyReplicas") >= workload.int("/spec/replicas"),
                "{}",
                workload.0
            );
            extra_pods += workload.int("/status/replicas") - workload.int("/spec/replicas");
        }

        assert!(extra_pods <= 1, "{extra_pods} moves at once");
        fixture.run_nodes();
    }
}

fn counts(fixture: &Fixture) -> Vec<usize> {
    let spread = fixture.pods_per_node();
    ["a", "b", "c"].map(|node| spread.get(node).copied().unwrap_or(0)).into()
}

pub fn plan(fixture: &Fixture) -> RebalancePlan {
    rebalance::plan(&fixture.view(), fixture.now(), Default::default())
}

fn deployment_with(name: &str, replicas: i64, path: &[&str], value: Value) -> Value {
    let mut object = Object(deployment(name, replicas));
    object.set(path, value);
    object.0
}

fn deployment_with_pod_field(name: &str, field: &str, value: Value) -> Value {
    deployment_with(name, 4, &["spec", "template", "spec", field], value)
}

fn new_pod(fixture: &Fixture) -> Object {
    fixture.active_pods().into_iter().find(|pod| pod.text("/spec/nodeName") == "c").unwrap()
}

#[test]
fn replicas_spread_once_the_node_has_settled() {
    let mut fixture = after_failure([deployment("web", 6)]);
    run_checked(&mut fixture, 10);
    assert_eq!(counts(&fixture), [3, 3, 0], "off in an upgraded cluster");

    enable_rebalancing(&mut fixture, 60);
    run_checked(&mut fixture, 48);
    assert_eq!(counts(&fixture), [3, 3, 0]);

    run_checked(&mut fixture, 20);
    assert_eq!((counts(&fixture), fixture.event_count("Rebalanced")), (vec![2, 2, 2], 2));

    let revision = fixture.view().revision();
    fixture.advance(1_000);
    assert_eq!(fixture.view().revision(), revision);
}

#[test]
fn plan_predicts_the_moves_of_small_deployments() {
    let mut fixture = after_failure((0..6).map(|index| deployment(&format!("app{index}"), 2)));
    let planned = plan(&fixture).moves;
    assert_eq!(counts(&fixture), [6, 6, 0]);

    put_key(&mut fixture, REQUEST, json!({}));
    run_checked(&mut fixture, 30);
    assert_eq!(counts(&fixture), [4, 4, 4]);
    assert!(fixture.view().get(REQUEST.as_bytes()).is_none());

    let move_messages =
        fixture.events.iter().filter(|(reason, _)| reason == "Rebalanced").map(|(_, text)| text);
    assert_eq!(move_messages.clone().count(), planned.len());

    for (text, planned) in move_messages.zip(planned) {
        assert!(text.starts_with(&format!("Moved {} from {} to c", planned.pod, planned.from)), "{text}");
    }
}

#[test]
fn immovable_deployments_are_skipped_with_a_reason() {
    let volumes = |volume: Value| json!([volume]);
    let empty_dir = volumes(json!({"name": "v", "emptyDir": {}}));
    let mut scratch = Object(deployment_with_pod_field("scratch", "volumes", empty_dir.clone()));
    scratch.set_annotation("skein.dev/rebalance", "true");

    let nfs = volumes(json!({"name": "v", "nfs": {"server": "192.0.2.1", "path": "/data"}}));
    let mut fenced = Object(deployment_with_pod_field("fenced", "volumes", nfs));
    fenced.set_annotation(api::FENCING, "true");

    let mut fixture = after_failure([
        fenced.0,
        deployment_with(
            "fenced-template",
            4,
            &["spec", "template", "metadata", "annotations"],
            json!({api::FENCING: "true"}),
        ),
        deployment("single", 1),
        deployment("budget", 4),
        deployment_with(
            "opted-out",
            4,
            &["metadata", "annotations"],
            json!({"skein.dev/rebalance": "false"}),
        ),
        deployment_with("recreate", 4, &["spec", "strategy"], json!({"type": "Recreate"})),
        deployment_with_pod_field(
            "host-path",
            "volumes",
            volumes(json!({"name": "v", "hostPath": {"path": "/data"}})),
        ),
        deployment_with_pod_field("empty-dir", "volumes", empty_dir),
        deployment_with_pod_field("host-network", "hostNetwork", json!(true)),
        scratch.0,
    ]);

    let spec = json!({"maxUnavailable": 0, "selector": {"matchLabels": {"app": "budget"}}});
    fixture.create("PodDisruptionBudget", json!({"metadata": {"name": "none"}, "spec": spec}));
    fixture.settle();

    let reasons: BTreeMap<_, _> =
        plan(&fixture).skipped.into_iter().map(|skipped| (skipped.deployment, skipped.reason)).collect();
    for (name, reason) in [
        ("fenced", "are fenced"),
        ("fenced-template", "are fenced"),
        ("single", "single replica"),
        ("budget", "PodDisruptionBudget none"),
        ("opted-out", "opted out"),
        ("recreate", "no additional pod"),
        ("host-path", "local data"),
        ("empty-dir", "emptyDir"),
        ("host-network", "node's ports"),
    ] {
        assert!(reasons[name].contains(reason), "{reasons:?}");
    }

    let moved_apps = |fixture: &Fixture| -> std::collections::BTreeSet<String> {
        let pods = fixture.active_pods().into_iter().filter(|pod| pod.text("/spec/nodeName") == "c");
        pods.map(|pod| pod.label("app").unwrap().to_string()).collect()
    };
    enable_rebalancing(&mut fixture, 5);
    run_checked(&mut fixture, 30);
    assert_eq!(moved_apps(&fixture), ["scratch".into()].into());

    fixture.change("PodDisruptionBudget", "none", |budget| budget.set(&["spec", "maxUnavailable"], json!(1)));
    run_checked(&mut fixture, 30);
    assert_eq!(moved_apps(&fixture), ["budget".into(), "scratch".into()].into(), "tried again later");
}

#[test]
fn moves_respect_affinity_rules() {
    let term = |app: &str| json!([{"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": app}}}]);
    let required = "requiredDuringSchedulingIgnoredDuringExecution";

    let not_c = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["c"]}]});
    let preferred =
        json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": not_c}]});
    let mut fixture = after_failure([
        deployment("cache", 2),
        deployment_with_pod_field("near", "affinity", json!({"podAffinity": {required: term("cache")}})),
        deployment_with_pod_field(
            "selective",
            "affinity",
            json!({"nodeAffinity": {required: {"nodeSelectorTerms": [not_c]}}}),
        ),
        deployment_with_pod_field("preferring", "affinity", json!({"nodeAffinity": preferred})),
    ]);

    put_key(&mut fixture, REQUEST, json!({}));
    run_checked(&mut fixture, 20);
    assert_eq!(counts(&fixture), [7, 7, 0]);

    let apart = json!({"podAntiAffinity": {required: term("apart")}});
    let mut fixture = after_failure([
        deployment_with("apart", 2, &["spec", "template", "spec", "affinity"], apart),
        deployment_with_pod_field("fixed", "hostNetwork", json!(true)),
    ]);
    put_key(&mut fixture, REQUEST, json!({}));
    run_checked(&mut fixture, 20);
    assert_eq!(counts(&fixture)[2], 1, "pods that avoid each other can still move");
}

#[test]
fn new_leader_finishes_a_move() {
    let mut fixture = after_failure([deployment("web", 3)]);
    enable_rebalancing(&mut fixture, 100);
    fixture.advance(101);
    assert_eq!(fixture.active_pods().len(), 4);

    fixture.new_leader();
    fixture.advance(20);
    assert_eq!(fixture.active_pods().len(), 4, "the old pod stays until the new one is ready");

    run_checked(&mut fixture, 5);
    assert_eq!(counts(&fixture), [1, 1, 1]);
}

#[test]
fn move_is_abandoned_if_the_new_pod_fails() {
    type Fault = fn(&mut Fixture, &Object);

    let faults: [(Fault, usize); 3] = [
        (|_, _| {}, 1),
        (|fixture, pod| fixture.set_pod_status(pod, "Failed", false), 5),
        (
            |fixture, pod| {
                fixture.set_pod_status(pod, "Running", true);
                let statuses = json!([{"name": "c", "restartCount": 1}]);
                fixture.change("Pod", pod.name(), |pod| pod.set(&["status", "containerStatuses"], statuses));
            },
            1,
        ),
    ];

    for (fault, attempts) in faults {
        let mut fixture = after_failure([deployment("web", 3)]);
        let original_pods = fixture.active_pods();
        enable_rebalancing(&mut fixture, 1);

        for _ in 0..8 {
            fixture.advance(2);
            if fixture.active_pods().len() > 3 {
                let pod = new_pod(&fixture);
                fault(&mut fixture, &pod);
            }
        }

        fixture.advance(2_000);
        assert_eq!((fixture.active_pods(), fixture.event_count("Rebalancing")), (original_pods, attempts));
    }
}

#[test]
fn interrupted_move_keeps_the_replica_count() {
    type Event = fn(&mut Fixture);

    let events: [(Event, usize); 5] = [
        (|fixture| fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(2))), 2),
        (|fixture| fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(4))), 4),
        (
            |fixture| {
                fixture.change("Deployment", "web", |web| {
                    web.set(&["spec", "template", "spec", "hostname"], json!("x"))
                })
            },
            3,
        ),
        (|fixture| fixture.kill_node("a"), 3),
        (|fixture| fixture.kill_node("c"), 3),
    ];

    for (event, replicas) in events {
        let mut fixture = after_failure([deployment("web", 3)]);
        enable_rebalancing(&mut fixture, 1);
        fixture.advance(2);
        assert_eq!(fixture.active_pods().len(), 4);

        event(&mut fixture);
        for _ in 0..30 {
            fixture.advance(1);
            fixture.run_nodes();
        }

        let status = fixture.get("Deployment", "web").unwrap();
        assert_eq!(
            (fixture.active_pods().len(), status.int("/status/updatedReplicas")),
            (replicas, replicas as i64)
        );
    }
}

/// A node alternates between health and death, with uptimes below, near and above the waiting time.
#[test]
fn flapping_node_causes_a_bounded_number_of_moves() {
    const WAIT: u64 = 10;

    for seed in 0..8 {
        let random = Random::new(seed);
        let sizes: Vec<i64> = (0..3).map(|_| 2 + (random.next() % 4) as i64).collect();
        let mut fixture = after_failure(
            sizes.iter().enumerate().map(|(index, size)| deployment(&format!("app{index}"), *size)),
        );
        enable_rebalancing(&mut fixture, WAIT);

        let max_uptime = [WAIT - 1, 2 * WAIT, 5 * WAIT][seed as usize % 3];
        let mut cycles_with_moves = Vec::new();
        for cycle in 0..12 {
            let moves_before = fixture.event_count("Rebalancing");
            run_checked(&mut fixture, 1 + random.next() % max_uptime);
            if fixture.event_count("Rebalancing") > moves_before {
                cycles_with_moves.push(cycle);
            }

            fixture.kill_node("c");
            fixture.converge();
            fixture.advance(1 + random.next() % 5);
            revive_node(&mut fixture, "c");
        }

        // The wait doubles with every death: 10, 10, 20 and 40 seconds are below the longest uptime.
        assert!(
            cycles_with_moves.iter().all(|cycle| *cycle < 4 && max_uptime > WAIT),
            "seed {seed}: {cycles_with_moves:?}"
        );

        fixture.advance(256 * WAIT - 5);
        run_checked(&mut fixture, 60);
        let counts = counts(&fixture);
        assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1, "seed {seed}: {counts:?}");
        assert_eq!(plan(&fixture).moves, [], "seed {seed}");
    }
}

#[test]
fn move_to_a_node_that_dies_is_reported_as_failed() {
    let mut fixture = after_failure([deployment("web", 3)]);
    put_key(&mut fixture, REQUEST, json!({}));
    fixture.advance(2);
    fixture.kill_node("c");
    fixture.advance(5);
    let failures: Vec<_> = fixture.events.iter().filter(|(reason, _)| reason == "RebalanceFailed").collect();
    assert!(failures.len() == 1 && failures[0].1.ends_with("to c: that node is unreachable"), "{failures:?}");
    assert!(fixture.view().get(REQUEST.as_bytes()).is_none());
}
