//! Tests `NoExecute` taints.

use serde_json::{Value, json};

use super::fixture::{Fixture, deployment};

fn set_taints(fixture: &mut Fixture, node: &str, taints: Value) {
    fixture.change("Node", node, |node| node.set(&["spec", "taints"], taints));
}

fn create_pod(fixture: &mut Fixture, name: &str, tolerations: Value) {
    let spec =
        json!({"nodeName": "b", "tolerations": tolerations, "containers": [{"name": "c", "image": "x:1"}]});
    fixture.create("Pod", json!({"metadata": {"name": name}, "spec": spec}));
}

fn names(fixture: &Fixture) -> Vec<String> {
    fixture.active_pods().iter().map(|pod| pod.name().to_string()).collect()
}

#[test]
fn pods_without_a_toleration_are_evicted() {
    let mut fixture = Fixture::new(&["a", "b"]);
    fixture.create("Deployment", deployment("web", 4));
    fixture.converge();
    assert_eq!(fixture.pods_per_node().len(), 2);

    set_taints(&mut fixture, "b", json!([{"key": "broken", "effect": "NoExecute"}]));
    fixture.settle();
    assert_eq!(fixture.pods_per_node(), [("a".to_string(), 4)].into());
    assert_eq!((fixture.list("Pod").len(), fixture.event_count("TaintManagerEviction")), (6, 2));

    let evicted_pod = fixture.list("Pod").into_iter().find(|pod| pod.is_deleting()).unwrap();
    assert!(
        evicted_pod
            .list("/status/conditions")
            .iter()
            .any(|condition| condition["type"] == "DisruptionTarget")
    );

    fixture.converge();
    assert_eq!((fixture.list("Pod").len(), fixture.settle()), (4, 0));
}

#[test]
fn toleration_seconds_delay_eviction() {
    let mut fixture = Fixture::new(&["a", "b"]);
    let tolerations = |extra: Value| {
        let mut toleration = json!({"key": "broken", "operator": "Exists"});
        toleration.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        json!([toleration])
    };

    create_pod(&mut fixture, "ever", tolerations(json!({})));
    create_pod(&mut fixture, "long", tolerations(json!({"tolerationSeconds": 60})));
    create_pod(&mut fixture, "other", json!([{"key": "else", "operator": "Exists"}]));
    fixture.converge();
    set_taints(&mut fixture, "b", json!([{"key": "broken", "effect": "NoExecute"}]));
    fixture.settle();
    assert_eq!(names(&fixture), ["ever", "long"]);

    fixture.advance(30);
    create_pod(&mut fixture, "late", tolerations(json!({"tolerationSeconds": 60})));
    fixture.advance(31);
    assert_eq!(names(&fixture), ["ever", "late"]);

    fixture.advance(30);
    assert_eq!(names(&fixture), ["ever"]);
}

#[test]
fn removing_a_taint_in_time_cancels_eviction() {
    let mut fixture = Fixture::new(&["b"]);
    create_pod(&mut fixture, "p", json!([{"operator": "Exists", "tolerationSeconds": 60}]));
    fixture.converge();
    set_taints(&mut fixture, "b", json!([{"key": "broken", "effect": "NoExecute"}]));
    fixture.advance(50);
    set_taints(&mut fixture, "b", json!([]));
    fixture.advance(100);
    assert_eq!(names(&fixture), ["p"]);
}
