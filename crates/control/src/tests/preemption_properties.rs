//! Checks preemption in random clusters, with slow victims, delayed and rejected writes, node failures and leader changes.

use api::Object;
use api::typed::{Pod, PreemptionPolicy};
use serde_json::json;

use super::fixture::Fixture;
use super::priorities::{create_class, workload};
use crate::pod::PodInfo;
use crate::step::Random;
use crate::{Batch, conditions};

const NODES: [&str; 3] = ["a", "b", "c"];
const NON_PREEMPTING_PRIORITY: i64 = 3;

fn priority(pod: &Object) -> i64 {
    Pod::of(pod).spec().priority().unwrap()
}

/// Whether these pods can share a node.
fn fit_on_one_node<'a>(pods: impl Iterator<Item = &'a Object>) -> bool {
    let pods: Vec<PodInfo> = pods.map(PodInfo::read).collect();
    let avoids = |pod: &PodInfo| {
        pod.depends_on_pods && pods.iter().filter(|other| other.group == pod.group).count() > 1
    };

    pods.iter().map(|pod| pod.requests.cpu_millis).sum::<i64>() <= 4_000
        && pods.iter().filter(|pod| !pod.host_ports.is_empty()).count() <= 1
        && !pods.iter().any(avoids)
}

fn pods_on<'a>(pods: &'a [Object], node: &'a str) -> impl Iterator<Item = &'a Object> + Clone {
    pods.iter().filter(move |pod| Pod::of(pod).spec().node_name() == node)
}

fn add_workload(fixture: &mut Fixture, name: &str, pick: &impl Fn(u64) -> i64) {
    let mut workload = workload(name, 1 + pick(3), pick(5), &(1 + pick(3)).to_string());
    let spec = &mut workload["spec"]["template"]["spec"];
    let term =
        json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": name}}});
    match pick(5) {
        0 => spec["containers"][0]["ports"] = json!([{"containerPort": 80, "hostPort": 80}]),
        1 => {
            spec["affinity"] =
                json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}})
        }
        _ => {}
    }

    fixture.create("ReplicaSet", workload);
}

/// Applies a batch, and checks that no node is overcommitted and that every new victim frees capacity for a more important pod.
fn apply_and_check(fixture: &mut Fixture, batch: Batch, seed: u64) {
    let pods_before = fixture.list("Pod");
    fixture.apply(batch);

    let pods_after = fixture.list("Pod");
    for node in NODES {
        assert!(fit_on_one_node(pods_on(&pods_after, node)), "seed {seed}: {node} is overcommitted");
    }

    for victim in pods_after.iter().filter(|pod| pod.is_deleting()) {
        if pods_before.iter().any(|pod| pod.uid() == victim.uid() && pod.is_deleting()) {
            continue;
        }

        let message = conditions::get(victim, "DisruptionTarget").unwrap().message();
        let preemptor = pods_after.iter().find(|pod| message.contains(pod.name())).unwrap();
        assert!(priority(victim) < priority(preemptor), "seed {seed}: {message}");
        assert_ne!(Pod::of(preemptor).spec().preemption_policy(), PreemptionPolicy::Never, "seed {seed}");

        let node = Pod::of(victim).spec().node_name();
        let remaining_pods =
            pods_on(&pods_after, node).filter(|pod| !pod.is_deleting() && pod.uid() != preemptor.uid());
        assert!(
            fit_on_one_node(remaining_pods.chain([preemptor])),
            "seed {seed}: no capacity although {message}"
        );
    }
}

/// Returns the number of victims.
fn simulate(seed: u64) -> usize {
    let random = Random::new(seed);
    let pick = |bound: u64| (random.next() % bound) as i64;

    let mut fixture = Fixture::new(&NODES);
    for value in 0..5 {
        create_class(
            &mut fixture,
            value,
            if value == NON_PREEMPTING_PRIORITY { "Never" } else { "PreemptLowerPriority" },
        );
    }

    let mut in_flight: Vec<Batch> = Vec::new();
    let mut live_nodes: &[&str] = &NODES;
    for turn in 0..40 {
        let pods = fixture.list("Pod");
        match pick(12) {
            0..=2 => add_workload(&mut fixture, &format!("w{turn}"), &pick),
            3..=5 => {
                for pod in &pods {
                    if pod.is_deleting() && pick(2) == 0 {
                        fixture.remove(pod);
                    }
                }
            }
            6 => fixture.run_nodes(),
            7 => {
                in_flight.clear();
                fixture.new_leader();
            }
            8 if turn > 20 => {
                fixture.kill_node("c");
                live_nodes = &NODES[..2];
            }
            _ => {}
        }

        in_flight.extend(fixture.plan());
        let count = if pick(3) == 0 { 0 } else { in_flight.len() };
        for batch in in_flight.drain(..count) {
            apply_and_check(&mut fixture, batch, seed);
        }
    }

    for batch in in_flight {
        apply_and_check(&mut fixture, batch, seed);
    }

    // While the victims terminate, neither time nor a new leader adds any.
    fixture.advance(2);
    let victims = fixture.event_count("Preempted");
    fixture.new_leader();
    assert_eq!(fixture.settle(), 0, "seed {seed}");

    fixture.advance(20);
    assert_eq!(fixture.event_count("Preempted"), victims, "seed {seed}");

    // In the end, no pending pod could run anywhere, even by preempting.
    fixture.converge();
    let pods = fixture.list("Pod");
    for pod in pods_on(&pods, "") {
        assert_eq!(Pod::of(pod).status().nominated_node_name(), "", "seed {seed}");
        for node in live_nodes {
            let remaining_pods = pods_on(&pods, node)
                .filter(|other| priority(pod) == NON_PREEMPTING_PRIORITY || priority(other) >= priority(pod));
            assert!(
                !fit_on_one_node(remaining_pods.chain([pod])),
                "seed {seed}: {} could run on {node}",
                pod.name()
            );
        }
    }

    fixture.event_count("Preempted")
}

#[test]
fn preemption_is_justified_stable_and_complete() {
    let victims: usize = (0..24).map(simulate).sum();
    assert!(victims > 24, "only {victims} victims");
}
