//! Tests that controllers create only what webhooks, LimitRanges and quotas admit.

use api::Object;
use api::skein_v1::{NodeForecast, QuorumForecast};
use raft_store::{Command, Key, Op, Transaction, Version};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::admission::Request;
use crate::conditions;
use crate::conditions::REPLICA_FAILURE;
use crate::forecast::Forecaster;

const WORKLOAD_KINDS: [&str; 4] = ["ReplicaSet", "StatefulSet", "DaemonSet", "Job"];

/// Three pods, on a cluster of three nodes.
fn workload(kind: &str) -> Value {
    let mut body = deployment("w", 3);
    match kind {
        "Job" => body["spec"]["parallelism"] = json!(3),
        "StatefulSet" => body["spec"]["podManagementPolicy"] = json!("Parallel"),
        _ => {}
    }

    body
}

fn cluster() -> Fixture {
    Fixture::new(&["a", "b", "c"])
}

fn add_webhook(fixture: &mut Fixture, resource: &str) {
    let rule =
        json!({"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]});
    let webhook = json!({"rules": [rule], "objectSelector": {"matchLabels": {"app": "w"}}});
    fixture.create("MutatingWebhookConfiguration", json!({"metadata": {"name": "a"}, "webhooks": [webhook]}));
}

fn add_quota(fixture: &mut Fixture, hard: Value) {
    fixture.create("ResourceQuota", json!({"metadata": {"name": "q"}, "spec": {"hard": hard}}));
}

fn quota_usage(fixture: &Fixture) -> Value {
    fixture.get("ResourceQuota", "q").unwrap().0["status"]["used"].take()
}

fn converge_and_take_requests(fixture: &mut Fixture) -> Vec<Request> {
    fixture.converge();
    fixture.control.take_admissions().0
}

fn admit(fixture: &mut Fixture, requests: Vec<Request>) {
    for Request { id, mut object, .. } in requests {
        object.set_label("admitted", "yes");
        fixture.control.record_admission(id, Ok(object), fixture.millis);
        fixture.converge();
    }
}

fn replica_failure(fixture: &Fixture, kind: &str) -> String {
    let owner = fixture.get(kind, "w").unwrap();
    conditions::get(&owner, REPLICA_FAILURE).map_or("", |condition| condition.message()).into()
}

fn is_admitted(object: &Object) -> bool {
    object.label("admitted").is_some()
}

#[test]
fn pods_wait_for_admission_across_leader_changes() {
    for kind in WORKLOAD_KINDS {
        let mut fixture = cluster();
        add_webhook(&mut fixture, "pods");
        fixture.create(kind, workload(kind));
        let mut first_requests = converge_and_take_requests(&mut fixture);
        assert_eq!((first_requests.len(), fixture.list("Pod").len()), (3, 0), "{kind}");

        admit(&mut fixture, first_requests.split_off(2));
        assert_eq!(
            (converge_and_take_requests(&mut fixture).len(), fixture.list("Pod").len()),
            (0, 1),
            "{kind}"
        );

        fixture.new_leader();
        let second_requests = converge_and_take_requests(&mut fixture);
        assert_eq!(second_requests.len(), 2, "{kind}");

        admit(&mut fixture, second_requests);
        let pods = fixture.list("Pod");
        assert!(
            pods.len() == 3 && pods.iter().all(is_admitted) && !fixture.pods_per_node().contains_key(""),
            "{kind}"
        );
    }
}

#[test]
fn refusal_is_reported_once_and_backs_off() {
    for kind in WORKLOAD_KINDS {
        let mut fixture = cluster();
        add_webhook(&mut fixture, "pods");
        fixture.create(kind, workload(kind));

        let mut calls = 0;
        for _ in 0..60 {
            for request in converge_and_take_requests(&mut fixture) {
                calls += 1;
                fixture.control.record_admission(request.id, Err("no".into()), fixture.millis);
            }
            fixture.millis += 1_000;
        }

        assert!((6..=12).contains(&calls), "{kind}: {calls}");
        assert_eq!(
            (replica_failure(&fixture, kind).as_str(), fixture.event_count("FailedCreate")),
            ("no", 1),
            "{kind}"
        );

        fixture.delete("MutatingWebhookConfiguration", "a", None);
        fixture.settle();
        assert_eq!(
            (fixture.active_pods().len(), replica_failure(&fixture, kind).as_str()),
            (3, ""),
            "{kind}"
        );
    }
}

#[test]
fn silent_webhook_delays_no_other_pod() {
    let mut fixture = cluster();
    add_webhook(&mut fixture, "pods");
    fixture.create_deployment("w", 1_000);
    assert_eq!(converge_and_take_requests(&mut fixture).len(), 16);

    fixture.create_deployment("other", 3);
    assert_eq!((fixture.settle(), fixture.pods_per_node().len()), (1, 3));

    fixture.converge();
    fixture.kill_node("a");
    assert_eq!((fixture.settle(), fixture.active_pods().len(), fixture.pods_per_node().len()), (1, 3, 2));
}

#[test]
fn approval_of_an_old_template_creates_nothing() {
    let mut fixture = cluster();
    add_webhook(&mut fixture, "pods");
    fixture.create("ReplicaSet", workload("ReplicaSet"));

    let old_requests = converge_and_take_requests(&mut fixture);
    fixture.change("ReplicaSet", "w", |set| set.set(&["spec", "template", "spec", "hostname"], json!("new")));
    admit(&mut fixture, old_requests);
    assert_eq!((fixture.list("Pod").len(), converge_and_take_requests(&mut fixture).len()), (0, 3));
}

#[test]
fn pod_security_checks_the_mutated_pod() {
    for is_fixed in [true, false] {
        let mut fixture = cluster();
        let mut set = deployment("w", 1);
        set["spec"]["template"]["spec"]["hostPID"] = json!(is_fixed);
        fixture.change("Namespace", "default", |namespace| {
            namespace.set_label(api::pod_security::ENFORCE[0], "baseline")
        });
        add_webhook(&mut fixture, "pods");
        fixture.create("ReplicaSet", set);

        let mut sent_requests = converge_and_take_requests(&mut fixture);
        sent_requests[0].object.set(&["spec", "hostPID"], json!(!is_fixed));
        admit(&mut fixture, sent_requests);
        assert_eq!(fixture.active_pods().len(), usize::from(is_fixed));
        assert_eq!(replica_failure(&fixture, "ReplicaSet").contains("PodSecurity"), !is_fixed);
    }
}

#[test]
fn cron_job_run_stays_due_until_admitted() {
    let mut fixture = cluster();
    add_webhook(&mut fixture, "jobs");

    let job = json!({"metadata": {"labels": {"app": "w"}}, "spec": {"template": deployment("w", 1)["spec"]["template"]}});
    fixture.create(
        "CronJob",
        json!({"metadata": {"name": "w"}, "spec": {"schedule": "* * * * *", "jobTemplate": job}}),
    );
    fixture.advance(61);

    let sent_requests = converge_and_take_requests(&mut fixture);
    assert_eq!((sent_requests.len(), fixture.list("Job").len()), (1, 0));

    admit(&mut fixture, sent_requests);
    assert_eq!(fixture.list("Job").iter().map(is_admitted).collect::<Vec<_>>(), [true]);
}

#[test]
fn quota_limits_every_controller_until_it_is_raised() {
    for kind in WORKLOAD_KINDS {
        let mut fixture = cluster();
        add_quota(&mut fixture, json!({"requests.cpu": "250m"}));
        fixture.create(kind, workload(kind));
        fixture.converge();
        assert!(replica_failure(&fixture, kind).contains("must specify requests.cpu for: c"), "{kind}");

        let limits = json!([{"type": "Container", "defaultRequest": {"cpu": "100m"}}]);
        fixture.create("LimitRange", json!({"metadata": {"name": "l"}, "spec": {"limits": limits}}));
        fixture.converge();

        assert_eq!(
            (fixture.active_pods().len(), quota_usage(&fixture)),
            (2, json!({"requests.cpu": "200m"})),
            "{kind}"
        );
        assert!(
            replica_failure(&fixture, kind).contains("exceeded quota: q, requested: requests.cpu=100m"),
            "{kind}"
        );
        assert_eq!(fixture.active_pods()[0].text("/status/qosClass"), "Burstable");

        let revision = fixture.view().revision();
        fixture.new_leader();
        fixture.advance(300);
        assert_eq!(fixture.view().revision(), revision, "{kind} keeps writing");

        fixture
            .change("ResourceQuota", "q", |quota| quota.set(&["spec", "hard", "requests.cpu"], json!("1")));
        fixture.converge();
        assert_eq!(
            (fixture.active_pods().len(), replica_failure(&fixture, kind).as_str()),
            (3, ""),
            "{kind}"
        );
    }
}

#[test]
fn plan_fails_if_a_client_used_the_quota_first() {
    let mut fixture = cluster();
    add_quota(&mut fixture, json!({"pods": "3"}));
    fixture.settle();
    fixture.create_deployment("w", 3);

    let batches = fixture.plan();
    fixture.create(
        "Pod",
        json!({"metadata": {"name": "p"}, "spec": deployment("p", 1)["spec"]["template"]["spec"]}),
    );
    fixture.change("ResourceQuota", "q", |quota| quota.set(&["status", "used", "pods"], json!("1")));
    assert!(batches.into_iter().all(|batch| !fixture.apply(batch)));

    fixture.converge();
    assert_eq!((fixture.active_pods().len(), quota_usage(&fixture)), (3, json!({"pods": "3"})));
}

#[test]
fn claims_and_replica_sets_are_charged() {
    let mut fixture = cluster();
    let mut set = workload("StatefulSet");
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "d"}, "spec": claim}]);

    let storage = "local-path.storageclass.storage.k8s.io/requests.storage";
    add_quota(&mut fixture, json!({storage: "2Gi", "count/replicasets.apps": "0"}));

    fixture.create("StatefulSet", set);
    fixture.create_deployment("other", 1);
    fixture.converge();
    assert_eq!(
        (fixture.active_pods().len(), quota_usage(&fixture)),
        (2, json!({storage: "2Gi", "count/replicasets.apps": "0"}))
    );

    let events = fixture.control.take_admissions().1;
    assert!(
        events.len() == 1 && events[0].message.starts_with("replicasets.apps is forbidden"),
        "{events:?}"
    );
}

