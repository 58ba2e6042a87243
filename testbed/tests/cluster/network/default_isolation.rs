//! What is closed by default: unpublished pods, and Ingresses with access control that skein does not enforce.

use serde_json::json;

use crate::support::ingress::ingress;
use crate::support::services::{apply_service, echo_pod};
use crate::support::shell::sh;
use crate::support::world::World;

#[test]
fn only_published_ports_are_reachable() {
    let world = &World::cluster(1, "closed");
    let node = world.host(0).address();
    world.apply(0, &echo_pod("web", "web", "host1"));

    let vip = format!("{}:80", apply_service(world, "web", json!({})));
    let route = format!("ip route add 10.42.0.0/15 via {node}");
    assert!(world.testbed.outside().run(route.split(' ')).unwrap().success());

    sh(world, 0, "skein annotate namespace kube-system skein.dev/allowed-sources=10.77.0.0/24");
    world.until("an allowed source is served", || world.http(&vip).is_some());
    let error = world.fails(
        0,
        &["sh", "-c", "skein annotate --overwrite namespace kube-system skein.dev/allowed-sources=lan"],
    );
    assert!(error.contains("must be an IPv4 address or a CIDR range"), "{error}");

    sh(world, 0, "skein annotate namespace kube-system skein.dev/allowed-sources-");
    world.until("the ClusterIP is closed", || world.http(&vip).is_none());

    let middlewares = "traefik.ingress.kubernetes.io/router.middlewares";
    let status_command =
        format!("curl -s -m 2 --noproxy '*' -o /dev/null -w '%{{http_code}}' -H 'Host: web.test' {node}");
    for (annotations, expected) in [
        (json!({"ingress.kubernetes.io/whitelist-source-range": "192.0.2.0/24"}), "403"),
        (json!({"traefik.ingress.kubernetes.io/router.entrypoints": "websecure"}), "308"),
        (json!({middlewares: "login", "skein.dev/ignore-annotations": middlewares}), "200"),
        (json!({middlewares: "login"}), "503"),
    ] {
        world.apply(0, &ingress("web", annotations, json!([])));
        world.until(expected, || {
            world.testbed.outside().run(["sh", "-c", &status_command]).unwrap().stdout == expected
        });
    }

    let duplicate_ingress = ingress("web", json!({}), json!([]));
    let output = sh(
        world,
        0,
        &format!("skein create namespace b; echo '{duplicate_ingress}' | skein apply -n b -f - 2>&1"),
    );
    assert!(output.contains("also used by Ingress default/web"), "{output}");

    for (namespace, text) in [
        ("default", "middlewares is not supported"),
        ("default", "used by Ingress b/web"),
        ("b", "used by Ingress default/web"),
    ] {
        world.until(text, || sh(world, 0, &format!("skein events -n {namespace}")).contains(text));
    }
}
