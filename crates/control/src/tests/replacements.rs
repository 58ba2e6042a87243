//! Tests that no failover, eviction or volume move deletes a pod whose replacement cannot be created.

use std::collections::BTreeSet;

use api::Object;
use api::skein_v1::{MoveRequest, NodeForecast, QuorumForecast, VolumeMove};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use super::unreachable::{Case, job, stateful_set};
use crate::conditions;
use crate::forecast::Forecaster;
use crate::health::{self, Health};
use crate::moves::{self, Readiness};
use crate::replacement::{Progress, Rehearsal};

/// Longer than a lease.
const FAILOVER_SECONDS: u64 = 14;

/// One running pod of each kind of controller that replaces lost pods.
fn cases() -> Vec<Case> {
    let mut indexed = job("app", 3);
    indexed["spec"]["completionMode"] = json!("Indexed");
    indexed["spec"]["completions"] = json!(1);
    indexed["spec"]["backoffLimitPerIndex"] = json!(3);

    let workloads = [
        ("Deployment", deployment("app", 1)),
        ("StatefulSet", stateful_set("app", 1)),
        ("Job", job("app", 3)),
        ("Job", indexed),
    ];
    workloads.into_iter().map(|(kind, workload)| Case::new(kind, workload, true)).collect()
}

/// Registers a webhook behind the Service `name`, for all pods except those of the app `exempt`.
fn add_webhook(fixture: &mut Fixture, name: &str, exempt: &str) {
    let rule =
        json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
    let webhook = json!({
        "name": name,
        "rules": [rule],
        "objectSelector": {"matchExpressions": [{"key": "app", "operator": "NotIn", "values": [exempt]}]},
        "clientConfig": {"service": {"namespace": "default", "name": name}},
    });
    let service = json!({"selector": {"app": name}, "ports": [{"port": 443}]});

    fixture.create("Service", json!({"metadata": {"name": name}, "spec": service}));
    fixture
        .create("ValidatingWebhookConfiguration", json!({"metadata": {"name": name}, "webhooks": [webhook]}));
}

fn add_quota(fixture: &mut Fixture, hard: Value) {
    fixture.create("ResourceQuota", json!({"metadata": {"name": "quota"}, "spec": {"hard": hard}}));
    fixture.settle();
}

/// Answers the pending webhook requests, and returns their number.
fn respond(fixture: &mut Fixture, admits: bool) -> usize {
    fixture.settle();
    let (requests, _) = fixture.control.take_admissions();
    let count = requests.len();

    for request in requests {
        let result = if admits { Ok(request.object) } else { Err("denied".into()) };
        fixture.control.record_admission(request.id, result, fixture.millis);
    }
    fixture.settle();
    count
}

fn set_health(fixture: &mut Fixture, node: &str, health: Health) {
    let now = fixture.now().wall;
    fixture.change("Node", node, |node| *node = health::with_health(node, health, now));
}

fn uids(fixture: &Fixture) -> BTreeSet<String> {
    fixture.active_pods().iter().map(|pod| pod.uid().to_string()).collect()
}

fn unready_message(fixture: &Fixture, pod: &str) -> String {
    conditions::get(&fixture.get("Pod", pod).unwrap(), "Ready").unwrap().message().into()
}

#[test]
fn lost_pod_waits_for_webhook_approval() {
    for mut case in cases() {
        add_webhook(&mut case.fixture, "policy", "policy");
        case.set_health(Health::Dead);
        assert!(case.stays_for(FAILOVER_SECONDS), "the webhook has not answered");

        assert_eq!(respond(&mut case.fixture, false), 1);
        assert!(case.stays_for(1));
        assert!(unready_message(&case.fixture, case.pod.name()).ends_with("cannot be created: denied"));
        assert_eq!(case.fixture.event_count("FailedCreate"), 1);

        assert_eq!(respond(&mut case.fixture, true), 1);
        assert!(!case.stays_for(0));
        assert_eq!(
            case.fixture.active_pods().len(),
            1,
            "the approval also creates the pod: {}",
            case.pod.name()
        );
    }
}

