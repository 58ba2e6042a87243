//! Tests the binding and retention of claims and volumes, and the scheduling of pods that use them.

use api::Object;
use serde_json::{Value, json};

use super::fixture::Fixture;
use crate::volumes::binding::CLAIM_PROTECTION;
use crate::volumes::directory::DIRECTORY_FINALIZER;

/// A fixture whose nodes have member records.
fn fixture(nodes: &[&str]) -> Fixture {
    let mut fixture = Fixture::new(nodes);
    for name in nodes {
        fixture.set_member(name, true);
    }

    fixture.settle();
    fixture
}

fn claim(name: &str, extra: Value) -> Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

fn pod(name: &str, claims: &[&str]) -> Value {
    let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    let volumes: Vec<Value> = claims.iter().map(volume).collect();
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "x:1"}], "volumes": volumes}})
}

/// A statically provisioned volume.
fn volume(name: &str, size: &str, extra: Value) -> Value {
    let mut spec = json!({"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/srv"}});
    spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

fn node_of(fixture: &Fixture, pod: &str) -> String {
    fixture.get("Pod", pod).unwrap().text("/spec/nodeName").to_string()
}

fn phase(fixture: &Fixture, kind: &str, name: &str) -> String {
    fixture.get(kind, name).unwrap().text("/status/phase").to_string()
}

fn scheduling_message(fixture: &Fixture, pod: &str) -> String {
    fixture.get("Pod", pod).unwrap().text("/status/conditions/0/message").to_string()
}

fn bound_volume(fixture: &Fixture, claim: &str) -> Object {
    let name = fixture.get("PersistentVolumeClaim", claim).unwrap().text("/spec/volumeName").to_string();
    fixture.get("PersistentVolume", &name).unwrap()
}

fn start_deletion(fixture: &mut Fixture, kind: &str, name: &str) {
    fixture.change(kind, name, |object| {
        object.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    });
    fixture.settle();
}

/// Simulates the node's agent creating the directory when a pod first uses the volume.
fn create_directory(fixture: &mut Fixture, name: &str) {
    fixture.change("PersistentVolume", name, |volume| {
        let finalizers = json!([volume.finalizers(), vec![DIRECTORY_FINALIZER]].concat());
        volume.set(&["metadata", "finalizers"], finalizers);
    });
    fixture.settle();
}

/// Simulates the node's agent removing the directory of a deleted volume.
fn remove_directory(fixture: &mut Fixture, name: &str) {
    let volume = fixture.get("PersistentVolume", name).unwrap();
    assert_eq!((volume.is_deleting(), volume.finalizers()), (true, vec![DIRECTORY_FINALIZER]));
    fixture.remove(&volume);
    fixture.settle();
}

#[test]
fn bind_volume_is_a_host_path_on_its_first_node_that_no_agent_may_remove() {
    let mut fixture = fixture(&["a", "b"]);
    fixture.create("PersistentVolume", volume("spare", "1Gi", json!({"storageClassName": "local-path"})));

    let options = api::nfs::driver_options(&["o=bind,ro".into(), "device=/mnt/data".into()]);
    let mut bind_claim = Object(claim("data", json!({})));
    api::bind::request(&mut bind_claim, &options).unwrap();
    fixture.create("PersistentVolumeClaim", bind_claim.0);
    fixture.create("Pod", pod("user", &["data"]));
    fixture.settle();

    let volume = bound_volume(&fixture, "data");
    assert_eq!(volume.0["spec"]["hostPath"], json!({"path": "/mnt/data", "type": "Directory"}));
    assert_eq!(crate::volumes::directory::volume_node(&volume), Some(node_of(&fixture, "user").as_str()));
    assert_eq!(crate::volumes::directory::provisioned_path(&volume), None);
    assert!(api::bind::is_read_only(&volume));

    let user = fixture.get("Pod", "user").unwrap();
    fixture.remove(&user);
    start_deletion(&mut fixture, "PersistentVolumeClaim", "data");
    assert!(fixture.get("PersistentVolume", volume.name()).is_none());
}

