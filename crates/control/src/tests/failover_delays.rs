//! Tests which pods wait for their dead node because they would lose work or data by moving.

use api::annotations::FAILOVER_DELAY;
use api::containers::{CONTAINER, RESCHEDULE};
use raft_store::Version;
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use super::single_writers::{create_claim, with_claim, with_volume};
use super::unreachable::{Case, stateful_set, tolerating};
use crate::health::Health;
use crate::replacement::stays_during_shutdown;

fn job() -> Value {
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]});
    json!({"metadata": {"name": "app"}, "spec": {"template": {"spec": spec}}})
}

fn with_host_path(workload: Value, path: &str) -> Value {
    with_volume(workload, json!({"hostPath": {"path": path}}))
}

fn deployment_with_data() -> Value {
    with_host_path(deployment("app", 1), "/srv/data")
}

fn with_delay_annotation(mut workload: Value, value: &str) -> Value {
    workload["metadata"]["annotations"] = json!({FAILOVER_DELAY: value});
    workload
}

/// Kills the pod's node, and returns the seconds until the pod is replaced.
fn seconds_until_replaced(mut case: Case) -> u64 {
    case.set_health(Health::Dead);
    case.fixture.settle();

    while case.stays_for(0) {
        assert!(case.fixture.millis < 1_000_000, "the pod is never replaced");
        case.fixture.advance(1);
    }
    assert_eq!(case.fixture.active_pods().len(), 1);
    case.fixture.millis / 1_000
}

fn delay_of(kind: &str, workload: Value) -> u64 {
    seconds_until_replaced(Case::new(kind, workload, true))
}

#[test]
fn delay_protects_work_and_data_for_five_minutes() {
    for (kind, workload, cause) in
        [("Job", job(), "lose its progress"), ("Deployment", deployment_with_data(), "keeps data")]
    {
        assert_eq!(delay_of(kind, workload.clone()), 300, "{kind}");

        let mut case = Case::new(kind, workload, true);
        case.set_health(Health::Dead);
        assert!(case.stays_for(2));
        assert!(case.fixture.events.iter().any(|(_, message)| message.contains(cause)), "{kind}");

        case.confirm_dead();
        assert!(!case.stays_for(0), "{kind}");
    }
}

#[test]
fn host_path_behind_a_claim_counts_as_data() {
    let mut fixture = Fixture::new(&["a", "b"]);
    create_claim(&mut fixture, "ReadWriteOnce", json!({"hostPath": {"path": "/srv/data"}}));
    fixture.create("Deployment", with_claim(deployment("app", 1)));

    assert_eq!(seconds_until_replaced(Case::from_fixture(fixture, true)), 300);
}

#[test]
fn anonymous_volume_counts_as_data() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let claim = api::containers::claim("data", api::containers::ANONYMOUS);
    fixture.create("PersistentVolumeClaim", claim.0);

    let name = format!("{}0", api::containers::ANONYMOUS_PREFIX);
    let mut spec = with_claim(deployment("app", 1))["spec"]["template"]["spec"].take();
    spec["volumes"][0]["name"] = json!(name);
    spec["containers"][0]["volumeMounts"][0]["name"] = json!(name);
    let metadata = json!({"name": "app", "annotations": {CONTAINER: "true", RESCHEDULE: "true"}});
    fixture.create("Pod", json!({"metadata": metadata, "spec": spec}));

    assert_eq!(seconds_until_replaced(Case::from_fixture(fixture, true)), 300);
}

#[test]
fn stateless_pod_is_replaced_in_one_transaction() {
    let app = || deployment("app", 1);
    let mut read_only = deployment_with_data();
    read_only["spec"]["template"]["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true);

    for workload in [
        read_only,
        with_volume(app(), json!({"emptyDir": {}})),
        with_volume(app(), json!({"hostPath": {"path": "/opt/app.sock", "type": "Socket"}})),
        with_host_path(app(), "/var/run/docker.sock"),
        with_host_path(app(), "/etc/localtime"),
        with_host_path(app(), "/dev/dri"),
    ] {
        let mut case = Case::new("Deployment", workload.clone(), true);
        assert!(!stays_during_shutdown(&case.fixture.view(), &case.pod), "{workload}");

        case.set_health(Health::Dead);
        assert_eq!(case.fixture.settle(), 1, "{workload}");
        assert!(!case.stays_for(0) && !case.fixture.pods_per_node().contains_key(""), "{workload}");
    }
    assert_eq!(delay_of("Deployment", with_host_path(app(), "/development")), 300, "it is not below /dev");
}

#[test]
fn toleration_or_an_annotation_overrides_the_delay() {
    assert_eq!(delay_of("Job", tolerating(job(), json!(20))), 20);
    assert_eq!(delay_of("Deployment", tolerating(deployment_with_data(), json!(0))), 0);
    assert_eq!(delay_of("Deployment", tolerating(deployment_with_data(), json!(600))), 600);

    assert_eq!(delay_of("Job", with_delay_annotation(job(), "false")), 0);
    assert_eq!(delay_of("Deployment", with_delay_annotation(deployment_with_data(), "false")), 0);
    assert_eq!(delay_of("Deployment", with_delay_annotation(deployment("app", 1), "true")), 300);
}

#[test]
fn delay_extends_the_lease_of_a_fenced_pod() {
    let mut fenced_job = job();
    fenced_job["spec"]["podReplacementPolicy"] = json!("Failed");

    for (kind, workload) in
        [("Job", fenced_job), ("StatefulSet", with_host_path(stateful_set("db", 1), "/srv"))]
    {
        let case = Case::new(kind, workload, true);
        assert_eq!(case.lease(), Some(310), "{kind}");
        assert_eq!(seconds_until_replaced(case), 313, "{kind}");
    }
}

#[test]
fn delay_applies_only_after_a_container_starts() {
    for (init_state, seconds) in [(json!({"waiting": {}}), 0), (json!({"running": {}}), 300)] {
        let mut case = Case::new("Job", job(), true);
        case.fixture.change("Pod", case.pod.name(), |pod| {
            pod.set(
                &["status"],
                json!({"phase": "Pending", "initContainerStatuses": [{"state": init_state}]}),
            );
        });

        assert_eq!(seconds_until_replaced(case), seconds);
    }
}

#[test]
fn delay_needs_cluster_version_6() {
    let mut fixture = Fixture::at_version(&["a", "b"], Version(5));
    fixture.create("Job", job());

    assert_eq!(seconds_until_replaced(Case::from_fixture(fixture, true)), 0);
}

#[test]
fn shutdown_keeps_pods_with_data_but_not_jobs() {
    let stays = |kind, workload| {
        let case = Case::new(kind, workload, true);
        stays_during_shutdown(&case.fixture.view(), &case.pod)
    };

    assert!(stays("Deployment", deployment_with_data()));
    assert!(!stays("Deployment", tolerating(deployment_with_data(), json!(0))));
    assert!(!stays("Job", job()));
}