#[test]
fn lost_pod_stays_while_a_policy_denies_its_replacement() {
    for mut case in cases() {
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]});
        let policy =
            json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [rule]}}});
        let binding = json!({"metadata": {"name": "b"}, "spec": {"policyName": "p"}});
        case.fixture.create("ValidatingAdmissionPolicy", policy);
        case.fixture.create("ValidatingAdmissionPolicyBinding", binding);

        case.set_health(Health::Dead);
        assert!(case.stays_for(FAILOVER_SECONDS));
        assert_eq!(respond(&mut case.fixture, false), 1);
        assert!(case.stays_for(0));

        // The backoff has not passed.
        case.fixture.delete("ValidatingAdmissionPolicyBinding", "b", None);
        assert_eq!(respond(&mut case.fixture, false), 0);
        assert!(!case.stays_for(0));
        assert_eq!(case.fixture.active_pods().len(), 1);
    }
}

#[test]
fn lost_pod_stays_if_its_replacement_is_rejected() {
    type Restriction = fn(&mut Fixture);

    let restrictions: [(Restriction, &str); 2] = [
        (|fixture| add_quota(fixture, json!({"requests.cpu": "1"})), "must specify requests.cpu"),
        (
            |fixture| {
                let label = api::pod_security::ENFORCE[0];
                fixture.change("Namespace", "default", |namespace| namespace.set_label(label, "restricted"));
            },
            "violates PodSecurity",
        ),
    ];

    for (restrict, why) in restrictions {
        for mut case in cases() {
            restrict(&mut case.fixture);
            case.set_health(Health::Dead);
            assert!(case.stays_for(FAILOVER_SECONDS));
            assert!(unready_message(&case.fixture, case.pod.name()).contains(why));

            case.fixture.new_leader();
            assert!(case.stays_for(FAILOVER_SECONDS));
            let settled_revision = case.fixture.view().revision();
            assert!(case.stays_for(600));
            assert_eq!(case.fixture.view().revision(), settled_revision, "it causes no further writes");

            case.set_health(Health::Healthy);
            assert!(case.stays_for(600));
            assert!(case.fixture.list("Job").iter().all(|job| job.int("/status/failed") == 0));
        }
    }
}

#[test]
fn kept_pod_is_replaced_once_the_quota_allows_it() {
    for mut case in cases() {
        add_quota(&mut case.fixture, json!({"requests.cpu": "1"}));
        case.set_health(Health::Dead);
        assert!(case.stays_for(FAILOVER_SECONDS));

        case.fixture.delete("ResourceQuota", "quota", None);
        assert!(!case.stays_for(0) && case.fixture.active_pods().len() == 1);
    }
}

#[test]
fn lost_pod_is_not_kept_if_unneeded_or_node_removed() {
    let changes: [fn(&mut Case); 2] = [
        |case| case.fixture.change("Deployment", "app", |app| app.set(&["spec", "replicas"], json!(0))),
        |case| case.fixture.delete("Node", &case.node, None),
    ];

    for change in changes {
        let mut case = Case::new("Deployment", deployment("app", 1), true);
        add_quota(&mut case.fixture, json!({"requests.cpu": "1"}));
        case.set_health(Health::Dead);
        assert!(case.stays_for(1));

        change(&mut case);
        assert!(!case.stays_for(0));
    }
}

#[test]
fn exceeded_quota_keeps_only_stateful_set_pods() {
    for mut case in cases() {
        add_quota(&mut case.fixture, json!({"pods": "0"}));
        case.set_health(Health::Dead);

        assert_eq!(case.stays_for(FAILOVER_SECONDS), case.pod.name() == "app-0", "{}", case.pod.name());
        assert_eq!(case.fixture.active_pods().len(), 1);
    }
}