#[test]
fn quota_allows_replacing_pods_of_a_dead_node() {
    for kind in ["ReplicaSet", "StatefulSet", "Job"] {
        let mut fixture = cluster();
        add_quota(&mut fixture, json!({"pods": "3"}));
        fixture.create(kind, workload(kind));
        fixture.converge();

        fixture.kill_node("a");
        fixture.advance(120);
        assert!(
            fixture.active_pods().len() == 3 && !fixture.pods_per_node().contains_key("a"),
            "{kind}: {:?}",
            fixture.pods_per_node()
        );

        assert_eq!(
            (fixture.event_count("FailedCreate"), quota_usage(&fixture)),
            (0, json!({"pods": "3"})),
            "{kind}"
        );
    }
}

#[test]
fn quota_applies_after_upgrade_and_spares_pods() {
    let mut fixture = Fixture::at_version(&["a", "b", "c"], Version(4));
    add_quota(&mut fixture, json!({"pods": "1"}));
    fixture.create_deployment("w", 3);
    fixture.converge();
    fixture.propose(Command::SetVersion { version: Version(5), epoch: fixture.epoch() });
    fixture.converge();
    assert_eq!(quota_usage(&fixture), json!({"pods": "3"}));

    fixture.kill_node("a");
    fixture.change("Deployment", "w", |workload| workload.set(&["spec", "replicas"], json!(4)));
    fixture.converge();
    assert!(
        fixture.active_pods().len() == 3 && !fixture.pods_per_node().contains_key("a"),
        "{:?}",
        fixture.pods_per_node()
    );
}

