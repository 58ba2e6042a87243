//! The clients of a Service with one replica wait for its replacement.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::{KillMode, clock};

use crate::support::cases::{cases, run_in_order};
use crate::support::clients::ClientPod;
use crate::support::faults::isolate;
use crate::support::gateway::{backend, install_definitions, object};
use crate::support::ingress::ingress;
use crate::support::services::apply_service;
use crate::support::shell::{expect_exit, metric, sh};
use crate::support::traffic::{self, Request, assert_none_failed, from_outside};
use crate::support::workloads::condition;
use crate::support::world::{World, web_deployment};

const NODE_PORT: u16 = 30080;
const BALANCER: &str = "10.77.0.200:80";
const TIMEOUT: Duration = Duration::from_secs(60);
/// Without a probe, it is ready a second before it listens. When it is stopped, it refuses connections for a second.
const SERVER: &str = "sleep 1; httpd -f -p 8080 -h /www & trap 'kill $!; sleep 1; exit' TERM; wait";

/// The first node is the clients' entrance, and runs no server.
#[test]
fn clients_wait_through_updates_drains_and_failures() {
    let world = &World::cluster(3, "holds");
    world.load_image(0);
    install_definitions(world, 0);

    let client = &ClientPod::start(world, 0);
    let address = deploy(world);
    let proxy = (world.host(0).address(), 80).into();

    let requests: &[Request<'_>] = &[
        Box::new(|| traffic::get(client.connect(address, TIMEOUT), "web")),
        from_outside(world, (world.host(0).address(), NODE_PORT).into(), "web"),
        from_outside(world, BALANCER.parse().unwrap(), "web"),
        from_outside(world, proxy, "web.test"),
        from_outside(world, proxy, "gateway.test"),
    ];

    run_in_order(cases![
        invalid_annotation_is_refused(world),
        update_fails_no_request(world, requests),
        drain_fails_no_request(world, requests),
        power_cut_fails_no_later_request(world, requests),
        partition_fails_no_later_request(world, requests),
        waits_are_counted_and_predicted(world),
        nobody_waits_for_a_crash_loop_or_zero_replicas(world, requests),
        wait_ends_without_the_agent(world, requests),
    ]);
}

fn deployment(command: &str) -> Value {
    let mut web = web_deployment("web", 1);
    web["spec"]["strategy"] = json!({"type": "Recreate"});

    let spec = &mut web["spec"]["template"]["spec"];
    spec["terminationGracePeriodSeconds"] = json!(5);
    spec["nodeSelector"] = json!({"role": "server"});
    spec["containers"][0]["command"] = json!(["sh", "-c", command]);
    web
}

/// Returns the Service's address.
fn deploy(world: &World) -> SocketAddr {
    sh(
        world,
        0,
        "skein label node host2 host3 role=server node.kubernetes.io/exclude-from-external-load-balancers=",
    );
    sh(world, 0, "skein address-pool add 10.77.0.200");
    world.apply(0, &deployment(SERVER));

    let ports = json!([{"port": 80, "targetPort": 8080, "nodePort": NODE_PORT}]);
    let address = apply_service(world, "web", json!({"type": "LoadBalancer", "ports": ports}));
    sh(world, 0, "skein annotate service web skein.dev/hold=50s");
    sh(world, 0, "skein address-pool add 10.77.0.201");

    let listeners = json!([{"name": "http", "protocol": "HTTP", "port": 80, "hostname": "gateway.test"}]);
    let rules = json!([{"backendRefs": [backend("web", 1)]}]);
    world.apply(0, &ingress("web", json!({}), json!([])));
    world
        .apply(0, &object("Gateway", "shared", json!({"gatewayClassName": "skein", "listeners": listeners})));
    world.apply(0, &object("HTTPRoute", "web", json!({"parentRefs": [{"name": "shared"}], "rules": rules})));

    format!("{address}:80").parse().unwrap()
}

fn server_node(world: &World) -> usize {
    world.until("one server runs", || world.running_pod_nodes(0, "web").len() == 1);

    let name = world.running_pod_nodes(0, "web").remove(0);
    world.testbed.hosts().iter().position(|host| host.name() == name).unwrap()
}

fn until_node_is_back(world: &World, node: usize) {
    world.until("the node is ready", || {
        let object = world.api(0).get(&format!("/api/v1/nodes/{}", world.host(node).name()));
        object.is_ok_and(|object| condition(&object, "Ready")["status"] == "True")
    });
    world.wait_for_voters(3);
}

