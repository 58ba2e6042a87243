//! Tests the reasons that are given for placing and deleting pods.

use serde_json::json;

use super::fixture::Fixture;
use crate::explanation::{DeletionCause, PodAction};

fn explaining_fixture(nodes: &[&str]) -> Fixture {
    let mut fixture = Fixture::new(nodes);
    fixture.control.set_explaining(true);
    fixture
}

/// The causes of the deletions since the last call.
fn take_causes(fixture: &mut Fixture) -> Vec<DeletionCause> {
    let causes = fixture.explanations.drain(..).filter_map(|explanation| match explanation.action {
        PodAction::Deleted { cause, .. } => Some(cause),
        PodAction::Placed(_) => None,
    });
    causes.collect()
}

#[test]
fn placement_names_the_rejected_nodes() {
    let mut fixture = explaining_fixture(&["a"]);
    fixture.add_node("b", json!({"disk": "ssd"}));

    let spec = json!({"containers": [{"name": "c", "image": "x:1"}], "nodeSelector": {"disk": "ssd"}});
    fixture.create("Pod", json!({"metadata": {"name": "db"}, "spec": spec}));
    fixture.settle();

    let [explanation] = fixture.explanations.as_slice() else { panic!("{:?}", fixture.explanations) };
    assert_eq!(explanation.pod, "default/db");
    assert_eq!(
        explanation.action.to_string(),
        "placed the pod on b, the only node that fits; rejected a: node(s) didn't match Pod's node affinity/selector"
    );
}

#[test]
fn scale_down_and_rollout_have_distinct_causes() {
    let mut fixture = explaining_fixture(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();

    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(1)));
    fixture.converge();
    assert_eq!(take_causes(&mut fixture), [DeletionCause::ScaleDown]);

    let containers = json!([{"name": "c", "image": "nginx:2"}]);
    fixture
        .change("Deployment", "web", |web| web.set(&["spec", "template", "spec", "containers"], containers));
    fixture.converge();
    assert_eq!(take_causes(&mut fixture), [DeletionCause::Rollout]);
}

#[test]
fn explanations_are_off_by_default() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();

    assert_eq!(fixture.explanations, []);
}
