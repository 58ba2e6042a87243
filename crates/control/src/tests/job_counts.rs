//! Tests that a Job counts every pod exactly once, however and whenever the pod is deleted.

use std::collections::{BTreeMap, BTreeSet};

use api::Object;
use api::typed::ConditionStatus::True;
use raft_store::{Command, Version};
use serde_json::{Value, json};

use super::fixture::Fixture;
use crate::conditions::{self, Condition};
use crate::job::retries::would_replace;
use crate::job_tracking::{FINALIZER, is_tracked, mark_interrupted};
use crate::step::Random;

const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Long enough for the delay of Jobs and a lease.
const FAILOVER_SECONDS: u64 = 320;

fn create_job(fixture: &mut Fixture, mut spec: Value) {
    let labels = json!({"job-name": "j"});
    spec["selector"] = json!({"matchLabels": labels});
    spec["template"] = json!({"metadata": {"labels": labels}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}});
    fixture.create("Job", json!({"metadata": {"name": "j"}, "spec": spec}));
    fixture.converge();
}

fn with_running_job(spec: Value) -> Fixture {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    create_job(&mut fixture, spec);
    fixture
}

fn on_disruption(action: &str) -> Value {
    json!({"rules": [{"action": action, "onPodConditions": [{"type": "DisruptionTarget"}]}]})
}

fn job(fixture: &Fixture) -> Object {
    fixture.get("Job", "j").unwrap()
}

/// Succeeded, failed and active pods.
fn counts(fixture: &Fixture) -> (i64, i64, usize) {
    (job(fixture).int("/status/succeeded"), job(fixture).int("/status/failed"), fixture.active_pods().len())
}

