//! Tests the binding and retention of claims and volumes, and the scheduling of pods that use them.

use api::Object;
use serde_json::{Value, json};

use super::bed::Bed;
use crate::volumes::binding::CLAIM_PROTECTION;
use crate::volumes::directory::HAS_DIRECTORY;

/// Machines that are members of the cluster.
fn bed(nodes: &[&str]) -> Bed {
    let mut bed = Bed::new(nodes);
    nodes.iter().for_each(|name| bed.set_member(name, true));
    bed.settle();
    bed
}

fn claim(name: &str, more: Value) -> Value {
    let mut spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

fn pod(name: &str, claims: &[&str]) -> Value {
    let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    let volumes: Vec<Value> = claims.iter().map(volume).collect();
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "x:1"}], "volumes": volumes}})
}

/// As people write them.
fn volume(name: &str, size: &str, more: Value) -> Value {
    let mut spec = json!({"capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/srv"}});
    spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json!({"metadata": {"name": name}, "spec": spec})
}

fn node(bed: &Bed, pod: &str) -> String {
    bed.get("Pod", pod).unwrap().text("/spec/nodeName").to_string()
}

fn phase(bed: &Bed, kind: &str, name: &str) -> String {
    bed.get(kind, name).unwrap().text("/status/phase").to_string()
}

fn why(bed: &Bed, pod: &str) -> String {
    bed.get("Pod", pod).unwrap().text("/status/conditions/0/message").to_string()
}

fn of_claim(bed: &Bed, claim: &str) -> Object {
    let name = bed.get("PersistentVolumeClaim", claim).unwrap().text("/spec/volumeName").to_string();
    bed.get("PersistentVolume", &name).unwrap()
}

fn delete(bed: &mut Bed, kind: &str, name: &str) {
    bed.change(kind, name, |object| {
        object.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    });
    bed.settle();
}

/// What the agent of a volume's machine does when a pod first uses it.
fn make_directory(bed: &mut Bed, name: &str) {
    bed.change("PersistentVolume", name, |volume| {
        let finalizers = json!([volume.finalizers(), vec![HAS_DIRECTORY]].concat());
        volume.set(&["metadata", "finalizers"], finalizers);
    });
    bed.settle();
}

/// What it does when that has to go.
fn remove_directory(bed: &mut Bed, name: &str) {
    let volume = bed.get("PersistentVolume", name).unwrap();
    assert_eq!((volume.is_deleting(), volume.finalizers()), (true, vec![HAS_DIRECTORY]));
    bed.remove(&volume);
    bed.settle();
}

#[test]
fn a_claim_waits_for_its_first_pod_and_every_later_one_follows_it() {
    let mut bed = bed(&["a", "b", "c"]);
    bed.create("PersistentVolumeClaim", claim("data", json!({})));
    bed.settle();
    let waiting = bed.get("PersistentVolumeClaim", "data").unwrap();
    assert_eq!(
        (waiting.text("/status/phase"), waiting.text("/spec/storageClassName")),
        ("Pending", "local-path")
    );
    assert_eq!(bed.told("WaitForFirstConsumer"), 1);
    for name in ["first", "second"] {
        bed.create("Pod", pod(name, &["data"]));
    }
    bed.settle();
    let home = node(&bed, "first");
    assert!(!home.is_empty() && home == node(&bed, "second"), "both of one pass");
    let made = of_claim(&bed, "data");
    assert_eq!(
        made.text("/spec/nodeAffinity/required/nodeSelectorTerms/0/matchExpressions/0/values/0"),
        home
    );
    assert_eq!(made.text("/spec/local/path"), format!("/var/lib/skein/volumes/{}_default_data", made.name()));
    assert_eq!(
        (phase(&bed, "PersistentVolumeClaim", "data"), bed.told("ProvisioningSucceeded")),
        ("Bound".into(), 1)
    );
    for name in ["first", "second"] {
        let old = bed.get("Pod", name).unwrap();
        bed.remove(&old);
    }
    // Others would be emptier.
    for number in 0..3 {
        let mut filler = pod(&format!("filler{number}"), &[]);
        filler["spec"]["nodeName"] = json!(home);
        bed.create("Pod", filler);
    }
    bed.create("Pod", pod("third", &["data"]));
    bed.settle();
    assert_eq!((node(&bed, "third"), bed.list("PersistentVolume").len()), (home, 1));
    assert_eq!(bed.settle(), 0);
}

