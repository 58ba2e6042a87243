//! Nodes with several interfaces: which address they choose, and when they take another.

use std::time::Duration;

use nix::sys::signal::Signal;
use testbed::formation::Formation;
use testbed::short_timers::{DIVISOR_LINK, Divisor, Timer};
use testbed::{KillMode, TestbedConfig, clock};

use crate::support::cases::{cases, run_in_order};
use crate::support::services::{connects, start_server};
use crate::support::shell::{expect_exit, sh, until_prints};
use crate::support::short_timers::shorten_timers;
use crate::support::world::World;

/// The fallback then takes a minute. Events, which the test counts at its end, last for six.
const DIVISOR: Divisor = Divisor::new(10);

fn with_two_networks(hosts: usize, name: &str) -> World {
    let world =
        World::with_config(TestbedConfig { has_second_interface: true, ..World::config(hosts, name) });
    for index in 0..hosts {
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world
}

pub fn join_line(world: &World, arguments: &str) -> String {
    format!("skein join {arguments} --token {}", world.join_command(0)[4])
}

/// A node's address on the first host's member list.
pub fn listed(world: &World, index: usize) -> String {
    let status = world.status(0).unwrap_or_default();
    status["members"][index]["address"].as_str().unwrap_or("").replace(":7443", "")
}

/// The messages of a node's events.
pub fn moves(world: &World, index: usize) -> Vec<String> {
    let mut events = world.get_list(0, "events");
    events.retain(|event| {
        event["reason"] == "AddressChanged" && event["involvedObject"]["name"] == world.host(index).name()
    });
    events.iter().map(|event| event["message"].as_str().unwrap().into()).collect()
}

#[track_caller]
pub fn assert_moved(world: &World, index: usize, text: &str) {
    let moves = moves(world, index);
    assert!(moves.iter().any(|message| message.contains(text)), "{moves:?}");
}

/// Waits until a node has this address, and reaches the first host's pod.
pub fn until_works_at(world: &World, index: usize, address: &str) {
    world.until(&format!("the node uses {address}"), || {
        let node = world.get(0, "node", world.host(index).name());
        listed(world, index) == address && node["status"]["addresses"][0]["address"] == address
    });
    world.until("pod traffic passes", || {
        let pod = world.get(0, "pod", "web");
        pod["status"]["podIP"].as_str().is_some_and(|ip| connects(world, index, &format!("{ip}:8080"), 1))
    });
}

/// Runs `change`, and waits until the agent logs `text` once more.
fn until_logs(world: &World, index: usize, text: &str, change: impl FnOnce()) {
    let start = world.agent_log(index).len();
    change();
    world.until(text, || world.agent_log(index)[start..].contains(text));
}

#[test]
fn address_is_chosen_once_and_visibly() {
    let world = &with_two_networks(3, "two-networks");
    run_in_order(cases![
        init_names_its_choice(world),
        join_over_another_network_names_the_repair(world),
        join_takes_an_interface_and_no_vote(world),
        unreachable_address_is_refused(world),
        leaving_the_network_causes_a_warning(world),
        missing_address_is_awaited_across_a_reboot(world),
        bridge_and_lease_are_followed(world),
        tunnel_is_not_left(world),
        abandoned_move_leaves_the_old_address(world),
    ]);
}

fn init_names_its_choice(world: &World) {
    for flag in ["--address 10.78.0.12", "--interface eth2"] {
        expect_exit(world, 0, &format!("skein init {flag}"), 1, "10.77.0.11 on eth0, 10.78.0.11 on eth1");
    }
    expect_exit(
        world,
        0,
        "skein init",
        0,
        "This node uses 10.77.0.11 on eth0.\nIt also has 10.78.0.11 on eth1.",
    );

    world.load_image(0);
    start_server(world, "web", "web", 0);
}

fn join_over_another_network_names_the_repair(world: &World) {
    let repair = "skein node set-address 10.78.0.11";
    let output =
        expect_exit(world, 1, &join_line(world, "10.78.0.11"), 0, &format!("on host1, run '{repair}'"));
    assert!(output.contains("This node uses 10.78.0.12 on eth1.") && !output.contains("4789"), "{output}");

    let report = expect_exit(world, 0, "skein doctor", 1, repair);
    assert!(!report.contains("is closed"), "{report}");
    until_prints(world, "skein why -A", repair);

    assert_eq!(sh(world, 0, repair), "This node uses 10.78.0.11 on eth1.\n");
    until_works_at(world, 1, "10.78.0.12");
    assert_moved(world, 0, "from 10.77.0.11 to 10.78.0.11");
}

fn join_takes_an_interface_and_no_vote(world: &World) {
    let line = join_line(world, "10.77.0.11 --interface eth1 --no-voter");
    let output = expect_exit(world, 2, &line, 0, "This node uses 10.78.0.13 on eth1.");
    assert!(!output.contains("another network"), "{output}");

    until_works_at(world, 2, "10.78.0.13");
    assert_eq!(world.status(0).unwrap()["members"][2]["noVoter"], true);
    world.wait_for_voters(1);
}

fn unreachable_address_is_refused(world: &World) {
    sh(world, 1, "ip addr add 10.79.0.12/24 dev eth0");
    expect_exit(world, 1, "skein node set-address 10.79.0.12", 1, "no other node reaches this one");
    sh(world, 1, "ip addr del 10.79.0.12/24 dev eth0");
}

fn leaving_the_network_causes_a_warning(world: &World) {
    expect_exit(world, 2, "skein node set-address eth0", 0, "dropped or exposed: host");
    world.until("the node has moved", || {
        world.get(0, "node", "host3")["status"]["addresses"][0]["address"] == "10.77.0.13"
    });

    let output = expect_exit(world, 2, "skein node set-address eth1", 0, "This node uses 10.78.0.13");
    assert!(!output.contains("another network"), "{output}");
    until_works_at(world, 2, "10.78.0.13");
}

fn missing_address_is_awaited_across_a_reboot(world: &World) {
    for (index, reason) in [(1, "after ten minutes it takes 10.77.0.12"), (2, "it was chosen explicitly")] {
        let host = world.host(index);
        let address = listed(world, index);
        let earlier_moves = moves(world, index);
        until_logs(world, index, reason, || host.remove_cluster_address().unwrap());
        until_prints(world, "skein why -A", host.name());

        host.kill(KillMode::Silent).unwrap();
        host.boot().unwrap();
        host.remove_cluster_address().unwrap();
        until_logs(world, index, reason, || {
            host.start_agent().unwrap();
        });
        expect_exit(world, index, "skein doctor", 1, reason);

        host.restore_cluster_address().unwrap();
        until_works_at(world, index, &address);
        assert_eq!(moves(world, index), earlier_moves);
    }
}

fn until_remembers(world: &World, index: usize, interface: &str) {
    let path = world.host(index).data_path().join("member/address.json");
    world.until("the interface is saved", || {
        std::fs::read_to_string(&path).is_ok_and(|text| text.contains(interface))
    });
}

fn bridge_and_lease_are_followed(world: &World) {
    let bridge = "ip link add br0 up type bridge && ip link set eth1 master br0";
    sh(world, 2, &format!("ip -4 addr flush dev eth1 && {bridge} && ip addr add 10.78.0.13/24 dev br0"));
    until_remembers(world, 2, "br0");
    until_works_at(world, 2, "10.78.0.13");

    sh(world, 2, "ip -4 addr flush dev br0 && ip addr add 10.78.0.23/24 dev br0");
    until_works_at(world, 2, "10.78.0.23");
    assert_moved(world, 2, "to 10.78.0.23, because its interface has a new address");
}

/// The node has no record, as after an upgrade.
fn tunnel_is_not_left(world: &World) {
    let host = world.host(1);
    host.stop_agent(Signal::SIGKILL).unwrap();
    host.remove_cluster_address().unwrap();
    sh(world, 1, "rm /var/lib/skein/member/address.json");
    host.start_agent().unwrap();

    for mode in ["tun", "tap"] {
        sh(world, 1, &format!("ip tuntap add {mode}0 mode {mode} && ip addr add 10.78.0.12/32 dev {mode}0"));
        until_remembers(world, 1, &format!("{mode}0"));
        until_logs(world, 1, "does not leave a tunnel", || {
            drop(sh(world, 1, &format!("ip link del {mode}0")))
        });
    }

    host.restore_cluster_address().unwrap();
    until_remembers(world, 1, "eth1");
    until_works_at(world, 1, "10.78.0.12");
}

/// The member list changes, but the move cannot be completed on disk.
fn abandoned_move_leaves_the_old_address(world: &World) {
    sh(world, 1, "mkdir /var/lib/skein/member/address.new");
    sh(world, 1, "ip -4 addr flush dev eth1 && ip addr add 10.78.0.22/24 dev eth1");
    world.until("the new address is listed", || listed(world, 1) == "10.78.0.22");

    sh(world, 1, "ip -4 addr flush dev eth1 && ip addr add 10.78.0.12/24 dev eth1");
    until_works_at(world, 1, "10.78.0.12");
    assert_moved(world, 1, "from 10.78.0.22 to 10.78.0.12");
}

/// Three nodes lose their address, and have a second one in the same network, like Wi-Fi. host3 has a firewall there,
/// and host4 has joined with `--address`.
#[test]
fn other_interface_is_used_after_a_delay_until_the_own_returns() {
    let world = &World::without_agents(4, "fallback");
    shorten_timers(world, DIVISOR);
    world.start_agents(world.testbed.hosts()).unwrap();

    expect_exit(world, 0, "skein init --interface eth0", 0, "This node uses 10.77.0.11 on eth0.");
    world.load_image(0);
    start_server(world, "web", "web", 0);

    let warning = format!("up to {DIVISOR} times shorter, which is only for tests: remove {DIVISOR_LINK}");
    assert!(world.agent_log(0).contains(&warning));
    until_prints(world, "skein doctor | grep 'note  *timers'", &warning);

    for (index, flag) in [(1, ""), (2, ""), (3, "--address 10.77.0.14")] {
        sh(world, index, &join_line(world, &format!("10.77.0.11 --no-voter {flag}")));
        sh(world, index, "ip link add wlan0 link eth0 up type macvlan");
        sh(world, index, &format!("ip addr add 10.77.0.{}/24 dev wlan0 metric 600", 21 + index));
    }
    let rule = "ip daddr 10.77.0.23 ct state new drop";
    sh(
        world,
        2,
        &format!("nft 'table ip wifi {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}'"),
    );

    let started = clock::now();
    for index in 1..4 {
        world.host(index).remove_cluster_address().unwrap();
    }

    let delay = Timer::AddressFallback.shortened(DIVISOR);
    let has_moved = || (listed(world, 1) == "10.77.0.22").then(|| started.elapsed());
    let waited = clock::poll(delay + Duration::from_secs(60), Duration::from_secs(2), has_moved);
    assert!(waited >= Some(delay), "moved after {waited:?}");
    until_works_at(world, 1, "10.77.0.22");
    assert_moved(world, 1, "without an address for ten minutes");
    until_prints(world, "skein doctor", "until its own address 10.77.0.12 is back");

    world.until("the firewall is noticed", || world.agent_log(2).contains("no other node reaches this one"));
    assert_eq!(listed(world, 2), "10.77.0.13");
    sh(world, 2, "nft delete table ip wifi");
    until_works_at(world, 2, "10.77.0.23");
    assert_eq!(sh(world, 2, "skein node set-address auto"), "This node uses 10.77.0.23 on wlan0.\n");

    for (index, address) in [(2, "10.77.0.23"), (1, "10.77.0.12"), (3, "10.77.0.14")] {
        world.host(index).restore_cluster_address().unwrap();
        until_works_at(world, index, address);
    }
    assert_moved(world, 1, "to 10.77.0.12, because its own address is back");
    assert_eq!([1, 2, 3].map(|index| moves(world, index).len()), [2, 1, 0]);
}
