//! Tests that Deployments and ReplicaSets create and delete pods.

use serde_json::json;

use super::fixture::{Fixture, compares_all_writes};

#[test]
fn deployment_schedules_pods_in_one_transaction() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create_deployment("web", 3);
    let batches = fixture.plan();
    assert_eq!(batches.len(), 1);
    assert!(compares_all_writes(&batches[0].transaction));

    for batch in batches {
        assert!(fixture.apply(batch));
    }

    assert_eq!(fixture.pods_per_node().into_values().collect::<Vec<_>>(), [1, 1, 1]);
    assert_eq!(fixture.settle(), 0);
}

#[test]
fn created_pods_have_api_server_defaults() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 1);
    fixture.settle();

    let pod = &fixture.active_pods()[0];
    let set = &fixture.list("ReplicaSet")[0];

    assert_eq!(
        (pod.generation(), pod.text("/status/phase"), pod.text("/status/qosClass")),
        (1, "Pending", "BestEffort")
    );
    assert_eq!(pod.text("/spec/restartPolicy"), "Always");
    assert_eq!(pod.controller_uid(), Some(set.uid()));
    assert_eq!(pod.label("pod-template-hash"), set.label("pod-template-hash"));
    assert!(pod.label("pod-template-hash").is_some() && pod.uid().len() == 36);
    assert!(pod.name().starts_with(&format!("{}-", set.name())));

    let owner = &pod.list("/metadata/ownerReferences")[0];
    assert_eq!(
        (&owner["controller"], &owner["blockOwnerDeletion"], &owner["kind"]),
        (&json!(true), &json!(true), &json!("ReplicaSet"))
    );
    assert!(api::validate::create(super::fixture::kind("Pod"), pod).is_ok());
}

#[test]
fn scaling_up_and_down_keeps_pods_evenly_spread() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create_deployment("web", 1);
    fixture.converge();
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(30)));
    assert_eq!(fixture.settle(), 1);
    assert_eq!(fixture.pods_per_node().into_values().collect::<Vec<_>>(), [10, 10, 10]);

    fixture.converge();
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(6)));
    fixture.converge();
    assert_eq!(fixture.pods_per_node().into_values().collect::<Vec<_>>(), [2, 2, 2]);
    assert_eq!(fixture.list("Pod").len(), 6);
}

#[test]
fn unready_pods_are_deleted_first() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create_deployment("web", 3);
    fixture.converge();

    let unready_pod = fixture.active_pods()[1].clone();
    fixture.set_pod_status(&unready_pod, "Running", false);
    fixture.change("Deployment", "web", |web| web.set(&["spec", "replicas"], json!(2)));
    fixture.settle();
    assert!(fixture.active_pods().iter().all(|pod| pod.name() != unready_pod.name()));
}

#[test]
fn deleted_pod_is_replaced() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();

    let pod = fixture.active_pods()[0].clone();
    fixture.remove(&pod);
    fixture.converge();
    assert_eq!(fixture.active_pods().len(), 2);
}

#[test]
fn orphan_that_matches_is_adopted() {
    let mut fixture = Fixture::new(&["a"]);
    let web = fixture.create_deployment("web", 2);
    fixture.settle();

    let hash = fixture.list("ReplicaSet")[0].label("pod-template-hash").unwrap().to_string();
    fixture.create("Pod", json!({"metadata": {"name": "stray", "labels": {"app": "web", "pod-template-hash": hash}}, "spec": web.0["spec"]["template"]["spec"]}));
    fixture.converge();
    assert_eq!(fixture.active_pods().len(), 2);
    assert!(fixture.active_pods().iter().all(|pod| pod.controller_uid().is_some()));
}

#[test]
fn converged_cluster_plans_nothing() {
    let mut fixture = Fixture::new(&["a", "b", "c"]);
    fixture.create_deployment("web", 5);
    fixture.create(
        "Service",
        json!({"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}),
    );
    fixture.converge();

    // The last write is delayed by a second.
    fixture.advance(1);

    let revision = fixture.view().revision();
    fixture.advance(3_000);
    assert_eq!(fixture.view().revision(), revision);

    let mut new_leader =
        crate::Control::new(&fixture.view(), 5, super::fixture::CA_CERTIFICATE, Default::default());
    assert!(new_leader.plan(&fixture.view(), fixture.now(), false).is_empty());
}

#[test]
fn status_has_the_fields_that_kubectl_reads() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.settle();

    let web = fixture.get("Deployment", "web").unwrap();
    assert_eq!(
        (
            web.int("/status/updatedReplicas"),
            web.int("/status/availableReplicas"),
            web.int("/status/observedGeneration")
        ),
        (2, 0, 1)
    );
    assert_eq!(web.annotation("deployment.kubernetes.io/revision"), Some("1"));

    fixture.converge();
    let web = fixture.get("Deployment", "web").unwrap();
    assert_eq!(
        (
            web.int("/status/replicas"),
            web.int("/status/availableReplicas"),
            web.int("/status/unavailableReplicas")
        ),
        (2, 2, 0)
    );

    let reasons: Vec<_> = web
        .list("/status/conditions")
        .iter()
        .map(|c| (c["type"].clone(), c["status"].clone(), c["reason"].clone()))
        .collect();
    assert_eq!(
        json!(reasons),
        json!([
            ["Available", "True", "MinimumReplicasAvailable"],
            ["Progressing", "True", "NewReplicaSetAvailable"]
        ])
    );

    assert!(
        fixture.event_count("ScalingReplicaSet") == 1
            && fixture.event_count("SuccessfulCreate") == 2
            && fixture.event_count("Scheduled") == 2
    );
}

#[test]
fn relabeled_pod_is_released_and_replaced() {
    let mut fixture = Fixture::new(&["a"]);
    fixture.create_deployment("web", 2);
    fixture.converge();

    let name = fixture.active_pods()[0].name().to_string();
    fixture.change("Pod", &name, |pod| pod.set_label("app", "suspect"));
    fixture.converge();
    let suspect = fixture.get("Pod", &name).unwrap();
    assert!(suspect.controller_uid().is_none() && !suspect.is_deleting());
    assert_eq!(fixture.active_pods().len(), 3);

    fixture.change("Pod", &name, |pod| pod.set_label("app", "web"));
    fixture.converge();
    assert_eq!(fixture.active_pods().len(), 2, "the pod is adopted again, and the surplus pod is deleted");
}
