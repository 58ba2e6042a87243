//! Tests the default objects of a cluster and a namespace.

use serde_json::json;

use super::bed::{AUTHORITY, Bed};

#[test]
fn every_namespace_has_an_account_and_the_authority() {
    let mut bed = Bed::new(&[]);
    bed.create("Namespace", json!({"metadata": {"name": "new"}}));
    bed.settle();
    let count = |bed: &Bed| (bed.list("ServiceAccount").len(), bed.list("ConfigMap").len());
    assert_eq!(count(&bed), (2, 2));
    let map = bed.get("ConfigMap", "kube-root-ca.crt").unwrap();
    assert_eq!(map.0["data"], json!({"ca.crt": AUTHORITY}));
    bed.remove(&map);
    bed.remove(&bed.get("ServiceAccount", "default").unwrap());
    assert!(bed.settle() > 0);
    bed.change("ConfigMap", "kube-root-ca.crt", |map| map.set(&["data"], json!({"ca.crt": "another"})));
    bed.settle();
    assert_eq!(bed.get("ConfigMap", "kube-root-ca.crt").unwrap().0["data"], map.0["data"]);
    assert_eq!((count(&bed), bed.settle()), ((2, 2), 0));
    bed.change("Namespace", "new", |namespace| {
        namespace.set(&["metadata", "deletionTimestamp"], json!("2027-01-01T00:00:00Z"));
    });
    bed.settle();
    assert_eq!(count(&bed), (1, 1), "they go with their namespace");
}

#[test]
fn system_pods_have_priority_classes() {
    let mut bed = Bed::new(&[]);
    let class = bed.get("PriorityClass", "system-node-critical").unwrap();
    assert_eq!(
        (class.int("/value"), class.text("/preemptionPolicy")),
        (2_000_001_000, "PreemptLowerPriority")
    );
    bed.remove(&class);
    bed.settle();
    assert_eq!(bed.list("PriorityClass").len(), 2);
}