#[test]
fn forecast_checks_quotas_but_trusts_webhooks() {
    let mut fixture = cluster();
    add_quota(&mut fixture, json!({"pods": "3"}));
    fixture.create_deployment("w", 3);
    fixture.converge();
    add_webhook(&mut fixture, "pods");

    let reasons = |fixture: &Fixture| -> Vec<String> {
        let quorum = QuorumForecast { holds: true, ..Default::default() };
        let partial = NodeForecast { node: "a".into(), quorum, ..Default::default() };
        let forecast =
            Forecaster::new(fixture.view(), fixture.now(), Default::default(), false).predict(partial);
        forecast.workloads.into_iter().map(|workload| workload.reason).collect()
    };
    assert!(reasons(&fixture).is_empty());

    fixture.change("ResourceQuota", "q", |quota| quota.set(&["spec", "hard", "cpu"], json!("1")));
    assert!(reasons(&fixture)[0].contains("must specify cpu"));
}

#[test]
fn rebalancing_surge_pod_passes_admission() {
    for has_capacity in [true, false] {
        let mut fixture = Fixture::new(&["a"]);
        add_quota(&mut fixture, json!({"pods": if has_capacity { "3" } else { "2" }}));
        fixture.create_deployment("w", 2);
        fixture.converge();
        fixture.add_node("b", json!({}));
        add_webhook(&mut fixture, "pods");
        fixture.advance(5);

        let request = Op::Put { key: Key::from(crate::rebalance::REQUEST), value: b"{}".to_vec().into() };
        fixture.transact(Transaction { compares: vec![], ops: vec![request] }, None);

        // The rebalancer checks every second while it waits, so the cluster never converges.
        fixture.advance(1);
        let sent_requests = fixture.control.take_admissions().0;
        assert_eq!((sent_requests.len(), fixture.active_pods().len()), (1, 2));

        admit(&mut fixture, sent_requests);
        for _ in 0..10 {
            fixture.advance(1);
            fixture.run_nodes();
        }

        let moved_count = fixture.active_pods().iter().filter(|pod| is_admitted(pod)).count();
        assert_eq!((fixture.active_pods().len(), moved_count), (2, usize::from(has_capacity)));
        assert!(fixture.view().get(crate::rebalance::REQUEST.as_bytes()).is_none(), "the request ends");
    }
}