#[test]
fn pods_that_share_a_tmpfs_volume_stay_together_but_can_move() {
    let mut fixture = fixture(&["a", "b", "c"]);
    let options = api::nfs::driver_options(&["type=tmpfs".into(), "device=tmpfs".into()]);
    let mut tmpfs_claim = Object(claim("data", json!({})));
    api::tmpfs::request(&mut tmpfs_claim, &options).unwrap();
    fixture.create("PersistentVolumeClaim", tmpfs_claim.0);

    let start_together = |fixture: &mut Fixture, names: [&str; 3]| {
        // Two pods are placed in one pass, and the third in another.
        fixture.create("Pod", pod(names[0], &["data"]));
        fixture.create("Pod", pod(names[1], &["data"]));
        fixture.settle();
        fixture.create("Pod", pod(names[2], &["data"]));
        fixture.settle();

        let node = node_of(fixture, names[0]);
        assert_ne!(node, "");
        assert_eq!(names.map(|name| node_of(fixture, name)), [node.as_str(); 3]);
        node
    };

    let first_node = start_together(&mut fixture, ["p1", "p2", "p3"]);
    fixture.kill_node(&first_node);
    fixture.settle();

    assert_ne!(start_together(&mut fixture, ["q1", "q2", "q3"]), first_node);
}

