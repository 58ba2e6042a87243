//! A highly available stack keeps its settings, and the clients of its services wait.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use testbed::{KillMode, clock};

use crate::programs::copy_program;
use crate::support::clients::ClientPod;
use crate::support::shell::{expect_exit, sh};
use crate::support::traffic::{self, Request, assert_none_failed, from_outside};
use crate::support::world::World;

/// The health check connects to the service's own name.
const COMPOSE: &str = r#"
services:
  web:
    image: small:1
    command: [sh, -c, "httpd -f -p 8080 -h /site & trap 'kill $$!; sleep 1; exit' TERM; wait"]
    volumes: ["./site:/site:ro"]
    ports: ["8080:8080"]
    healthcheck: {test: "nc web 8080 -e true", interval: 1s}
    deploy: {placement: {constraints: [node.hostname != host1]}}
"#;

fn deploy_line(flags: &str) -> String {
    format!("cd /srv/shop; PATH=/srv:$PATH skein stack deploy --wait {flags} shop")
}

#[test]
fn one_flag_lets_a_stack_survive_its_node() {
    let world = &World::cluster(3, "available-stack");
    world.load_image(0);
    copy_program(world, "compose/bin/docker-compose", 0);

    sh(world, 0, "mkdir -p /srv/shop/site; echo first >/srv/shop/site/index.html");
    std::fs::write(world.host(0).srv_path().join("shop/compose.yaml"), COMPOSE).unwrap();

    expect_exit(world, 0, &deploy_line("--highly-available lots"), 2, "or 'off'");

    // These nodes cannot hold replicated volumes.
    let with_volume = COMPOSE.replace("./site:/site:ro", "data:/site") + "volumes: {data: }\n";
    std::fs::write(world.host(0).srv_path().join("shop/volume.yaml"), with_volume).unwrap();
    let remedy = "can hold a replicated volume";
    expect_exit(world, 0, &deploy_line("-c volume.yaml --highly-available 1G"), 1, remedy);
    assert_eq!(sh(world, 0, "skein get pvc,deployments -o name").trim(), "");

    let summary = "New connections wait up to 60s for a replacement of: web.";
    expect_exit(world, 0, &deploy_line("--highly-available 1G"), 0, summary);

    let mut manifest = ClientPod::manifest(world, 0);
    manifest["metadata"]["annotations"] = json!({api::network::NETWORK: "shop_default"});
    let client = ClientPod::start_from(world, 0, &manifest);

    let lookup =
        sh(world, 0, "skein exec client -- nslookup -type=a web. | sed -n '/^Name:/,$s/^Address: *//p'");
    let name: SocketAddr = format!("{}:8080", lookup.trim()).parse().unwrap();
    let requests: &[Request<'_>] = &[
        Box::new(|| traffic::get(client.connect(name, Duration::from_secs(60)), "web")),
        from_outside(world, (world.host(0).address(), 8080).into(), "web"),
    ];

    let start = clock::now();
    let (attempts, _) = traffic::during(world, requests, || {
        sh(world, 0, "echo second >/srv/shop/site/index.html");
        expect_exit(world, 0, &deploy_line(""), 0, summary)
    });
    assert_none_failed(&attempts, start);
    assert!(start.elapsed() < Duration::from_secs(55), "the health check has waited for the hold");
    assert!(world.http("10.77.0.11:8080").unwrap().ends_with("second\n"));

    let pods = sh(world, 0, "skein stack ps shop");
    let victim = world.testbed.hosts().iter().find(|host| pods.contains(host.name())).unwrap();
    let (attempts, killed_at) = traffic::during(world, requests, || {
        victim.kill(KillMode::Silent).unwrap();
        clock::now()
    });
    assert_none_failed(&attempts, killed_at);

    let output = expect_exit(world, 0, &deploy_line("--hold off"), 0, "survive the loss of a node: web.");
    assert!(
        !output.contains("wait up to")
            && !sh(world, 0, "skein get service shop-web -o json").contains("skein.dev/hold")
    );
}
