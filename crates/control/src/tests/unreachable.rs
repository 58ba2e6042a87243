//! Tests which pods of an unreachable node are replaced, and when.

use api::Object;
use api::annotations::FAILOVER_DELAY;
use api::duration::rfc3339;
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::fencing::{Leases, Record};
use crate::health::{self, Health, OUT_OF_SERVICE, UNREACHABLE};

pub fn stateful_set(name: &str, replicas: i64) -> Value {
    let mut set = deployment(name, replicas);
    set["spec"]["podManagementPolicy"] = json!("Parallel");
    set
}

/// A Job that runs at most one pod at a time, and has opted out of the delay of Jobs.
pub fn job(name: &str, backoff_limit: i64) -> Value {
    let template =
        json!({"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "nginx:1"}]}});
    json!({
        "metadata": {"name": name, "annotations": {FAILOVER_DELAY: "false"}},
        "spec": {"backoffLimit": backoff_limit, "podReplacementPolicy": "Failed", "template": template},
    })
}

pub fn tolerating(mut workload: Value, seconds: Value) -> Value {
    let toleration = json!({"key": UNREACHABLE, "operator": "Exists", "tolerationSeconds": seconds});
    workload["spec"]["template"]["spec"]["tolerations"] = json!([toleration]);
    workload
}

/// A cluster with one pod, whose node has published its record.
pub struct Case {
    pub fixture: Fixture,
    pub pod: Object,
    pub node: String,
}

impl Case {
    pub fn new(kind: &str, workload: Value, is_armed: bool) -> Case {
        let mut fixture = Fixture::new(&["a", "b", "c"]);
        fixture.create(kind, workload);
        Case::from_fixture(fixture, is_armed)
    }

    /// Runs the fixture's workloads, and follows their first pod.
    pub fn from_fixture(mut fixture: Fixture, is_armed: bool) -> Case {
        fixture.converge();
        let pod = fixture.active_pods().remove(0);
        let node = pod.text("/spec/nodeName").to_string();

        let mut case = Case { fixture, pod, node };
        case.publish_record(is_armed);
        case
    }

    pub fn publish_record(&mut self, is_armed: bool) {
        self.fixture.settle();
        if let Some(update) = Leases::new(&self.node, [].into()).renew(0, &self.fixture.view(), is_armed) {
            self.fixture.store(&update.node);
        }
    }

    /// Starts the pod's graceful deletion.
    pub fn delete_pod(&mut self) {
        let now = rfc3339(self.fixture.now().wall);
        self.fixture.change("Pod", self.pod.name(), |pod| {
            pod.set(&["metadata", "deletionTimestamp"], json!(now));
            pod.set(&["metadata", "deletionGracePeriodSeconds"], json!(30));
        });
    }

    pub fn set_health(&mut self, health: Health) {
        let now = self.fixture.now().wall;
        self.fixture.change("Node", &self.node, |node| *node = health::with_health(node, health, now));
    }

    pub fn lease(&self) -> Option<u64> {
        Record::of(&self.fixture.get("Node", &self.node).unwrap()).lease(&self.pod)
    }

    /// Advances the clock by this many seconds, and returns whether the pod still exists.
    pub fn stays_for(&mut self, seconds: u64) -> bool {
        self.fixture.advance(seconds);
        self.fixture.get("Pod", self.pod.name()).is_some_and(|pod| pod.uid() == self.pod.uid())
    }

    pub fn confirm_dead(&mut self) {
        let taint = json!({"key": OUT_OF_SERVICE, "value": "confirmed-dead", "effect": "NoExecute"});
        self.fixture
            .change("Node", &self.node, |node| node.0["spec"]["taints"].as_array_mut().unwrap().push(taint));
    }
}

#[test]
fn fenced_pod_is_replaced_once_its_lease_has_expired() {
    for health in [Health::Dead, Health::AgentDown] {
        for (kind, workload) in [("StatefulSet", stateful_set("db", 1)), ("Job", job("work", 3))] {
            let mut case = Case::new(kind, workload, true);
            case.set_health(health);
            assert!(case.stays_for(12) && !case.stays_for(1), "{kind} on a node that is {health:?}");
            assert_ne!(case.fixture.active_pods()[0].text("/spec/nodeName"), case.node);
        }
    }
}

#[test]
fn lease_wait_restarts_on_new_leader_or_recovery() {
    let mut case = Case::new("StatefulSet", stateful_set("db", 1), true);
    case.set_health(Health::Dead);
    assert!(case.stays_for(12));

    case.fixture.new_leader();
    assert!(case.stays_for(12));

    case.set_health(Health::Healthy);
    case.set_health(Health::Dead);
    assert!(case.stays_for(12) && !case.stays_for(1));
}

#[test]
fn node_recovery_rejects_a_planned_replacement() {
    let mut case = Case::new("StatefulSet", stateful_set("db", 1), true);
    case.set_health(Health::Dead);
    assert!(case.stays_for(12));

    case.fixture.millis += 1_000;
    let batches = case.fixture.plan();
    case.set_health(Health::Healthy);
    assert!(!batches.is_empty() && batches.into_iter().all(|batch| !case.fixture.apply(batch)));
    assert!(case.stays_for(60));
}

#[test]
fn scale_down_and_node_removal_wait_for_the_lease() {
    let mut set = stateful_set("db", 1);
    set["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(0);
    let mut case = Case::new("StatefulSet", set.clone(), true);
    case.set_health(Health::Dead);
    case.fixture.change("StatefulSet", "db", |set| set.0["spec"]["replicas"] = json!(0));
    assert!(case.stays_for(12) && !case.stays_for(1));

    let mut case = Case::new("StatefulSet", set, true);
    case.fixture.delete("Node", &case.node.clone(), None);
    assert!(case.stays_for(12) && !case.stays_for(1));
}

#[test]
fn pod_of_a_disarmed_node_waits_for_an_operator() {
    let mut case = Case::new("StatefulSet", stateful_set("db", 1), false);
    case.set_health(Health::Dead);
    assert!(case.stays_for(10_000));

    let advice = format!("skein node confirm-dead {}", case.node);
    assert!(case.fixture.events.iter().any(|(_, message)| message.contains(&advice)));

    case.confirm_dead();
    assert!(!case.stays_for(0));

    case.set_health(Health::Healthy);
    assert!(!health::is_out_of_service(&case.fixture.get("Node", &case.node).unwrap()));
}

#[test]
fn fencing_opt_out_restores_immediate_replacement() {
    for pointer in ["/metadata", "/spec/template/metadata"] {
        let mut set = stateful_set("db", 1);
        set.pointer_mut(pointer).unwrap()["annotations"] = json!({api::FENCING: "false"});
        let mut case = Case::new("StatefulSet", set, true);
        assert_eq!(case.lease(), None);

        case.set_health(Health::Dead);
        assert!(!case.stays_for(0));
    }
}

#[test]
fn toleration_delays_the_replacement_of_any_pod() {
    let mut case = Case::new("StatefulSet", tolerating(stateful_set("db", 1), json!(100)), true);
    assert_eq!(case.lease(), Some(110));
    case.set_health(Health::Dead);
    assert!(case.stays_for(112) && !case.stays_for(1));

    let mut case = Case::new("Deployment", tolerating(deployment("web", 1), json!(100)), true);
    case.set_health(Health::Dead);
    assert!(case.stays_for(99) && !case.stays_for(2));

    for (kind, workload) in [("StatefulSet", stateful_set("db", 1)), ("Deployment", deployment("web", 1))] {
        let mut case = Case::new(kind, tolerating(workload, json!(null)), true);
        assert_eq!(case.lease(), None);
        case.set_health(Health::Dead);
        assert!(case.stays_for(100_000));
    }
}

#[test]
fn wildcard_toleration_does_not_delay_failover() {
    let mut web = deployment("web", 1);
    web["spec"]["template"]["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
    let mut case = Case::new("Deployment", web, true);
    case.set_health(Health::Dead);
    assert!(!case.stays_for(0));
}

#[test]
fn pinned_pod_is_neither_frozen_nor_replaced() {
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}});
    let pins = [
        ("/spec", "volumeClaimTemplates", json!([claim])),
        ("/spec/template/spec", "nodeName", json!("b")),
        ("/spec/template/spec", "nodeSelector", json!({"kubernetes.io/hostname": "b"})),
    ];

    for (pointer, field, value) in pins {
        for (kind, mut workload) in
            [("StatefulSet", stateful_set("db", 1)), ("Deployment", deployment("web", 1))]
        {
            if kind == "Deployment" && field == "volumeClaimTemplates" {
                continue;
            }

            workload.pointer_mut(pointer).unwrap()[field] = value.clone();
            let mut case = Case::new(kind, workload, true);
            assert_eq!(case.lease(), None, "{kind} with {field}");

            for health in [Health::AgentDown, Health::Dead] {
                case.set_health(health);
                assert!(
                    case.stays_for(1_000) && case.fixture.active_pods().len() == 1,
                    "{kind} with {field}"
                );
            }
        }
    }
}

#[test]
fn pinned_pod_is_replaced_once_another_node_matches() {
    let mut web = deployment("web", 1);
    web["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": "b"});

    let mut case = Case::new("Deployment", web, true);
    case.set_health(Health::Dead);
    assert!(case.stays_for(60));

    case.fixture.change("Node", "c", |node| node.set_label("kubernetes.io/hostname", "b"));
    assert!(!case.stays_for(0));
}