#[test]
fn claim_binds_on_the_node_of_its_first_consumer() {
    let mut fixture = fixture(&["a", "b", "c"]);
    fixture.create("PersistentVolumeClaim", claim("data", json!({})));
    fixture.settle();

    let pending_claim = fixture.get("PersistentVolumeClaim", "data").unwrap();
    assert_eq!(
        (pending_claim.text("/status/phase"), pending_claim.text("/spec/storageClassName")),
        ("Pending", "local-path")
    );
    assert_eq!(fixture.event_count("WaitForFirstConsumer"), 1);

    for name in ["first", "second"] {
        fixture.create("Pod", pod(name, &["data"]));
    }

    fixture.settle();
    let data_node = node_of(&fixture, "first");
    assert!(
        !data_node.is_empty() && data_node == node_of(&fixture, "second"),
        "both pods are scheduled on the same node in one pass"
    );

    let provisioned_volume = bound_volume(&fixture, "data");
    assert_eq!(
        provisioned_volume
            .text("/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0"),
        data_node
    );
    assert_eq!(
        provisioned_volume.text("/spec/local/path"),
        format!("/var/lib/skein/volumes/{}_default_data", provisioned_volume.name())
    );
    assert_eq!(
        (phase(&fixture, "PersistentVolumeClaim", "data"), fixture.event_count("ProvisioningSucceeded")),
        ("Bound".into(), 1)
    );

    for name in ["first", "second"] {
        let old_pod = fixture.get("Pod", name).unwrap();
        fixture.remove(&old_pod);
    }

    // Load the volume's node, so that the others would score higher.
    for number in 0..3 {
        let mut filler = pod(&format!("filler{number}"), &[]);
        filler["spec"]["nodeName"] = json!(data_node);
        fixture.create("Pod", filler);
    }

    fixture.create("Pod", pod("third", &["data"]));
    fixture.settle();
    assert_eq!((node_of(&fixture, "third"), fixture.list("PersistentVolume").len()), (data_node, 1));
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn unavailable_volume_reports_node_and_remedy() {
    let mut fixture = fixture(&["a", "b"]);
    fixture.create("Pod", pod("p", &["data"]));
    fixture.settle();
    assert_eq!(
        scheduling_message(&fixture, "p"),
        "0/2 nodes are available: persistentvolumeclaim \"data\" not found."
    );

    fixture.create("PersistentVolumeClaim", claim("data", json!({})));
    fixture.settle();
    let data_node = node_of(&fixture, "p");
    assert!(!data_node.is_empty(), "the pod is scheduled once the claim exists");

    let old_pod = fixture.get("Pod", "p").unwrap();
    fixture.remove(&old_pod);
    fixture.kill_node(&data_node);
    fixture.create("Pod", pod("p", &["data"]));
    fixture.settle();

    let expected = format!(
        "0/2 nodes are available: 1 node(s) didn't match PersistentVolume's node affinity, 1 node(s) were not ready. The data of persistentvolumeclaim \"data\" is on node {data_node}, which is unreachable: the pod starts when the node is back; deleting the claim abandons the data."
    );
    assert_eq!((scheduling_message(&fixture, "p"), node_of(&fixture, "p")), (expected, String::new()));

    fixture.change("Node", &data_node, |node| {
        node.set(&["status", "conditions"], json!([{"type": "Ready", "status": "True"}]));
        node.set(&["spec", "unschedulable"], json!(true));
    });
    fixture.settle();
    assert!(scheduling_message(&fixture, "p").ends_with(&format!(
        "which is cordoned: run 'kubectl uncordon {data_node}' to let the pod start there."
    )));

    fixture.change("Node", &data_node, |node| node.set(&["spec", "unschedulable"], json!(false)));
    fixture.settle();
    assert_eq!(node_of(&fixture, "p"), data_node);
}

#[test]
fn claim_is_protected_while_in_use() {
    let mut fixture = fixture(&["a"]);
    fixture.create("PersistentVolumeClaim", claim("data", json!({})));
    fixture.create("Pod", pod("p", &["data"]));
    fixture.settle();

    let provisioned_volume = bound_volume(&fixture, "data");
    create_directory(&mut fixture, provisioned_volume.name());
    start_deletion(&mut fixture, "PersistentVolume", provisioned_volume.name());
    start_deletion(&mut fixture, "PersistentVolumeClaim", "data");
    assert_eq!(phase(&fixture, "PersistentVolume", provisioned_volume.name()), "Bound");

    fixture.create("Pod", pod("late", &["data"]));
    fixture.settle();
    assert!(scheduling_message(&fixture, "late").contains("persistentvolumeclaim \"data\" is being deleted"));

    let user = fixture.get("Pod", "p").unwrap();
    fixture.remove(&user);
    fixture.settle();
    assert!(fixture.get("PersistentVolumeClaim", "data").is_none());

    remove_directory(&mut fixture, provisioned_volume.name());
    assert!(fixture.list("PersistentVolume").is_empty());
}

#[test]
fn deleting_a_retained_volume_keeps_its_directory() {
    let mut fixture = fixture(&["a"]);
    let class = json!({"metadata": {"name": "kept"}, "provisioner": "skein.dev/local-path", "reclaimPolicy": "Retain"});
    fixture.create("StorageClass", class);
    fixture.create("PersistentVolumeClaim", claim("data", json!({"storageClassName": "kept"})));
    fixture.settle();

    let provisioned_volume = bound_volume(&fixture, "data");
    create_directory(&mut fixture, provisioned_volume.name());
    start_deletion(&mut fixture, "PersistentVolumeClaim", "data");
    assert_eq!(phase(&fixture, "PersistentVolume", provisioned_volume.name()), "Released");

    start_deletion(&mut fixture, "PersistentVolume", provisioned_volume.name());
    assert!(
        fixture.list("PersistentVolume").is_empty(),
        "the deletion does not wait for the directory to be removed"
    );
}

#[test]
fn rejected_claim_deletion_keeps_the_volume() {
    let mut fixture = fixture(&["a"]);
    fixture.create("PersistentVolumeClaim", claim("data", json!({})));
    fixture.create("Pod", pod("p", &["data"]));
    fixture.settle();

    let provisioned_volume = bound_volume(&fixture, "data");
    create_directory(&mut fixture, provisioned_volume.name());

    let user = fixture.get("Pod", "p").unwrap();
    fixture.remove(&user);
    fixture.change("PersistentVolumeClaim", "data", |claim| {
        claim.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    });

    // A concurrent write wins twice: after the first conflict, the plan is split into small transactions.
    for other_finalizers in [vec![], vec!["example.com/wait"]] {
        let batches = fixture.plan();
        fixture.change("PersistentVolumeClaim", "data", |claim| {
            claim.set_annotation("others", &other_finalizers.len().to_string());
            claim
                .set(&["metadata", "finalizers"], json!([vec![CLAIM_PROTECTION], other_finalizers].concat()));
        });

        for batch in batches {
            assert!(!fixture.apply(batch), "the claim and the volume are deleted atomically");
        }
    }

    fixture.settle();
    assert!(!fixture.get("PersistentVolume", provisioned_volume.name()).unwrap().is_deleting());
}

#[test]
fn volume_follows_the_node_name_of_its_pod() {
    let mut fixture = fixture(&["a", "b"]);
    fixture.create("PersistentVolumeClaim", claim("data", json!({})));

    let mut bound_pod = pod("p", &["data"]);
    bound_pod["spec"]["nodeName"] = json!("b");
    fixture.create("Pod", bound_pod);
    fixture.settle();
    assert_eq!(crate::volumes::directory::volume_node(&bound_volume(&fixture, "data")), Some("b"));
}

#[test]
fn released_volume_follows_its_reclaim_policy() {
    let mut fixture = fixture(&["a"]);
    for name in ["kept", "lost"] {
        fixture.create("PersistentVolumeClaim", claim(name, json!({})));
        fixture.create("Pod", pod(name, &[name]));
    }

    fixture.settle();
    let retained_volume = bound_volume(&fixture, "kept");
    let deleted_volume = bound_volume(&fixture, "lost");
    for provisioned_volume in [&retained_volume, &deleted_volume] {
        create_directory(&mut fixture, provisioned_volume.name());
    }

    fixture.change("PersistentVolume", retained_volume.name(), |volume| {
        volume.set(&["spec", "persistentVolumeReclaimPolicy"], json!("Retain"));
    });

    for name in ["kept", "lost"] {
        let user = fixture.get("Pod", name).unwrap();
        fixture.remove(&user);
        start_deletion(&mut fixture, "PersistentVolumeClaim", name);
    }

    assert_eq!(phase(&fixture, "PersistentVolume", retained_volume.name()), "Released");
    assert!(fixture.get("PersistentVolume", deleted_volume.name()).unwrap().is_deleting());

    fixture.set_member("a", false);
    fixture.settle();
    assert!(
        fixture.get("PersistentVolume", deleted_volume.name()).is_none(),
        "a removed node cannot delete the directory"
    );

    fixture.set_member("a", true);
    fixture.change("PersistentVolume", retained_volume.name(), |volume| {
        volume.set(&["spec", "persistentVolumeReclaimPolicy"], json!("Delete"));
    });
    fixture.settle();
    remove_directory(&mut fixture, retained_volume.name());
    assert!(fixture.list("PersistentVolume").is_empty());
}

#[test]
fn static_volumes_match_claims_and_keep_data() {
    let mut fixture = fixture(&["a", "b"]);
    let on_b = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]}]}});
    fixture.create("PersistentVolume", volume("big", "5Gi", json!({})));
    fixture.create(
        "PersistentVolume",
        volume("fits", "2Gi", json!({"nodeAffinity": on_b, "persistentVolumeReclaimPolicy": "Delete"})),
    );
    fixture.create("PersistentVolume", volume("small", "1Mi", json!({})));
    fixture.create("PersistentVolume", volume("manual", "1Gi", json!({"storageClassName": "manual"})));
    fixture.create(
        "PersistentVolume",
        volume("meant", "1Gi", json!({"claimRef": {"namespace": "default", "name": "named"}})),
    );

    for (name, extra) in [
        ("plain", json!({"storageClassName": ""})),
        ("classy", json!({"storageClassName": "manual"})),
        ("named", json!({"storageClassName": ""})),
        ("none", json!({"storageClassName": "", "accessModes": ["ReadWriteMany"]})),
        ("asks", json!({"storageClassName": "", "volumeName": "big"})),
    ] {
        fixture.create("PersistentVolumeClaim", claim(name, extra));
        fixture.settle();
    }

    let volume_names = ["plain", "classy", "named", "none", "asks"]
        .map(|name| fixture.get("PersistentVolumeClaim", name).unwrap().text("/spec/volumeName").to_string());
    assert_eq!(volume_names, ["fits", "manual", "meant", "", "big"]);
    assert_eq!(
        (phase(&fixture, "PersistentVolume", "small"), phase(&fixture, "PersistentVolume", "big")),
        ("Available".into(), "Bound".into())
    );

    fixture.create("Pod", pod("p", &["plain"]));
    fixture.create("Pod", pod("q", &["none"]));
    fixture.settle();
    assert_eq!(node_of(&fixture, "p"), "b");
    assert_eq!(
        scheduling_message(&fixture, "q"),
        "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims: \"none\" (no persistent volumes available for this claim and no storage class is set)."
    );

    let user = fixture.get("Pod", "p").unwrap();
    fixture.remove(&user);
    start_deletion(&mut fixture, "PersistentVolumeClaim", "plain");
    let released_volume = fixture.get("PersistentVolume", "fits").unwrap();
    assert_eq!((released_volume.text("/status/phase"), released_volume.is_deleting()), ("Released", false));
}

