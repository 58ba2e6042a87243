//! Encryption on kernels without WireGuard: the first phase and its cancellation, the errors, and that traffic is
//! dropped rather than exposed. `testbed/vm/encryption.sh` tests it with WireGuard.

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::shell::sh;
use crate::support::world::{World, pod};

const NO_MODULE: &str = "this kernel has no WireGuard: load the module (modprobe wireguard)";

fn start_agent(world: &World, host: usize) {
    world.start_agent_under(host, &["without-wireguard"]);
}

fn encryption(world: &World) -> Value {
    serde_json::from_str(&sh(world, 0, "skein cluster encryption status -o json")).unwrap()
}

fn fails(world: &World, host: usize, line: &str, expected: &[&str]) {
    let output = world.fails(host, &["sh", "-c", line]);
    assert!(expected.iter().all(|part| output.contains(part)), "{line}: {output}");
}

/// Sends segments of the largest size from host2 to host1, on a connection that is never reopened.
fn start_stream(world: &World) {
    let start = |name: &str, node: &str, line: &str| {
        let mut pod = pod(name, line, "Never");
        pod["spec"]["nodeName"] = json!(node);
        world.apply(0, &pod);
        world.until("the pod runs", || world.pod_phase(0, name) == "Running");
    };

    start("sink", "host1", "touch /got; sleep 1000000 | nc -l -p 9000 >>/got");
    let sink = world.get(0, "pod", "sink")["status"]["podIP"].as_str().unwrap().to_owned();
    start("source", "host2", &format!("while printf %030000d 0; do sleep 0.2; done | nc {sink} 9000"));
}

fn assert_stream_flows(world: &World) {
    // The fifth column of `ls -l` is the size.
    let received = || {
        sh(world, 0, "skein exec sink -- ls -ln /got")
            .split_whitespace()
            .nth(4)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };

    let before = received();
    world.until("the stream flows", || received() > before + 100_000);
}

/// Checks both ends of every veth, and the overlay devices.
fn assert_mtu(world: &World, mtu: &str) {
    for name in ["sink", "source", "apart"] {
        assert!(sh(world, 0, &format!("skein exec {name} -- ip link show eth0")).contains(mtu), "{name}");
    }

    for host in 0..2 {
        let links = sh(world, host, "ip -o link | grep ': sk[px]'");
        assert!(links.lines().count() > 2 && links.lines().all(|link| link.contains(mtu)), "{links}");
    }
}

#[test]
fn stuck_change_is_cancelled_without_disruption() {
    let world = &World::without_agents(3, "encryption");
    for host in 0..3 {
        start_agent(world, host);
    }

    for host in 0..3 {
        world.wait_for_unjoined_agent(host);
    }

    fails(world, 0, "skein init --encrypt", &[NO_MODULE]);
    sh(world, 0, "skein init");

    sh(
        world,
        1,
        "nft 'add table ip watch; add chain ip watch out { type filter hook postrouting priority 200; }
        add rule ip watch out ip daddr 10.42.0.0/16 oifname eth0 counter'",
    );

    world.join(0, 1);
    world.load_image(0);
    sh(
        world,
        0,
        "skein network create other && skein run -d --network other --name apart small:1 sleep 1000000",
    );

    start_stream(world);
    assert_stream_flows(world);
    assert_mtu(world, "mtu 1450");
    assert!(sh(world, 1, "nft list table ip watch").contains("packets 0"), "nothing bypassed the overlay");

    fails(world, 0, "skein cluster encryption rotate", &["encryption is off"]);
    fails(world, 0, "skein cluster encryption on --port 4788", &["cannot use port 4788"]);

    // Turning it on gets stuck in the first phase.
    world.host(1).stop_agent(Signal::SIGKILL).unwrap();
    fails(
        world,
        0,
        "skein cluster encryption on",
        &[&format!("host1: {NO_MODULE}"), "host2: has not responded"],
    );

    assert_stream_flows(world);
    start_agent(world, 1);
    world.until("host2 reports its error", || encryption(world)["waitsFor"][1]["hasFailed"] == true);
    assert_eq!(encryption(world)["phase"], 1);

    assert_mtu(world, "mtu 1390");
    assert_stream_flows(world);
    fails(world, 2, &world.join_command(0).join(" "), &["the cluster encrypts pod traffic", NO_MODULE]);
    assert!(sh(world, 0, "skein cluster status").contains("encryption is waiting for host2: this kernel"));
    assert!(sh(world, 1, "skein doctor || true").contains(NO_MODULE));
    assert!(sh(world, 1, "skein net check 2>&1 || true").contains("interface skxwg0 is missing"));
    assert_eq!(sh(world, 1, "stat -c %a /var/lib/skein/member/encryption.json"), "600\n");

    assert!(sh(world, 1, "skein cluster encryption cancel").ends_with("Encryption is off.\n"));
    assert_mtu(world, "mtu 1450");
    assert_stream_flows(world);
    sh(world, 0, "skein net check");
    assert!(!sh(world, 1, "ip route; nft list table inet skein").contains("247.114."));

    // A node that restarts without a quorum, and has confirmed a newer setting than its store holds.
    for host in 0..2 {
        world.host(host).stop_agent(Signal::SIGKILL).unwrap();
    }

    let to = json!({"id": 3, "firstPort": 7444, "isSecond": false});
    let saved_state =
        json!({"setting": {"serial": 5, "phase": "only", "to": to}, "keys": {"3": "11".repeat(32)}});
    sh(world, 1, &format!("echo '{saved_state}' >/var/lib/skein/member/encryption.json"));
    start_agent(world, 1);

    world.until("host2 sends to the tunnel", || {
        let entries = sh(world, 1, "bridge fdb | grep ' dst ' || true");
        entries.contains("dst 247.114.0.0") && !entries.contains("dst 10.")
    });
    fails(world, 1, "ip route get 247.114.0.0", &["No route to host"]);
    fails(world, 0, "timeout 1 busybox nc 10.42.1.1 6443", &[]);
    assert!(!sh(world, 1, "nft list counter inet skein clear_text").contains("packets 0"));

    start_agent(world, 0);
    world.until("host1 serves", || world.status(0).is_some());
    assert_stream_flows(world);
}