fn is_terminated(pod: &Object) -> bool {
    api::typed::Pod::of(pod).has_ended()
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Deletion {
    Plain,
    Forced,
    Eviction,
}

/// Deletes a pod as the API server does.
fn delete_pod(fixture: &mut Fixture, name: &str, deletion: Deletion) {
    let mut pod = fixture.get("Pod", name).unwrap();
    let has_grace = deletion != Deletion::Forced && !pod.text("/spec/nodeName").is_empty();
    if !has_grace && pod.finalizers().is_empty() {
        return fixture.remove(&pod);
    }

    if !pod.is_deleting() || !has_grace {
        pod.set(&["metadata", "deletionTimestamp"], json!("2027-02-01T00:00:00Z"));
        pod.set(&["metadata", "deletionGracePeriodSeconds"], json!(if has_grace { 30 } else { 0 }));
    }

    if !is_terminated(&pod) {
        mark_interrupted(&mut pod, deletion == Deletion::Forced);
        if deletion == Deletion::Eviction {
            let condition = Condition { name: "DisruptionTarget", status: True, reason: "", message: "" };
            conditions::set(&mut pod, &condition, "2027-01-01T00:00:00Z");
        }
    }

    fixture.store(&pod);
}

fn finish_pod(fixture: &mut Fixture, name: &str, phase: &str) {
    fixture.change("Pod", name, |pod| pod.set(&["status", "phase"], json!(phase)));
}

fn first_pod_name(fixture: &Fixture) -> String {
    fixture.active_pods()[0].name().to_string()
}

#[test]
fn deleted_pod_counts_as_failed_despite_exit_zero() {
    for policy in ["TerminatingOrFailed", "Failed"] {
        for deletion in [Deletion::Plain, Deletion::Forced, Deletion::Eviction] {
            let mut fixture = with_running_job(json!({"podReplacementPolicy": policy}));
            let pod = first_pod_name(&fixture);
            delete_pod(&mut fixture, &pod, deletion);
            finish_pod(&mut fixture, &pod, "Succeeded");

            fixture.new_leader();
            fixture.converge();
            assert_eq!(
                (counts(&fixture), fixture.list("Pod").len()),
                ((0, 1, 1), 1),
                "{policy} {deletion:?}"
            );
        }
    }
}

#[test]
fn succeeded_pod_is_not_repeated_after_deletion() {
    for deletion in [Deletion::Plain, Deletion::Forced, Deletion::Eviction] {
        let mut fixture = with_running_job(json!({"completions": 3}));
        for completed_count in 1..=3 {
            let pod = first_pod_name(&fixture);
            finish_pod(&mut fixture, &pod, "Succeeded");
            delete_pod(&mut fixture, &pod, deletion);
            fixture.converge();
            assert_eq!(
                counts(&fixture),
                (completed_count, 0, usize::from(completed_count < 3)),
                "{deletion:?}"
            );
        }

        assert!(conditions::is_true(&job(&fixture), "Complete") && fixture.list("Pod").is_empty());
    }
}

#[test]
fn would_replace_predicts_the_controller() {
    let per_index =
        |limit: i64| json!({"completionMode": "Indexed", "completions": 1, "backoffLimitPerIndex": limit});
    let mut fails_index = per_index(3);
    fails_index["podFailurePolicy"] = on_disruption("FailIndex");

    for (spec, failed_count, is_replaced) in [
        (json!({"backoffLimit": 0}), 1, false),
        (json!({"backoffLimit": 1}), 1, true),
        (json!({"backoffLimit": 0, "podFailurePolicy": on_disruption("Ignore")}), 0, true),
        (json!({"podFailurePolicy": on_disruption("FailJob")}), 1, false),
        (per_index(0), 1, false),
        (per_index(1), 1, true),
        (fails_index, 1, false),
    ] {
        let mut fixture = with_running_job(spec.clone());
        let pod = fixture.active_pods().remove(0);
        assert_eq!(would_replace(&job(&fixture), &pod, 1), is_replaced, "{spec}");

        fixture.kill_node(pod.text("/spec/nodeName"));
        fixture.advance(FAILOVER_SECONDS);
        assert_eq!(counts(&fixture), (0, failed_count, usize::from(is_replaced)), "{spec}");
        assert_eq!(conditions::is_true(&job(&fixture), "Failed"), !is_replaced, "{spec}");
        assert!(fixture.get("Pod", pod.name()).is_none(), "{spec}");
    }
}

#[test]
fn ignore_rule_covers_evictions_not_deletions() {
    for (deletion, failed) in [(Deletion::Eviction, 0), (Deletion::Plain, 1)] {
        let mut fixture = with_running_job(json!({"podFailurePolicy": on_disruption("Ignore")}));
        let pod = first_pod_name(&fixture);
        delete_pod(&mut fixture, &pod, deletion);
        fixture.converge();
        assert_eq!(counts(&fixture), (0, failed, 1), "{deletion:?}");
    }
}

#[test]
fn pod_evicted_by_a_taint_is_counted_once() {
    let mut fixture = with_running_job(json!({}));
    let node = fixture.active_pods()[0].text("/spec/nodeName").to_string();
    fixture.change("Node", &node, |node| {
        node.set(&["spec", "taints"], json!([{"key": "k", "effect": "NoExecute"}]))
    });
    fixture.converge();
    assert_eq!((counts(&fixture), fixture.list("Pod").len()), ((0, 1, 1), 1));
}

#[test]
fn index_waits_for_its_terminating_pod() {
    let spec = json!({"completionMode": "Indexed", "completions": 3, "parallelism": 2, "podReplacementPolicy": "Failed"});
    let mut fixture = with_running_job(spec);
    let indexes = |fixture: &Fixture| -> Vec<String> {
        fixture.active_pods().iter().map(|pod| pod.annotation(INDEX).unwrap().to_string()).collect()
    };
    let pods = fixture.active_pods();
    delete_pod(&mut fixture, pods[0].name(), Deletion::Eviction);
    finish_pod(&mut fixture, pods[1].name(), "Succeeded");

    fixture.advance(600);
    assert_eq!((indexes(&fixture), counts(&fixture)), (vec!["2".to_string()], (1, 0, 1)));

    fixture.change("Pod", pods[0].name(), |pod| {
        pod.set(&["status"], json!({"phase": "Pending", "observedGeneration": pod.generation()}));
    });
    fixture.settle();
    assert_eq!((indexes(&fixture), counts(&fixture)), (vec!["0".to_string(), "2".to_string()], (1, 1, 2)));
}

#[test]
fn failures_of_an_index_outlive_its_pods() {
    let mut fixture =
        with_running_job(json!({"completionMode": "Indexed", "completions": 1, "backoffLimitPerIndex": 2}));
    for failed in 1..=3 {
        let pod = first_pod_name(&fixture);
        finish_pod(&mut fixture, &pod, "Failed");
        fixture.settle();
        delete_pod(&mut fixture, &pod, Deletion::Forced);
        fixture.new_leader();
        fixture.converge();
        assert_eq!(counts(&fixture), (0, failed, usize::from(failed < 3)));
    }

    assert_eq!(job(&fixture).text("/status/failedIndexes"), "0");
}

#[test]
fn pods_deleted_by_the_job_count_only_on_failure() {
    let mut fixture = with_running_job(json!({"completions": 3, "parallelism": 3, "backoffLimit": 0}));
    for (field, value, expected) in [
        ("parallelism", json!(2), (0, 0, 2)),
        ("suspend", json!(true), (0, 0, 0)),
        ("suspend", json!(false), (0, 0, 2)),
        ("activeDeadlineSeconds", json!(0), (0, 2, 0)),
    ] {
        fixture.change("Job", "j", |job| job.set(&["spec", field], value));
        fixture.converge();
        assert_eq!((counts(&fixture), fixture.list("Pod").len()), (expected, expected.2), "{field}");
    }

    assert!(conditions::is_true(&job(&fixture), "Failed"));
}

#[test]
fn no_finalizer_outlives_its_job() {
    for (policy, remaining) in [(None, 0), (Some("foregroundDeletion"), 0), (Some("orphan"), 50)] {
        // Without nodes, nothing but the controllers can remove the pods.
        for nodes in [&["a"][..], &[]] {
            let mut fixture = Fixture::new(nodes);
            create_job(&mut fixture, json!({"completions": 50, "parallelism": 50}));
            fixture.delete("Job", "j", policy);
            fixture.converge();
            let pods = fixture.list("Pod");
            assert_eq!((pods.len(), fixture.list("Job").len()), (remaining, 0), "{policy:?} {nodes:?}");
            assert!(!pods.iter().any(is_tracked), "{policy:?}");
        }
    }

    let mut fixture = with_running_job(json!({"podReplacementPolicy": "Failed"}));
    fixture.change("Namespace", "default", |namespace| {
        namespace.set(&["metadata", "deletionTimestamp"], json!("2027-01-15T08:00:00Z"));
    });
    fixture.converge();
    assert!(fixture.list("Namespace").is_empty());
}

#[test]
fn job_adopts_and_releases_pods_by_selector() {
    let mut fixture = with_running_job(json!({"completions": 2}));
    let disown = |pod: &mut Object| {
        pod.metadata_mut().remove("ownerReferences");
    };
    let pod = first_pod_name(&fixture);
    fixture.change("Pod", &pod, disown);
    fixture.converge();
    assert_eq!(fixture.get("Pod", &pod).unwrap().controller_uid(), Some(job(&fixture).uid()));
    assert_eq!(fixture.list("Pod").len(), 1);

    fixture.change("Pod", &pod, disown);
    finish_pod(&mut fixture, &pod, "Succeeded");
    fixture.converge();
    fixture.change("Pod", &pod, disown);
    fixture.converge();
    assert_eq!(counts(&fixture), (1, 0, 1), "counted once, although adopted three times");

    let pod = first_pod_name(&fixture);
    fixture.change("Pod", &pod, |pod| pod.set_label("job-name", "other"));
    fixture.converge();
    let released_pod = fixture.get("Pod", &pod).unwrap();
    assert_eq!(
        (released_pod.controller_uid(), is_tracked(&released_pod), counts(&fixture)),
        (None, false, (1, 0, 2))
    );
}

#[test]
fn counts_survive_a_cluster_version_upgrade() {
    let mut fixture = Fixture::at_version(&["a", "b"], Version(4));
    create_job(&mut fixture, json!({"completions": 103, "parallelism": 100}));

    let pods = fixture.active_pods();
    for (pod, phase) in pods.iter().zip(["Succeeded", "Succeeded", "Failed"]) {
        finish_pod(&mut fixture, pod.name(), phase);
    }

    fixture.advance(20);
    fixture.remove(&pods[0]);
    fixture.converge();
    assert!(!fixture.list("Pod").iter().any(is_tracked), "an older leader would not remove the finalizer");
    assert_eq!(counts(&fixture), (2, 1, 100));

    fixture.propose(Command::SetVersion { version: Version(5), epoch: fixture.epoch() });
    fixture.advance(5);
    assert!(fixture.active_pods().iter().all(|pod| pod.finalizers() == [FINALIZER]));
    assert_eq!(counts(&fixture), (2, 1, 100));

    for pod in fixture.active_pods() {
        finish_pod(&mut fixture, pod.name(), "Succeeded");
    }

    fixture.advance(20);
    assert_eq!(counts(&fixture), (102, 1, 1));
}

/// The first outcome of each pod, by name, recorded independently of the controller.
#[derive(Default)]
struct Outcomes {
    succeeded: BTreeSet<String>,
    failed: BTreeSet<String>,
    ignored: BTreeSet<String>,
    indexes: BTreeMap<String, String>,
    ignores_disruptions: bool,
}

impl Outcomes {
    fn is_undecided(&self, pod: &Object) -> bool {
        [&self.succeeded, &self.failed, &self.ignored].iter().all(|names| !names.contains(pod.name()))
    }

    fn fail(&mut self, pod: &Object, is_disruption: bool) {
        if self.is_undecided(pod) {
            let is_ignored = is_disruption && self.ignores_disruptions;
            let names = if is_ignored { &mut self.ignored } else { &mut self.failed };
            names.insert(pod.name().into());
        }
    }

    fn succeed(&mut self, pod: &Object) {
        if !self.is_undecided(pod) {
            return;
        }

        self.succeeded.insert(pod.name().into());
        if let Some(index) = pod.annotation(INDEX) {
            assert_eq!(self.indexes.insert(index.into(), pod.name().into()), None, "index {index} ran twice");
        }
    }
}

/// One random action of a node or a user on a random pod.
fn random_action(fixture: &mut Fixture, random: &Random, outcomes: &mut Outcomes) {
    let pods = fixture.list("Pod");
    let Some(pod) = pods.get(random.next() as usize % pods.len().max(1)) else { return };

    let is_running = !is_terminated(pod) && !pod.text("/spec/nodeName").is_empty();
    match random.next() % 10 {
        0..=3 if is_running => {
            outcomes.succeed(pod);
            finish_pod(fixture, pod.name(), "Succeeded");
        }
        4 if is_running => {
            outcomes.fail(pod, false);
            finish_pod(fixture, pod.name(), "Failed");
        }
        choice @ 5..=7 if !pod.is_deleting() || choice == 6 => {
            let deletion = [Deletion::Plain, Deletion::Forced, Deletion::Eviction][choice as usize - 5];
            outcomes.fail(pod, deletion == Deletion::Eviction);
            delete_pod(fixture, pod.name(), deletion);
        }
        _ if pod.is_deleting() && pod.finalizers().is_empty() => fixture.remove(pod),
        _ => {}
    }
}

#[test]
fn counts_are_exact_under_random_faults() {
    const COMPLETIONS: i64 = 12;

    for seed in 0..48 {
        let random = Random::new(seed);
        let mut outcomes = Outcomes { ignores_disruptions: seed % 3 == 2, ..Outcomes::default() };
        let mut spec = json!({"completions": COMPLETIONS, "parallelism": 1 + seed % 5, "backoffLimit": 1000});
        let waits_for_termination = seed % 3 > 0;
        spec["podReplacementPolicy"] =
            json!(if waits_for_termination { "Failed" } else { "TerminatingOrFailed" });

        if outcomes.ignores_disruptions {
            spec["podFailurePolicy"] = on_disruption("Ignore");
        }
        if seed % 2 == 1 {
            spec["completionMode"] = json!("Indexed");
        }
        if seed % 4 == 3 {
            spec["backoffLimitPerIndex"] = json!(1000);
        }

        let mut fixture = with_running_job(spec);
        for round in 0..80 {
            let batches = fixture.plan();
            for _ in 0..random.next() % 3 {
                random_action(&mut fixture, &random, &mut outcomes);
            }

            // A leader may be deposed with any part of its plan applied.
            let loses_leadership = random.next().is_multiple_of(5);
            for batch in batches {
                if !loses_leadership || random.next().is_multiple_of(2) {
                    fixture.apply(batch);
                }
            }

            fixture.millis += 1 + random.next() % 20_000;
            if loses_leadership {
                fixture.new_leader();
            }

            if round == 10 + seed % 20 {
                // Let deletions in progress finish first: on a dead node they would become disruptions.
                fixture.converge();

                let lost_pods =
                    fixture.active_pods().into_iter().filter(|pod| pod.text("/spec/nodeName") == "a");
                for pod in lost_pods {
                    outcomes.fail(&pod, true);
                }

                fixture.kill_node("a");
                fixture.advance(FAILOVER_SECONDS);
            }

            let (succeeded, failed, active) = counts(&fixture);
            let context = format!("seed {seed} round {round}");
            assert!(
                succeeded <= outcomes.succeeded.len() as i64 && failed <= outcomes.failed.len() as i64,
                "{context}"
            );
            assert!((outcomes.succeeded.len() + active) as i64 <= COMPLETIONS, "{context}: work is repeated");

            let unfinished_count =
                fixture.list("Pod").iter().filter(|pod| is_tracked(pod) && !is_terminated(pod)).count();
            assert!(
                !waits_for_termination || unfinished_count as u64 <= 1 + seed % 5,
                "{context}: replaced while terminating"
            );
        }

        // Without further faults, let the remaining pods succeed.
        for _ in 0..=COMPLETIONS {
            fixture.converge();
            fixture.advance(400);

            for pod in fixture.active_pods() {
                outcomes.succeed(&pod);
                finish_pod(&mut fixture, pod.name(), "Succeeded");
            }
        }

        fixture.converge();
        assert_eq!(counts(&fixture), (COMPLETIONS, outcomes.failed.len() as i64, 0), "seed {seed}");
        assert_eq!(outcomes.succeeded.len() as i64, COMPLETIONS, "seed {seed}");
        assert!(conditions::is_true(&job(&fixture), "Complete"), "seed {seed}");
        assert!(fixture.list("Pod").iter().all(|pod| !is_tracked(pod) && !pod.is_deleting()), "seed {seed}");
    }
}
