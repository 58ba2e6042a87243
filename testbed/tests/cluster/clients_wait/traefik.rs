//! A controller on a healthy node follows the death of another node at once.

use std::time::Duration;

use serde_json::json;
use testbed::{KillMode, clock};

use crate::programs::{copy_program, load_python};
use crate::support::ingress::ingress;
use crate::support::services::{apply_service, start_server};
use crate::support::shell::sh;
use crate::support::traffic::{self, assert_none_failed, from_outside};
use crate::support::world::{World, pod};

/// Go's client gives up a silent connection after 45 seconds.
const RECOVERY_LIMIT: Duration = Duration::from_secs(20);

#[test]
fn traefik_stops_routing_to_each_dead_node() {
    let world = &World::cluster(3, "own-api-traefik");
    world.load_image(0);
    copy_program(world, "programs/bin/traefik", 0);
    load_python(world, 0);

    let setup = "skein create serviceaccount traefik &&
        skein create clusterrolebinding traefik --clusterrole=cluster-admin --serviceaccount=default:traefik";
    sh(world, 0, setup);

    let command = "exec /srv/traefik --providers.kubernetesingress --entrypoints.web.address=:8000 \
        --serverstransport.forwardingtimeouts.dialtimeout=2s --global.checknewversion=false";
    let mut traefik = pod("traefik", command, "Always");
    let spec = &mut traefik["spec"];
    spec["nodeName"] = json!("host1");
    spec["serviceAccountName"] = json!("traefik");
    spec["volumes"] = json!([{"name": "srv", "hostPath": {"path": "/srv"}}]);
    spec["containers"][0]["image"] = json!("postgres-python:15");
    spec["containers"][0]["volumeMounts"] = json!([{"name": "srv", "mountPath": "/srv"}]);
    spec["containers"][0]["ports"] = json!([{"containerPort": 8000, "hostPort": 8000}]);
    world.apply(0, &traefik);

    for node in 0..3 {
        start_server(world, &format!("web-{node}"), "web", node);
    }
    apply_service(world, "web", json!({}));

    let class = json!({"metadata": {"name": "traefik"}, "spec": {"controller": "traefik.io/ingress-controller"},
        "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass"});
    let mut route = ingress("web", json!({}), json!([]));
    route["spec"]["ingressClassName"] = json!("traefik");
    world.apply(0, &class);
    world.apply(0, &route);

    let requests = [from_outside(world, (world.host(0).address(), 8000).into(), "web.test")];
    for victim in [1, 2] {
        let (attempts, recovered_at) = traffic::during(world, &requests, || {
            world.host(victim).kill(KillMode::Silent).unwrap();

            let succeeds = || (0..10).all(|_| requests[0]().is_ok()).then(clock::now);
            let limit = testbed::slowdown::stretch(RECOVERY_LIMIT);
            clock::poll(limit, Duration::from_millis(50), succeeds)
                .expect("Traefik still routes to the dead pod")
        });
        assert_none_failed(&attempts, recovered_at);

        let failed_count = attempts.iter().filter(|attempt| attempt.result.is_err()).count();
        println!("host{}: {failed_count} of {} requests failed", victim + 1, attempts.len());

        world.host(victim).boot().unwrap();
        world.host(victim).start_agent().unwrap();
        world.wait_for_voters(3);
    }
}
