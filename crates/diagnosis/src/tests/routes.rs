//! Mistakes in Services, Ingresses and routes, and connections that are blocked.

use api::skein_v1::Diagnosis;
use api::skein_v1::Health::{Degraded, Failing, Healthy, Progressing, Unknown};
use serde_json::{Value, json};

use super::fixture::{Cluster, JUST_NOW, NOW, chain, condition, expect, waiting};
use crate::{Destination, Direction, Peer, Separation};

const BACKEND: &str = "spec.rules.0.http.paths.0.backend.service";

fn without_endpoints() -> Cluster {
    let mut cluster = Cluster::site();
    cluster.remove("EndpointSlice/web-x");
    cluster
}

pub fn connect(cluster: &Cluster, namespace: &str, port: &str) -> Diagnosis {
    let destination = Destination { namespace: namespace.into(), service: "web".into(), port: port.into() };
    crate::of_connection(cluster, NOW, "shop", "web-1", &destination).unwrap()
}

#[test]
fn misspelled_selector_shows_the_pods_labels() {
    let mut cluster = without_endpoints();

    for selector in [json!({"app": "wbe"}), json!({"app": "web", "tier": "frontend"})] {
        cluster.set("Service/web", "spec.selector", selector);
        cluster.expect("Ingress/web", Failing, "SelectorMatchesNoPods", "similar pods have app=web.");
    }

    let backend = &cluster.diagnose("Ingress/web").backends[0];
    assert_eq!((backend.route.as_str(), backend.target.as_str(), backend.ready), ("web.test/", "web:80", 0));
    assert!(backend.problem.contains("matches no pod"), "{backend:?}");
}

#[test]
fn summary_of_a_service_names_its_hold() {
    let mut cluster = Cluster::site();
    assert_eq!(cluster.diagnose("Service/web").summary, "1 ready endpoint");

    cluster.set("Service/web", "metadata.annotations", json!({"skein.dev/hold": "30s"}));
    assert_eq!(
        cluster.diagnose("Service/web").summary,
        "1 ready endpoint; clients wait up to 30s for a replacement"
    );
}

#[test]
fn undefined_port_name_lists_the_defined_ones() {
    let mut cluster = without_endpoints();
    cluster.set("Service/web", "spec.ports.0.targetPort", json!("http"));

    cluster.expect("Ingress/web", Failing, "UndefinedTargetPort", "port names are: web");
}

#[test]
fn service_without_pods_or_a_selector_is_explained() {
    let mut cluster = without_endpoints();
    cluster.remove("Pod/web-1");
    cluster.set("Deployment/web", "spec.replicas", json!(0));
    assert!(cluster.diagnose("Service/web").notes[0].contains("scaled to 0"));
    assert_eq!(cluster.problems(), [""; 0]);

    cluster.set("Service/web", "spec.selector", json!({}));
    cluster.expect("Service/web", Failing, "NoEndpoints", "neither a selector");
}

#[test]
fn target_port_must_be_one_that_the_pods_listen_on() {
    let mut cluster = Cluster::site();

    cluster.listeners = vec!["[::]:80", "127.0.0.11:53"];
    cluster.expect("Ingress/web", Failing, "PortNotListening", "to port 8080, but its pods listen on 80.");

    cluster.listeners = vec!["127.0.0.1:8080"];
    cluster.expect("Ingress/web", Failing, "ListensOnLoopback", "0.0.0.0");

    cluster.set("Pod/web-1", "status.containerStatuses.0.state.running.startedAt", json!(JUST_NOW));
    cluster.expect("Ingress/web", Progressing, "ListensOnLoopback", "");

    cluster.listeners = vec!["10.42.0.5:8080"];
    assert_eq!(cluster.diagnose("Ingress/web").health, Healthy);
}

#[test]
fn sockets_of_the_hosts_network_are_not_examined() {
    let mut cluster = Cluster::site();
    cluster.listeners = vec!["0.0.0.0:22"];
    cluster.set("Pod/web-1", "spec.hostNetwork", json!(true));

    assert_eq!(cluster.diagnose("Service/web").health, Healthy);
}

#[test]
fn load_balancer_without_an_address_does_not_affect_the_ingress() {
    let mut cluster = Cluster::site();
    let pending = condition("LoadBalancerReady", "False", "AddressPending", "no address pool exists");
    cluster.set("Service/web", "status.conditions", json!([pending]));

    cluster.expect("Service/web", Degraded, "AddressPending", "no address pool");
    assert_eq!(cluster.diagnose("Ingress/web").health, Healthy);
}

