//! Tests the creation, growth and deletion of replicated volumes.

use std::collections::BTreeSet;

use api::replication::ReplicaState::Released;
use api::replication::{FINALIZER, RECORD_ANNOTATION};
use raft_store::{Command, Version};

use super::*;
use crate::features;
use crate::volumes::class::Class;
use crate::volumes::directory::MOVING_TO;
use crate::volumes::replicated::inventory::{Inventory, Preferences};
use crate::volumes::replicated::provisioning::NewVolume;

fn create_user(fixture: &mut Fixture, claim: Value) {
    let name = claim["metadata"]["name"].as_str().unwrap().to_string();
    fixture.create("PersistentVolumeClaim", claim);
    fixture.create("Pod", bare_pod(&name, &[&name]));
    fixture.settle();
}

fn create_class(fixture: &mut Fixture, parameters: &Value) -> Value {
    let class =
        json!({"metadata": {"name": "own"}, "provisioner": "skein.dev/replicated", "parameters": parameters});
    fixture.create("StorageClass", class);

    let mut claim = claim("data");
    claim["spec"]["storageClassName"] = json!("own");
    claim
}

#[test]
fn class_waits_for_the_cluster_version() {
    let mut fixture = Fixture::at_version(&["a", "b", "c"], Version(features::REPLICATED_VOLUMES.0 - 1));
    create_user(&mut fixture, claim("data"));
    assert!(fixture.get("StorageClass", "replicated").is_none());
    assert_last_event(&fixture, "ProvisioningFailed", "upgrade every node");
    assert_pod_says(&fixture, "PodScheduled", "upgrade every node");

    fixture.propose(Command::SetVersion { version: features::REPLICATED_VOLUMES, epoch: fixture.epoch() });
    fixture.settle();
    assert_eq!(
        fixture.get("StorageClass", "replicated").unwrap().text("/provisioner"),
        "skein.dev/replicated"
    );
}

#[test]
fn class_of_a_user_is_kept() {
    let mut fixture = cluster();
    fixture.change("StorageClass", "replicated", |class| class.0["provisioner"] = json!("example.com/other"));
    fixture.new_leader();
    fixture.settle();

    assert_eq!(fixture.get("StorageClass", "replicated").unwrap().text("/provisioner"), "example.com/other");
}

#[test]
fn claim_waits_for_three_voters() {
    let mut fixture = cluster();
    fixture.control.required_voters = 3;
    create_user(&mut fixture, claim("data"));
    fixture.advance(10);
    assert_eq!(fixture.event_count("ProvisioningFailed"), 1);
    assert_pod_says(&fixture, "PodScheduled", "need 3 voters");

    fixture.control.required_voters = 1;
    fixture.advance(2);
    assert_eq!(pod_node(&fixture), record(&fixture, "data").primary.node);
}

#[test]
fn claim_reports_each_new_reason_until_two_nodes_can_hold_it() {
    let mut fixture = cluster_without_reports();
    create_user(&mut fixture, claim("data"));
    assert_last_event(&fixture, "WaitForNodes", "a: it has not reported");

    publish_space(&mut fixture, "a", 10 * GIB);
    publish_space(&mut fixture, "b", GIB / 2);
    publish(
        &mut fixture,
        "c",
        &Capacity { problem: Some("install drbd-utils".into()), ..Default::default() },
    );
    fixture.settle();

    let reasons = "b: it has less than 1Gi free; c: install drbd-utils";
    assert_last_event(&fixture, "ProvisioningFailed", reasons);
    assert_pod_says(&fixture, "PodScheduled", reasons);

    publish_space(&mut fixture, "b", GIB);
    fixture.settle();
    assert!(!record(&fixture, "data").involves("c"));
    assert!(fixture.get("PersistentVolumeClaim", "data").unwrap().list("/status/conditions").is_empty());
}

#[test]
fn unsupported_modes_and_parameters_are_refused() {
    for (field, value, parameters, reason) in [
        ("volumeMode", json!("Block"), json!({}), "volumeMode Block"),
        ("volumeMode", json!("Filesystem"), json!({"copies": "3"}), "unknown parameter \"copies\""),
        ("volumeMode", json!("Filesystem"), json!({"path": "disk"}), "must be absolute"),
    ] {
        let mut fixture = cluster();
        let mut claim = create_class(&mut fixture, &parameters);
        claim["spec"][field] = value;
        create_user(&mut fixture, claim);

        assert!(fixture.list("PersistentVolume").is_empty());
        assert_last_event(&fixture, "ProvisioningFailed", reason);
        assert_pod_says(&fixture, "PodScheduled", reason);
    }
}

#[test]
fn immediate_class_uses_the_nodes_that_have_its_path() {
    let mut fixture = cluster();
    let claim = create_class(&mut fixture, &json!({"path": "/mnt/"}));
    fixture.create("PersistentVolumeClaim", claim);
    for node in ["b", "c"] {
        let directories = [("/mnt/skein-volumes".into(), DirectoryCapacity::Available(GIB))].into();
        publish(&mut fixture, node, &Capacity { problem: None, directories });
    }
    fixture.settle();

    let volume = volume(&fixture, "data");
    assert_eq!(api::replication::class_directory(&volume), Some("/mnt/skein-volumes"));
    assert!(volume.finalizers().contains(&FINALIZER));
    assert_eq!(record(&fixture, "data"), Record::new(0, GIB, "b", "c"));
}

