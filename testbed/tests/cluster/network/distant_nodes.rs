//! Nodes that are far apart: behind 1:1 NAT, or on slow links that lose packets.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;
use testbed::cluster::Distance;

use crate::support::services::{connects, expose, start_server};
use crate::support::workloads::condition;
use crate::support::world::{World, pod};

fn public_address(index: usize) -> String {
    format!("203.0.113.{}", 11 + index)
}

/// Makes the router translate each host's address to a public one. Hosts reach each other only at those, and
/// do not reach their own.
fn set_up_nat(world: &World) {
    let pairs = || (0..3).map(|index| (world.host(index).address(), public_address(index)));
    let inwards: String = pairs()
        .map(|(local, public)| format!("ip daddr {public} ip saddr != {local} dnat to {local};"))
        .collect();
    let outwards: String =
        pairs().map(|(local, public)| format!("ip saddr {local} snat to {public};")).collect();
    let script = format!(
        "cd /proc/sys/net/ipv4; echo 1 >ip_forward; echo 0 >conf/all/send_redirects; echo 0 >conf/eth0/send_redirects
         nft 'table ip nat {{
           chain inwards {{ type nat hook prerouting priority dstnat; {inwards} }}
           chain outwards {{ type nat hook postrouting priority srcnat; {outwards} }}
         }}'"
    );

    world.testbed.outside().run(["sh", "-ec", &script]).unwrap().ok().unwrap();
    world.testbed.partition(&[&["host1"], &["host2"], &["host3"]]).unwrap();
}

fn until_three_voters(world: &World) {
    world.until("three voters", || world.status(0).unwrap()["voters"].as_array().unwrap().len() == 3);
}

fn until_ready(world: &World, seen_by: usize, index: usize, status: &str) {
    let ready = || condition(&world.get(seen_by, "node", world.host(index).name()), "Ready");
    world.until(&format!("Ready is {status}"), || ready()["status"] == status);
}

fn restart(world: &World, index: usize, flags: &[&str]) {
    world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    world.host(index).start_agent_with(flags, true).unwrap();
}

fn count_in_log(world: &World, index: usize, text: &str) -> usize {
    world.agent_log(index).matches(text).count()
}

#[test]
fn nodes_behind_nat_use_advertised_addresses() {
    let world = World::unjoined(3, "nat");
    set_up_nat(&world);
    assert!(
        world.fails(0, &["skein", "init", "--advertise-address", "0.0.0.0"]).contains("cannot be advertised")
    );

    world.run(0, &["skein", "init", "--advertise-address", &public_address(0)]);
    let join = world.join_command(0);
    let join: Vec<&str> = join.iter().map(String::as_str).collect();
    assert_eq!(join[2], format!("{}:7443", public_address(0)));

    let join_advertising = |address| [&join[..], &["--advertise-address", address]].concat();
    let second_address = public_address(1);
    let third_address = public_address(2);

    for wrong_join in [join.clone(), join_advertising("203.0.113.99")] {
        let refusal = world.fails(1, &wrong_join);
        assert!(refusal.contains(&format!("use --advertise-address {second_address}")), "{refusal}");
    }

    world.run(1, &join_advertising(&second_address));
    restart(&world, 2, &["--advertise-address", &third_address]);
    world.wait_for_unjoined_agent(2);
    assert!(world.fails(2, &join_advertising(&second_address)).contains("the agent was started with"));

    world.run(2, &join);
    until_three_voters(&world);
    world.load_image(0);

    let has_addresses = |index: usize, local: &str| {
        let node = world.get(0, "node", world.host(index).name());
        node["status"]["addresses"][0] == json!({"type": "InternalIP", "address": local})
            && node["status"]["addresses"][1]
                == json!({"type": "ExternalIP", "address": public_address(index)})
    };

    world.until("the Nodes list both addresses", || {
        (0..3).all(|index| has_addresses(index, &world.host(index).address().to_string()))
    });
    assert!(world.run(1, &["skein", "kubeconfig"]).contains(&format!("https://{second_address}:6443")));

    let url = format!("https://{second_address}:6443/healthz");
    world.run(0, &["curl", "-sS", "--cacert", "/var/lib/skein/member/ca.crt", &url]);

    start_server(&world, "web", "web", 2);
    let mut on_host = pod("on-host", "exec httpd -f -p 8080 -h /www", "Always");
    on_host["metadata"]["labels"] = json!({"app": "on-host"});
    on_host["spec"]["nodeName"] = json!("host2");
    on_host["spec"]["hostNetwork"] = json!(true);
    world.apply(0, &on_host);

    let mut services =
        ["web", "on-host"].map(|app| format!("{}:80", expose(&world, app, "ClusterIP"))).to_vec();
    services.push("10.43.0.1:443".into());

    let until_served = || {
        for (from, service) in (0..3).flat_map(|from| services.iter().map(move |service| (from, service))) {
            world.until(&format!("node {from} reaches {service}"), || connects(&world, from, service, 12));
        }
    };

    until_served();
    assert_eq!(world.get(0, "pod", "on-host")["status"]["hostIP"], "10.77.0.12");

    world.until("doctor finds nothing", || world.host(0).run(["skein", "doctor"]).unwrap().success());

    // A wrong flag is reported and changes nothing.
    restart(&world, 1, &["--advertise-address", "203.0.113.99"]);
    world.until("doctor names the right address", || {
        let report = world.host(1).run(["skein", "doctor"]).unwrap().stdout;
        report.contains(&format!("use --advertise-address {second_address};"))
    });
    world.until("the agent refuses it", || count_in_log(&world, 1, "could not be updated") > 0);
    assert!(has_addresses(1, "10.77.0.12"));

    // The node dies, and returns without the flag and with another local address.
    world.host(1).kill(KillMode::Silent).unwrap();
    until_ready(&world, 0, 1, "Unknown");
    world.host(1).boot().unwrap();
    world.run(1, &["sh", "-ec", "ip -4 addr flush dev eth0; ip addr add 10.77.0.22/24 dev eth0; ip route add default via 10.77.0.100"]);

    let rules = format!(
        "nft insert rule nat inwards ip daddr {second_address} dnat to 10.77.0.22; nft add rule nat outwards ip saddr 10.77.0.22 snat to {second_address}"
    );
    world.testbed.outside().run(["sh", "-ec", &rules]).unwrap().ok().unwrap();
    world.host(1).start_agent().unwrap();
    world.until("only the local address has changed", || has_addresses(1, "10.77.0.22"));
    until_ready(&world, 0, 1, "True");
    world.until("its pods' traffic passes", || connects(&world, 1, &services[0], 12));
}