#[test]
fn backend_must_name_a_service_and_one_of_its_ports() {
    let mut cluster = Cluster::site();
    cluster.set("Ingress/web", &format!("{BACKEND}.port.number"), json!(8080));
    cluster.expect("Ingress/web", Failing, "MissingServicePort", "It has: 80/TCP");

    cluster.set("Ingress/web", &format!("{BACKEND}.name"), json!("wbe"));
    let cause = cluster.expect("Ingress/web", Failing, "MissingService", "Did you mean web?");
    assert_eq!(chain(&cause), "Ingress/web Service/wbe!");

    cluster.set("Ingress/web", "spec.defaultBackend.service", json!({"name": "web", "port": {"number": 80}}));
    cluster.expect("Ingress/web", Degraded, "MissingService", "");
    assert_eq!(cluster.diagnose("Ingress/web").summary, "1 of 2 paths work");
}

#[test]
fn unserved_ingress_names_its_class_unless_another_controller_has_it() {
    let mut cluster = Cluster::site();
    cluster.set("Ingress/web", "metadata.annotations", json!({}));
    cluster.expect("Ingress/web", Failing, "ProxyNotListening", "ports 80 and 443");

    cluster.set("Ingress/web", "spec.ingressClassName", json!("haproxy"));
    cluster.expect("Ingress/web", Failing, "MissingIngressClass", "ingressClassName: skein");

    cluster.add("IngressClass/haproxy", json!({"spec": {"controller": "haproxy.org/ingress"}}));
    assert_eq!(cluster.diagnose("Ingress/web").health, Healthy);
}

#[test]
fn findings_of_the_proxys_compiler_are_reported() {
    let mut cluster = Cluster::site();
    let twin = cluster.object("Ingress/web").0.clone();
    cluster.add("Ingress/web2", twin);
    cluster.expect(
        "Ingress/web2",
        Degraded,
        "InvalidIngress",
        "web.test/ already belongs to Ingress shop/web",
    );

    for (name, value) in [("auth-type", "basic"), ("auth-secret", "users")] {
        cluster.object("Ingress/web").set_annotation(&format!("{}{name}", api::ingress::NGINX_PREFIX), value);
    }
    cluster.expect("Ingress/web", Failing, "InvalidIngress", "Secret users not found");

    cluster.add("Secret/users", json!({}));
    assert_eq!(cluster.diagnose("Ingress/web").health, Healthy);
}

#[test]
fn missing_certificate_degrades_an_ingress() {
    let mut cluster = Cluster::site();
    cluster.set("Ingress/web", "spec.tls", json!([{"secretName": "web-tls"}]));
    cluster.expect("Ingress/web", Degraded, "MissingCertificate", "Secret web-tls");

    cluster.object("Ingress/web").set_annotation("cert-manager.io/cluster-issuer", "acme");
    cluster.expect("Ingress/web", Degraded, "MissingIssuer", "ClusterIssuer acme does not exist");

    cluster.add("ClusterIssuer/acme", json!({}));
    cluster.expect("Ingress/web", Progressing, "CertificatePending", "acme");

    cluster.warn("Ingress/web", "SelfCheckFailed", "web.test does not resolve");
    cluster.expect("Ingress/web", Degraded, "CertificateNotIssued", "does not resolve");
}

#[test]
fn policy_that_blocks_the_proxy_is_named() {
    let mut cluster = Cluster::site();
    cluster.is_blocked = |_, peer| matches!(peer, Peer::Proxy);

    let cause = cluster.expect("Ingress/web", Failing, "ProxyBlockedByPolicy", "skein-ingress");
    assert_eq!(chain(&cause), "Ingress/web Service/web Pod/web-1 NetworkPolicy/guard");
}