#[test]
fn one_pass_gives_unique_indexes_and_promises_space_once() {
    let mut fixture = cluster();
    for node in ["a", "b", "c"] {
        publish_space(&mut fixture, node, if node == "c" { 0 } else { 3 * GIB });
    }
    for name in ["one", "two", "three", "four"] {
        fixture.create("PersistentVolumeClaim", claim(name));
        fixture.create("Pod", bare_pod(name, &[name]));
    }
    fixture.settle();

    let volumes = fixture.list("PersistentVolume");
    let indexes: BTreeSet<u16> = volumes.iter().map(|volume| Record::of(volume).unwrap().index).collect();
    assert_eq!(volumes.len(), 3);
    assert_eq!(indexes, [0, 1, 2].into());
}

#[test]
fn secondary_prefers_another_zone() {
    let mut fixture = cluster();
    for (node, zone) in [("a", "east"), ("b", "east"), ("c", "west")] {
        fixture.change("Node", node, |node| {
            node.0["metadata"]["labels"]["topology.kubernetes.io/zone"] = json!(zone)
        });
    }

    let mut pod = bare_pod("db", &["data"]);
    pod["spec"]["nodeName"] = json!("a");
    fixture.create("PersistentVolumeClaim", claim("data"));
    fixture.create("Pod", pod);
    fixture.settle();

    assert_eq!(nodes_of(&fixture, "data"), ["a", "c"]);
}

#[test]
fn lost_record_is_not_created_again() {
    let mut fixture = database();
    let name = volume(&fixture, "data").name().to_string();
    fixture.change("PersistentVolume", &name, |volume| {
        volume.edit_meta().annotations().key(RECORD_ANNOTATION).remove();
    });
    fixture.settle();

    assert_eq!(volume(&fixture, "data").annotation(RECORD_ANNOTATION), None);
}

#[test]
fn volume_of_a_conversion_gets_a_record_and_no_other_claim() {
    let mut fixture = database();
    let old_claim = fixture.get("PersistentVolumeClaim", "data").unwrap();
    let class = fixture.get("StorageClass", "replicated").unwrap();
    let class = Class { name: "replicated", object: Some(api::typed::StorageClass::of(&class)) };

    let view = fixture.view();
    let new = NewVolume { claim: &old_claim, class, size: GIB };
    let mut target =
        new.build("target", "c", &mut Inventory::of_view(&view, 1), &Preferences::default()).unwrap();
    target.set_annotation(MOVING_TO, "c");
    fixture.create("PersistentVolume", target.0);
    create_user(&mut fixture, claim("other"));

    let target = fixture.get("PersistentVolume", "target").unwrap();
    assert_eq!(Record::of(&target), Some(Record::new(1, GIB, "c", "a")));
    assert_ne!(volume(&fixture, "other").name(), "target");
}

#[test]
fn capacity_follows_the_file_system_and_growth_waits_for_space() {
    let mut fixture = database();
    let capacity = |fixture: &Fixture| {
        fixture.get("PersistentVolumeClaim", "data").unwrap().text("/status/capacity/storage").to_string()
    };

    fixture.change("PersistentVolumeClaim", "data", |claim| {
        claim.0["spec"]["resources"]["requests"]["storage"] = json!("250Gi");
    });
    fixture.advance(10);
    assert_eq!(record(&fixture, "data").size, GIB);
    assert_eq!(fixture.event_count("VolumeResizeFailed"), 1);

    publish_space(&mut fixture, "b", 300 * GIB);
    fixture.settle();
    assert_eq!(record(&fixture, "data").size, 250 * GIB);
    assert_eq!(capacity(&fixture), "1Gi");

    finish_sync(&mut fixture, "data");
    assert_eq!(capacity(&fixture), "250Gi");
}

#[test]
fn deleted_volume_stays_until_its_members_have_released_it() {
    for (policy, expected) in [("Delete", Request::Delete), ("Retain", Request::Release)] {
        let mut fixture = running("Pod", bare_pod("db", &["data"]), &["data"]);
        let name = volume(&fixture, "data").name().to_string();
        edit(&mut fixture, "data", |record| record.retired.push("c".into()));
        fixture.change("PersistentVolume", &name, |volume| {
            volume.0["spec"]["persistentVolumeReclaimPolicy"] = json!(policy);
        });

        fixture.delete("Pod", "db", None);
        fixture.delete("PersistentVolumeClaim", "data", None);
        fixture.settle();
        if policy == "Retain" {
            assert!(!fixture.get("PersistentVolume", &name).unwrap().is_deleting());
            fixture.delete("PersistentVolume", &name, Some(FINALIZER));
            fixture.settle();
        }

        edit_volume(&mut fixture, &name, |record| {
            assert_eq!(record.request, Some(expected));
            record.primary.state = Released;
        });
        remove_node(&mut fixture, "b");
        assert!(fixture.get("PersistentVolume", &name).is_some(), "node c still has files");

        edit_volume(&mut fixture, &name, |record| record.retired.clear());
        assert!(fixture.get("PersistentVolume", &name).is_none());
    }
}
