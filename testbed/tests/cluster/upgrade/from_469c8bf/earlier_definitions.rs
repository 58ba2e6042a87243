//! CustomResourceDefinitions whose names have become those of built-in kinds.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::support::shell::{expect_exit, sh, until_prints};
use crate::support::world::World;
use crate::upgrade::release::THIRD_RELEASE;
use crate::upgrade::{HOSTS, cluster_of_release, until_version_is_raised, upgrade};

const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/namespaces/shop/flowschemas";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
const CSI_NODES: &str = "/apis/storage.k8s.io/v1/csinodes";

fn define(world: &World, group: &str, kind: &str, scope: &str) {
    let plural = format!("{}s", kind.to_lowercase());
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({
        "metadata": {"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": group, "scope": scope, "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });

    world.api(0).post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition).unwrap();
}

/// A request that claims to be approved.
fn signing_request(world: &World) -> Value {
    let pem = sh(world, 0, "openssl req -new -newkey ed25519 -nodes -keyout /dev/null -subj /CN=eve");
    json!({
        "metadata": {"name": "old"},
        "spec": {"request": STANDARD.encode(pem), "signerName": "kubernetes.io/kube-apiserver-client", "usages": ["client auth"]},
        "status": {"conditions": [{"type": "Approved", "status": "True"}]},
    })
}

#[test]
fn definition_of_a_new_built_in_kind_keeps_its_objects() {
    let world = &cluster_of_release(THIRD_RELEASE);
    world.create_namespace("shop");
    define(world, "flowcontrol.apiserver.k8s.io", "FlowSchema", "Namespaced");
    define(world, "certificates.k8s.io", "CertificateSigningRequest", "Cluster");

    let request = signing_request(world);
    let stored_request = world.api(0).post(REQUESTS, &request).unwrap();
    world.api(0).post(SCHEMAS, &json!({"metadata": {"name": "own"}, "spec": {"count": 0}})).unwrap();
    let count_through = |node: usize, count: usize| {
        let schema = world.api(node).merge(&format!("{SCHEMAS}/own"), &json!({"spec": {"count": count}}));
        assert_eq!(schema.unwrap()["spec"], json!({"count": count}));
    };

    upgrade(world, 0, false);
    count_through(0, 1);
    let csi_node = json!({"metadata": {"name": "a"}});
    let refusal = world.api(0).post(CSI_NODES, &csi_node).unwrap_err().to_string();
    assert!(refusal.contains("requires all nodes to be upgraded"), "{refusal}");

    for node in 1..HOSTS {
        upgrade(world, node, false);
    }
    until_version_is_raised(world);
    until_prints(world, "skein get servicecidr kubernetes", "10.43.0.0/16");
    world.api(0).post(CSI_NODES, &csi_node).unwrap();
    count_through(1, 2);
    sh(world, 0, "skein label crd flowschemas.flowcontrol.apiserver.k8s.io a=b");

    sh(world, 0, "skein delete namespace shop");
    until_prints(world, "skein get namespace shop", "not found");
    assert_eq!(world.api(0).get(SCHEMAS).unwrap()["items"], json!([]));
    assert_eq!(world.api(0).get(&format!("{REQUESTS}/old")).unwrap(), stored_request);

    // Without the definition, the built-in kind is served, and has none of its objects.
    sh(world, 0, "skein delete crd certificatesigningrequests.certificates.k8s.io");
    until_prints(world, "skein get crd certificatesigningrequests.certificates.k8s.io", "not found");
    assert_eq!(world.api(0).post(REQUESTS, &request).unwrap()["status"], json!({}));
    expect_exit(world, 0, "skein credential revoke --user eve", 1, "has no credentials");

    let approval = json!({"status": request["status"]});
    world.api(0).merge(&format!("{REQUESTS}/old/approval"), &approval).unwrap();
    until_prints(world, "skein credential ls", "csr/old");
}
