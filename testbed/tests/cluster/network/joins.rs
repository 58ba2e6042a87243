//! What the other nodes report about a node that joins.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use agent_cluster::config::KUBELET_PORT;
use control::health::UNREACHABLE_PEERS;
use serde_json::{Value, json};
use testbed::formation::{Formation, init_command};

use crate::support::shell::sh;
use crate::support::workloads::condition;
use crate::support::world::World;

const SLOW: usize = 2;
const BLOCKED: usize = 3;

/// Starts an agent that joins and reports Ready, but does not finish its first network pass until `/srv/go` exists.
fn start_agent_with_held_network(world: &World, index: usize) {
    let host = world.host(index);
    let nft = sh(world, index, "command -v nft");
    let wrapper = format!(
        "#!/bin/sh
        case \"$*\" in *'list ruleset'*)
            while [ -e /var/lib/skein/member/ca.crt ] && [ ! -e /srv/go ]; do sleep 0.2; done
        esac
        exec {} \"$@\"",
        nft.trim()
    );

    let path = host.srv_path().join("nft");
    fs::write(&path, wrapper).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();

    let line = format!("PATH=/srv:$PATH exec skein agent --cgroup-parent {}", host.cgroup_parent());
    host.start_program_as_agent(vec!["/bin/sh".into(), "-c".into(), line], false).unwrap();
    world.wait_for_unjoined_agent(index);
}

fn node(world: &World, index: usize) -> Value {
    world.api(0).get(&format!("/api/v1/nodes/{}", world.host(index).name())).unwrap_or_default()
}

fn unreachable_peers(node: &Value) -> &str {
    node["metadata"]["annotations"][UNREACHABLE_PEERS].as_str().unwrap_or_default()
}

/// Every version of a Node that was written after `old`.
fn writes_since(world: &World, old: &Value) -> Vec<Value> {
    let name = old["metadata"]["name"].as_str().unwrap();
    let version = old["metadata"]["resourceVersion"].as_str().unwrap();
    let api = world.api(0);
    api.merge(&format!("/api/v1/nodes/{name}"), &json!({"metadata": {"labels": {"end": "true"}}})).unwrap();

    let query = format!("watch=true&resourceVersion={version}&fieldSelector=metadata.name%3D{name}");
    let events = api.watch(&format!("/api/v1/nodes?{query}")).unwrap();
    let versions = events.map(|mut event| event["object"].take());

    versions.take_while(|node| node["metadata"]["labels"]["end"].is_null()).collect()
}

/// The blocked node joins last, so by the time it is reported, the slow one has been silent for longer.
#[test]
fn slow_join_costs_other_nodes_no_write_and_a_blocked_one_is_reported() {
    let world = &World::without_agents(4, "slow-join");
    let members = &world.testbed.hosts()[..SLOW];
    let slow_name = world.host(SLOW).name();
    let blocked_name = world.host(BLOCKED).name();

    world.start_agents(members).unwrap();
    world.start_agents(std::slice::from_ref(world.host(BLOCKED))).unwrap();
    start_agent_with_held_network(world, SLOW);
    world.init_and_join(members, &init_command()).unwrap();

    let has_started = |index: usize| {
        let node = node(world, index);
        let kubelet_port = &node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"];
        condition(&node, "Ready")["status"] == "True" && *kubelet_port == KUBELET_PORT
    };
    world.until("the first nodes have started", || has_started(0) && has_started(1));
    let old_nodes = [node(world, 0), node(world, 1)];

    // The commands wait for the overlay, to check it.
    let _slow_join = world.host(SLOW).spawn(world.join_command(0)).unwrap();
    world.until("the slow node is Ready", || has_started(SLOW));

    let rules = "add table inet theirs; add chain inet theirs input { type filter hook input priority -5; }; \
                 add rule inet theirs input udp dport 4789 drop";
    world.run(BLOCKED, &["nft", rules]);
    let _blocked_join = world.host(BLOCKED).spawn(world.join_command(0)).unwrap();

    let reports_blocked_node = |index: usize| unreachable_peers(&node(world, index)).contains(blocked_name);
    world.until("the blocked node is reported", || reports_blocked_node(0) && reports_blocked_node(1));

    fs::write(world.host(SLOW).srv_path().join("go"), "").unwrap();
    world.until("the blocked node is unfit", || {
        condition(&node(world, BLOCKED), "Ready")["reason"] == "PeersUnreachable"
    });

    for (index, old) in old_nodes.iter().enumerate() {
        let writes = writes_since(world, old);
        let reports: Vec<&str> = writes.iter().map(unreachable_peers).collect();
        assert_eq!(reports, [blocked_name], "{writes:#?}");

        let log = world.agent_log(index);
        assert!(!log.lines().any(|line| line.contains("4789/udp") && line.contains(slow_name)), "{log}");
    }

    let slow_node = node(world, SLOW);
    assert_eq!(unreachable_peers(&slow_node), blocked_name);
    assert_eq!(condition(&slow_node, "Unfit"), Value::Null);
}