#[test]
fn route_leads_to_its_gateway_and_its_service() {
    let mut cluster = Cluster::site();
    let rules = json!([{"backendRefs": [{"name": "web", "port": 80}]}]);
    cluster.add("HTTPRoute/web", json!({"spec": {"parentRefs": [{"name": "main"}], "rules": rules}}));
    cluster.expect("HTTPRoute/web", Failing, "MissingGateway", "Gateway main");

    cluster.add("Gateway/main", json!({"spec": {"gatewayClassName": "istio"}}));
    cluster.expect("HTTPRoute/web", Failing, "MissingGatewayClass", "istio");

    let rejection =
        condition("Accepted", "False", "NoMatchingListenerHostname", "No hostname of the route matches");
    cluster.set(
        "HTTPRoute/web",
        "status.parents",
        json!([{"parentRef": {"name": "main"}, "conditions": [rejection]}]),
    );
    cluster.expect("HTTPRoute/web", Failing, "RouteNotAccepted", "No hostname");

    cluster.set("HTTPRoute/web", "status.parents.0.conditions", json!([]));
    assert_eq!(cluster.diagnose("HTTPRoute/web").health, Healthy);

    cluster.listeners = Vec::new();
    cluster.expect("HTTPRoute/web", Failing, "PortNotListening", "no port");
}

#[test]
fn connection_names_what_blocks_it() {
    let mut cluster = Cluster::site();
    assert_eq!(connect(&cluster, "shop", "80").health, Healthy);
    expect(connect(&cluster, "shop", "8080"), Failing, "MissingServicePort", "8080");

    cluster.is_blocked = |direction, _| direction == Direction::Ingress;
    let cause = expect(connect(&cluster, "shop", "80"), Failing, "IngressBlockedByPolicy", "TCP port 8080");
    assert_eq!(chain(&cause), "Pod/web-1 Service/web Pod/web-1 NetworkPolicy/guard");

    cluster.is_blocked = |direction, peer| direction == Direction::Egress && matches!(peer, Peer::Pod(_));
    expect(connect(&cluster, "shop", "80"), Failing, "EgressBlockedByPolicy", "guard");

    cluster.is_blocked = |_, peer| matches!(peer, Peer::Dns);
    expect(connect(&cluster, "shop", "80"), Failing, "DnsBlockedByPolicy", "kube-dns");

    cluster.is_blocked = |_, _| false;
    cluster.separation = Some(Separation { pod_network: "front".into(), service_network: "back".into() });
    expect(connect(&cluster, "shop", "80"), Failing, "DifferentNetworks", "in network back");
}

#[test]
fn headless_service_is_reached_on_any_port_of_its_pods() {
    let mut cluster = Cluster::site();
    cluster.set("Service/web", "spec.clusterIP", json!("None"));
    cluster.listeners = vec!["0.0.0.0:5432"];

    assert_eq!(cluster.diagnose("Service/web").health, Healthy);
    assert_eq!(connect(&cluster, "shop", "5432").health, Healthy);
    expect(connect(&cluster, "shop", "80"), Failing, "PortNotListening", "listen on 5432");
}

fn with_auth_url(url: &str) -> Cluster {
    let mut cluster = Cluster::site();
    cluster.object("Ingress/web").set_annotation("nginx.ingress.kubernetes.io/auth-url", url);
    cluster
}

#[test]
fn auth_url_leads_to_its_service() {
    with_auth_url("http://web:81/").expect("Ingress/web", Failing, "MissingServicePort", "returns 500");
    assert_eq!(with_auth_url("http://web/").diagnose("Ingress/web").health, Healthy);

    let mut cluster = with_auth_url("http://login/");
    cluster.expect("Ingress/web", Failing, "MissingService", "Service login");

    cluster.add("Service/login", json!({"spec": {"selector": {"app": "login"}, "ports": [{"port": 80}]}}));
    let cause = cluster.expect("Ingress/web", Failing, "SelectorMatchesNoPods", "auth-url");
    assert_eq!(chain(&cause), "Ingress/web Service/login");
    assert_eq!(cluster.diagnose("Ingress/web").summary, "0 of 1 paths work");
}

#[test]
fn auth_url_on_the_own_host_follows_the_proxys_routes() {
    let mut cluster = with_auth_url("https://$host/oauth2/auth");
    cluster.expect("Ingress/web", Failing, "UnusableAuthUrl", "Serve https://web.test/oauth2/auth with");

    cluster.warn("Ingress/web", "SharedHost", "Host web.test is also used by Ingress sso/login");
    cluster.expect("Ingress/web", Unknown, "AuthUrlNotChecked", "");

    cluster.add("Ingress/login", Cluster::site().object("Ingress/web").0.clone());
    cluster.set("Ingress/login", "spec.rules.0.http.paths.0.path", json!("/oauth2"));
    assert_eq!(cluster.diagnose("Ingress/web").health, Healthy);

    cluster.set("Ingress/login", &format!("{BACKEND}.name"), json!("login"));
    cluster.expect("Ingress/web", Failing, "MissingService", "auth-url");
}