#[test]
fn each_lost_pod_needs_an_approval_of_its_own() {
    let mut work = job("app", 10);
    work["spec"]["parallelism"] = json!(3);
    work["spec"]["completions"] = json!(3);

    for (kind, workload) in
        [("Deployment", deployment("app", 3)), ("StatefulSet", stateful_set("app", 3)), ("Job", work)]
    {
        let mut fixture = Fixture::new(&["a"]);
        fixture.create(kind, workload);
        fixture.converge();
        fixture.add_node("b", json!({}));
        add_webhook(&mut fixture, "policy", "policy");
        fixture.kill_node("a");
        fixture.advance(FAILOVER_SECONDS);

        let (mut requests, _) = fixture.control.take_admissions();
        assert_eq!(requests.len(), 3, "{kind}");
        let approved_request = requests.remove(1);
        fixture.control.record_admission(approved_request.id, Ok(approved_request.object), fixture.millis);
        fixture.settle();

        assert_eq!(fixture.pods_per_node(), [("a".to_string(), 2), ("b".to_string(), 1)].into(), "{kind}");
    }
}

#[test]
fn lost_ordered_pod_waits_for_lower_ordinals() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create("StatefulSet", deployment("db", 2));
    fixture.converge();
    let [first, second] = fixture.active_pods().try_into().unwrap();

    fixture.set_pod_status(&first, "Running", false);
    fixture.kill_node(second.text("/spec/nodeName"));
    fixture.advance(600);
    assert!(uids(&fixture).contains(second.uid()));
    assert!(unready_message(&fixture, "db-1").contains("db-0 is not available"));

    fixture.set_pod_status(&first, "Running", true);
    fixture.converge();
    assert!(!uids(&fixture).contains(second.uid()) && fixture.active_pods().len() == 2);
}

#[test]
fn eviction_waits_for_the_replacements_admission() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("one", 1);
    fixture.create_deployment("other", 1);
    fixture.converge();
    fixture.add_node("b", json!({}));
    add_webhook(&mut fixture, "policy", "policy");
    let original_uids = uids(&fixture);

    set_health(&mut fixture, "a", Health::AgentDown);
    fixture.advance(301);
    assert_eq!(respond(&mut fixture, false), 2);
    assert_eq!(respond(&mut fixture, false), 0, "both owners back off");
    assert_eq!(uids(&fixture), original_uids);

    fixture.advance(1);
    respond(&mut fixture, true);
    respond(&mut fixture, true);
    assert_eq!(fixture.pods_per_node(), [("b".to_string(), 2)].into());
}

/// The Deployments `first`, `second` and `web` on node a. The first two serve webhooks that exempt only themselves.
fn webhook_pods(webhooks: &[&str]) -> Fixture {
    let mut fixture = Fixture::new(&["a"]);
    for name in ["first", "second", "web"] {
        fixture.create_deployment(name, 1);
    }
    fixture.converge();

    fixture.add_node("b", json!({}));
    for name in webhooks {
        add_webhook(&mut fixture, name, name);
    }
    fixture.settle();
    fixture
}

fn forecast(fixture: &Fixture) -> NodeForecast {
    let quorum = QuorumForecast { holds: true, ..Default::default() };
    let partial = NodeForecast { node: "a".into(), quorum, ..Default::default() };

    Forecaster::new(fixture.view(), fixture.now(), Default::default(), false).predict(partial)
}

#[test]
fn webhook_cycle_keeps_pods_and_is_forecast() {
    let mut fixture = webhook_pods(&["first", "second"]);

    let prediction = forecast(&fixture);
    assert_eq!(prediction.risks, ["outage"]);
    assert_eq!(prediction.workloads.len(), 3);
    assert!(
        prediction
            .workloads
            .iter()
            .all(|workload| workload.recovered == 0 && workload.reason.contains("webhook cycle"))
    );
    assert!(prediction.workloads[0].reason.contains("second -> first -> second"), "{prediction:?}");

    let original_uids = uids(&fixture);
    fixture.kill_node("a");
    assert_eq!(respond(&mut fixture, false), 3);
    assert_eq!(uids(&fixture), original_uids);
}

#[test]
fn forecast_recovers_a_self_exempting_webhook() {
    let prediction = forecast(&webhook_pods(&["second"]));

    assert_eq!(prediction.risks, ["interruption"]);
    assert!(prediction.workloads.iter().all(|workload| workload.recovered == 1), "{prediction:?}");
}

#[test]
fn forecast_ignores_a_webhook_that_fails_open() {
    let mut fixture = webhook_pods(&["first", "second"]);
    fixture.change("ValidatingWebhookConfiguration", "first", |configuration| {
        configuration.0["webhooks"][0]["failurePolicy"] = json!("Ignore");
    });

    assert_eq!(forecast(&fixture).risks, ["interruption"]);
}

