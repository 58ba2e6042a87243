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

#[test]
fn service_range_needs_version_6_and_is_recreated() {
    let mut fixture = Fixture::at_version(&[], Version(5));
    fixture.settle();
    assert!(fixture.list("ServiceCIDR").is_empty());

    fixture.propose(Command::SetVersion { version: features::LISTED_KINDS, epoch: fixture.epoch() });
    fixture.settle();
    let range = fixture.get("ServiceCIDR", "kubernetes").unwrap();
    assert_eq!(range.0["spec"], json!({"cidrs": ["10.43.0.0/16"]}));

    fixture.remove(&range);
    fixture.settle();
    assert_eq!(fixture.list("ServiceCIDR").len(), 1);
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn earlier_definition_of_a_built_in_kind_keeps_its_objects_until_it_is_deleted() {
    const NAME: &str = "servicecidrs.networking.k8s.io";

    let mut fixture = Fixture::at_version(&[], Version(5));
    let names = json!({"kind": "ServiceCIDR", "plural": "servicecidrs"});
    let versions = json!([{"name": "v1", "served": true, "storage": true}]);
    let spec =
        json!({"group": "networking.k8s.io", "scope": "Cluster", "names": names, "versions": versions});
    fixture.create("CustomResourceDefinition", json!({"metadata": {"name": NAME}, "spec": spec}));
    fixture.settle();
    let own_range = fixture
        .create("ServiceCIDR", json!({"metadata": {"name": "own"}, "spec": {"cidrs": ["10.1.0.0/16"]}}));

    fixture.propose(Command::SetVersion { version: features::LISTED_KINDS, epoch: fixture.epoch() });
    fixture.new_leader();
    fixture.settle();
    let specs: Vec<_> = fixture.list("ServiceCIDR").iter().map(|range| range.0["spec"].clone()).collect();
    assert_eq!(specs, [own_range.0["spec"].clone()]);

    fixture.change("CustomResourceDefinition", NAME, |definition| {
        definition.edit_meta().deletion_timestamp().set("2027-01-01T00:00:00Z");
        api::definitions::mark_terminating(definition, "2027-01-01T00:00:00Z");
    });
    fixture.settle();
    let names: Vec<_> = fixture.list("ServiceCIDR").iter().map(|range| range.name().to_string()).collect();
    assert_eq!(names, ["kubernetes"]);
    assert!(fixture.list("CustomResourceDefinition").is_empty());
}
