//! What callers with limited rights learn. The fixture fails any read beyond them.

use api::Kind;
use api::skein_v1::Health::{Failing, Healthy, Unknown};
use api::typed::{Deployment, NetworkPolicy, Secret};
use serde_json::json;

use super::fixture::{AN_HOUR_AGO, Cluster, NOW, chain, condition, expect, running, waiting};
use super::routes::connect;

/// The role `view` in namespace `shop`.
fn is_visible_to_viewer(kind: &Kind, namespace: &str) -> bool {
    namespace == "shop" && kind != Secret::KIND
}

fn as_viewer() -> Cluster {
    let mut cluster = Cluster::site();
    cluster.may_read = is_visible_to_viewer;
    cluster
}

#[test]
fn viewer_sees_that_a_chain_is_healthy() {
    let cluster = as_viewer();

    assert_eq!(cluster.diagnose("Ingress/web").health, Healthy);
    assert!(crate::problems(&cluster, NOW, Some("shop")).problems.is_empty());
}

#[test]
fn chain_stops_at_a_node_or_a_volume() {
    let mut cluster = as_viewer();
    cluster.mount_volume_on("host1");
    cluster.kill_node("host1");

    cluster.break_pod(running(AN_HOUR_AGO));
    let lost = condition("Ready", "False", "NodeLost", "Node host1 is unreachable");
    cluster.set("Pod/web-1", "status.conditions", json!([lost]));
    assert!(chain(&cluster.expect_outage("NodeNotReady", "unreachable")).ends_with("Pod/web-1 Node/host1!"));

    cluster.unschedule("The data of persistentvolumeclaim \"data\" is on node host1, which is unreachable.");
    let cause = cluster.expect_outage("VolumeOnUnavailableNode", "unreachable");
    assert!(chain(&cause).ends_with("PersistentVolumeClaim/data PersistentVolume/pv!"));
    cluster.expect("PersistentVolumeClaim/data", Unknown, "Forbidden", "may not read PersistentVolume pv");
}

#[test]
fn viewer_learns_of_a_secret_only_from_the_pods_status() {
    let mut cluster = as_viewer();
    cluster.set("Ingress/web", "spec.tls", json!([{"secretName": "db"}]));
    cluster.set("Pod/web-1", "spec.imagePullSecrets", json!([{"name": "db"}]));

    for status in [
        waiting("ErrImagePull", "denied"),
        waiting("CreateContainerConfigError", "secret \"db\" has no key \"pasword\""),
    ] {
        cluster.break_pod(status);
        let without_secret = cluster.diagnose("Ingress/web");

        cluster.add("Secret/db", json!({"data": {"password": "eA=="}}));
        assert_eq!(cluster.diagnose("Ingress/web"), without_secret);
        cluster.remove("Secret/db");
    }
}

#[test]
fn other_namespace_looks_the_same_whether_its_service_exists_or_not() {
    let mut cluster = as_viewer();
    let without_service = connect(&cluster, "bank", "80");

    cluster.add("Service/bank/web", json!({"spec": {"ports": [{"port": 81}]}}));
    assert_eq!(connect(&cluster, "bank", "80"), without_service);
    expect(without_service, Unknown, "Forbidden", "Service web in namespace bank");
}

#[test]
fn hidden_policies_give_no_verdict() {
    let mut cluster = Cluster::site();
    cluster.may_read = |kind, _| kind != NetworkPolicy::KIND;
    let without_policy = connect(&cluster, "shop", "80");

    cluster.is_blocked = |_, _| true;
    assert_eq!(connect(&cluster, "shop", "80"), without_policy);
    expect(without_policy, Unknown, "Forbidden", "networkpolicies");
}

#[test]
fn workload_without_its_pods_is_unknown_only_while_it_is_incomplete() {
    let mut cluster = Cluster::site();
    cluster.may_read = |kind, _| kind == Deployment::KIND;
    assert_eq!(cluster.diagnose("Deployment/web").health, Healthy);

    cluster.break_pod(waiting("ErrImagePull", "denied"));
    cluster.expect("Deployment/web", Unknown, "Forbidden", "pods in namespace shop");
}

#[test]
fn viewer_learns_of_missing_classes_from_events() {
    let mut cluster = as_viewer();
    cluster.add("PersistentVolumeClaim/data", json!({"spec": {"storageClassName": "fast"}}));
    cluster.set("Ingress/web", "metadata.annotations", json!({}));
    cluster.expect("PersistentVolumeClaim/data", Unknown, "Forbidden", "StorageClass fast");
    cluster.expect("Ingress/web", Unknown, "Forbidden", "ingressclasses");

    cluster.warn(
        "PersistentVolumeClaim/data",
        "ProvisioningFailed",
        "storageclass.storage.k8s.io \"fast\" not found",
    );
    cluster.warn("Ingress/web", "UnknownClass", "IngressClass haproxy not found");
    cluster.expect("PersistentVolumeClaim/data", Failing, "ProvisioningFailed", "not found");
    cluster.expect("Ingress/web", Failing, "MissingIngressClass", "haproxy");
}
