//! Hosts belong to a namespace, whether an Ingress, a Gateway or a route has them.

use api::gateway::address::OWN_ADDRESS;
use testbed::gateway::GROUP;

use super::*;
use crate::support::gateway::{install_definitions, object};
use crate::support::ingress::ingress;

const GATEWAYS: &str = "/apis/gateway.networking.k8s.io/v1/namespaces/ann/gateways";
const ROUTES: &str = "/apis/gateway.networking.k8s.io/v1/namespaces/ann/httproutes";
const TAKEN: &str = "is used in another namespace";

fn gateway(name: &str, hostname: Option<&str>, port: u16, from: &str) -> Value {
    let mut listener = json!({"name": "web", "protocol": "HTTP", "port": port, "allowedRoutes": {"namespaces": {"from": from}}});
    if let Some(hostname) = hostname {
        listener["hostname"] = json!(hostname);
    }

    object("Gateway", name, json!({"gatewayClassName": "skein", "listeners": [listener]}))
}

fn route(name: &str, parent: &str, hostnames: &[&str]) -> Value {
    let (namespace, parent) = parent.split_once('/').unwrap();
    object(
        "HTTPRoute",
        name,
        json!({"parentRefs": [{"namespace": namespace, "name": parent}], "hostnames": hostnames}),
    )
}

pub(super) fn hosts_are_owned_across_both_apis(ann: Ann<'_>) {
    install_definitions(ann.world, ann.host);

    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rule = json!({"verbs": ["*"], "apiGroups": [GROUP], "resources": ["gateways", "httproutes"]});
    let api = ann.world.api(ann.host);
    api.post(&format!("{rbac}/clusterroles"), &json!({"metadata": {"name": "routes"}, "rules": [rule]}))
        .unwrap();
    api.post(&format!("{rbac}/namespaces/ann/rolebindings"), &binding("routes")).unwrap();

    for manifest in [
        ingress("mail", json!({}), json!([])),
        gateway("shared", Some("*.apps.example"), 80, "All"),
        gateway("private", Some("*.corp.example"), 80, "Same"),
        route("redirect", "default/shared", &[]),
        route("wiki", "default/shared", &["wiki.apps.example"]),
    ] {
        ann.world.apply(ann.host, &manifest);
    }

    let shared_route = |hostnames: &[&str]| route("ann/a", "default/shared", hostnames);
    ann.may_not("POST", ROUTES, &shared_route(&["mail.test"]), TAKEN);
    ann.may_not("POST", ROUTES, &shared_route(&["wiki.apps.example"]), TAKEN);
    ann.may_not("POST", ROUTES, &shared_route(&["*.apps.example"]), TAKEN);
    ann.may_not("POST", ROUTES, &shared_route(&["a.b.corp.example"]), TAKEN);
    ann.may_not("POST", ROUTES, &shared_route(&[]), "list its hostnames");
    ann.may("POST", ROUTES, &shared_route(&["ann.apps.example"]));

    let hostnames = json!({"spec": {"hostnames": ["wiki.apps.example"]}});
    ann.may_not("PATCH", &format!("{ROUTES}/a"), &hostnames, TAKEN);

    ann.may_not("POST", INGRESSES, &ingress_of_class("wiki", "skein", "wiki.apps.example"), TAKEN);
    ann.may_not("POST", INGRESSES, &ingress_of_class("deep", "skein", "a.b.corp.example"), TAKEN);

    let own_gateway = |hostname, port| gateway("ann/own", hostname, port, "Same");
    ann.may_not("POST", GATEWAYS, &own_gateway(None, 80), "specify a hostname");
    ann.may_not("POST", GATEWAYS, &own_gateway(Some("*.example"), 80), TAKEN);
    ann.may_not("POST", GATEWAYS, &own_gateway(Some("own.example"), 22), "would be opened on every node");
    ann.may("POST", GATEWAYS, &own_gateway(Some("own.example"), 80));
    ann.may("POST", ROUTES, &route("ann/b", "ann/own", &[]));

    let issuer = json!({"metadata": {"annotations": {"cert-manager.io/cluster-issuer": "later"}}});
    ann.may_not("PATCH", &format!("{GATEWAYS}/own"), &issuer, "cannot use ClusterIssuer");

    own_address_frees_ports_but_not_hosts(ann);
}

fn own_address_frees_ports_but_not_hosts(ann: Ann<'_>) {
    let annotations = |value: &str| json!({OWN_ADDRESS: value});
    let separate = |hostname| {
        let mut manifest = gateway("ann/separate", hostname, 8022, "Same");
        manifest["metadata"]["annotations"] = annotations("true");
        manifest
    };

    ann.may_not("POST", GATEWAYS, &separate(Some("mail.test")), TAKEN);
    ann.may_not("POST", GATEWAYS, &separate(None), "specify a hostname");
    ann.may("POST", GATEWAYS, &separate(Some("separate.example")));

    let path = format!("{GATEWAYS}/separate");
    for (value, refusal) in [("false", "would be opened on every node"), ("yes", "must be true or false")] {
        ann.may_not("PATCH", &path, &json!({"metadata": {"annotations": annotations(value)}}), refusal);
    }

    ann.world.run(ann.host, &["skein", "delete", "-n", "ann", "gateway", "separate"]);
}
