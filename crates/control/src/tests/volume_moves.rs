//! Tests the planning of volume moves, their state machine, and the scheduling of their pods.

mod conversions;

use api::skein_v1::{MovePhase, MoveRequest, MovedVolume, VolumeMove};
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use crate::directory::{self, DIRECTORY_FINALIZER};
use crate::moves::{self, Action, Facts, NODE_TIMEOUT_MS, STOPPED_NODE_TIMEOUT_MS};

fn volumes(claims: &[&str]) -> Value {
    claims.iter().map(|claim| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}})).collect()
}

/// The Deployment `db` on node a, with the claims `data` and `log`. Only nodes a and b have its label.
fn fixture() -> Fixture {
    let mut fixture = Fixture::new(&[]);
    fixture.add_node("a", json!({"disk": "ssd"}));

    let class = json!({"metadata": {"name": "ssd"}, "provisioner": "skein.dev/local-path", "parameters": {"path": "/ssd/"}});
    fixture.create("StorageClass", class);

    for (name, class) in [("data", "local-path"), ("log", "ssd")] {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": class});
        fixture.create("PersistentVolumeClaim", json!({"metadata": {"name": name}, "spec": spec}));
    }

    let mut db = deployment("db", 1);
    db["spec"]["template"]["spec"]["volumes"] = volumes(&["data", "log"]);
    db["spec"]["template"]["spec"]["nodeSelector"] = json!({"disk": "ssd"});
    fixture.create("Deployment", db);
    fixture.converge();
    fixture.add_node("b", json!({"disk": "ssd"}));
    fixture.add_node("aa", json!({}));
    fixture.converge();

    fixture
}

fn plan(fixture: &Fixture, node: Option<&str>, origin: Option<Value>) -> Result<VolumeMove, String> {
    let namespace = "default".into();
    let claims = vec!["data".into()];
    let request = MoveRequest { namespace, claims, node: node.map(String::from), ..Default::default() };
    let record = VolumeMove { id: "id".into(), origin, ..Default::default() };
    moves::plan(&fixture.view(), (fixture.now(), Default::default()), &request, record)
        .map(|plan| plan.record)
}

fn enter_phase(fixture: &mut Fixture, record: &VolumeMove, phase: MovePhase) {
    let record = VolumeMove { phase, ..record.clone() };
    for moved in &record.volumes {
        fixture.change("PersistentVolume", &moved.volume, |volume| {
            *volume = moves::apply(&record, moved, volume)
        });
    }

    fixture.settle();
}

#[test]
fn volumes_of_one_pod_move_together() {
    let mut fixture = fixture();
    let record = plan(&fixture, None, None).unwrap();
    assert_eq!((&*record.from, &*record.to), ("a", "b"));

    let [data, log] = record.volumes.as_slice() else { panic!("{record:?}") };
    assert_eq!(data.to_path, format!("/var/lib/skein/volumes/{}_id_default_data", data.volume));
    assert_eq!(log.to_path, format!("/ssd/skein-volumes/{}_id_default_log", log.volume));

    fixture.change("Deployment", "db", |db| db.set(&["spec", "replicas"], json!(0)));
    fixture.converge();
    assert_eq!(plan(&fixture, Some("b"), None).unwrap().volumes, record.volumes, "also without a pod");
}

#[test]
fn impossible_move_is_refused_with_a_reason() {
    let mut fixture = fixture();
    let assert_refused = |fixture: &Fixture, node, expected: &str| {
        let error = plan(fixture, node, None).unwrap_err();
        assert!(error.contains(expected), "{error}");
    };
    assert_refused(&fixture, Some("a"), "is on node a already");
    assert_refused(&fixture, Some("z"), "z is not a node");
    assert_refused(&fixture, Some("aa"), "didn't match Pod's node affinity/selector");

    fixture.change("Node", "b", |node| node.set(&["spec", "unschedulable"], json!(true)));
    assert_refused(&fixture, None, "b: it is cordoned");

    let spec =
        json!({"nodeName": "a", "containers": [{"name": "c", "image": "x:1"}], "volumes": volumes(&["log"])});
    fixture.create("Pod", json!({"metadata": {"name": "bare"}, "spec": spec}));
    assert_refused(&fixture, None, "pod bare mounts the volume, and has no controller");
    fixture.change("Pod", "bare", |pod| pod.set_annotation(api::containers::CONTAINER, "true"));
    assert_refused(&fixture, Some("b"), "'--node b'");

    let name = fixture.get("PersistentVolumeClaim", "log").unwrap().text("/spec/volumeName").to_string();
    fixture.change("PersistentVolume", &name, |volume| volume.set(&["spec", "local", "path"], json!("/own")));
    assert_refused(&fixture, Some("b"), "skein did not create");
    fixture.kill_node("a");
    assert_refused(&fixture, Some("b"), "which is unreachable");
}

#[test]
fn restore_of_two_nodes_volumes_is_refused_as_a_restore() {
    let mut fixture = fixture();
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "storageClassName": "local-path"});
    fixture.create("PersistentVolumeClaim", json!({"metadata": {"name": "other"}, "spec": spec}));

    let mut other = deployment("other", 1);
    other["spec"]["template"]["spec"]["volumes"] = volumes(&["other"]);
    other["spec"]["template"]["spec"]["nodeName"] = json!("b");
    fixture.create("Deployment", other);
    fixture.converge();

    let claims = vec!["data".into(), "other".into()];
    let request = MoveRequest { namespace: "default".into(), claims, ..Default::default() };
    let record = VolumeMove { origin: Some(json!(1)), ..Default::default() };
    let error =
        moves::plan(&fixture.view(), (fixture.now(), Default::default()), &request, record).unwrap_err();

    assert!(
        error.contains("volume other is not on node a") && error.contains("restore it separately"),
        "{error}"
    );
}

