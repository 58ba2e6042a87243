//! Tests which pods are fenced because they promise a single writer, also after an upgrade and without their owner.

use api::annotations::FAILOVER_DELAY;
use raft_store::{Command, Version};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use super::unreachable::{Case, job, stateful_set};
use crate::fencing::{Leases, Record};
use crate::health::Health;

const NODES: [&str; 3] = ["a", "b", "c"];

/// Creates the claim `data`, and a volume from this source that every node can use.
pub fn create_claim(fixture: &mut Fixture, mode: &str, mut spec: Value) {
    spec["accessModes"] = json!([mode]);
    spec["capacity"] = json!({"storage": "1Gi"});
    fixture.create("PersistentVolume", json!({"metadata": {"name": "data"}, "spec": spec}));

    let resources = json!({"requests": {"storage": "1Gi"}});
    let spec =
        json!({"accessModes": [mode], "storageClassName": "", "volumeName": "data", "resources": resources});
    fixture.create("PersistentVolumeClaim", json!({"metadata": {"name": "data"}, "spec": spec}));
}

/// The workload with one writable volume.
pub fn with_volume(mut workload: Value, mut volume: Value) -> Value {
    volume["name"] = json!("data");

    let spec = &mut workload["spec"]["template"]["spec"];
    spec["volumes"] = json!([volume]);
    spec["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    workload
}

pub fn with_claim(workload: Value) -> Value {
    with_volume(workload, json!({"persistentVolumeClaim": {"claimName": "data"}}))
}

fn recreate_deployment(replicas: i64) -> Value {
    let mut workload = deployment("app", replicas);
    workload["spec"]["strategy"] = json!({"type": "Recreate"});
    workload
}

fn with_nfs_claim(mode: &str, version: u32) -> Fixture {
    let mut fixture = Fixture::at_version(&NODES, Version(version));
    create_claim(&mut fixture, mode, json!({"nfs": {"server": "192.0.2.1", "path": "/"}}));
    fixture
}

fn start_case(mut fixture: Fixture, kind: &str, workload: Value) -> Case {
    fixture.create(kind, workload);
    Case::from_fixture(fixture, true)
}

/// The first run of a CronJob, without the delay of Jobs. No further run is due for a day.
fn cron_run(policy: &str, backoff_limit: i64) -> Case {
    let mut spec = job("cron", backoff_limit)["spec"].take();
    spec["podReplacementPolicy"] = json!("TerminatingOrFailed");
    let spec = json!({"schedule": "1 8 * * *", "concurrencyPolicy": policy, "jobTemplate": {"spec": spec}});
    let metadata = json!({"name": "cron", "annotations": {FAILOVER_DELAY: "false"}});

    let mut fixture = Fixture::new(&NODES);
    fixture.create("CronJob", json!({"metadata": metadata, "spec": spec}));
    fixture.advance(61);
    Case::from_fixture(fixture, true)
}

#[track_caller]
fn assert_fenced(case: &mut Case) {
    assert_eq!(case.lease(), Some(10));

    case.set_health(Health::Dead);
    assert!(case.stays_for(12));
    assert_eq!(case.fixture.list("Pod").len(), 1, "nothing starts beside it");
    assert!(!case.stays_for(1));
}

#[track_caller]
fn assert_not_fenced(case: &mut Case) {
    assert_eq!(case.lease(), None);

    case.set_health(Health::Dead);
    assert!(!case.stays_for(0));
}

#[test]
fn read_write_once_pod_claim_fences_its_user() {
    let mut case =
        start_case(with_nfs_claim("ReadWriteOncePod", 6), "Deployment", with_claim(deployment("app", 1)));

    assert_fenced(&mut case);
    assert!(!["", case.node.as_str()].contains(&case.fixture.active_pods()[0].text("/spec/nodeName")));
}

#[test]
fn recreate_fences_only_a_single_shared_writer() {
    let start = |workload| start_case(with_nfs_claim("ReadWriteOnce", 6), "Deployment", workload);
    let mut reader = with_claim(recreate_deployment(1));
    reader["spec"]["template"]["spec"]["containers"][0]["volumeMounts"][0]["readOnly"] = json!(true);

    assert_fenced(&mut start(with_claim(recreate_deployment(1))));
    assert_fenced(&mut start(with_volume(
        recreate_deployment(1),
        json!({"nfs": {"server": "192.0.2.1", "path": "/"}}),
    )));

    for workload in
        [recreate_deployment(1), reader, with_claim(recreate_deployment(2)), with_claim(deployment("app", 1))]
    {
        assert_not_fenced(&mut start(workload));
    }
}

#[test]
fn local_volume_pins_its_writer_without_fencing() {
    let mut fixture = Fixture::new(&NODES);
    let spec = json!({"accessModes": ["ReadWriteOncePod"], "resources": {"requests": {"storage": "1Gi"}}});
    fixture.create("PersistentVolumeClaim", json!({"metadata": {"name": "data"}, "spec": spec}));
    let mut case = start_case(fixture, "Deployment", with_claim(recreate_deployment(1)));

    assert_eq!(Record::of(&case.fixture.get("Node", &case.node).unwrap()), Record::default());
    case.set_health(Health::Dead);
    assert!(case.stays_for(1_000));
}

#[test]
fn forbid_policy_fences_even_the_last_attempt() {
    assert_fenced(&mut cron_run("Forbid", 3));
    assert_fenced(&mut cron_run("Forbid", 0));
    assert_not_fenced(&mut cron_run("Allow", 3));
}

#[test]
fn annotation_turns_fencing_on_for_any_pod() {
    let mut workload = deployment("app", 1);
    workload["spec"]["template"]["metadata"]["annotations"] = json!({api::FENCING: "true"});

    assert_fenced(&mut start_case(Fixture::new(&NODES), "Deployment", workload));
}

#[test]
fn deployment_annotation_turns_fencing_off() {
    let mut case =
        start_case(with_nfs_claim("ReadWriteOncePod", 6), "Deployment", with_claim(deployment("app", 1)));

    case.fixture.change("Deployment", "app", |app| app.set_annotation(api::FENCING, "false"));
    case.publish_record(true);
    assert_eq!(case.lease(), None);

    case.fixture.change("Deployment", "app", |app| app.set(&["metadata", "annotations"], json!({})));
    case.publish_record(true);
    assert_fenced(&mut case);
}

#[test]
fn cron_job_annotation_releases_a_waiting_pod() {
    let mut case = cron_run("Forbid", 3);
    case.publish_record(false);
    case.set_health(Health::Dead);
    assert!(case.stays_for(1_000));

    case.fixture.change("CronJob", "cron", |cron| cron.set_annotation(api::FENCING, "false"));
    assert!(!case.stays_for(0));
}

#[test]
fn deleted_fenced_pod_is_replaced_once_stopped() {
    let single_writer =
        start_case(with_nfs_claim("ReadWriteOnce", 6), "Deployment", with_claim(recreate_deployment(1)));

    for mut case in [single_writer, cron_run("Forbid", 3)] {
        case.delete_pod();
        assert!(case.stays_for(5) && case.fixture.active_pods().is_empty());

        case.set_health(Health::Dead);
        assert!(case.stays_for(12) && case.fixture.active_pods().is_empty());
        assert!(!case.stays_for(1) && case.fixture.active_pods().len() == 1);
    }
}

#[test]
fn orphaned_pod_stays_fenced_until_replaced() {
    let mut case = Case::new("StatefulSet", stateful_set("db", 1), true);
    case.fixture.delete("StatefulSet", "db", Some("orphan"));
    case.publish_record(true);
    assert!(case.fixture.get("StatefulSet", "db").is_none());
    assert_eq!(case.lease(), Some(10));

    case.set_health(Health::Dead);
    case.fixture.create("StatefulSet", stateful_set("db", 1));
    assert!(case.stays_for(12) && !case.stays_for(1));
    assert_eq!(case.fixture.active_pods().len(), 1);
}

#[test]
fn deletion_of_an_orphaned_pod_waits_for_its_lease() {
    for (kind, workload) in [("StatefulSet", stateful_set("app", 1)), ("Job", job("app", 3))] {
        let mut case = Case::new(kind, workload, true);
        case.set_health(Health::Dead);
        case.fixture.delete(kind, "app", Some("orphan"));
        case.fixture.settle();

        case.delete_pod();
        assert!(case.stays_for(12) && !case.stays_for(1), "{kind}");
    }
}

#[test]
fn pods_of_orphaned_owners_stay_fenced() {
    let mut run = cron_run("Forbid", 3);
    let name = run.fixture.list("Job")[0].name().to_string();
    run.fixture.change("Job", &name, |job| job.set_annotation(FAILOVER_DELAY, "false"));
    run.fixture.delete("CronJob", "cron", Some("orphan"));

    let mut single_writer =
        start_case(with_nfs_claim("ReadWriteOnce", 6), "Deployment", with_claim(recreate_deployment(1)));
    single_writer.fixture.delete("Deployment", "app", Some("orphan"));

    for mut case in [run, single_writer] {
        case.publish_record(true);
        assert!(case.fixture.list("CronJob").is_empty() && case.fixture.list("Deployment").is_empty());
        assert_fenced(&mut case);
    }
}

#[test]
fn bare_pod_is_never_frozen_and_keeps_its_claim() {
    let spec = with_claim(deployment("app", 1))["spec"]["template"]["spec"].take();
    let pod = json!({"metadata": {"name": "bare"}, "spec": spec});
    let mut case = start_case(with_nfs_claim("ReadWriteOncePod", 6), "Pod", pod);
    assert_eq!(case.lease(), None);

    case.set_health(Health::Dead);
    case.delete_pod();
    assert!(case.stays_for(1_000));

    case.confirm_dead();
    assert!(!case.stays_for(0));
}

#[test]
fn running_pod_gets_a_lease_after_an_upgrade() {
    let old_cluster =
        || start_case(with_nfs_claim("ReadWriteOncePod", 5), "Deployment", with_claim(deployment("app", 1)));
    let upgrade = |case: &mut Case| {
        case.fixture.propose(Command::SetVersion { version: Version(6), epoch: case.fixture.epoch() });
    };
    assert_not_fenced(&mut old_cluster());

    // No object changes, so the version alone must make the node publish a new record.
    let mut case = old_cluster();
    let mut leases = Leases::new(&case.node, [].into());
    assert!(!leases.is_outdated(&case.fixture.view(), true));
    upgrade(&mut case);
    let update = leases.renew(0, &case.fixture.view(), true).unwrap();
    case.fixture.store(&update.node);
    assert_fenced(&mut case);

    // A node that is cut off before it takes the lease would not freeze the pod.
    let initializing = json!({"phase": "Pending", "initContainerStatuses": [{"state": {"running": {}}}]});
    for status in [json!({"phase": "Running"}), initializing] {
        let mut case = old_cluster();
        case.fixture.change("Pod", case.pod.name(), |pod| pod.set(&["status"], status));
        upgrade(&mut case);

        case.set_health(Health::Dead);
        assert!(case.stays_for(1_000));
    }
}
