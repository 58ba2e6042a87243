//! Gateways with addresses of their own, CORS, mirrors and verified backends on a running cluster.

use api::balancer::HOLDER_ANNOTATION;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;
use testbed::host::Process;

use super::acme::{issuer, resolve_on_nodes, start_pebble};
use crate::support::cases::{cases, run_in_order};
use crate::support::disks::{fill_store_disk, free_store_disk, with_small_disks, write_large_map};
use crate::support::gateway::{backend, conditions, install_definitions, object, start_mirrors};
use crate::support::ingress::{curl_outside, write_certificate};
use crate::support::shell::{sh, try_sh};
use crate::support::world::World;

const SHARED: &str = "10.77.0.11";
const PUBLIC: &str = "10.77.0.205";
const LIST_ENDPOINTS: &str = "skein get endpointslices -l kubernetes.io/service-name=gateway-public -o json";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The first node has the pods and holds no address, so that the holder can fail.
#[test]
fn gateways_keep_their_own_addresses_and_routes() {
    let world = &with_small_disks(3, "gateway-addresses");
    world.load_image(0);
    install_definitions(world, 0);
    sh(world, 0, &format!("skein label node host1 {EXCLUDE_LABEL}="));

    // Without a proxy, the third node must reach the address through its holder.
    let port_user = &world.host(2).spawn("busybox httpd -f -p 443 -h /srv".split(' ')).unwrap();
    start_mirrors(world, 0, &["default/internal", "default/public"]);

    run_in_order(cases![
        conflict_names_the_remedy(world),
        waiting_for_an_address_is_explained(world),
        each_address_has_only_its_routes(world),
        third_node_gets_its_proxy(world, port_user),
        address_needs_the_rights_to_both_kinds(world),
        certificate_is_ordered_at_the_address(world),
        filters_and_policy_apply(world),
        address_leaves_an_unfit_node(world),
        address_survives_a_partition_and_a_kill(world),
        released_address_goes_to_a_gateway_whose_class_asks(world),
    ]);
}

fn gateway(name: &str, extra_port: u16) -> Value {
    let https = |host: &str| {
        let tls = json!({"certificateRefs": [{"name": format!("{name}-tls")}]});
        json!({"name": host, "protocol": "HTTPS", "port": 443, "hostname": host, "tls": tls})
    };
    let listeners = json!([
        {"name": "http", "protocol": "HTTP", "port": 80},
        https("a.test"),
        https("b.test"),
        {"name": "extra", "protocol": "HTTP", "port": extra_port},
    ]);

    object("Gateway", name, json!({"gatewayClassName": "skein", "listeners": listeners}))
}

fn apply_route(world: &World, name: &str, parent: &str, hostnames: &[&str], rule: Value) {
    let spec = json!({"parentRefs": [{"name": parent}], "hostnames": hostnames, "rules": [rule]});
    world.apply(0, &object("HTTPRoute", name, spec));
}

/// Whatever its exit code is.
fn until_output(world: &World, host: usize, line: &str, text: &str) {
    world.until(&format!("'{line}' prints '{text}'"), || try_sh(world, host, line).1.contains(text));
}

fn until_response(world: &World, address: &str, flags: &str, text: &str) {
    world.until(&format!("{flags} at {address} gets {text}"), || {
        curl_outside(world, address, &format!("-m 2 {flags}")).contains(text)
    });
}

fn conflict_names_the_remedy(world: &World) {
    for name in ["internal", "public"] {
        world.apply(0, &gateway(name, 8088));
        apply_route(world, name, name, &[], json!({"backendRefs": [backend(name, 1)]}));
    }

    world.until("the conflicted listener reports its certificate", || {
        conditions(&world.get(0, "gateway", "public")["status"]["listeners"][1])
            .contains("Conflicted=True/HostnameConflict ResolvedRefs=False/InvalidCertificateRef")
    });
    until_output(world, 0, "skein why gateway/public -o json", "skein.dev/own-address=true");
    until_output(world, 0, "skein get gatewayclass skein -o yaml", "name: HTTPRouteCORS");
}

fn waiting_for_an_address_is_explained(world: &World) {
    let spec = json!({"hard": {"services.loadbalancers": "0"}});
    world.apply(
        0,
        &json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "none"}, "spec": spec}),
    );
    sh(world, 0, "skein annotate gateway public skein.dev/own-address=true");
    until_output(world, 0, "skein why gateway/public -o json", "services.loadbalancers");
    until_output(world, 0, "skein why --all-namespaces -o json", "AddressNotAssigned");

    sh(world, 0, "skein delete resourcequota none");
    until_output(world, 0, "skein why gateway/public -o json", "No address pool exists");

    // The agent has this port on every node.
    let mut manifest = gateway("public", 6443);
    manifest["spec"]["addresses"] = json!([{"type": "IPAddress", "value": PUBLIC}]);
    world.apply(0, &manifest);
    until_output(world, 0, "skein why gateway/public -o json", "is not in any address pool");

    // The other address becomes the shared one.
    sh(world, 0, &format!("skein address-pool add 10.77.0.204-{PUBLIC}"));
    world.until("it has its address", || {
        world.get(0, "gateway", "public")["status"]["addresses"] == manifest["spec"]["addresses"]
    });
}

