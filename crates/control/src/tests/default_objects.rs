//! Tests the default objects of a cluster and a namespace.

use raft_store::{Command, Version};
use serde_json::json;

use super::fixture::{CA_CERTIFICATE, Fixture};
use crate::features;

#[test]
fn namespace_gets_a_service_account_and_the_ca() {
    let mut fixture = Fixture::new(&[]);
    fixture.create("Namespace", json!({"metadata": {"name": "new"}}));
    fixture.settle();
    let count = |fixture: &Fixture| (fixture.list("ServiceAccount").len(), fixture.list("ConfigMap").len());
    assert_eq!(count(&fixture), (2, 2));

    let map = fixture.get("ConfigMap", "kube-root-ca.crt").unwrap();
    assert_eq!(map.0["data"], json!({"ca.crt": CA_CERTIFICATE}));

    fixture.remove(&map);
    fixture.remove(&fixture.get("ServiceAccount", "default").unwrap());
    assert!(fixture.settle() > 0);

    fixture.change("ConfigMap", "kube-root-ca.crt", |map| map.set(&["data"], json!({"ca.crt": "another"})));
    fixture.settle();
    assert_eq!(fixture.get("ConfigMap", "kube-root-ca.crt").unwrap().0["data"], map.0["data"]);
    assert_eq!((count(&fixture), fixture.settle()), ((2, 2), 0));

    fixture.change("Namespace", "new", |namespace| {
        namespace.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    });
    fixture.settle();
    assert_eq!(count(&fixture), (1, 1), "the default objects are deleted with their namespace");
}

#[test]
fn token_mount_needs_version_5_and_no_opt_out() {
    let mut fixture = Fixture::at_version(&["a"], Version(4));
    let scale_and_count = |fixture: &mut Fixture, replicas: i64| {
        fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(replicas)));
        fixture.converge();
        let pods = fixture.active_pods();
        (pods.len(), pods.iter().filter(|pod| !pod.list("/spec/volumes").is_empty()).count())
    };

    fixture.create_deployment("web", 1);
    assert_eq!(scale_and_count(&mut fixture, 1), (1, 0));

    fixture.propose(Command::SetVersion { version: features::ACCESS_CONTROL, epoch: fixture.epoch() });
    assert_eq!(scale_and_count(&mut fixture, 2), (2, 1));

    fixture.change("ServiceAccount", "default", |account| {
        account.set(&["automountServiceAccountToken"], json!(false));
    });
    assert_eq!(scale_and_count(&mut fixture, 3), (3, 1));
}

#[test]
fn system_priority_classes_are_created_and_restored() {
    let mut fixture = Fixture::new(&[]);
    let class = fixture.get("PriorityClass", "system-node-critical").unwrap();
    assert_eq!(
        (class.int("/value"), class.text("/preemptionPolicy")),
        (2_000_001_000, "PreemptLowerPriority")
    );

    fixture.remove(&class);
    fixture.settle();
    assert_eq!(fixture.list("PriorityClass").len(), 2);
}
