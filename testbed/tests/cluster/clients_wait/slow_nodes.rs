//! Nothing is promised or stopped before a slow node's rules have changed.

use std::time::Duration;

use serde_json::{Value, json};
use testbed::clock;

use crate::support::cases::{cases, run_in_order};
use crate::support::gateway::{backend, conditions, install_definitions, object};
use crate::support::services::apply_service;
use crate::support::shell::sh;
use crate::support::traffic::{self, assert_none_failed, from_outside};
use crate::support::waits::holds_throughout;
use crate::support::workloads::condition;
use crate::support::world::World;

const EXAMPLE: &str = include_str!("../../../../examples/hello/hello.yaml");
/// Longer than the example's grace period, and than the time until its containers are killed.
const DELAY: Duration = Duration::from_secs(3);
/// Shorter than the time after which a client repeats its SYN.
const FIRST_ATTEMPT: Duration = Duration::from_millis(900);

#[test]
fn addresses_and_drains_wait_for_the_rules() {
    let world = &World::cluster(3, "slow-rules");
    world.load_image(0);
    install_definitions(world, 0);

    let dockerfile = "FROM small:1\nCMD [\"httpd\", \"-f\", \"-p\", \"80\", \"-h\", \"/www\"]";
    sh(
        world,
        0,
        &format!(
            "mkdir /srv/hello; echo '{dockerfile}' >/srv/hello/Dockerfile; skein build -t hello:1 /srv/hello"
        ),
    );
    world.host(0).command(["skein", "apply", "-f", "-"]).stdin(EXAMPLE).run_ok().unwrap();
    sh(world, 0, "skein address-pool add 10.77.0.200 && skein rollout status deployment/hello");

    run_in_order(cases![
        service_shows_its_address_once_that_works(world),
        gateway_is_programmed_once_its_address_works(world),
        drain_drops_no_request(world),
    ]);
}

/// Each agent changes its rules through one nft process.
fn signal_nft(world: &World, hosts: &[usize], signal: &str) {
    for host in hosts {
        sh(world, *host, &format!("kill -{signal} $(pgrep -x nft)"));
    }
}

fn assert_is_ready_only_when_reachable(world: &World, create: impl Fn(), is_ready: impl Fn() -> bool) {
    signal_nft(world, &[0, 1, 2], "STOP");
    create();
    let has_waited = holds_throughout(DELAY / 2, || !is_ready());
    signal_nft(world, &[0, 1, 2], "CONT");
    assert!(has_waited, "it was ready before any node had rules for it");

    clock::poll(Duration::from_secs(60), Duration::from_millis(1), || is_ready().then_some(())).unwrap();
    let stream = world
        .testbed
        .outside()
        .connect("10.77.0.200:80".parse().unwrap(), testbed::slowdown::stretch(FIRST_ATTEMPT));
    traffic::get(stream, "hello.test").unwrap();
}

fn service_shows_its_address_once_that_works(world: &World) {
    let spec = json!({"type": "LoadBalancer", "selector": {"app": "hello"}, "ports": [{"port": 80}]});
    let status = || world.api(0).get("/api/v1/namespaces/default/services/public").unwrap();

    assert_is_ready_only_when_reachable(
        world,
        || drop(apply_service(world, "public", spec.clone())),
        || {
            let service = status();
            service["status"]["loadBalancer"]["ingress"][0].is_object()
                || condition(&service, "LoadBalancerReady")["status"] == "True"
        },
    );

    world.until("the condition follows", || condition(&status(), "LoadBalancerReady")["status"] == "True");
    sh(world, 0, "skein delete service public");
}

/// The client still has the previous holder of the address in its ARP cache.
fn gateway_is_programmed_once_its_address_works(world: &World) {
    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80}]);
    let mut gateway = object("Gateway", "own", json!({"gatewayClassName": "skein", "listeners": listeners}));
    gateway["metadata"]["annotations"] = json!({"skein.dev/own-address": "true"});

    let rules = json!([{"backendRefs": [backend("hello", 1)]}]);
    world.apply(0, &object("HTTPRoute", "hello", json!({"parentRefs": [{"name": "own"}], "rules": rules})));

    let path = "/apis/gateway.networking.k8s.io/v1/namespaces/default/gateways/own";
    let status = || -> Value { world.api(0).get(path).unwrap()["status"].take() };

    for _ in 0..2 {
        assert_is_ready_only_when_reachable(
            world,
            || world.apply(0, &gateway),
            || conditions(&status()).contains("Programmed=True"),
        );

        sh(world, 0, "skein delete gateway own");
        world.until("the address is free", || !sh(world, 0, "skein get services").contains("10.77.0.200"));
    }
}

fn drain_drops_no_request(world: &World) {
    let requests = [from_outside(world, (world.host(0).address(), 30000).into(), "hello")];
    assert!(world.running_pod_nodes(0, "hello").contains(&"host3".into()));

    let start = clock::now();
    let (attempts, ()) = traffic::during(world, &requests, || {
        signal_nft(world, &[0], "STOP");
        let drain = world.host(1).spawn(["skein", "drain", "host3"]).unwrap();

        world.until("the pod terminates", || sh(world, 1, "skein get pods").contains("Terminating"));
        clock::observe(DELAY, DELAY, || None::<()>);
        signal_nft(world, &[0], "CONT");

        assert!(drain.wait(Duration::from_secs(120)).unwrap().success());
    });

    assert_none_failed(&attempts, start);
}