#[test]
fn a_pod_whose_data_cannot_be_had_says_where_it_lies_and_what_helps() {
    let mut bed = bed(&["a", "b"]);
    bed.create("Pod", pod("p", &["data"]));
    bed.settle();
    assert_eq!(why(&bed, "p"), "0/2 nodes are available: persistentvolumeclaim \"data\" not found.");
    bed.create("PersistentVolumeClaim", claim("data", json!({})));
    bed.settle();
    let home = node(&bed, "p");
    assert!(!home.is_empty(), "it starts by itself");
    let old = bed.get("Pod", "p").unwrap();
    bed.remove(&old);
    bed.kill_node(&home);
    bed.create("Pod", pod("p", &["data"]));
    bed.settle();
    let said = format!(
        "0/2 nodes are available: 1 node(s) didn't match PersistentVolume's node affinity, 1 node(s) were not ready. The data of persistentvolumeclaim \"data\" is on node {home}, which is unreachable: the pod starts when the node is back; deleting the claim abandons the data."
    );
    assert_eq!((why(&bed, "p"), node(&bed, "p")), (said, String::new()));
    bed.change("Node", &home, |node| {
        node.set(&["status", "conditions"], json!([{"type": "Ready", "status": "True"}]));
        node.set(&["spec", "unschedulable"], json!(true));
    });
    bed.settle();
    assert!(
        why(&bed, "p").ends_with(&format!(
            "which is cordoned: run 'kubectl uncordon {home}' to let the pod start there."
        ))
    );
    bed.change("Node", &home, |node| node.set(&["spec", "unschedulable"], json!(false)));
    bed.settle();
    assert_eq!(node(&bed, "p"), home);
}

#[test]
fn a_claim_in_use_stays_and_its_directory_goes_with_it() {
    let mut bed = bed(&["a"]);
    bed.create("PersistentVolumeClaim", claim("data", json!({})));
    bed.create("Pod", pod("p", &["data"]));
    bed.settle();
    let made = of_claim(&bed, "data");
    make_directory(&mut bed, made.name());
    delete(&mut bed, "PersistentVolume", made.name());
    delete(&mut bed, "PersistentVolumeClaim", "data");
    assert_eq!(phase(&bed, "PersistentVolume", made.name()), "Bound");
    bed.create("Pod", pod("late", &["data"]));
    bed.settle();
    assert!(why(&bed, "late").contains("persistentvolumeclaim \"data\" is being deleted"));
    let user = bed.get("Pod", "p").unwrap();
    bed.remove(&user);
    bed.settle();
    assert!(bed.get("PersistentVolumeClaim", "data").is_none());
    remove_directory(&mut bed, made.name());
    assert!(bed.list("PersistentVolume").is_empty());
}

#[test]
fn a_volume_that_keeps_its_data_can_be_deleted_without_it() {
    let mut bed = bed(&["a"]);
    let class = json!({"metadata": {"name": "kept"}, "provisioner": "skein.dev/local-path", "reclaimPolicy": "Retain"});
    bed.create("StorageClass", class);
    bed.create("PersistentVolumeClaim", claim("data", json!({"storageClassName": "kept"})));
    bed.settle();
    let made = of_claim(&bed, "data");
    make_directory(&mut bed, made.name());
    delete(&mut bed, "PersistentVolumeClaim", "data");
    assert_eq!(phase(&bed, "PersistentVolume", made.name()), "Released");
    delete(&mut bed, "PersistentVolume", made.name());
    assert!(bed.list("PersistentVolume").is_empty(), "nobody is asked to remove its directory");
}

