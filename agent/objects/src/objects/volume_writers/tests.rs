//! Which combinations of a Compose container and a stack's workload are admitted.

use agent_cluster::testing::Bed;
use serde_json::{Value, json};

use super::*;

fn pod(labels: Value, read_only: bool) -> Object {
    Object(json!({
        "metadata": {"name": "db", "namespace": "default", "labels": labels},
        "spec": {
            "containers": [{"name": "c", "volumeMounts": [{"name": "v", "readOnly": read_only}]}],
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}],
        },
    }))
}

fn compose(read_only: bool) -> Object {
    let mut pod = pod(json!({PROJECT_LABEL: "shop"}), read_only);
    pod.set_annotation(CONTAINER, "true");
    pod
}

fn stack(name: &str, replicas: u32) -> Object {
    let spec = json!({"replicas": replicas, "template": pod(json!({STACK: name}), false).0});
    Object(json!({"metadata": {"name": "db", "namespace": "default"}, "spec": spec}))
}

fn create(bed: &Bed, kind: &Kind, object: &Object) -> Result<TransactionBuilder, ApiError> {
    admit(TransactionBuilder::new(), &bed.view(), kind, None, object)
}

#[test]
fn the_second_writer_is_refused_in_either_order() {
    let mut exited = compose(false);
    exited.set(&["status", "phase"], json!("Succeeded"));

    let mut unstarted = compose(false);
    containers::lifecycle::leave_unstarted(&mut unstarted);

    for (case, container, workload, mut metadata, is_admitted) in [
        ("same name", compose(false), stack("shop", 1), json!({}), false),
        (
            "the project's volume",
            compose(false),
            stack("new", 1),
            json!({"labels": {PROJECT_LABEL: "shop"}}),
            false,
        ),
        ("the stack's volume", compose(false), stack("new", 1), json!({"labels": {STACK: "new"}}), false),
        ("external to both", compose(false), stack("new", 1), json!({}), true),
        (
            "shared",
            compose(false),
            stack("shop", 1),
            json!({"annotations": {SHARED_WRITERS_ANNOTATION: "true"}}),
            true,
        ),
        ("reader", compose(true), stack("shop", 1), json!({}), true),
        ("no replicas", compose(false), stack("shop", 0), json!({}), true),
        ("exited", exited, stack("shop", 1), json!({}), true),
        ("unstarted", unstarted, stack("shop", 1), json!({}), true),
    ] {
        metadata["name"] = json!("data");
        let container = (Pod::KIND, &container);
        let workload = (Deployment::KIND, &workload);

        for ((first_kind, first), (kind, second)) in [(container, workload), (workload, container)] {
            let mut bed = Bed::upgraded();
            bed.create("PersistentVolumeClaim", json!({"metadata": metadata, "spec": {}}));
            bed.create(first_kind.kind, first.0.clone());

            assert_eq!(create(&bed, kind, second).is_ok(), is_admitted, "{case}: {}", kind.kind);
            let update = admit(TransactionBuilder::new(), &bed.view(), kind, Some(second), second);
            assert!(update.is_ok(), "{case}: what already runs can be changed");
        }
    }
}

#[test]
fn of_concurrent_writers_only_those_of_one_tool_commit() {
    let container = (Pod::KIND, &compose(false));
    let workload = (Deployment::KIND, &stack("shop", 1));

    for writes in [[container, container, workload], [workload, workload, container]] {
        let mut bed = Bed::upgraded();
        let plans = writes.map(|(kind, object)| create(&bed, kind, object).unwrap());
        assert_eq!(plans.map(|plan| bed.commit(plan.build())), [true, true, false]);
    }
}
