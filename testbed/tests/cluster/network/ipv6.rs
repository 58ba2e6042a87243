//! IPv6 clients of the Ingress proxy, the API and the registry.

use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::cases::{cases, run_in_order};
use crate::support::gateway::{backend, install_definitions, object, path_prefix};
use crate::support::ingress::{deploy_web, ingress};
use crate::support::shell::{expect_exit, sh};
use crate::support::world::World;

const CLIENT: &str = "2001:db8::1";
/// The node's addresses, which differ only in their last bit.
const FIRST: &str = "2001:db8::10";
const SECOND: &str = "2001:db8::11";
const GATEWAY_PORT: u16 = 8081;
const PORTS: [u16; 5] = [80, 443, 5000, 6443, GATEWAY_PORT];

fn curl(world: &World, arguments: &str) -> String {
    let line = format!("curl -sS -m 5 --noproxy '*' {arguments} 2>&1");
    world.testbed.outside().run(["sh", "-c", &line]).unwrap().stdout
}

/// Waits for the status of an IPv6 client's request to `web.test`.
fn until_status(world: &World, flags: &str, status: &str) {
    let arguments =
        format!("-o /dev/null -w '%{{http_code}}' -H 'Host: web.test' {flags} 'http://[{FIRST}]'");
    world.until(&format!("the status is {status}"), || curl(world, &arguments) == status);
}

fn open_ports(world: &World, address: &str) -> Vec<u16> {
    let is_open = |port: &u16| {
        let socket = SocketAddr::new(address.parse().unwrap(), *port);
        world.testbed.outside().connect(socket, Duration::from_millis(300)).is_ok()
    };
    PORTS.into_iter().filter(is_open).collect()
}

fn restart(world: &World, flags: &[&str]) {
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.host(0).start_agent_with(flags, true).unwrap();
    world.until("IPv4 clients are served", || open_ports(world, "10.77.0.11") == PORTS);
}

fn annotate(world: &World, name: &str, value: &str) {
    world.apply(
        0,
        &ingress("web", json!({format!("nginx.ingress.kubernetes.io/{name}"): value}), Value::Null),
    );
}

fn apply_gateway(world: &World) {
    install_definitions(world, 0);

    let listener =
        json!({"name": "extra", "protocol": "HTTP", "port": GATEWAY_PORT, "hostname": "gateway.test"});
    world.apply(0, &object("Gateway", "edge", json!({"gatewayClassName": "skein", "listeners": [listener]})));

    let rule = json!({"matches": [path_prefix("/")], "backendRefs": [backend("web", 1)]});
    world.apply(0, &object("HTTPRoute", "web", json!({"parentRefs": [{"name": "edge"}], "rules": [rule]})));
}

#[test]
fn ipv6_clients_are_served_on_request() {
    let world = &World::cluster(1, "ipv6");
    let add_address = ["ip", "address", "add", &format!("{CLIENT}/64"), "dev", "eth0", "nodad"];
    world.testbed.outside().run(add_address).unwrap().ok().unwrap();
    for address in [FIRST, SECOND] {
        sh(world, 0, &format!("ip address add {address}/64 dev eth0 nodad"));
    }

    deploy_web(world, 1);
    world.apply(0, &ingress("web", json!({}), Value::Null));
    apply_gateway(world);

    let cases = cases![
        only_selected_addresses_answer(world),
        source_ranges_apply(world),
        only_trusted_proxies_name_a_client(world),
        host_can_be_a_literal(world),
        api_and_registry_have_a_certificate(world),
        unusable_settings_are_explained(world),
    ];
    run_in_order(cases);
}

fn only_selected_addresses_answer(world: &World) {
    world.until("IPv4 clients are served", || open_ports(world, "10.77.0.11") == PORTS);
    assert!(open_ports(world, FIRST).is_empty(), "IPv6 is off by default");

    // The longest list that is allowed.
    let mut ranges: Vec<String> = (1..32).map(|subnet| format!("2001:db8:{subnet}::/48")).collect();
    ranges.push(SECOND.into());
    restart(world, &["--ipv6-addresses", &ranges.join(","), "--publish-addresses", "primary"]);
    world.until("the listed address answers", || open_ports(world, SECOND) == PORTS);
    assert!(open_ports(world, FIRST).is_empty());
    assert_eq!(sh(world, 0, "curl -sk -m 5 --noproxy '*' 'https://[::1]:6443/livez'"), "ok");

    restart(world, &["--ipv6-addresses", "all"]);
    world.until("all addresses answer", || [FIRST, SECOND].iter().all(|ip| open_ports(world, ip) == PORTS));
    until_status(world, "", "200");

    let request = format!("-H 'Host: gateway.test' 'http://[{FIRST}]:{GATEWAY_PORT}'");
    world.until("the Gateway routes the request", || curl(world, &request) == "hello\n");
}