#[test]
fn restore_can_replace_a_volume_in_place() {
    let fixture = fixture();
    let record = plan(&fixture, None, Some(json!(1))).unwrap();
    assert_eq!((&*record.to, record.volumes.len(), record.abandons_source), ("a", 1, false));
    assert_ne!(record.volumes[0].from_path, record.volumes[0].to_path);
    assert!(plan(&fixture, Some("b"), Some(json!(1))).unwrap_err().contains("name both"));
}

#[test]
fn replacement_pod_waits_for_the_move_to_end() {
    for (end, node) in [(MovePhase::Moved, "b"), (MovePhase::Failed, "a")] {
        let mut fixture = fixture();
        let record = plan(&fixture, Some("b"), None).unwrap();
        enter_phase(&mut fixture, &record, MovePhase::Stopping);
        assert_eq!(moves::obstacle(&fixture.view(), &record), None);
        assert!(plan(&fixture, Some("b"), None).unwrap_err().contains("being moved already"));

        let [pod] = moves::pods_to_stop(&fixture.view(), &record).try_into().unwrap();
        fixture.remove(&pod);
        fixture.settle();
        let scheduling_message = fixture.active_pods()[0].text("/status/conditions/0/message").to_string();
        assert!(scheduling_message.contains("is being moved to node b"), "{scheduling_message}");
        assert!(moves::pods_to_stop(&fixture.view(), &record).is_empty());

        enter_phase(&mut fixture, &record, end);
        assert_eq!(fixture.active_pods()[0].text("/spec/nodeName"), node);
        assert!(moves::obstacle(&fixture.view(), &record).is_some(), "it cannot end twice");

        let moved_volume = &record.volumes[0];
        let volume = fixture.get("PersistentVolume", &moved_volume.volume).unwrap();
        let path = if node == "b" { &moved_volume.to_path } else { &moved_volume.from_path };
        assert_eq!(directory::provisioned_path(&volume), Some(path.as_str()));
        assert_eq!(volume.finalizers().contains(&DIRECTORY_FINALIZER), node == "b");
        assert!(moves::is_volume_directory(&fixture.view(), node, path) && !directory::is_moving(&volume));
    }
}

fn record(phase: MovePhase) -> VolumeMove {
    let volume = MovedVolume { from_path: "old".into(), to_path: "new".into(), ..Default::default() };
    VolumeMove { from: "a".into(), to: "b".into(), phase, volumes: vec![volume], ..Default::default() }
}

/// The next actions of the source, the target and a third node.
fn actions(record: &VolumeMove, facts: Facts) -> [Action; 3] {
    ["a", "b", "c"].map(|node| moves::next_action(record, &Facts { node: node.into(), ..facts.clone() }))
}

#[test]
fn each_phase_has_one_acting_node() {
    use Action::{Fill, Finish, Remove, StopUsers, Wait};

    for (phase, expected) in [
        (MovePhase::Copying, [Wait, Fill, Wait]),
        (MovePhase::Stopping, [StopUsers, Wait, Wait]),
        (MovePhase::Finishing, [Wait, Finish, Wait]),
        (MovePhase::Moved, [Remove(vec!["old".into()]), Wait, Wait]),
        (MovePhase::Failed, [Wait, Remove(vec!["new".into()]), Wait]),
    ] {
        assert_eq!(actions(&record(phase), Facts::default()), expected, "{phase:?}");
    }

    let closed = VolumeMove { is_closed: true, ..record(MovePhase::Moved) };
    assert_eq!(actions(&closed, Facts::default()), [Wait, Wait, Wait]);
}

#[test]
fn move_fails_when_its_node_stays_unreachable() {
    let fails = |record: &VolumeMove, source_absent_ms, target_absent_ms| {
        let facts = Facts { source_absent_ms, target_absent_ms, ..Facts::default() };
        actions(record, facts).iter().all(|action| matches!(action, Action::Fail(_)))
    };

    for (phase, limit) in [
        (MovePhase::Copying, NODE_TIMEOUT_MS),
        (MovePhase::Stopping, STOPPED_NODE_TIMEOUT_MS),
        (MovePhase::Finishing, STOPPED_NODE_TIMEOUT_MS),
    ] {
        let record = record(phase);
        assert!(
            !fails(&record, limit, limit) && fails(&record, limit + 1, 0) && fails(&record, 0, limit + 1)
        );
    }

    assert!(!fails(&record(MovePhase::Moved), u64::MAX, u64::MAX));
    let restore = VolumeMove { origin: Some(json!(1)), abandons_source: true, ..record(MovePhase::Stopping) };
    assert_eq!(
        actions(&restore, Facts { source_absent_ms: u64::MAX, ..Facts::default() })[1],
        Action::StopUsers
    );

    let restored = VolumeMove { phase: MovePhase::Moved, ..restore };
    assert!(actions(&restored, Facts::default()).iter().all(|action| matches!(action, Action::Close(_))));
}

#[test]
fn move_ends_after_recovery_and_keeps_both_copies() {
    for action in actions(&record(MovePhase::Finishing), Facts { epoch: 1, ..Facts::default() }) {
        assert!(
            matches!(action, Action::Close(record) if record.is_closed && record.phase == MovePhase::Failed)
        );
    }
}
