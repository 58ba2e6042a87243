//! Schemaless definitions of the Gateway API's kinds, for tests and benchmarks. Users install the standard ones.

pub use api::gateway::GROUP;
use serde_json::{Value, json};

/// skein ignores TLSRoutes, but other controllers wait for them.
const KINDS: [(&str, &str); 7] = [
    ("GatewayClass", "gatewayclasses"),
    ("Gateway", "gateways"),
    ("HTTPRoute", "httproutes"),
    ("GRPCRoute", "grpcroutes"),
    ("ReferenceGrant", "referencegrants"),
    ("TLSRoute", "tlsroutes"),
    ("BackendTLSPolicy", "backendtlspolicies"),
];

pub fn definitions() -> Vec<Value> {
    KINDS.into_iter().map(|(kind, plural)| definition(kind, plural)).collect()
}

fn definition(kind: &str, plural: &str) -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let versions = ["v1", "v1beta1"].map(|name| {
        json!({"name": name, "served": true, "storage": name == "v1", "schema": schema, "subresources": {"status": {}}})
    });
    let scope = if kind == "GatewayClass" { "Cluster" } else { "Namespaced" };

    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"}},
        "spec": {"group": GROUP, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions},
    })
}
