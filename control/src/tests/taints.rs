//! Tests `NoExecute` taints.

use serde_json::{Value, json};

use super::bed::{Bed, deployment};

fn taint(bed: &mut Bed, node: &str, taints: Value) {
    bed.change("Node", node, |node| node.set(&["spec", "taints"], taints));
}

fn pod(bed: &mut Bed, name: &str, tolerations: Value) {
    let spec =
        json!({"nodeName": "b", "tolerations": tolerations, "containers": [{"name": "c", "image": "x:1"}]});
    bed.create("Pod", json!({"metadata": {"name": name}, "spec": spec}));
}

fn names(bed: &Bed) -> Vec<String> {
    bed.active().iter().map(|pod| pod.name().to_string()).collect()
}

#[test]
fn who_does_not_tolerate_a_taint_leaves_the_node() {
    let mut bed = Bed::new(&["a", "b"]);
    bed.create("Deployment", deployment("web", 4));
    bed.converge();
    assert_eq!(bed.spread().len(), 2);
    taint(&mut bed, "b", json!([{"key": "broken", "effect": "NoExecute"}]));
    bed.settle();
    assert_eq!(bed.spread(), [("a".to_string(), 4)].into());
    assert_eq!((bed.list("Pod").len(), bed.told("TaintManagerEviction")), (6, 2));
    let leaving = bed.list("Pod").into_iter().find(|pod| pod.is_deleting()).unwrap();
    assert!(
        leaving.list("/status/conditions").iter().any(|condition| condition["type"] == "DisruptionTarget")
    );
    bed.converge();
    assert_eq!((bed.list("Pod").len(), bed.settle()), (4, 0));
}

#[test]
fn tolerations_say_for_how_long_a_pod_stays() {
    let mut bed = Bed::new(&["a", "b"]);
    let fits = |extra: Value| {
        let mut one = json!({"key": "broken", "operator": "Exists"});
        one.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        json!([one])
    };
    pod(&mut bed, "ever", fits(json!({})));
    pod(&mut bed, "long", fits(json!({"tolerationSeconds": 60})));
    pod(&mut bed, "other", json!([{"key": "else", "operator": "Exists"}]));
    bed.converge();
    taint(&mut bed, "b", json!([{"key": "broken", "effect": "NoExecute"}]));
    bed.settle();
    assert_eq!(names(&bed), ["ever", "long"]);
    bed.pass(30);
    pod(&mut bed, "late", fits(json!({"tolerationSeconds": 60})));
    bed.pass(31);
    assert_eq!(names(&bed), ["ever", "late"]);
    bed.pass(30);
    assert_eq!(names(&bed), ["ever"]);
}

#[test]
fn a_taint_that_goes_in_time_moves_nobody() {
    let mut bed = Bed::new(&["b"]);
    pod(&mut bed, "p", json!([{"operator": "Exists", "tolerationSeconds": 60}]));
    bed.converge();
    taint(&mut bed, "b", json!([{"key": "broken", "effect": "NoExecute"}]));
    bed.pass(50);
    taint(&mut bed, "b", json!([]));
    bed.pass(100);
    assert_eq!(names(&bed), ["p"]);
}