/// Whether these pods may be stopped together, if the webhooks admit or deny all requests.
fn rehearse(fixture: &Fixture, pods: &[Object], admits: bool) -> Readiness {
    let mut rehearsal = Rehearsal::new(fixture.view(), fixture.now(), Default::default(), 1, pods);

    loop {
        let requests = match rehearsal.advance() {
            Progress::Asking(requests) => requests,
            Progress::Finished(obstacles) => return moves::readiness(pods, &obstacles),
        };
        for request in requests {
            rehearsal
                .record_admission(request.id, if admits { Ok(request.object) } else { Err("denied".into()) });
        }
    }
}

#[track_caller]
fn assert_refused(readiness: Readiness, why: &str) {
    assert!(matches!(&readiness, Readiness::Refused(reason) if reason.contains(why)), "{readiness:?}");
}

/// An ordered StatefulSet with one pod and volume on each of three nodes.
fn database() -> Fixture {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let mut set = deployment("db", 3);
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": claim}]);

    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create("StatefulSet", set);
    fixture.converge();
    fixture
}

/// The pods that a move, or with an `origin` a restore, of the second ordinal's volume must be able to recreate.
fn moved_pods(fixture: &Fixture, origin: Option<Value>) -> Vec<Object> {
    let request =
        MoveRequest { namespace: "default".into(), claims: vec!["data-db-1".into()], ..Default::default() };
    let blank_record = VolumeMove { origin, ..Default::default() };
    let record = moves::plan(&fixture.view(), (fixture.now(), Default::default()), &request, blank_record)
        .unwrap()
        .record;

    moves::pods_to_recreate(&fixture.view(), &record)
}

#[test]
fn move_waits_for_a_lower_ordinal_or_is_refused() {
    let mut fixture = database();
    let readiness = |fixture: &Fixture| rehearse(fixture, &moved_pods(fixture, None), true);
    let first = fixture.get("Pod", "db-0").unwrap();
    assert_eq!(readiness(&fixture), Readiness::Ready);

    fixture.set_pod_status(&first, "Running", false);
    assert_eq!(readiness(&fixture), Readiness::Soon);
    fixture.advance(120);
    assert_refused(readiness(&fixture), "db-0 is not available");

    let mut fixture = database();
    fixture.kill_node(first.text("/spec/nodeName"));
    assert_refused(readiness(&fixture), "db-0 is not available");
}

#[test]
fn move_is_refused_if_its_pod_would_be_rejected() {
    for (pods, is_allowed) in [("3", true), ("2", false)] {
        let mut fixture = database();
        add_quota(&mut fixture, json!({"pods": pods}));

        match rehearse(&fixture, &moved_pods(&fixture, None), true) {
            readiness if is_allowed => assert_eq!(readiness, Readiness::Ready),
            readiness => assert_refused(readiness, "exceeded quota"),
        }
    }

    let mut fixture = database();
    fixture.create_deployment("policy", 1);
    fixture.converge();
    add_webhook(&mut fixture, "policy", "policy");
    let pods = moved_pods(&fixture, None);

    assert_eq!(rehearse(&fixture, &pods, true), Readiness::Ready);
    assert_refused(rehearse(&fixture, &pods, false), "denied");
}

#[test]
fn restore_protects_only_pods_that_work() {
    let mut fixture = database();
    assert_eq!(moved_pods(&fixture, Some(json!(1))).len(), 1);

    let pod = fixture.get("Pod", "db-1").unwrap();
    fixture.set_pod_status(&pod, "Running", false);
    assert_eq!(moved_pods(&fixture, Some(json!(1))), []);
    assert_eq!(moved_pods(&fixture, None).len(), 1);
}

#[test]
fn mutual_webhook_pods_may_stop_only_one_by_one() {
    let fixture = webhook_pods(&["first", "second"]);
    let pods = fixture.active_pods();

    assert_eq!(rehearse(&fixture, &pods[..1], true), Readiness::Ready);
    assert_refused(rehearse(&fixture, &pods[..2], true), "webhook cycle");
}