#[test]
fn last_job_attempt_outlives_a_short_partition() {
    let mut case = Case::new("Job", job("once", 0), true);
    assert_eq!(case.lease(), None);

    case.set_health(Health::Dead);
    assert!(case.stays_for(44) && !case.stays_for(2));
    assert_eq!(case.fixture.get("Job", "once").unwrap().int("/status/failed"), 1);
    assert!(case.fixture.active_pods().is_empty());
}

#[test]
fn last_attempts_on_one_node_are_counted_together() {
    let mut work = job("work", 1);
    work["spec"]["podReplacementPolicy"] = json!("TerminatingOrFailed");
    work["spec"]["parallelism"] = json!(6);
    work["spec"]["completions"] = json!(6);
    let mut case = Case::new("Job", work, true);
    assert_eq!(case.fixture.pods_per_node()[&case.node], 2);

    case.set_health(Health::Dead);
    assert!(case.stays_for(44) && !case.stays_for(2));
}

#[test]
fn node_deletion_does_not_bypass_fencing() {
    let mut case = Case::new("StatefulSet", stateful_set("db", 1), false);
    let node = case.node.clone();
    case.fixture.set_member(&node, true);
    case.fixture.delete("Node", &node, None);
    assert!(case.stays_for(1_000));

    case.fixture.set_member(&node, false);
    assert!(case.stays_for(12) && !case.stays_for(1));
}
