//! What a node deletes by itself, with and without disk pressure, and what it keeps.

use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::json;
use testbed::formation::Formation;
use testbed::soak::{DiskSize, replace_disk};

use crate::support::cases::{cases, run_in_order};
use crate::support::faults::set_clock;
use crate::support::shell::{expect_success, sh, try_sh, until_prints};
use crate::support::world::{World, pod};

const DAY_SECONDS: i64 = 86_400;

#[test]
fn node_frees_its_disk_and_keeps_what_is_needed() {
    let world = &World::without_agents(1, "retention");
    replace_disk(world.host(0), DiskSize { mebibytes: 600, inodes: 4_000 }).unwrap();
    set_clock(world, 0, 0);

    world.start_agents(world.testbed.hosts()).unwrap();
    world.form_cluster();

    run_in_order(cases![
        inode_pressure_drops_unused_layers_and_evicts_its_cause(world),
        build_cache_and_removed_images_expire_across_a_restart(world),
    ]);
}

/// Builds an image whose top layer has a file with the image's name. Returns the build's output.
fn build(world: &World, name: &str) -> String {
    let dockerfile = format!("FROM small:1\nRUN echo {name} >/{name}");
    sh(world, 0, &format!("mkdir -p /srv/{name} && echo '{dockerfile}' >/srv/{name}/Dockerfile"));

    expect_success(world, 0, &format!("skein build -t {name}:1 /srv/{name}"))
}

fn is_unpacked(world: &World, name: &str) -> bool {
    try_sh(world, 0, &format!("ls /var/lib/skein/layers/*/{name}")).0 == 0
}

fn inode_pressure_drops_unused_layers_and_evicts_its_cause(world: &World) {
    let names = ["unused", "running", "stopped"];
    for name in names {
        build(world, name);
    }

    sh(world, 0, "skein run --rm unused:1 true");
    sh(world, 0, "skein run -d --name running running:1 sleep 1000");
    sh(world, 0, "skein run --name stopped stopped:1 cat /stopped");
    assert_eq!(names.map(|name| is_unpacked(world, name)), [true; 3]);

    let line = "i=0; while :; do i=$((i+1)); true >/tmp/s$i || sleep 1; done 2>/dev/null";
    world.apply(0, &pod("sessions", line, "Always"));
    until_prints(world, "skein describe node host1", "low on inodes");

    world.until("the pod is evicted", || world.pod_phase(0, "sessions") == "Failed");
    let status = &world.get(0, "pod", "sessions")["status"];
    assert_eq!(status["reason"], json!("Evicted"));
    assert!(status["message"].as_str().unwrap().contains("inodes"), "{status}");

    world.until("the pressure ends", || !sh(world, 0, "skein describe node host1").contains("disk-pressure"));
    assert_eq!(names.map(|name| is_unpacked(world, name)), [false, true, true]);

    assert_eq!(sh(world, 0, "skein run --rm unused:1 cat /unused"), "unused\n");
    assert_eq!(sh(world, 0, "skein exec running -- cat /running"), "running\n");
}

fn build_cache_and_removed_images_expire_across_a_restart(world: &World) {
    for name in ["removed", "kept"] {
        build(world, name);
        sh(world, 0, &format!("skein run --rm {name}:1 true"));
    }
    assert!(build(world, "kept").contains("CACHED"));
    sh(world, 0, "skein rmi removed:1");

    let blob_count = || sh(world, 0, "ls /var/lib/skein/blobs/sha256").lines().count();
    let blobs_before = blob_count();

    world.host(0).stop_agent(Signal::SIGKILL).unwrap();
    set_clock(world, 0, 15 * DAY_SECONDS);
    world.host(0).start_agent().unwrap();

    let is_collected = || (!is_unpacked(world, "removed")).then_some(());
    testbed::clock::poll(Duration::from_secs(120), Duration::from_millis(500), is_collected)
        .expect("a collection");

    assert!(blob_count() <= blobs_before - 3, "its manifest, configuration and layer are gone");
    assert!(is_unpacked(world, "kept"));
    assert!(!build(world, "kept").contains("CACHED"));
}