fn each_address_has_only_its_routes(world: &World) {
    until_response(world, PUBLIC, "a.test", "public\n");
    until_response(world, PUBLIC, "a.test:6443", "X-Forwarded-Port: 6443");
    until_response(world, PUBLIC, "a.test", "X-Forwarded-For: 10.77.0.100");
    until_response(world, SHARED, "a.test", "internal\n");
    until_response(world, SHARED, "a.test:8088", "internal\n");
    assert!(curl_outside(world, PUBLIC, "-m 2 a.test:8088").starts_with("curl: "));

    for host in 0..3 {
        let curl = format!("curl -sS -m 5 --noproxy '*' 'http://{PUBLIC}/?[1-6]'");
        until_output(world, host, &curl, "public\n");
        assert_eq!(sh(world, host, &curl).matches("public\n").count(), 6);
    }

    for name in [PUBLIC, "gateway-public"] {
        until_output(
            world,
            0,
            &format!("skein exec internal -- busybox timeout 2 wget -qO- http://{name}/"),
            "public\nGET",
        );
    }
}

fn address_needs_the_rights_to_both_kinds(world: &World) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let patch = json!({"metadata": {"annotations": {"skein.dev/own-address": "true"}}});

    // Each user is named after the only resource that it may write.
    for (resource, prefix, name, refusal) in [
        ("gateways", "apis/gateway.networking.k8s.io", "internal", "permission to create services"),
        ("services", "api", "gateway-public", "permission to update gateways"),
    ] {
        let rule = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": [resource]});
        let binding = json!({
            "metadata": {"name": resource}, "subjects": [{"kind": "User", "name": resource}],
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": resource},
        });
        world
            .api(0)
            .post(&format!("{rbac}/roles"), &json!({"metadata": {"name": resource}, "rules": [rule]}))
            .unwrap();
        world.api(0).post(&format!("{rbac}/rolebindings"), &binding).unwrap();

        let request = format!(
            "curl -sS --unix-socket /run/skein/agent.sock -X PATCH -d '{patch}' -H 'Impersonate-User: {resource}' \
             -H 'Content-Type: application/merge-patch+json' http://skein/{prefix}/v1/namespaces/default/{resource}/{name}"
        );
        until_output(world, 0, &request, refusal);
    }

    let deletion = "curl -sS --unix-socket /run/skein/agent.sock -X DELETE -H 'Impersonate-User: services' \
                    http://skein/api/v1/namespaces/default/services/gateway-public";
    assert!(sh(world, 0, deletion).contains("permission to update gateways"));
}

fn third_node_gets_its_proxy(world: &World, port_user: &Process) {
    assert!(!sh(world, 0, LIST_ENDPOINTS).contains("host3"));
    port_user.signal(Signal::SIGKILL).unwrap();
    until_output(world, 0, LIST_ENDPOINTS, "host3");
}

fn certificate_is_ordered_at_the_address(world: &World) {
    let _servers = start_pebble(world, 3600, PUBLIC);
    resolve_on_nodes(world, "a.test b.test", PUBLIC);
    world.apply(0, &issuer(world, "https://10.77.0.11:14000/dir"));
    sh(world, 0, "skein annotate gateway public cert-manager.io/cluster-issuer=test");

    let flags = format!("--cacert {}/root.crt https://a.test", world.host(0).srv_path().display());
    until_response(world, PUBLIC, &flags, "public\n");
    until_response(world, PUBLIC, &format!("{flags} -H 'Host: b.test'"), "421 ");
    until_response(world, SHARED, &flags, "curl: (60)");

    // As for a Gateway from before an upgrade.
    sh(world, 0, "skein annotate --overwrite gateway public skein.dev/current-behavior=false");
    until_response(world, PUBLIC, &format!("{flags} -H 'Host: b.test'"), "public\n");
}

/// A Service for a port of the first node.
fn expose_host_port(world: &World, name: &str, port: u16) {
    let metadata = json!({"name": name, "labels": {"kubernetes.io/service-name": name}});
    world.apply(0, &json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": [{"port": 80}]}}));

    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
        "addressType": "IPv4", "endpoints": [{"addresses": [SHARED]}], "ports": [{"port": port}],
    });
    world.apply(0, &slice);
}