#[test]
fn a_claim_that_is_not_gone_after_all_keeps_its_directory() {
    let mut bed = bed(&["a"]);
    bed.create("PersistentVolumeClaim", claim("data", json!({})));
    bed.create("Pod", pod("p", &["data"]));
    bed.settle();
    let made = of_claim(&bed, "data");
    make_directory(&mut bed, made.name());
    let user = bed.get("Pod", "p").unwrap();
    bed.remove(&user);
    bed.change("PersistentVolumeClaim", "data", |claim| {
        claim.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    });
    // Somebody else is faster, twice: after the first time what is planned goes in small transactions.
    for others in [vec![], vec!["example.com/wait"]] {
        let batches = bed.plan();
        bed.change("PersistentVolumeClaim", "data", |claim| {
            claim.set_annotation("others", &others.len().to_string());
            claim.set(&["metadata", "finalizers"], json!([vec![CLAIM_PROTECTION], others].concat()));
        });
        for batch in batches {
            assert!(!bed.apply(batch), "claim and volume go together or not at all");
        }
    }
    bed.settle();
    assert!(!bed.get("PersistentVolume", made.name()).unwrap().is_deleting());
}

#[test]
fn a_pod_that_names_its_machine_has_its_data_there() {
    let mut bed = bed(&["a", "b"]);
    bed.create("PersistentVolumeClaim", claim("data", json!({})));
    let mut bound = pod("p", &["data"]);
    bound["spec"]["nodeName"] = json!("b");
    bed.create("Pod", bound);
    bed.settle();
    assert_eq!(crate::volumes::directory::machine(&of_claim(&bed, "data")), Some("b"));
}

#[test]
fn a_volume_outlives_its_claim_where_it_is_told_to_and_never_its_machine() {
    let mut bed = bed(&["a"]);
    for name in ["kept", "lost"] {
        bed.create("PersistentVolumeClaim", claim(name, json!({})));
        bed.create("Pod", pod(name, &[name]));
    }
    bed.settle();
    let [kept, lost] = ["kept", "lost"].map(|name| of_claim(&bed, name));
    for made in [&kept, &lost] {
        make_directory(&mut bed, made.name());
    }
    bed.change("PersistentVolume", kept.name(), |volume| {
        volume.set(&["spec", "persistentVolumeReclaimPolicy"], json!("Retain"));
    });
    for name in ["kept", "lost"] {
        let user = bed.get("Pod", name).unwrap();
        bed.remove(&user);
        delete(&mut bed, "PersistentVolumeClaim", name);
    }
    assert_eq!(phase(&bed, "PersistentVolume", kept.name()), "Released");
    assert!(bed.get("PersistentVolume", lost.name()).unwrap().is_deleting());
    bed.set_member("a", false);
    bed.settle();
    assert!(bed.get("PersistentVolume", lost.name()).is_none(), "nobody is left to remove its directory");
    bed.set_member("a", true);
    bed.change("PersistentVolume", kept.name(), |volume| {
        volume.set(&["spec", "persistentVolumeReclaimPolicy"], json!("Delete"));
    });
    bed.settle();
    remove_directory(&mut bed, kept.name());
    assert!(bed.list("PersistentVolume").is_empty());
}

