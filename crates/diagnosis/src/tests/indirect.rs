//! Objects whose own conditions show no fault, although they do not work.

use api::skein_v1::Health::{Degraded, Failing, Healthy};
use control::health::{self, UNREACHABLE_PEERS};
use serde_json::json;

use super::fixture::{Cluster, NOW, chain, condition, crashed, expect};
use super::routes::connect;
use crate::Peer;

#[test]
fn webhook_needs_its_service() {
    let title = "MutatingWebhookConfiguration/policy";
    let service = json!({"namespace": "shop", "name": "web", "port": 80});
    let mut cluster = Cluster::site();
    cluster.add(title, json!({"webhooks": [{"name": "a.test", "clientConfig": {"service": service}}]}));
    assert_eq!(cluster.diagnose(title).health, Healthy);

    cluster.set(title, "webhooks.0.clientConfig.service.name", json!("gone"));
    cluster.expect(title, Failing, "MissingService", "a.test blocks the requests");
    assert_eq!(cluster.problems(), [format!("{title} MissingService")]);

    cluster.set(title, "webhooks.0.failurePolicy", json!("Ignore"));
    cluster.expect(title, Degraded, "MissingService", "a.test is skipped");
}

#[test]
fn published_service_needs_a_policy_for_outside_addresses() {
    let mut cluster = Cluster::site();
    cluster.add("NetworkPolicy/guard", json!({"spec": {}}));
    cluster.is_blocked = |_, peer| matches!(peer, Peer::Address(_));
    assert_eq!(cluster.diagnose("Service/web").health, Healthy);

    cluster.set("Service/web", "spec.type", json!("NodePort"));
    cluster.expect("Service/web", Degraded, "ExternalBlockedByPolicy", "guard");

    cluster.set(
        "NetworkPolicy/guard",
        "spec.ingress",
        json!([{"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]}]),
    );
    assert_eq!(cluster.diagnose("Service/web").health, Healthy);
}

#[test]
fn local_traffic_policy_needs_an_endpoint_on_the_clients_node() {
    let mut cluster = Cluster::site();
    cluster.set("Service/web", "spec.internalTrafficPolicy", json!("Local"));

    cluster.set("EndpointSlice/web-x", "endpoints.0.nodeName", json!("host1"));
    assert_eq!(connect(&cluster, "shop", "80").health, Healthy);

    cluster.set("EndpointSlice/web-x", "endpoints.0.nodeName", json!("host2"));
    expect(connect(&cluster, "shop", "80"), Failing, "NoLocalEndpoint", "host1");
}

#[test]
fn aliases_are_followed_to_their_end() {
    let alias = |name: &str| json!({"spec": {"type": "ExternalName", "externalName": format!("{name}.shop.svc.cluster.local")}});
    let mut cluster = Cluster::site();
    cluster.add("Service/a", alias("b"));

    cluster.add("Service/b", alias("web"));
    assert_eq!(cluster.diagnose("Service/a").health, Healthy);

    cluster.add("Service/b", alias("a"));
    cluster.expect("Service/a", Failing, "AliasLoop", "loop");
}

#[test]
fn ready_field_overrides_the_phase() {
    let mut cluster = Cluster::site();
    cluster.add("Database/db", json!({"status": {"phase": "Running", "ready": false}}));

    assert_eq!(cluster.problems(), ["Database/db NotReady"]);
}

#[test]
fn namespace_is_not_healthy_beside_its_failing_objects() {
    let mut cluster = Cluster::site();
    cluster.set("Namespace/shop", "status.phase", json!("Active"));
    assert_eq!(cluster.diagnose("Namespace/shop").health, Healthy);

    cluster.break_pod(crashed("Error", 1, ""));
    cluster.expect("Namespace/shop", Degraded, "ObjectsUnhealthy", "skein why -n shop");
}

#[test]
fn hanging_disk_explains_a_pod_that_does_not_start() {
    let mut cluster = Cluster::site();
    let conditions = [condition("Ready", "True", "", ""), condition("StoreDiskHangs", "True", "", "")];
    cluster.set("Node/host1", "status.conditions", json!(conditions));
    assert_eq!(cluster.problems(), ["Node/host1 StoreDiskHangs"]);

    cluster.break_pod(json!({}));
    assert!(chain(&cluster.expect_outage("StoreDiskHangs", "dmesg")).ends_with("Node/host1"));
}

#[test]
fn unfit_node_explains_its_peers_and_its_volumes() {
    let mut cluster = Cluster::site();
    cluster.mount_volume_on("host1");
    let node = cluster.object("Node/host1");
    *node = health::with_verdict(node, Some(api::fitness::Cause::PeersUnreachable), NOW);

    let conditions = [condition("Ready", "True", "", ""), condition("PeersUnreachable", "True", "", "")];
    cluster.set("Node/host2", "status.conditions", json!(conditions));
    cluster.object("Node/host2").set_annotation(UNREACHABLE_PEERS, "host1");
    assert_eq!(
        chain(&cluster.expect("Node/host2", Degraded, "PeersUnreachable", "")),
        "Node/host2 Node/host1"
    );

    let cause =
        cluster.expect("PersistentVolumeClaim/data", Degraded, "VolumeOnUnavailableNode", "why node/host1");
    assert!(!cause.remedy.contains("delete"), "{cause:?}");
}
