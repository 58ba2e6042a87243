//! The store on disks that fail: fsync errors, a file system that turns read-only, and one that disappears. No acknowledged write is lost,
//! no write is acknowledged before it is durable, and the error names the cause.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use serde_json::json;

use crate::network::ports;
use crate::support::disks::{CONFIG_MAPS_PATH, STORE_DIRECTORY, has_map, write_large_map};
use crate::support::world::World;

/// A cluster in which each store is on its own ext4 file system. The loop devices are released with the hosts' mounts.
fn on_ext4(hosts: usize, name: &str) -> World {
    let world = World::without_agents(hosts, name);
    for index in 0..hosts {
        let devices =
            "mknod /dev/loop-control c 10 237; for n in $(seq 0 63); do mknod /dev/loop$n b 7 $n; done";
        let disk = "truncate -s 128M /srv/disk && mkfs.ext4 -q /srv/disk";
        world.run(index, &["sh", "-c", &format!("{devices}; {disk} && mkdir -p {STORE_DIRECTORY}")]);
        mount_store_disk(&world, index);
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    for index in 1..hosts {
        world.join(0, index);
    }

    until_all_vote(&world);
    world
}

/// Kills the agent, and waits until its port is free: a child that it was starting may hold the port briefly.
fn kill_agent_and_free_port(world: &World, index: usize) {
    world.host(index).stop_agent(Signal::SIGKILL).unwrap();
    drop(ports::occupy_port(world, index, 6443));
}

fn mount_store_disk(world: &World, index: usize) {
    world.run(index, &["mount", "-o", "loop,errors=remount-ro", "/srv/disk", STORE_DIRECTORY]);
}

/// Stops the agent, checks the file system and mounts it again, as an operator would.
fn repair_file_system(world: &World, index: usize) {
    world.host(index).stop_agent(Signal::SIGTERM).unwrap();
    world.run(index, &["umount", STORE_DIRECTORY]);
    // `e2fsck` exits with 1 if it has corrected errors.
    world.run(index, &["sh", "-c", "e2fsck -p /srv/disk; test $? -le 1"]);
    mount_store_disk(world, index);
    world.host(index).start_agent().unwrap();
}

/// The store's directory in the host's mount namespace.
fn store_path(world: &World, index: usize) -> PathBuf {
    PathBuf::from(format!("/proc/{}/root{STORE_DIRECTORY}", world.host(index).init_pid().unwrap()))
}

fn sees_all_voting(world: &World, index: usize) -> bool {
    let host_count = world.testbed.hosts().len();
    world.status(index).is_some_and(|status| {
        status["voters"].as_array().map_or(0, Vec::len) == host_count && status["leader"].is_string()
    })
}

fn until_all_vote(world: &World) {
    let host_count = world.testbed.hosts().len();
    world.until("all vote", || (0..host_count).all(|index| sees_all_voting(world, index)));
}

/// Writes through all other hosts before, during and after a fault of one host's disk, and returns the acknowledged
/// names. `inject_fault` returns once that host has noticed the fault. No other agent may restart.
fn write_during_fault(world: &World, failing: usize, inject_fault: impl FnOnce()) -> Vec<String> {
    const MIN_WRITES: usize = 100;

    let others: Vec<usize> = (0..world.testbed.hosts().len()).filter(|index| *index != failing).collect();
    let stop = AtomicBool::new(false);
    let acknowledged = Mutex::new(Vec::new());

    let keep_writing = |writer_host: usize| {
        for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let body = json!({"metadata": {"name": format!("m{writer_host}-{number}")}, "data": {"v": "x"}});
            if world.api(writer_host).post(CONFIG_MAPS_PATH, &body).is_ok() {
                acknowledged.lock().push(format!("m{writer_host}-{number}"));
            }
        }
    };

    let until_more = |what: &str| {
        let initial_starts = acknowledged.lock().len();
        world.until(what, || acknowledged.lock().len() >= initial_starts + MIN_WRITES);
    };
    let starts =
        || -> Vec<u64> { others.iter().map(|index| world.host(*index).agent().unwrap().starts).collect() };
    let initial_starts = starts();

    testbed::clock::threads(|scope| {
        for writer_host in &others {
            scope.spawn(|| keep_writing(*writer_host));
        }

        // The writers must also stop after a failure, or the test would never end.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            until_more("writes succeed");
            assert!(world.host(failing).agent_pid().unwrap().is_some(), "its disk works until now");
            inject_fault();
            until_more("the other nodes continue");
            assert_eq!(starts(), initial_starts, "no other agent has restarted");
        }));

        stop.store(true, Ordering::Relaxed);
        outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    });

    acknowledged.into_inner()
}

