//! Pods reach the API on their own node, while its agent can serve them.

use std::net::SocketAddr;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use crate::support::cases::{cases, run_in_order};
use crate::support::clients::ClientPod;
use crate::support::faults::isolate;
use crate::support::shell::sh;
use crate::support::world::World;

const NODE: usize = 2;
const API: &str = "10.43.0.1:443";
/// With a random choice among three nodes, one run in 59,000 would reach the same one each time.
const CONNECTIONS: usize = 10;

#[test]
fn pods_reach_the_api_on_their_node_while_it_is_healthy() {
    let world = &World::cluster(3, "own-api");
    world.load_image(0);
    let client = &ClientPod::start(world, NODE);

    run_in_order(cases![
        until_all_connections_stay_on_the_node(world, client),
        killed_agent_refuses_no_connection(world, client),
        frozen_agent_loses_the_preference(world, client),
        agent_without_a_quorum_loses_the_preference(world, client),
        policies_apply(world, client),
    ]);
}

fn api() -> SocketAddr {
    API.parse().unwrap()
}

/// Whether a new connection is translated to the pod's own node. It must succeed.
fn stays_on_the_node(world: &World, client: &ClientPod) -> bool {
    let stream = client.connect(api(), Duration::from_secs(30)).unwrap();
    let port = stream.local_addr().unwrap().port();

    let entry =
        sh(world, NODE, &format!("conntrack -L -p tcp --sport {port} --dst {} 2>/dev/null", api().ip()));
    assert!(entry.contains("sport=6443"), "{entry}");
    entry.contains(&format!("src={} ", world.host(NODE).address()))
}

fn until_all_connections_stay_on_the_node(world: &World, client: &ClientPod) {
    world
        .until("connections stay on the node", || (0..CONNECTIONS).all(|_| stays_on_the_node(world, client)));
}

fn assert_all_connections_leave(world: &World, client: &ClientPod) {
    assert!((0..CONNECTIONS).all(|_| !stays_on_the_node(world, client)));
}

fn killed_agent_refuses_no_connection(world: &World, client: &ClientPod) {
    world.host(NODE).stop_agent(Signal::SIGKILL).unwrap();
    assert_all_connections_leave(world, client);

    world.host(NODE).start_agent().unwrap();
    until_all_connections_stay_on_the_node(world, client);
}

fn frozen_agent_loses_the_preference(world: &World, client: &ClientPod) {
    let host = world.host(NODE);
    let agent = Pid::from_raw(host.machine_pid(host.agent_pid().unwrap().unwrap()).unwrap().unwrap());

    kill(agent, Signal::SIGSTOP).unwrap();
    world.until("the preference expires", || !stays_on_the_node(world, client));
    assert_all_connections_leave(world, client);

    kill(agent, Signal::SIGCONT).unwrap();
    until_all_connections_stay_on_the_node(world, client);
}

fn agent_without_a_quorum_loses_the_preference(world: &World, client: &ClientPod) {
    let is_preferred = || sh(world, NODE, "nft list set inet skein preferred").contains("elements");
    assert!(is_preferred());

    for host in [0, 1] {
        world.host(host).stop_agent(Signal::SIGKILL).unwrap();
    }
    world.until("the preference expires", || !is_preferred());

    for host in [0, 1] {
        world.host(host).start_agent().unwrap();
    }
    world.until("the preference is renewed", is_preferred);

    isolate(world, NODE);
    world.until("the preference expires in a partition", || !is_preferred());
    world.testbed.heal().unwrap();
    world.until("the preference is renewed after it", is_preferred);
    until_all_connections_stay_on_the_node(world, client);
}

fn policies_apply(world: &World, client: &ClientPod) {
    let allow = |egress| {
        let spec = json!({"podSelector": {}, "policyTypes": ["Egress"], "egress": egress});
        let metadata = json!({"name": "egress"});
        world.apply(0, &json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec}));
    };
    let connects = || client.connect(api(), Duration::from_millis(900)).is_ok();

    allow(json!([]));
    world.until("the policy closes the API", || !connects());

    allow(json!([{"to": [{"ipBlock": {"cidr": "10.77.0.0/24"}}], "ports": [{"port": 6443}]}]));
    world.until("a rule for the nodes opens it", connects);
    until_all_connections_stay_on_the_node(world, client);
}