/// `disturb` returns the time from which no request may fail.
fn assert_requests_wait(world: &World, requests: &[Request<'_>], disturb: impl FnOnce() -> Instant) {
    let (attempts, since) = traffic::during(world, requests, disturb);
    assert_none_failed(&attempts, since);

    for series in 0..requests.len() {
        let longest =
            attempts.iter().filter(|attempt| attempt.series == series).map(|attempt| attempt.took).max();
        assert!(longest > Some(Duration::from_millis(500)), "series {series} never had to wait");
    }
}

fn invalid_annotation_is_refused(world: &World) {
    expect_exit(world, 0, "skein annotate --overwrite service web skein.dev/hold=20", 1, "from 1s to 2m");
    expect_exit(world, 0, "skein annotate deployment web skein.dev/hold=20s", 0, "set it on the Service");
    sh(world, 0, "skein annotate deployment web skein.dev/hold-");
}

fn update_fails_no_request(world: &World, requests: &[Request<'_>]) {
    assert_requests_wait(world, requests, || {
        let start = clock::now();
        sh(world, 0, "skein rollout restart deployment/web && skein rollout status deployment/web");
        start
    });
}

fn drain_fails_no_request(world: &World, requests: &[Request<'_>]) {
    let name = world.host(server_node(world)).name();

    assert_requests_wait(world, requests, || {
        let start = clock::now();
        sh(world, 0, &format!("skein drain {name} && skein uncordon {name}"));
        start
    });
}

fn power_cut_fails_no_later_request(world: &World, requests: &[Request<'_>]) {
    let victim = server_node(world);

    assert_requests_wait(world, requests, || {
        world.host(victim).kill(KillMode::Silent).unwrap();
        clock::now()
    });

    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    until_node_is_back(world, victim);
}

fn partition_fails_no_later_request(world: &World, requests: &[Request<'_>]) {
    let victim = server_node(world);

    assert_requests_wait(world, requests, || {
        isolate(world, victim);
        clock::now()
    });

    world.testbed.heal().unwrap();
    until_node_is_back(world, victim);
}

fn waits_are_counted_and_predicted(world: &World) {
    assert!(metric(world, 0, r#"skein_service_holds_total{outcome="replaced"}"#) >= 2);
    assert!(metric(world, 0, r#"skein_ingress_waits_total{outcome="answered"}"#) >= 8);
    assert_eq!(metric(world, 0, r#"skein_ingress_waits_total{outcome="failed"}"#), 0);
    assert_eq!(metric(world, 0, "skein_ingress_waiting_requests"), 0);

    let check = sh(world, 0, "skein cluster check-failover || true");
    assert!(check.contains("its clients wait, for up to 50 s"), "{check}");
}

/// Waits until each request fails long before the hold would end.
fn until_requests_fail_at_once(world: &World, requests: &[Request<'_>]) {
    let start = clock::now();
    for request in requests {
        world.until("the request fails", || request().is_err());
    }

    assert!(start.elapsed() < Duration::from_secs(40), "{:?}", start.elapsed());
}

fn restore(world: &World, requests: &[Request<'_>]) {
    world.apply(0, &deployment(SERVER));
    sh(world, 0, "skein scale deployment/web --replicas 1 && skein rollout status deployment/web");
    world.until("the server responds", || requests.iter().all(|request| request().is_ok()));
}

fn nobody_waits_for_a_crash_loop_or_zero_replicas(world: &World, requests: &[Request<'_>]) {
    world.apply(0, &deployment("exit 1"));
    until_requests_fail_at_once(world, requests);
    restore(world, requests);

    sh(world, 0, "skein scale deployment/web --replicas 0");
    until_requests_fail_at_once(world, requests);
    restore(world, requests);
}

fn wait_ends_without_the_agent(world: &World, requests: &[Request<'_>]) {
    sh(world, 0, "skein annotate --overwrite service web skein.dev/hold=8s");

    let mut unschedulable = deployment(SERVER);
    unschedulable["spec"]["template"]["spec"]["nodeSelector"] = json!({"role": "none"});
    world.apply(0, &unschedulable);

    let list_holds = || sh(world, 0, "nft list set inet skein held_node_ports");
    world.until("the hold begins", || list_holds().contains(&NODE_PORT.to_string()));
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();

    world.until("the hold expires", || !list_holds().contains(&NODE_PORT.to_string()));
    assert!(requests[1]().is_err());
}