#[test]
fn claims_of_a_pod_bind_to_volumes_on_one_node() {
    let mut fixture = fixture(&["a", "b", "c"]);
    let class = json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});
    fixture.create("StorageClass", class);

    for (name, node) in [("a1", "a"), ("b1", "b"), ("b2", "b"), ("c1", "c")] {
        let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}});
        let extra = json!({"storageClassName": "disks", "nodeAffinity": affinity});
        fixture.create("PersistentVolume", volume(name, "1Gi", extra));
    }

    for name in ["x", "y", "z"] {
        fixture.create("PersistentVolumeClaim", claim(name, json!({"storageClassName": "disks"})));
    }

    fixture.create("Pod", pod("two", &["x", "y"]));
    fixture.create("Pod", pod("three", &["x", "y", "z"]));
    fixture.settle();
    assert_eq!(node_of(&fixture, "two"), "b");

    let mut actual =
        [bound_volume(&fixture, "x"), bound_volume(&fixture, "y")].map(|volume| volume.name().to_string());
    actual.sort();
    assert_eq!(actual, ["b1", "b2"]);

    let expected = "1 node(s) didn't find available persistent volumes to bind, 2 node(s) didn't match PersistentVolume's node affinity";
    assert!(
        scheduling_message(&fixture, "three").contains(expected),
        "{}",
        scheduling_message(&fixture, "three")
    );
}