#[test]
fn volumes_that_people_wrote_are_matched_and_keep_their_data() {
    let mut bed = bed(&["a", "b"]);
    let on_b = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["b"]}]}]}});
    bed.create("PersistentVolume", volume("big", "5Gi", json!({})));
    bed.create(
        "PersistentVolume",
        volume("fits", "2Gi", json!({"nodeAffinity": on_b, "persistentVolumeReclaimPolicy": "Delete"})),
    );
    bed.create("PersistentVolume", volume("small", "1Mi", json!({})));
    bed.create("PersistentVolume", volume("manual", "1Gi", json!({"storageClassName": "manual"})));
    bed.create(
        "PersistentVolume",
        volume("meant", "1Gi", json!({"claimRef": {"namespace": "default", "name": "named"}})),
    );
    for (name, more) in [
        ("plain", json!({"storageClassName": ""})),
        ("classy", json!({"storageClassName": "manual"})),
        ("named", json!({"storageClassName": ""})),
        ("none", json!({"storageClassName": "", "accessModes": ["ReadWriteMany"]})),
        ("asks", json!({"storageClassName": "", "volumeName": "big"})),
    ] {
        bed.create("PersistentVolumeClaim", claim(name, more));
        bed.settle();
    }
    let got = ["plain", "classy", "named", "none", "asks"]
        .map(|name| bed.get("PersistentVolumeClaim", name).unwrap().text("/spec/volumeName").to_string());
    assert_eq!(got, ["fits", "manual", "meant", "", "big"]);
    assert_eq!(
        (phase(&bed, "PersistentVolume", "small"), phase(&bed, "PersistentVolume", "big")),
        ("Available".into(), "Bound".into())
    );
    bed.create("Pod", pod("p", &["plain"]));
    bed.create("Pod", pod("q", &["none"]));
    bed.settle();
    assert_eq!(node(&bed, "p"), "b");
    assert_eq!(
        why(&bed, "q"),
        "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims: \"none\" (no persistent volumes available for this claim and no storage class is set)."
    );
    let user = bed.get("Pod", "p").unwrap();
    bed.remove(&user);
    delete(&mut bed, "PersistentVolumeClaim", "plain");
    let released = bed.get("PersistentVolume", "fits").unwrap();
    assert_eq!((released.text("/status/phase"), released.is_deleting()), ("Released", false));
}

#[test]
fn claims_of_one_pod_get_volumes_of_one_machine() {
    let mut bed = bed(&["a", "b", "c"]);
    let class = json!({"metadata": {"name": "disks"}, "provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"});
    bed.create("StorageClass", class);
    for (name, node) in [("a1", "a"), ("b1", "b"), ("b2", "b"), ("c1", "c")] {
        let rule = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
        let affinity = json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}});
        let more = json!({"storageClassName": "disks", "nodeAffinity": affinity});
        bed.create("PersistentVolume", volume(name, "1Gi", more));
    }
    for name in ["x", "y", "z"] {
        bed.create("PersistentVolumeClaim", claim(name, json!({"storageClassName": "disks"})));
    }
    bed.create("Pod", pod("two", &["x", "y"]));
    bed.create("Pod", pod("three", &["x", "y", "z"]));
    bed.settle();
    assert_eq!(node(&bed, "two"), "b");
    let mut got = [of_claim(&bed, "x"), of_claim(&bed, "y")].map(|volume| volume.name().to_string());
    got.sort();
    assert_eq!(got, ["b1", "b2"]);
    let said = "1 node(s) didn't find available persistent volumes to bind, 2 node(s) didn't match PersistentVolume's node affinity";
    assert!(why(&bed, "three").contains(said), "{}", why(&bed, "three"));
}

#[test]
fn one_pod_at_a_time_uses_a_claim_that_says_so() {
    let mut bed = bed(&["a"]);
    bed.create("PersistentVolumeClaim", claim("data", json!({"accessModes": ["ReadWriteOncePod"]})));
    for name in ["p", "q"] {
        bed.create("Pod", pod(name, &["data"]));
    }
    bed.settle();
    let [first, second] = if node(&bed, "p").is_empty() { ["q", "p"] } else { ["p", "q"] };
    assert!(why(&bed, second).contains("is ReadWriteOncePod and is in use by another pod"));
    let user = bed.get("Pod", first).unwrap();
    bed.remove(&user);
    bed.settle();
    assert_eq!(node(&bed, second), "a");
}