fn until_all_have(world: &World, written: &[String]) {
    for index in 0..world.testbed.hosts().len() {
        world.until("the host has all acknowledged writes", || {
            let list =
                world.api(index).get(&format!("{CONFIG_MAPS_PATH}?resourceVersion=0")).unwrap_or_default();
            let items = list["items"].as_array().cloned().unwrap_or_default();
            let names: BTreeSet<&str> =
                items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
            written.iter().all(|name| names.contains(name.as_str()))
        });
    }
}

#[test]
fn sync_error_stops_the_agent_without_acknowledging() {
    let world = World::unjoined(1, "eio");
    world.run(0, &["skein", "init"]);
    write_large_map(&world, 0, "before").unwrap();
    kill_agent_and_free_port(&world, 0);

    world.start_agent_under(0, &["without-sync"]);
    world.until("the agent has exited", || world.host(0).agent_pid().unwrap().is_none());

    let text = world.agent_log(0);
    assert!(text.contains("Input/output error") && text.contains("sync"), "{text}");
    assert!(write_large_map(&world, 0, "meanwhile").is_err());

    world.host(0).start_agent().unwrap();
    world.until("the data is intact on a working disk", || has_map(&world, 0, "before"));
    assert!(!has_map(&world, 0, "meanwhile"));
}

#[test]
fn voter_with_sync_errors_stops_alone_and_recovers() {
    let world = World::unjoined(3, "eio3");
    world.run(0, &["skein", "init"]);

    for index in 1..3 {
        world.join(0, index);
    }

    until_all_vote(&world);
    let failing = world.follower();
    kill_agent_and_free_port(&world, failing);

    world.start_agent_under(failing, &["without-sync", "--once", "/srv/bad-disk"]);
    world.until("it votes again", || sees_all_voting(&world, failing));

    let written = write_during_fault(&world, failing, || {
        fs::write(world.host(failing).srv_path().join("bad-disk"), "").unwrap();
        world.until("the agent has exited", || world.host(failing).agent_pid().unwrap().is_none());
    });
    let text = world.agent_log(failing);
    assert!(text.contains("Input/output error") && text.contains("sync"), "{text}");

    world.host(failing).start_agent().unwrap();
    until_all_have(&world, &written);
    world.until("it votes again", || sees_all_voting(&world, failing));
}

/// A new segment is durable only once its directory is synced.
#[test]
fn directory_sync_error_loses_no_write() {
    assert_stops_at_the_segment_end("names", "sync of");
}

/// A segment's unused space is truncated when the next segment begins.
#[test]
fn truncation_sync_error_loses_no_write() {
    assert_stops_at_the_segment_end("lengths", "truncation of log-");
}

/// Fills the log's first segment, of 8 MiB, while syncs of `target` fail. The agent must log `operation` as the cause.
fn assert_stops_at_the_segment_end(target: &str, operation: &str) {
    const VALUE_BYTES: usize = 900 << 10;

    let world = World::unjoined(1, target);
    world.run(0, &["skein", "init"]);
    kill_agent_and_free_port(&world, 0);

    world.start_agent_under(0, &["without-sync", "--of", target, "--once", "/srv/bad-disk"]);
    world.until("it leads", || world.leader(0).is_some());
    fs::write(world.host(0).srv_path().join("bad-disk"), "").unwrap();

    let body =
        |number| json!({"metadata": {"name": format!("m{number}")}, "data": {"v": "x".repeat(VALUE_BYTES)}});
    let written: Vec<String> = (0..20)
        .take_while(|number| world.api(0).post(CONFIG_MAPS_PATH, &body(*number)).is_ok())
        .map(|number| format!("m{number}"))
        .collect();
    assert!((1..20).contains(&written.len()), "{written:?}");

    world.until("the agent has exited", || world.host(0).agent_pid().unwrap().is_none());
    let text = world.agent_log(0);
    assert!(text.contains(&format!("the store's log failed: {operation}")), "{text}");
    assert!(text.contains("Input/output error"), "{text}");

    world.host(0).start_agent().unwrap();
    until_all_have(&world, &written);
}