#[test]
fn read_write_once_pod_claim_admits_one_pod() {
    let mut fixture = fixture(&["a"]);
    fixture.create("PersistentVolumeClaim", claim("data", json!({"accessModes": ["ReadWriteOncePod"]})));

    for name in ["p", "q"] {
        fixture.create("Pod", pod(name, &["data"]));
    }

    fixture.settle();
    let [first, second] = if node_of(&fixture, "p").is_empty() { ["q", "p"] } else { ["p", "q"] };
    assert!(
        scheduling_message(&fixture, second).contains("is ReadWriteOncePod and is in use by another pod")
    );

    let user = fixture.get("Pod", first).unwrap();
    fixture.remove(&user);
    fixture.settle();
    assert_eq!(node_of(&fixture, second), "a");
}

#[test]
fn immediate_class_provisions_without_a_pod() {
    let mut fixture = fixture(&["a", "b"]);
    fixture.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(true)));

    let class = json!({"metadata": {"name": "fast"}, "provisioner": "rancher.io/local-path", "parameters": {"path": "/ssd/"}});
    fixture.create("PersistentVolumeClaim", claim("data", json!({"storageClassName": "fast"})));
    fixture.settle();
    assert_eq!(
        (phase(&fixture, "PersistentVolumeClaim", "data"), fixture.event_count("ProvisioningFailed")),
        ("Pending".into(), 1)
    );

    fixture.create("StorageClass", class);
    fixture.settle();
    let provisioned_volume = bound_volume(&fixture, "data");
    assert!(provisioned_volume.text("/spec/local/path").starts_with("/ssd/skein-volumes/pvc-"));

    fixture.create("Pod", pod("p", &["data"]));
    fixture.settle();
    assert_eq!(node_of(&fixture, "p"), "b");

    // Sizes are not enforced.
    fixture.change("StorageClass", "fast", |class| class.0["allowVolumeExpansion"] = json!(true));
    fixture.change("PersistentVolumeClaim", "data", |claim| {
        claim.set(&["spec", "resources", "requests", "storage"], json!("3Gi"));
    });
    fixture.settle();

    let expanded_claim = fixture.get("PersistentVolumeClaim", "data").unwrap();
    assert_eq!(
        (
            expanded_claim.text("/status/capacity/storage"),
            bound_volume(&fixture, "data").text("/spec/capacity/storage")
        ),
        ("3Gi", "3Gi")
    );
}