fn source_ranges_apply(world: &World) {
    // The expected status alternates, so that each one shows the newest annotation.
    for (name, ranges, status) in [
        ("allowlist-source-range", "0.0.0.0/0", "403"),
        ("allowlist-source-range", "192.0.2.0/24,2001:db8::/64", "200"),
        ("denylist-source-range", "0.0.0.0/0", "403"),
        ("denylist-source-range", "10.0.0.0/8,2001:db8::2", "200"),
        ("denylist-source-range", CLIENT, "403"),
    ] {
        annotate(world, name, ranges);
        until_status(world, "", status);
    }
}

fn only_trusted_proxies_name_a_client(world: &World) {
    let header = "-H 'X-Forwarded-For: 192.0.2.7'";
    annotate(world, "allowlist-source-range", "192.0.2.7");

    for (proxies, status) in [("2001:db8::/64", "200"), ("0.0.0.0/0", "403")] {
        let settings = format!("skein.dev/use-forwarded-headers=true skein.dev/proxy-real-ip-cidr={proxies}");
        sh(world, 0, &format!("skein annotate --overwrite namespace kube-system {settings}"));
        until_status(world, header, status);
    }
}

fn host_can_be_a_literal(world: &World) {
    let mut any_host = ingress("web", json!({}), Value::Null);
    any_host["spec"]["rules"][0].as_object_mut().unwrap().remove("host");
    world.apply(0, &any_host);
    world.until("a rule without a host matches", || curl(world, &format!("'http://[{FIRST}]'")) == "hello\n");
    assert_eq!(curl(world, &format!("-k --http2 'https://[{FIRST}]'")), "hello\n");

    any_host["metadata"]["annotations"] = json!({"nginx.ingress.kubernetes.io/force-ssl-redirect": "true"});
    world.apply(0, &any_host);
    let request = format!("-o /dev/null -w '%{{redirect_url}}' -H 'Host: [{FIRST}]:80' 'http://[{FIRST}]/a'");
    world.until("the redirect keeps the literal", || curl(world, &request) == format!("https://[{FIRST}]/a"));
}

fn api_and_registry_have_a_certificate(world: &World) {
    let directory = world.testbed.directory();
    let kubeconfig = directory.join("kubeconfig").display().to_string();
    let settings = sh(world, 0, "skein kubeconfig").replace("10.77.0.11", &format!("[{FIRST}]"));
    std::fs::write(&kubeconfig, &settings).unwrap();

    let kubectl = ["kubectl", "--kubeconfig", &kubeconfig, "get", "--raw", "/api/v1/namespaces/default"];
    let output = world.testbed.outside().run(kubectl).unwrap();
    assert!(output.stderr.contains(&format!("not {FIRST}")), "{}", output.stderr);

    sh(world, 0, &format!("skein cluster tls-san add {FIRST}"));
    world
        .until("kubectl accepts the certificate", || world.testbed.outside().run(kubectl).unwrap().success());

    std::fs::write(world.host(0).srv_path().join("kubeconfig"), settings).unwrap();
    assert!(sh(world, 0, "skein --kubeconfig /srv/kubeconfig get nodes").contains("host1"));

    let authority = directory.join("ca.crt");
    let root_ca = world.get(0, "configmap", "kube-root-ca.crt");
    std::fs::write(&authority, root_ca["data"]["ca.crt"].as_str().unwrap()).unwrap();
    let response = curl(world, &format!("-i --cacert {} 'https://[{FIRST}]:5000/v2/'", authority.display()));
    assert!(response.contains("registry/2.0"), "{response}");

    // The audit log has the client's own address.
    curl(world, &format!("-k -u nobody:wrong 'https://[{FIRST}]:5000/v2/_catalog'"));
    world.until("the denial is logged", || {
        sh(world, 0, "cat /var/lib/skein/audit/*.log").contains(&format!("\"{CLIENT}\""))
    });
}

fn unusable_settings_are_explained(world: &World) {
    restart(world, &["--ipv6-addresses", "2001:db8:1::/64"]);
    assert!(world.agent_log(0).contains("no address of this node matches --ipv6-addresses"));

    let agent = "skein agent --ipv6-addresses all";
    expect_exit(world, 0, &format!("{agent} --publish-addresses primary"), 1, "list the IPv6 addresses");

    sh(world, 0, "echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6");
    expect_exit(world, 0, agent, 1, "IPv6 is disabled on every interface");
}
