//! The Gateway API, forward authentication and canaries on a running cluster.

use serde_json::{Value, json};
use testbed::KillMode;
use testbed::gateway::GROUP;

use crate::support::cases::{cases, run_in_order};
use crate::support::gateway::{backend, conditions, install_definitions, object, path_prefix, start_mirrors};
use crate::support::ingress::{curl_outside, ingress, until_event};
use crate::support::shell::sh;
use crate::support::world::World;

const ADDRESS: &str = "10.77.0.200";
const RESOLVED: &str = "Accepted=True/Accepted ResolvedRefs=True/ResolvedRefs";

/// The cluster, and a node that is not the leader and has the pods.
#[derive(Clone, Copy)]
struct Site<'a> {
    world: &'a World,
    node: usize,
}

impl Site<'_> {
    fn apply(self, manifest: &Value) {
        self.world.apply(self.node, manifest);
    }

    fn sh(self, line: &str) -> String {
        sh(self.world, self.node, line)
    }

    fn curl(self, flags: &str) -> String {
        curl_outside(self.world, ADDRESS, flags)
    }

    /// Waits until the response starts with a backend's name or the proxy's status.
    fn until_response(self, flags: &str, start: &str) {
        self.world.until(&format!("{flags} gets {start}"), || self.curl(flags).starts_with(start));
    }

    fn gateway_status(self) -> Value {
        self.world.get(self.node, "gateway", "edge")["status"].take()
    }

    fn until_route(self, name: &str, expected: &str) {
        self.world.until(&format!("route {name} is {expected}"), || {
            conditions(&self.world.get(self.node, "httproute", name)["status"]["parents"][0]) == expected
        });
    }

    fn apply_route(self, name: &str, rules: Value) {
        let spec =
            json!({"parentRefs": [{"name": "edge"}], "hostnames": [format!("{name}.test")], "rules": rules});
        self.apply(&object("HTTPRoute", name, spec));
    }
}

#[test]
fn gateway_routes_and_protects_through_a_failover() {
    let world = &World::cluster(3, "gateway");
    let site = Site { world, node: world.follower() };

    install_definitions(world, site.node);
    world.create_namespace("other");
    site.sh(&format!("skein address-pool add {ADDRESS}"));
    start_mirrors(world, site.node, &["default/web", "default/next", "other/login"]);

    run_in_order(cases![
        listeners_get_an_address_ports_and_certificates(site),
        invalid_route_affects_only_itself(site),
        removing_a_grant_withdraws_access(site),
        auth_url_reaches_only_what_pods_may(site),
        canary_gets_its_share(site),
        next_leader_writes_the_status(site),
        ports_close_with_their_gateway(site),
    ]);
}

fn listeners_get_an_address_ports_and_certificates(site: Site<'_>) {
    let tls = json!({"certificateRefs": [{"name": "edge-tls"}]});
    let listeners = json!([
        {"name": "http", "protocol": "HTTP", "port": 80},
        {"name": "https", "protocol": "HTTPS", "port": 443, "hostname": "web.test", "tls": tls},
        {"name": "extra", "protocol": "HTTP", "port": 8088},
        {"name": "taken", "protocol": "HTTP", "port": 6443},
    ]);
    site.apply(&object("Gateway", "edge", json!({"gatewayClassName": "skein", "listeners": listeners})));
    site.apply_route("web", json!([{"backendRefs": [backend("web", 1)]}]));

    site.until_route("web", RESOLVED);
    site.world.until("the certificate is missing", || {
        let status = site.gateway_status();
        status["addresses"] == json!([{"type": "IPAddress", "value": ADDRESS}])
            && conditions(&status["listeners"][1]).contains("ResolvedRefs=False/InvalidCertificateRef")
    });
    site.until_response("web.test", "web\n");
    site.until_response("web.test:8088", "web\n");

    // The shared address must not lead to the program that has the port.
    assert!(conditions(&site.gateway_status()["listeners"][3]).ends_with("Programmed=False/Pending"));
    assert!(!site.sh("skein get -n kube-system service skein-ingress").contains("6443"));

    let issuer = json!({"apiVersion": "cert-manager.io/v1", "kind": "Issuer", "metadata": {"name": "own"}, "spec": {"selfSigned": {}}});
    site.apply(&issuer);
    site.sh("skein annotate gateway edge cert-manager.io/issuer=own");
    site.world.until("the certificate is loaded", || {
        conditions(&site.gateway_status()["listeners"][1]).ends_with("Programmed=True/Programmed")
    });

    site.sh("skein get secret edge-tls -o jsonpath='{.data.tls\\.crt}' | base64 -d > /srv/edge.crt");
    let certificate = site.world.host(site.node).srv_path().join("edge.crt");
    site.until_response(&format!("--cacert {} https://web.test", certificate.display()), "web\n");
}

