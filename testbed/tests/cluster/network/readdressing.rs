//! Nodes get other addresses, as DHCP assigns them after a power cut.

use nix::sys::signal::Signal;
use testbed::KillMode;

use crate::support::services::{connects, expose, start_server};
use crate::support::workloads::condition;
use crate::support::world::World;

fn set_address(world: &World, index: usize, last_byte: u8) {
    let line = format!(
        "ip -4 addr flush dev eth0; ip addr add 10.77.0.{last_byte}/24 dev eth0; ip route replace default via 10.77.0.100"
    );
    world.run(index, &["sh", "-c", &line]);
}

/// Restarts all agents, with these last bytes in their addresses.
fn restart_with(world: &World, addresses: [u8; 3]) {
    for host in world.testbed.hosts() {
        host.stop_agent(Signal::SIGKILL).unwrap();
    }

    for (index, last_byte) in addresses.iter().enumerate() {
        set_address(world, index, *last_byte);
    }

    for host in world.testbed.hosts() {
        host.start_agent().unwrap();
    }
}

fn until_healed(world: &World, addresses: [u8; 3]) {
    for (index, last_byte) in addresses.iter().enumerate() {
        world.until("the Node has the new address", || {
            let node = world.get(0, "node", world.host(index).name());
            node["status"]["addresses"][0]["address"] == format!("10.77.0.{last_byte}")
                && condition(&node, "Ready")["status"] == "True"
        });
    }

    for (from, to) in [(0, 1), (1, 2), (2, 0)] {
        world.until("pods are reachable from other nodes", || {
            let pod = world.get(0, "pod", &format!("web{to}"));
            pod["status"]["podIP"].as_str().is_some_and(|ip| connects(world, from, &format!("{ip}:8080"), 1))
        });
    }

    world.until("doctor finds nothing", || world.host(0).run(["skein", "doctor"]).unwrap().success());
}

#[test]
fn cluster_heals_after_addresses_change() {
    let world = World::cluster(3, "addresses");
    for node in 0..3 {
        start_server(&world, &format!("web{node}"), "web", node);
    }

    // While one address of a peer still leads to a node, the cluster heals by itself.
    for addresses in [[11, 13, 12], [13, 12, 11]] {
        restart_with(&world, addresses);
        until_healed(&world, addresses);
    }

    // When all are new, an operator has to name them.
    restart_with(&world, [21, 22, 23]);
    world.until("doctor names the command", || {
        let output = world.host(0).run(["skein", "doctor"]).unwrap();
        !output.success() && output.stdout.contains("skein node locate")
    });
    assert!(world.fails(0, &["skein", "node", "locate", "host2"]).contains("invalid address"));
    assert!(
        world.fails(0, &["skein", "node", "locate", "10.77.0.100"]).contains("no other node of this cluster")
    );

    let locate_output = world.run(0, &["skein", "node", "locate", "10.77.0.23", "10.77.0.22"]);
    assert_eq!(locate_output, "Found host3 at 10.77.0.23.\nFound host2 at 10.77.0.22.\n");

    until_healed(&world, [21, 22, 23]);

    // A machine that is no member gets the address of a dead node, and refuses connections there. The other
    // agents restart meanwhile, so they have never seen the node answer.
    for index in 0..2 {
        world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    }

    let state = || condition(&world.get(0, "node", "host3"), "Ready")["reason"].clone();
    world.host(2).kill(KillMode::Silent).unwrap();

    world
        .testbed
        .outside()
        .run(["sh", "-c", "ip addr add 10.77.0.23/24 dev $(ip -o -4 addr | awk '/10.77.0.100/ {print $2}')"])
        .unwrap()
        .ok()
        .unwrap();

    for index in 0..2 {
        world.run(index, &["ip", "neigh", "flush", "dev", "eth0"]);
        world.host(index).start_agent().unwrap();
    }

    world.until("the node is dead, not just without its agent", || state() == "NodeStatusUnknown");
}

#[test]
fn single_node_follows_its_new_address() {
    let world = World::cluster(1, "single-address");
    start_server(&world, "web", "web", 0);
    expose(&world, "web", "NodePort");
    let port = world.get(0, "service", "web")["spec"]["ports"][0]["nodePort"].clone();
    set_address(&world, 0, 23);
    world.until("the Node has the new address", || {
        world.get(0, "node", "host1")["status"]["addresses"][0]["address"] == "10.77.0.23"
    });
    world.until("the node port answers there", || world.http(&format!("10.77.0.23:{port}")).is_some());
    assert!(world.join_command(0).iter().any(|word| word.starts_with("10.77.0.23")));

    world.run(0, &["sh", "-c", "ip -4 addr flush dev eth0; ip addr add 10.77.0.24/24 dev eth0"]);
    assert!(world.fails(0, &["skein", "doctor"]).contains("there is no default route"));
}