#[test]
fn timeout_factor_keeps_distant_nodes_together() {
    let world = World::unjoined(3, "distant");
    let _distance = Distance::between_hosts(&world.testbed).unwrap();
    assert!(world.fails(0, &["skein", "init", "--timeout-factor", "7"]).contains("use 1 to 6"));

    world.run(0, &["skein", "init", "--timeout-factor", "2"]);
    let join = world.join_command(0);
    let join_warnings = world.host(1).run(join).unwrap().stderr;
    assert!(join_warnings.contains("run 'skein cluster timeout-factor 4'"), "{join_warnings}");

    let saved_factor =
        |index: usize| std::fs::read_to_string(world.host(index).data_path().join("member/timeout-factor"));
    assert_eq!(saved_factor(1).unwrap(), "2");
    assert!(world.fails(1, &["skein", "cluster", "timeout-factor", "0"]).contains("use 1 to 6"));

    world.run(1, &["skein", "cluster", "timeout-factor", "6"]);
    world.join(0, 2);
    until_three_voters(&world);
    world.until("every node has applied it", || {
        (0..3).all(|index| saved_factor(index).is_ok_and(|text| text == "6"))
    });
    assert!(world.run(2, &["skein", "cluster", "status"]).contains("Timeouts:  factor 6"));

    let maps = world.create_namespace("distant");
    let write = |index: usize| world.api(index).post(&maps, &json!({"metadata": {"generateName": "a-"}}));
    let count = |text| (0..3).map(|index| count_in_log(&world, index, text)).sum::<usize>();
    let term = world.status(0).unwrap()["term"].clone();
    let suspicions = count("suspected nodes changed");

    for round in 0..45 {
        write(round % 3).unwrap();
    }

    assert_eq!(count("suspected nodes changed"), suspicions);

    // At factor 1, this outage would cause an election and a death.
    let leader = world.leader(0).unwrap();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    world
        .testbed
        .partition(&[&[world.host(leader).name()], &others.map(|index| world.host(index).name())])
        .unwrap();
    std::thread::sleep(Duration::from_millis(1_400));
    world.testbed.heal().unwrap();

    for index in 0..3 {
        write(index).unwrap();
    }

    assert_eq!(world.status(0).unwrap()["term"], term);
    assert_eq!(count("a majority of the voters had no response"), 0);

    // A real failure is still detected, and a node that restarts without a quorum knows the factor.
    world.host(leader).kill(KillMode::Silent).unwrap();
    until_ready(&world, others[0], leader, "Unknown");

    let changes = count_in_log(&world, others[0], "the timeout factor changed");
    restart(&world, others[0], &[]);
    world.until("writes succeed", || write(others[0]).is_ok());
    assert_eq!(count_in_log(&world, others[0], "the timeout factor changed"), changes);
}

#[test]
fn timeout_factor_can_be_raised_on_slow_links() {
    let world = World::unjoined(3, "slowed");
    world.run(0, &["skein", "init"]);

    for index in 1..3 {
        world.join(0, index);
    }

    until_three_voters(&world);
    let distance = Distance::between_hosts(&world.testbed).unwrap();

    // One round trip now takes longer than a read waits before its first retry.
    distance.set_delay(Duration::from_millis(100));
    world.until("the factor is stored", || {
        world.host(1).run(["skein", "cluster", "timeout-factor", "5"]).unwrap().success()
    });

    // The status shows a node's own state, which the change has yet to reach over the slow link.
    world.until("another node has it", || {
        world.run(2, &["skein", "cluster", "status"]).contains("Timeouts:  factor 5")
    });
}