fn invalid_route_affects_only_itself(site: Site<'_>) {
    let lost = object("HTTPRoute", "lost", json!({"parentRefs": [{"name": "egde"}]}));
    let output = site.sh(&format!("echo '{lost}' | skein apply -f - 2>&1"));
    assert!(output.contains("Gateway egde not found in namespace default"), "{output}");

    let extension = json!({"type": "ExtensionRef", "extensionRef": {"group": "example.test", "kind": "Login", "name": "a"}});
    let rules = json!([
        {"matches": [path_prefix("/private")], "filters": [extension], "backendRefs": [backend("web", 1)]},
        {"matches": [path_prefix("/later")], "backendRefs": [backend("later", 1)]},
        {"backendRefs": [backend("web", 1)]},
    ]);
    site.apply_route("broken", rules);

    let partial = "PartiallyInvalid=True/UnsupportedValue";
    site.until_route(
        "broken",
        &format!("Accepted=True/Accepted ResolvedRefs=False/BackendNotFound {partial}"),
    );
    site.until_response("broken.test", "web\n");
    assert!(site.curl("broken.test/private").starts_with("500 "));
    assert!(site.curl("broken.test/later").starts_with("500 "));
    assert!(site.curl("web.test").starts_with("web\n"));

    site.sh("skein expose pod/next --name later --port 80 --target-port 8080");
    site.until_route("broken", &format!("{RESOLVED} {partial}"));
    site.until_response("broken.test/later", "next\n");
}

fn removing_a_grant_withdraws_access(site: Site<'_>) {
    let refused = "Accepted=True/Accepted ResolvedRefs=False/RefNotPermitted";
    site.apply_route("foreign", json!([{"backendRefs": [backend("other/login", 1)]}]));
    site.until_route("foreign", refused);

    let from = json!([{"group": GROUP, "kind": "HTTPRoute", "namespace": "default"}]);
    site.apply(&object(
        "ReferenceGrant",
        "other/grant",
        json!({"from": from, "to": [{"group": "", "kind": "Service"}]}),
    ));
    site.until_route("foreign", RESOLVED);
    site.until_response("foreign.test", "login\n");

    site.sh("skein delete -n other referencegrant grant");
    site.until_route("foreign", refused);
    site.until_response("foreign.test", "500 ");
}

fn protected_ingress(name: &str, mut annotations: Value) -> Value {
    annotations["nginx.ingress.kubernetes.io/auth-url"] = json!("http://login.other.svc.cluster.local/auth");
    annotations["nginx.ingress.kubernetes.io/auth-response-headers"] = json!("X-User");

    let mut manifest = ingress(name, annotations, json!([]));
    manifest["spec"]["rules"][0]["host"] = json!("app.test");
    manifest
}

fn auth_url_reaches_only_what_pods_may(site: Site<'_>) {
    site.apply(&protected_ingress("web", json!({})));
    site.until_response("app.test", "401 ");

    let response = site.curl("-b user=ann -H 'X-User: root' app.test");
    assert!(response.contains("X-User: ann") && !response.contains("root"), "{response}");

    // The policy admits the proxy, but not the pods of the Ingress's namespace.
    let from =
        json!([{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}}}]);
    site.apply(&json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "closed", "namespace": "other"},
        "spec": {"podSelector": {"matchLabels": {"closed": "true"}}, "ingress": [{"from": from}]},
    }));
    site.sh("skein label -n other pod login closed=true");
    site.until_response("-b user=ann app.test", "500 ");
    until_event(site.world, "a NetworkPolicy keeps the pods of namespace default");

    site.sh("skein delete -n other networkpolicy closed");
    site.until_response("-b user=ann app.test", "web\n");
}

fn canary_gets_its_share(site: Site<'_>) {
    let annotations = json!({"nginx.ingress.kubernetes.io/canary": "true", "nginx.ingress.kubernetes.io/canary-weight": "25"});
    site.apply(&protected_ingress("next", annotations));
    site.until_response("-b user=ann app.test", "next\n");

    let responses = site.curl("-b user=ann 'app.test/?[1-20]'");
    let count = |name: &str| responses.lines().filter(|line| *line == name).count();
    assert!((4..=6).contains(&count("next")) && count("next") + count("web") == 20, "{responses}");
}

fn next_leader_writes_the_status(site: Site<'_>) {
    let world = site.world;
    let leader = world.leader(site.node).unwrap();
    assert_ne!(leader, site.node);

    let version = world.get(site.node, "httproute", "web")["metadata"]["resourceVersion"].take();
    world.host(leader).kill(KillMode::Silent).unwrap();
    world.until("another node leads", || world.leader(site.node).is_some_and(|index| index != leader));

    site.apply_route("after", json!([{"backendRefs": [backend("next", 1)]}]));
    site.until_route("after", RESOLVED);
    site.until_response("after.test:8088", "next\n");
    site.until_response("app.test", "401 ");

    world.until("the routes are counted", || {
        let status = site.gateway_status();
        [0, 1, 2].map(|index| status["listeners"][index]["attachedRoutes"].as_u64()) == [4, 1, 4].map(Some)
    });
    assert_eq!(world.get(site.node, "httproute", "web")["metadata"]["resourceVersion"], version);
}

fn ports_close_with_their_gateway(site: Site<'_>) {
    site.sh("skein delete gateway edge");

    site.world.until("the port is closed", || {
        let ports = site.sh("ss -ltn; skein get -n kube-system service skein-ingress");
        ports.contains(":80 ") && !ports.contains("8088")
    });
    site.until_route("web", "");
    site.until_response("web.test", "404 ");
}