#[test]
fn ephemeral_claim_is_deleted_with_its_pod() {
    let mut fixture = fixture(&["a"]);
    let mut body = pod("p", &[]);
    let template = json!({"metadata": {"labels": {"app": "x"}}, "spec": claim("", json!({}))["spec"]});
    body["spec"]["volumes"] = json!([{"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}]);
    fixture.create("Pod", body);
    fixture.settle();

    let ephemeral_claim = fixture.get("PersistentVolumeClaim", "p-scratch").unwrap();
    assert_eq!(
        (
            ephemeral_claim.text("/status/phase"),
            ephemeral_claim.label("app"),
            node_of(&fixture, "p").as_str()
        ),
        ("Bound", Some("x"), "a")
    );

    let user = fixture.get("Pod", "p").unwrap();
    fixture.remove(&user);
    fixture.settle();
    assert!(fixture.get("PersistentVolumeClaim", "p-scratch").is_none());
}

#[test]
fn default_class_is_recreated_and_replaceable() {
    let mut fixture = fixture(&["a"]);
    assert_eq!(
        fixture.get("StorageClass", "local-path").unwrap().text("/provisioner"),
        "skein.dev/local-path"
    );

    let old_class = fixture.get("StorageClass", "local-path").unwrap();
    fixture.remove(&old_class);
    fixture.settle();
    fixture.change("StorageClass", "local-path", |class| {
        class.set_annotation("storageclass.kubernetes.io/is-default-class", "false");
    });
    fixture.create("PersistentVolumeClaim", claim("data", json!({})));
    fixture.settle();

    let pending_claim = fixture.get("PersistentVolumeClaim", "data").unwrap();
    assert!(
        pending_claim.0["spec"]["storageClassName"].is_null() && fixture.event_count("FailedBinding") == 1
    );

    let class = json!({"metadata": {"name": "mine", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}, "provisioner": "skein.dev/local-path"});
    fixture.create("StorageClass", class);
    fixture.settle();
    assert_eq!(fixture.get("PersistentVolumeClaim", "data").unwrap().text("/spec/storageClassName"), "mine");
    assert_eq!(phase(&fixture, "PersistentVolumeClaim", "data"), "Bound");
}

#[test]
fn replicas_with_claims_are_spread_across_nodes() {
    let mut fixture = fixture(&["a", "b", "c"]);
    let spec = |name: &str| {
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}});
        json!({
            "replicas": 3, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"app": name}}, "template": template,
            "volumeClaimTemplates": [claim("data", json!({}))],
        })
    };

    // Each set has different tie-breakers, which must not affect the result.
    for name in ["one", "two", "three", "four", "five", "six"] {
        fixture.create("StatefulSet", json!({"metadata": {"name": name}, "spec": spec(name)}));
        fixture.settle();
        let mut nodes: Vec<String> =
            (0..3).map(|ordinal| node_of(&fixture, &format!("{name}-{ordinal}"))).collect();
        nodes.sort();
        assert_eq!(nodes, ["a", "b", "c"], "{name}");
    }
}

#[test]
fn local_volumes_of_a_stack_share_a_node() {
    let mut fixture = fixture(&["a", "b", "c"]);
    let create_service = |fixture: &mut Fixture, name: &str, annotations: Value| {
        let mut claim = claim(name, json!({}));
        claim["metadata"]["labels"] = json!({api::stacks::STACK: "shop"});
        claim["metadata"]["annotations"] = annotations;
        fixture.create("PersistentVolumeClaim", claim);
        fixture.create("Pod", pod(name, &[name]));
    };

    // Two are scheduled in one pass, and the third in a later one.
    create_service(&mut fixture, "db", json!({}));
    create_service(&mut fixture, "queue", json!({}));
    fixture.settle();
    create_service(&mut fixture, "web", json!({}));
    fixture.settle();

    let node = node_of(&fixture, "db");
    assert_eq!([node_of(&fixture, "queue"), node_of(&fixture, "web")], [node.as_str(); 2]);

    let other_node = if node == "a" { "b" } else { "a" };
    create_service(&mut fixture, "cache", json!({api::stacks::PREFERRED_NODE: other_node}));
    fixture.settle();
    assert_eq!(node_of(&fixture, "cache"), other_node);

    create_service(&mut fixture, "search", json!({api::stacks::PREFERRED_NODE: "removed"}));
    fixture.settle();
    assert_ne!(node_of(&fixture, "search"), "", "it is only a preference");
}

#[test]
fn global_service_has_a_claim_on_each_node_and_keeps_existing_data() {
    let mut fixture = fixture(&["a", "b", "c"]);
    fixture.create("PersistentVolumeClaim", claim("data", json!({})));
    let first_user = fixture.create("Pod", pod("first", &["data"]));
    fixture.settle();
    let data_node = node_of(&fixture, "first");
    fixture.remove(&first_user);

    let metadata = json!({"labels": {"app": "log"}, "annotations": {api::stacks::PER_NODE_CLAIMS: "data"}});
    let template = json!({"metadata": metadata, "spec": pod("", &["data"])["spec"]});
    let spec = json!({"selector": {"matchLabels": {"app": "log"}}, "template": template});
    fixture.create("DaemonSet", json!({"metadata": {"name": "log"}, "spec": spec}));
    fixture.converge();

    let pods = fixture.active_pods();
    assert_eq!(pods.len(), 3);
    for pod in &pods {
        let node = pod.text("/spec/nodeName");
        let claim_name = pod.text("/spec/volumes/0/persistentVolumeClaim/claimName");
        let claim = fixture.get("PersistentVolumeClaim", claim_name).unwrap();

        let expected_name = if node == data_node { "data".into() } else { format!("data_{node}") };
        assert_eq!(api::containers::names::display_name(&claim.0), expected_name);
    }

    fixture.remove(&pods[0]);
    fixture.converge();
    assert_eq!(fixture.list("PersistentVolumeClaim").len(), 3, "a new pod takes its node's claim");
}