#[test]
fn an_immediate_class_chooses_a_machine_at_once_and_says_where() {
    let mut bed = bed(&["a", "b"]);
    bed.change("Node", "a", |node| node.set(&["spec", "unschedulable"], json!(true)));
    let class = json!({"metadata": {"name": "fast"}, "provisioner": "rancher.io/local-path", "parameters": {"path": "/ssd/"}});
    bed.create("PersistentVolumeClaim", claim("data", json!({"storageClassName": "fast"})));
    bed.settle();
    assert_eq!(
        (phase(&bed, "PersistentVolumeClaim", "data"), bed.told("ProvisioningFailed")),
        ("Pending".into(), 1)
    );
    bed.create("StorageClass", class);
    bed.settle();
    let made = of_claim(&bed, "data");
    assert!(made.text("/spec/local/path").starts_with("/ssd/pvc-"));
    bed.create("Pod", pod("p", &["data"]));
    bed.settle();
    assert_eq!(node(&bed, "p"), "b");
    // Sizes are promises that nobody enforces.
    bed.change("StorageClass", "fast", |class| class.0["allowVolumeExpansion"] = json!(true));
    bed.change("PersistentVolumeClaim", "data", |claim| {
        claim.set(&["spec", "resources", "requests", "storage"], json!("3Gi"));
    });
    bed.settle();
    let grown = bed.get("PersistentVolumeClaim", "data").unwrap();
    assert_eq!(
        (grown.text("/status/capacity/storage"), of_claim(&bed, "data").text("/spec/capacity/storage")),
        ("3Gi", "3Gi")
    );
}

#[test]
fn an_ephemeral_volume_has_a_claim_that_goes_with_its_pod() {
    let mut bed = bed(&["a"]);
    let mut own = pod("p", &[]);
    let template = json!({"metadata": {"labels": {"app": "x"}}, "spec": claim("", json!({}))["spec"]});
    own["spec"]["volumes"] = json!([{"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}]);
    bed.create("Pod", own);
    bed.settle();
    let made = bed.get("PersistentVolumeClaim", "p-scratch").unwrap();
    assert_eq!(
        (made.text("/status/phase"), made.label("app"), node(&bed, "p").as_str()),
        ("Bound", Some("x"), "a")
    );
    let user = bed.get("Pod", "p").unwrap();
    bed.remove(&user);
    bed.settle();
    assert!(bed.get("PersistentVolumeClaim", "p-scratch").is_none());
}

#[test]
fn every_cluster_has_a_default_class_which_people_may_change() {
    let mut bed = bed(&["a"]);
    assert_eq!(bed.get("StorageClass", "local-path").unwrap().text("/provisioner"), "skein.dev/local-path");
    let old = bed.get("StorageClass", "local-path").unwrap();
    bed.remove(&old);
    bed.settle();
    bed.change("StorageClass", "local-path", |class| {
        class.set_annotation("storageclass.kubernetes.io/is-default-class", "false");
    });
    bed.create("PersistentVolumeClaim", claim("data", json!({})));
    bed.settle();
    let waiting = bed.get("PersistentVolumeClaim", "data").unwrap();
    assert!(waiting.0["spec"]["storageClassName"].is_null() && bed.told("FailedBinding") == 1);
    let class = json!({"metadata": {"name": "mine", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}, "provisioner": "skein.dev/local-path"});
    bed.create("StorageClass", class);
    bed.settle();
    assert_eq!(bed.get("PersistentVolumeClaim", "data").unwrap().text("/spec/storageClassName"), "mine");
    assert_eq!(phase(&bed, "PersistentVolumeClaim", "data"), "Bound");
}

#[test]
fn replicas_with_claims_of_their_own_are_spread_as_others_are() {
    let mut bed = bed(&["a", "b", "c"]);
    let spec = |name: &str| {
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "x:1"}]}});
        json!({
            "replicas": 3, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"app": name}}, "template": template,
            "volumeClaimTemplates": [claim("data", json!({}))],
        })
    };
    // Whatever their lots are: another set has others.
    for name in ["one", "two", "three", "four", "five", "six"] {
        bed.create("StatefulSet", json!({"metadata": {"name": name}, "spec": spec(name)}));
        bed.settle();
        let mut nodes: Vec<String> = (0..3).map(|ordinal| node(&bed, &format!("{name}-{ordinal}"))).collect();
        nodes.sort();
        assert_eq!(nodes, ["a", "b", "c"], "{name}");
    }
}
