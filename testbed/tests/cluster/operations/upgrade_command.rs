//! `skein upgrade` between two copies of the current build. `upgrade` starts from a release, and `make vm` uses systemd.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::shell::sh;
use crate::support::waits::{holds_throughout, until_program_is_loaded};
use crate::support::world::{World, web_deployment};
use crate::upgrade::{builds, start_installed_agent};

const UPGRADE_ANNOTATION: &str = "skein.dev/upgrading-until";

/// A cluster in which each node has its own binary, which an upgrade can replace.
fn cluster_with_own_binaries(nodes: usize, name: &str) -> World {
    let world = World::without_agents(nodes, name);
    for index in 0..nodes {
        sh(&world, index, "mkdir /srv/bin && strip -o /srv/bin/skein /usr/local/bin/skein");
        start_installed_agent(&world, index);
        world.wait_for_unjoined_agent(index);
    }

    world.form_cluster();
    world
}

fn is_marked(node: &Value) -> bool {
    node["metadata"]["annotations"][UPGRADE_ANNOTATION].is_string()
}

#[test]
fn upgrade_installs_only_a_valid_binary() {
    let world = &cluster_with_own_binaries(2, "rolling");
    world.apply(0, &web_deployment("web", 2));
    world.until("they run", || world.running_pod_nodes(0, "web").len() == 2);

    for host in 0..2 {
        until_program_is_loaded(world, host, "httpd");
    }

    let containers = || [0, 1].map(|host| sh(world, host, "grep -ls '^httpd' /proc/[0-9]*/cmdline | sort"));
    let original_containers = containers();

    let version = sh(world, 0, "skein version");
    let commit = version.trim().rsplit_once(") commit ").unwrap().1.replace("unknown", "<unknown>");
    assert_eq!(builds(world, 0), vec![format!("{} {commit}", env!("CARGO_PKG_VERSION")); 2]);
    assert!(sh(world, 0, "skein node ls").lines().next().unwrap().ends_with("PODS"));

    // `bad` only prints a version. `good` is the real binary with a marker appended.
    sh(
        world,
        0,
        r"cd /srv; printf '#!/bin/sh\n[ $1 = version ] && echo skein 9' > bad; { cat bin/skein; echo newer; } > good",
    );

    let upgrade = |words: &str| {
        let line = format!("skein upgrade {words} 2>&1; echo code $?");
        world.host(0).command(["sh", "-c", &line]).timeout(Duration::from_secs(150)).run_ok().unwrap()
    };
    assert!(upgrade("/srv/small.tar").contains("is not a skein binary"));

    // The ELF header's machine type: RISC-V.
    sh(world, 0, r"cd /srv; { head -c 18 good; printf '\363'; tail -c +20 good; } > foreign");
    let output = upgrade("/srv/foreign");
    assert!(output.contains("nothing was upgraded: host1 needs a binary for a"), "{output}");
    assert!(upgrade("/srv/good /srv/bin/skein").contains("several files are for"));

    let output = upgrade("/srv/bad --timeout 2");
    assert!(
        output.contains("rolled back to the old binary\nStopped after 0 of 2")
            && output.ends_with("code 1\n"),
        "{output}"
    );

    world.until("both nodes are alive", || sh(world, 0, "skein node ls").matches("alive").count() == 2);
    let output = upgrade("/srv/good");
    assert!(
        output.ends_with(
            "host2: upgraded\nNode 2 of 2, host1…\nhost1: upgraded\nAll 2 nodes run the new binary.\ncode 0\n"
        ),
        "{output}"
    );

    for host in [0, 1] {
        let agent = "$(dirname $(grep -als 'skein.[a]gent' /proc/[0-9]*/cmdline | head -1))";
        assert_eq!(sh(world, host, &format!("tail -c 6 {agent}/exe; ls /srv/bin")), "newer\nskein\n");
    }

    assert_eq!(containers(), original_containers);
    assert!(!sh(world, 0, "skein get pods -A; skein images").contains("upgrade"));
    assert!(!world.get_list(0, "nodes").iter().any(is_marked));
}

/// A "binary" that keeps the upgrade of a node waiting while `/srv/hold` exists there, and then fails.
const BLOCKING_BINARY: &str = "#!/bin/sh
[ -e /srv/hold ] || exec echo skein 9
touch /srv/held
while [ -e /srv/hold ]; do sleep 0.1; done
exit 1
";

#[test]
fn only_the_upgrading_node_outlasts_a_partition() {
    let world = &cluster_with_own_binaries(3, "rolling-partition");
    let name = |index: usize| world.host(index).name();
    let isolate = |index: usize| {
        let others = [name((index + 1) % 3), name((index + 2) % 3)];
        world.testbed.partition(&[&[name(index)], &others]).unwrap();
    };
    let states = || -> Vec<Value> {
        let status = world.status(0).unwrap_or_default();
        (0..3).map(|index| status["members"][index]["state"].clone()).collect()
    };

    let heal = || {
        world.testbed.heal().unwrap();
        world.until("all nodes are alive", || states() == ["alive"; 3]);
    };
    let fails_over_quickly = |index: usize| {
        let started = testbed::clock::now();
        isolate(index);
        world.until("the node is dead", || states()[index] == "dead");
        assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
        heal();
    };

    let mut web = web_deployment("web", 1);
    web["spec"]["template"]["spec"]["nodeName"] = json!(name(1));
    world.apply(0, &web);
    world.until("the pod runs", || world.running_pod_nodes(0, "web").len() == 1);
    let pods = world.pod_names(0, "web");

    // The first node leads, so the upgrade starts with the second.
    assert_eq!(world.status(0).unwrap()["leader"], name(0));

    std::fs::write(world.host(0).srv_path().join("binary"), BLOCKING_BINARY).unwrap();
    sh(world, 1, "touch /srv/hold");

    let upgrade = world.host(0).spawn(["skein", "upgrade", "/srv/binary"]).unwrap();
    world.until("the upgrade reaches the node", || world.host(1).srv_path().join("held").exists());
    let marks: Vec<bool> = world.get_list(0, "nodes").iter().map(is_marked).collect();
    assert_eq!(marks, [false, true, false]);

    // Another leader must honour the mark, and the command must not warn about its restarting agent.
    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    world.until("another node leads", || {
        world.status(2).is_some_and(|status| status["leader"].is_string() && status["leader"] != name(0))
    });
    start_installed_agent(world, 0);
    heal();

    isolate(1);
    world.until("the leader defers the death", || {
        [0, 2].iter().any(|index| world.testbed.logs(name(*index)).unwrap().contains("not declared dead yet"))
    });
    assert!(holds_throughout(Duration::from_secs(4), || states()[1] != "dead"));

    heal();
    assert_eq!((world.pod_names(0, "web"), world.running_pod_nodes(0, "web").len()), (pods, 1));

    fails_over_quickly(2);

    sh(world, 1, "rm /srv/hold");
    let output = upgrade.wait(Duration::from_secs(60)).unwrap();
    assert!(output.stderr.contains("nothing was changed"), "{}", output.stderr);
    assert!(!output.stderr.contains("is starting"), "{}", output.stderr);
    assert!(!world.get_list(0, "nodes").iter().any(is_marked));

    // The mark of an interrupted upgrade expires.
    sh(
        world,
        0,
        &format!("skein annotate node {} {UPGRADE_ANNOTATION}=$(date -u -d +4sec +%FT%TZ)", name(1)),
    );
    fails_over_quickly(1);
}