#[test]
fn event_about_an_auth_server_counts_only_if_the_server_is_hidden() {
    let event = |service: &str| {
        format!(
            "The Ingress returns 500, because its auth-url is unusable: Service {service} has no ready pod"
        )
    };

    let mut cluster = with_auth_url("http://login.sso.svc/");
    cluster.may_read = |_, namespace| namespace == "shop";
    cluster.expect("Ingress/web", Unknown, "Forbidden", "Service login in namespace sso");

    cluster.warn("Ingress/web", "NoBackend", &event("sso/login"));
    cluster.expect("Ingress/web", Failing, "UnusableAuthUrl", "no ready pod");

    let mut recovered = with_auth_url("http://web/");
    recovered.warn("Ingress/web", "NoBackend", &event("shop/web"));
    assert_eq!(recovered.diagnose("Ingress/web").health, Healthy);
}

fn with_route(rules: Value, conditions: Value) -> Cluster {
    let parent = json!({"name": "main"});
    let spec = json!({"parentRefs": [parent], "rules": rules});
    let status =
        json!({"parentRef": parent, "controllerName": api::gateway::CONTROLLER, "conditions": conditions});

    let mut cluster = Cluster::site();
    cluster.add("Gateway/main", json!({}));
    cluster.add("HTTPRoute/web", json!({"spec": spec, "status": {"parents": [status]}}));
    cluster
}

#[test]
fn every_rule_of_a_route_counts() {
    let good = json!({"backendRefs": [{"name": "web", "port": 80}]});
    let weightless = json!({"backendRefs": [{"name": "web", "port": 80, "weight": 0}]});
    let mirror = json!({"filters": [{"type": "RequestMirror"}]});
    let redirect = json!({"filters": [{"type": "RequestRedirect"}]});

    for (rules, health, summary) in [
        (json!([]), Failing, "0 of 1 paths work"),
        (json!([weightless]), Failing, "0 of 1 paths work"),
        (json!([good, mirror]), Degraded, "1 of 2 paths work"),
        (json!([redirect]), Healthy, "1 of 1 paths work"),
    ] {
        let diagnosis = with_route(rules, json!([])).diagnose("HTTPRoute/web");
        assert_eq!((diagnosis.health, diagnosis.summary.as_str()), (health, summary));
    }

    let rejection = condition("Accepted", "False", "UnsupportedValue", "Dropped Rule 0");
    let cluster = with_route(json!([mirror]), json!([rejection]));
    cluster.expect("HTTPRoute/web", Failing, "InvalidRoute", "remove what is not supported");
}

#[test]
fn missing_mirror_degrades_a_route() {
    let mirror =
        json!({"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "shadow", "port": 80}}});
    let rules = json!([{"filters": [mirror], "backendRefs": [{"name": "web", "port": 80}]}]);

    with_route(rules, json!([])).expect("HTTPRoute/web", Degraded, "MissingService", "Create it");
}

#[test]
fn backend_without_a_reference_grant_fails() {
    let rules = json!([{"backendRefs": [{"name": "web", "namespace": "bank", "port": 80}]}]);
    let refusal =
        condition("ResolvedRefs", "False", "RefNotPermitted", "Service bank/web needs a ReferenceGrant");
    let mut cluster = with_route(rules, json!([refusal]));
    cluster.expect("HTTPRoute/web", Failing, "RefNotPermitted", "Create one in namespace bank");

    let as_administrator = cluster.diagnose("HTTPRoute/web");
    assert_eq!(as_administrator.summary, "0 of 1 paths work");

    cluster.may_read = |_, namespace| namespace == "shop";
    assert_eq!(cluster.diagnose("HTTPRoute/web"), as_administrator);
}

#[test]
fn stuck_rollout_is_not_blamed_for_a_connection() {
    let mut broken = Cluster::site();
    broken.break_pod(waiting("ErrImagePull", "not found"));

    let mut cluster = Cluster::site();
    cluster.add("Pod/web-2", broken.object("Pod/web-1").0.clone());
    cluster.expect("Service/web", Degraded, "ImageUnavailable", "");
    assert_eq!(connect(&cluster, "shop", "80").health, Healthy);

    cluster.remove("EndpointSlice/web-x");
    cluster.set("Service/web", "spec.ports.0.targetPort", json!("http"));
    expect(connect(&cluster, "shop", "80"), Failing, "UndefinedTargetPort", "named http");
}
