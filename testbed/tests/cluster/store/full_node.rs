//! A node whose store is full keeps following the cluster in memory, and so can free its own disk.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::api_client::ApiClient;
use crate::support::disks::{CONFIG_MAPS_PATH, write_large_map};
use crate::support::faults::isolate;
use crate::support::services::apply_service;
use crate::support::shell::{sh, srv_file};
use crate::support::workloads::{condition, heartbeat_workload, last_beat};
use crate::support::world::{World, pod};

const NODES: usize = 4;
const DATA_DIRECTORY: &str = "/var/lib/skein";
/// A voter, which the fourth node replaces when it is full.
const FULL: usize = 1;

#[test]
fn full_node_stays_current_and_frees_its_disk() {
    let world = &cluster_with_a_small_disk();
    let name = world.host(FULL).name();

    world.apply(0, &heartbeat_workload("StatefulSet", "db", name));
    world.apply(0, &hoarding_pod(name));
    world.until("the pods run", || {
        last_beat(world, FULL, "db") > 0.0
            && world.run(0, &["skein", "get", "pods"]).matches("1/1").count() == 2
    });

    world.run(0, &["skein", "create", "serviceaccount", "robot"]);
    let token = world.run(0, &["skein", "create", "token", "robot"]);
    let discovery_code =
        || ApiClient::new(world, FULL, Some(token.trim())).send("GET", "/api", &Value::Null).0;
    assert_eq!(discovery_code(), 200);

    fill_store(world);
    world.until("the observer has its vote", || !is_voter(world, FULL));

    // DNS and credentials are current.
    let address = apply_service(world, "late", json!({}));
    let resolves =
        || sh(world, FULL, "dig +short +time=1 +tries=1 @10.43.0.10 late.default.svc.cluster.local; true");
    world.until("it resolves a new Service", || resolves().trim() == address);

    world.run(0, &["skein", "delete", "serviceaccount", "robot"]);
    world.until("it rejects a deleted account's token", || discovery_code() == 401);

    // It renews no lease.
    let replacement_beat = || {
        let others = (0..NODES).filter(|index| *index != FULL);
        others.flat_map(|index| first_beat(world, index)).next()
    };
    world.until("the fenced pod is replaced", || replacement_beat().is_some());
    assert!(Some(last_beat(world, FULL, "db")) < replacement_beat(), "the pod ran twice");

    restarted_agent_waits_for_a_quorum(world);
    world.until("it resolves the Service again", || resolves().trim() == address);
    assert_eq!(ready_reason(world), "StoreFull");

    // The node itself takes the request.
    world.run(FULL, &["skein", "delete", "pod", "hoarder"]);
    world.until("the node is fit again", || {
        condition(&world.get(0, "node", name), "Ready")["status"] == "True"
    });
    assert!(world.agent_log(FULL).contains("the store's disk has caught up"));
}

fn cluster_with_a_small_disk() -> World {
    let world = World::without_agents(NODES, "full-node");
    world.run(FULL, &["mkdir", "-p", DATA_DIRECTORY]);
    world.run(FULL, &["mount", "-t", "tmpfs", "-o", "size=256m,mode=700", "small", DATA_DIRECTORY]);

    for index in 0..NODES {
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    world.join(0, 1);
    world.join(0, 2);
    world.until("the small node votes", || is_voter(&world, FULL));
    world.join(0, 3);
    world.load_image(0);

    world
}

fn is_voter(world: &World, index: usize) -> bool {
    let voters = world.status(0).unwrap()["voters"].clone();
    voters.as_array().unwrap().contains(&json!(world.host(index).name()))
}

/// A pod that takes enough space for the store to recover, and is never evicted.
fn hoarding_pod(node: &str) -> Value {
    let mut hoarder =
        pod("hoarder", "dd if=/dev/zero of=/hoard bs=1M count=96 && >/done; sleep 3600", "Always");
    hoarder["spec"]["nodeName"] = json!(node);
    hoarder["spec"]["priorityClassName"] = json!("system-node-critical");
    hoarder["spec"]["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": ["sh", "-c", "[ -e /done ]"]}, "periodSeconds": 1});
    hoarder
}

fn ready_reason(world: &World) -> Value {
    condition(&world.get(0, "node", world.host(FULL).name()), "Ready")["reason"].clone()
}

fn fill_store(world: &World) {
    let mut count = 0;
    world.until("the store is full", || {
        // The node frees what it can.
        sh(world, FULL, &format!("cat /dev/zero >>{DATA_DIRECTORY}/filler 2>/dev/null; true"));

        count += 1;
        let _ = write_large_map(world, 0, &format!("m{count}"));
        world.run(0, &["skein", "node", "ls"]).contains("disk full")
    });

    sh(world, FULL, &format!("cat /dev/zero >>{DATA_DIRECTORY}/filler 2>/dev/null; true"));
    world.until("the node is unfit", || ready_reason(world) == "StoreFull");
}

fn first_beat(world: &World, index: usize) -> Option<f64> {
    srv_file(world, index, "db").lines().next()?.parse().ok()
}

/// A restart loses what was only in memory, so the agent must not pass off its disk's state as current.
fn restarted_agent_waits_for_a_quorum(world: &World) {
    world.run(0, &["skein", "create", "configmap", "in-memory"]);
    let url =
        format!("http://skein{CONFIG_MAPS_PATH}?resourceVersion=0&fieldSelector=metadata.name=in-memory");
    let local_read =
        || sh(world, FULL, &format!("curl -s -D - --unix-socket /run/skein/agent.sock '{url}'; true"));
    world.until("the node has the object", || local_read().contains("in-memory"));

    isolate(world, FULL);
    world.host(FULL).kill_agent(Signal::SIGKILL).unwrap();

    let mut response = String::new();
    world.until("the new agent serves the state on its disk", || {
        response = local_read();
        response.contains("200 OK") && !response.contains("in-memory")
    });
    assert!(response.contains("no quorum has confirmed"), "{response}");

    world.testbed.heal().unwrap();
    world.until("it has caught up in memory", || {
        response = local_read();
        response.contains("in-memory") && !response.contains("no quorum has confirmed")
    });
    world.until("it is still unfit", || ready_reason(world) == "StoreFull");
}