fn filters_and_policy_apply(world: &World) {
    write_certificate(world, "backend", "DNS:backend.test");
    write_certificate(world, "other", "DNS:backend.test");
    let spawn = |line: &str| world.host(0).spawn(line.split(' ')).unwrap();
    let _backend = spawn("openssl s_server -www -accept 9443 -cert /srv/backend.crt -key /srv/backend.key");
    let mirror = spawn("busybox httpd -f -vv -p 9080 -h /srv");
    expose_host_port(world, "secure", 9443);
    expose_host_port(world, "shadow", 9080);

    let spec = json!({
        "targetRefs": [{"group": "", "kind": "Service", "name": "secure"}],
        "validation": {"hostname": "backend.test", "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "ca"}]},
    });
    world.apply(0, &object("BackendTLSPolicy", "secure", spec));
    let filters = json!([
        {"type": "CORS", "cors": {"allowOrigins": ["https://a.test"]}},
        {"type": "RequestMirror", "requestMirror": {"backendRef": {"name": "shadow", "port": 80}}},
    ]);
    apply_route(
        world,
        "secure",
        "public",
        &["secure.test"],
        json!({"filters": filters, "backendRefs": [backend("secure", 1)]}),
    );

    until_response(world, PUBLIC, "secure.test", "500 ");
    until_output(world, 0, "skein why backendtlspolicy/secure -o json", "NoValidCACertificate");
    until_output(world, 0, "skein why httproute/secure -o json", "ConfigMap ca not found");

    sh(world, 0, "skein create configmap ca --from-file ca.crt=/srv/backend.crt");
    until_response(world, PUBLIC, "secure.test/copied", "s_server");
    until_response(
        world,
        PUBLIC,
        "-i -H 'Origin: https://a.test' secure.test",
        "Allow-Origin: https://a.test",
    );
    world.until("the mirror has a copy", || mirror.stderr().contains("/copied"));
    world.until("the policy is accepted", || {
        conditions(&world.get(0, "backendtlspolicy", "secure")["status"]["ancestors"][0])
            == "Accepted=True/Accepted ResolvedRefs=True/ResolvedRefs"
    });

    sh(world, 0, "skein delete configmap ca && skein create configmap ca --from-file ca.crt=/srv/other.crt");
    until_response(world, PUBLIC, "secure.test", "502 Bad Gateway");
    assert!((0..3).any(|index| world.agent_log(index).contains("does not meet its BackendTLSPolicy")));
}

fn holder(world: &World) -> usize {
    let service = world.get(0, "service", "gateway-public");
    (1..3)
        .find(|index| service["metadata"]["annotations"][HOLDER_ANNOTATION] == world.host(*index).name())
        .unwrap()
}

fn address_leaves_an_unfit_node(world: &World) {
    let victim = holder(world);
    fill_store_disk(world, victim);

    let mut count = 0;
    world.until("the store is full", || {
        count += 1;
        // A write can fail while a full leader hands over.
        let _ = write_large_map(world, 0, &format!("m{count}"));
        try_sh(world, 0, "skein node ls").1.contains("disk full")
    });

    world.until("the address has moved", || holder(world) != victim);
    until_response(world, PUBLIC, "a.test", "public\n");
    until_output(world, victim, &format!("curl -sS -m 2 --noproxy '*' {PUBLIC}"), "public\n");

    free_store_disk(world, victim);
    until_output(world, 0, LIST_ENDPOINTS, world.host(victim).name());
}

fn address_survives_a_partition_and_a_kill(world: &World) {
    let first = holder(world);
    let second = 3 - first;
    let first_name = world.host(first).name();

    world.testbed.partition(&[&[first_name], &["host1", world.host(second).name(), "outside"]]).unwrap();
    until_response(world, PUBLIC, "a.test", "public\n");
    assert_eq!(holder(world), second);

    world.testbed.heal().unwrap();
    until_output(world, first, LIST_ENDPOINTS, first_name);

    world.host(holder(world)).kill(KillMode::Silent).unwrap();
    until_response(world, PUBLIC, "a.test:6443", "public\n");
    assert_eq!(world.get(0, "gateway", "public")["status"]["addresses"][0]["value"], PUBLIC);
}

fn released_address_goes_to_a_gateway_whose_class_asks(world: &World) {
    sh(world, 0, "skein annotate gatewayclass skein skein.dev/own-address=true");
    until_output(world, 0, "skein why gateway/internal -o json", "are in use");
    until_response(world, SHARED, "a.test", "404 ");

    sh(world, 0, "skein delete gateway public");
    until_response(world, PUBLIC, "a.test:8088", "internal\n");
    world.until("nothing of it is left", || {
        !sh(world, 0, "skein get services,endpointslices").contains("gateway-public")
    });

    let class = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "GatewayClass", "metadata": {"name": "other"},
        "spec": {"controllerName": "skein.dev/gateway"},
    });
    world.apply(0, &class);
    sh(world, 0, r#"skein patch gateway internal --type merge -p '{"spec": {"gatewayClassName": "other"}}'"#);
    until_response(world, SHARED, "a.test", "internal\n");
    world.until("the leader has planned it", || {
        let gateway = world.get(0, "gateway", "internal");
        gateway["status"]["conditions"][0]["observedGeneration"] == gateway["metadata"]["generation"]
    });

    sh(world, 0, "skein delete gatewayclass other");
    until_output(world, 0, "skein get gateway internal -o json", "GatewayClass other not found");
}
