//! Tests which pods a stack's new pod waits for, and that deleting a workload does not end its fencing.

use api::Object;
use api::stacks::STACK;
use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};
use super::single_writers::{create_claim, with_claim, with_volume};
use super::unreachable::Case;
use crate::fencing::writers::predecessor;
use crate::health::Health;

fn service(name: &str, replicas: i64) -> Value {
    let mut workload = deployment(name, replicas);
    workload["spec"]["strategy"] = json!({"type": "Recreate"});
    workload["spec"]["template"]["metadata"]["labels"][STACK] = json!("shop");
    workload
}

fn start(workload: Value) -> Case {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    create_claim(&mut fixture, "ReadWriteMany", json!({"nfs": {"server": "192.0.2.1", "path": "/"}}));
    fixture.create("Deployment", workload);

    Case::from_fixture(fixture, true)
}

/// Whether a new pod of this workload would have to wait on a node.
fn waits(case: &Case, workload: Value, node: &str) -> bool {
    let mut pod = Object(workload["spec"]["template"].clone());
    pod.set(&["metadata", "namespace"], json!("default"));
    pod.set(&["spec", "nodeName"], json!(node));

    predecessor(&case.fixture.view(), &pod).is_some()
}

fn successor_waits(case: &Case) -> bool {
    waits(case, with_claim(service("new", 1)), "any")
}

#[test]
fn renamed_service_waits_from_the_deletion_until_the_old_pod_has_stopped() {
    let mut case = start(with_claim(service("old", 1)));
    assert!(!successor_waits(&case), "both run, so they share it");

    case.fixture.delete("Deployment", "old", None);
    assert!(successor_waits(&case), "before the pod is deleted");
    assert!(!waits(&case, service("new", 1), "any"), "without the volume");

    case.fixture.settle();
    assert!(successor_waits(&case));

    case.fixture.run_nodes();
    assert!(!successor_waits(&case));
}

#[test]
fn update_of_a_sharing_service_blocks_nobody() {
    let mut case = start(with_claim(service("old", 1)));
    case.delete_pod();
    assert!(!successor_waits(&case));

    case.fixture.change("Deployment", "old", |old| old.0["spec"]["template"]["spec"]["volumes"] = json!([]));
    assert!(successor_waits(&case), "it gives the volume up");
}

#[test]
fn bind_mount_counts_on_its_own_node() {
    let mounting =
        |name: &str, path: &str| with_volume(service(name, 1), json!({"hostPath": {"path": path}}));
    let mut case = start(mounting("old", "/srv/shop/data"));
    case.fixture.delete("Deployment", "old", None);

    assert!(waits(&case, mounting("new", "/srv/shop"), &case.node));
    assert!(!waits(&case, mounting("new", "/srv/shop/database"), &case.node));
    assert!(!waits(&case, mounting("new", "/srv/shop"), "another"));
}

#[test]
fn deleted_writer_on_a_dead_node_stays_until_its_lease_has_expired() {
    let mut plain = with_claim(service("old", 1));
    plain["spec"]["template"]["metadata"]["labels"] = json!({"app": "old"});

    for workload in [with_claim(service("old", 1)), plain] {
        let mut case = start(workload);
        case.fixture.delete("Deployment", "old", None);
        case.publish_record(true);
        assert_eq!(case.lease(), Some(10));

        case.set_health(Health::Dead);
        assert!(case.stays_for(12) && !case.stays_for(1));
    }
}

#[test]
fn deleted_writer_without_a_lease_stays_until_its_node_is_confirmed_dead() {
    let mut workload = with_claim(service("old", 1));
    workload["spec"]["strategy"] = json!({"type": "RollingUpdate"});

    let mut case = start(workload);
    case.fixture.delete("Deployment", "old", None);
    case.set_health(Health::Dead);
    assert!(case.stays_for(3600) && successor_waits(&case));

    case.confirm_dead();
    assert!(!case.stays_for(0) && !successor_waits(&case));
}