#[test]
fn leader_with_a_slow_disk_yields_and_stays_a_voter() {
    let world = World::unjoined(3, "slow");
    world.run(0, &["skein", "init"]);

    for index in 1..3 {
        world.join(0, index);
    }
    until_all_vote(&world);

    // Every disk can be made slow, because the next leader is not known yet.
    for index in 0..3 {
        kill_agent_and_free_port(&world, index);
        world.start_agent_under(index, &["slow-sync", "--there", "/srv/slow", "--milliseconds", "400"]);
    }

    until_all_vote(&world);
    let slow_host = world.leader(0).unwrap();
    let written = write_during_fault(&world, slow_host, || {
        fs::write(world.host(slow_host).srv_path().join("slow"), "").unwrap();
        world
            .until("another one leads", || world.leader(slow_host).is_some_and(|leader| leader != slow_host));
    });

    world.until("it is still a voter", || sees_all_voting(&world, slow_host));
    fs::remove_file(world.host(slow_host).srv_path().join("slow")).unwrap();
    until_all_have(&world, &written);
}

#[test]
fn read_only_disk_is_reported_and_recovers() {
    let world = on_ext4(1, "read-only");
    write_large_map(&world, 0, "before").unwrap();
    kill_agent_and_free_port(&world, 0);
    world.run(0, &["mount", "-o", "remount,ro", STORE_DIRECTORY]);

    world.host(0).start_agent().unwrap();
    world.until("the error is logged", || world.agent_log(0).contains("Read-only file system"));
    world.run(0, &["mount", "-o", "remount,rw", STORE_DIRECTORY]);
    world.until("it is back", || has_map(&world, 0, "before"));
    write_large_map(&world, 0, "after").unwrap();
}

/// The mount option `abort` simulates what ext4 does when it detects corruption (`errors=remount-ro`).
#[test]
fn remount_read_only_stops_only_that_leader() {
    let world = on_ext4(3, "remount");
    let failing = world.leader(0).unwrap();
    let written = write_during_fault(&world, failing, || {
        world.run(failing, &["mount", "-o", "remount,abort", STORE_DIRECTORY]);
        world.until("the error is logged", || world.agent_log(failing).contains("Read-only file system"));
    });
    assert!(
        world.agent_log(failing).contains("the store has failed"),
        "while it ran, not only at the next start"
    );

    repair_file_system(&world, failing);
    until_all_have(&world, &written);
    world.until("it votes again", || sees_all_voting(&world, failing));
}

#[test]
fn detached_disk_is_not_reported_as_corruption() {
    let world = on_ext4(3, "gone");
    let failing = world.follower();
    let before = fs::read(world.host(failing).data_path().join("member/identity.json")).unwrap();

    let written = write_during_fault(&world, failing, || {
        testbed::syscall_faults::unplug_disk(&store_path(&world, failing)).unwrap();
        world.until("the error is logged", || world.agent_log(failing).contains("Input/output error"));
        // The agent keeps restarting, because it cannot read.
        world.until("reading fails", || world.host(failing).agent().unwrap().starts > 2);
    });

    let text = world.agent_log(failing);
    assert!(!text.contains("is corrupted"), "an unreadable disk is not a corrupt one:\n{text}");

    repair_file_system(&world, failing);
    until_all_have(&world, &written);
    world.until("it votes again", || sees_all_voting(&world, failing));
    let after = fs::read(world.host(failing).data_path().join("member/identity.json")).unwrap();
    assert_eq!(before, after, "the node keeps its identity");
}
