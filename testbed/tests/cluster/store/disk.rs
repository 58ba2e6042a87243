//! The store on a disk that is full, belongs to another node, has a newer format or was cloned. See also `failing_disk`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use agent_members::recovery::order::{self, Order};
use nix::sys::signal::Signal;
use serde_json::json;
use testbed::KillMode;

use crate::support::disks::{
    CONFIG_MAPS_PATH, STORE_DIRECTORY, crc32c, fill_store_disk, free_store_disk, has_map, with_small_disks,
    write_large_map,
};
use crate::support::shell::try_sh;
use crate::support::world::{World, pod, web_deployment};

/// The deadline of a request, plus a margin for a busy machine.
const MAX_RESPONSE_TIME: Duration = Duration::from_millis(3_900);

#[test]
fn full_disk_refuses_writes_and_loses_nothing() {
    let world = with_small_disks(1, "full");
    fill_store_disk(&world, 0);

    let mut written = Vec::new();
    let refusal = loop {
        let name = format!("m{}", written.len());
        match write_large_map(&world, 0, &name) {
            Ok(()) => written.push(name),
            Err(error) => break error,
        }
        assert!(written.len() < 100, "the disk never fills");
    };

    assert!(refusal.contains("disk is full"), "{refusal}");
    assert!(!written.is_empty());

    let has_all = |world: &World| written.iter().all(|name| has_map(world, 0, name));
    assert!(has_all(&world), "every acknowledged write is readable");

    free_store_disk(&world, 0);
    world.until("writes succeed again", || {
        write_large_map(&world, 0, "between").is_ok() || has_map(&world, 0, "between")
    });

    for _ in 0..2 {
        fill_store_disk(&world, 0);
        world.host(0).kill_agent(Signal::SIGKILL).unwrap();
        world.until("the agent starts on a full disk, and serves reads", || has_all(&world));
    }

    free_store_disk(&world, 0);
    world.until("every acknowledged write survives a kill on a full disk", || has_all(&world));
    world.until("writes succeed again", || {
        write_large_map(&world, 0, "after").is_ok() || has_map(&world, 0, "after")
    });
    assert!(has_all(&world));
}

#[test]
fn agent_starts_on_a_full_data_disk() {
    let data = "/var/lib/skein";
    let world = World::without_agents(1, "full-all");
    world.run(0, &["mkdir", "-p", data]);
    world.run(0, &["mount", "-t", "tmpfs", "-o", "size=96m,mode=700", "small", data]);
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);

    world.run(0, &["skein", "init"]);
    write_large_map(&world, 0, "first").unwrap();
    world.run(0, &["sh", "-c", &format!("cat /dev/zero > {data}/filler 2>/dev/null; true")]);

    for _ in 0..2 {
        world.host(0).kill_agent(Signal::SIGKILL).unwrap();
        world.until("the agent starts on a full disk, and serves reads", || has_map(&world, 0, "first"));
    }

    world.run(0, &["rm", &format!("{data}/filler")]);
    world.until("writes succeed again", || {
        write_large_map(&world, 0, "after").is_ok() || has_map(&world, 0, "after")
    });
}

#[test]
fn disk_pressure_keeps_pods_off_the_node() {
    let data = "/var/lib/skein";
    let world = World::without_agents(2, "pressure");
    world.run(1, &["mkdir", "-p", data]);
    world.run(1, &["mount", "-t", "tmpfs", "-o", "size=256m,mode=700", "small", data]);

    for index in 0..2 {
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    world.join(0, 1);
    world.load_image(0);

    let description = || world.run(0, &["skein", "describe", "node", "host2"]);
    let is_tainted = || description().contains("node.kubernetes.io/disk-pressure:NoSchedule");
    assert!(!is_tainted(), "{}", description());

    let filler = format!("{data}/filler");
    world.run(1, &["sh", "-c", &format!("cat /dev/zero > {filler} 2>/dev/null; true")]);
    world.until("the node is tainted", is_tainted);

    let mut bound_pod = pod("bound", "sleep 1000", "Always");
    bound_pod["spec"]["nodeName"] = json!("host2");
    world.apply(0, &bound_pod);
    world.apply(0, &web_deployment("web", 4));

    world.until("all pods of a deployment run elsewhere", || {
        world.running_pod_nodes(0, "web") == ["host1"; 4]
    });
    world.until("the waiting pod reports the reason", || {
        world
            .run(0, &["skein", "describe", "pod", "bound"])
            .contains("host2 has too little disk space to start the pod")
    });

    assert_ne!(world.pod_phase(0, "bound"), "Running");

    world.run(1, &["rm", &filler]);
    world.until("the taint is removed, and the pod starts", || {
        !is_tainted() && world.pod_phase(0, "bound") == "Running"
    });
}

/// The error of a write that must fail, and fail in time.
fn expect_write_error(world: &World, index: usize, name: &str) -> String {
    let started = testbed::clock::now();
    let error = write_large_map(world, index, name).expect_err("no majority can store it");
    assert!(started.elapsed() < MAX_RESPONSE_TIME, "failed after {:?}: {error}", started.elapsed());
    error
}

#[test]
fn full_majority_is_named_in_write_errors() {
    let world = with_small_disks(3, "full2");
    let leader_index = world.leader(0).unwrap();

    let full_hosts: Vec<usize> = (0..3).filter(|index| *index != leader_index).collect();
    for &index in &full_hosts {
        fill_store_disk(&world, index);
    }

    let mut written = Vec::new();
    let mut error = String::new();
    while error.is_empty() {
        let name = format!("m{}", written.len());
        let started = testbed::clock::now();

        match write_large_map(&world, leader_index, &name) {
            Ok(()) => written.push(name),
            Err(message) => error = message,
        }

        assert!(started.elapsed() < MAX_RESPONSE_TIME, "failed after {:?}: {error}", started.elapsed());
        assert!(written.len() < 60, "the disks never fill");
    }

    let names: Vec<&str> = full_hosts.iter().map(|index| world.host(*index).name()).collect();
    let names_full_nodes =
        |text: &str| names.iter().all(|name| text.contains(name)) && text.contains("disk is full");
    assert!(names_full_nodes(&error), "{error}");
    assert!(error.contains("may or may not") || error.contains("Nothing was written"), "{error}");

    for index in 0..3 {
        let error = expect_write_error(&world, index, "later");
        assert!(names_full_nodes(&error) && error.contains("Nothing was written"), "{error}");

        let text = world.run(index, &["skein", "cluster", "status"]);
        let is_listed = |name: &&str| {
            text.lines().any(|line| line.starts_with(*name) && line.contains("alive, disk full"))
        };
        assert!(names.iter().all(is_listed) && names_full_nodes(&text), "{text}");
    }

    free_store_disk(&world, full_hosts[0]);
    world.until("writes succeed again without intervention", || {
        (0..3).all(|index| {
            write_large_map(&world, index, &format!("after{index}")).is_ok()
                || has_map(&world, index, &format!("after{index}"))
        })
    });

    assert!(
        !has_map(&world, leader_index, "later"),
        "a write that was reported as not written does not exist"
    );
    free_store_disk(&world, full_hosts[1]);
    world.until("every agent has all acknowledged writes", || {
        (0..3).all(|index| written.iter().all(|name| has_map(&world, index, name)))
    });
}

#[test]
fn full_follower_is_harmless_and_full_leader_yields() {
    let world = with_small_disks(3, "full3");
    let full_host = world.follower();
    fill_store_disk(&world, full_host);

    let mut written: Vec<String> = Vec::new();
    let mut write_maps = |world: &World, writer_host: usize, count: usize| {
        for _ in 0..count {
            let name = format!("m{}", written.len());
            world.until("a write succeeds", || {
                write_large_map(world, writer_host, &name).is_ok() || has_map(world, writer_host, &name)
            });
            written.push(name);
        }
        written.clone()
    };

    // More than its segment and its reserve can hold.
    write_maps(&world, 0, 26);

    let observer = (full_host + 1) % 3;
    let status_shows = |what: &str| {
        let text = world.run(observer, &["skein", "cluster", "status"]);
        text.lines().any(|line| line.starts_with(world.host(full_host).name()) && line.contains(what))
    };
    world.until("other nodes report the full disk", || status_shows("alive, disk full"));
    free_store_disk(&world, full_host);
    world.until("they report that it has space again", || !status_shows("disk full"));

    let last_name = write_maps(&world, 0, 1).pop().unwrap();
    world.until("it has caught up", || {
        world.api(full_host).get(&format!("{CONFIG_MAPS_PATH}/{last_name}?resourceVersion=0")).is_ok()
    });

    // Now the leader's disk fills up.
    let old_leader = world.leader(0).unwrap();
    fill_store_disk(&world, old_leader);

    let witness = (0..3).find(|index| *index != old_leader).unwrap();
    let mut count = 0;
    while world.leader(witness) == Some(old_leader) {
        count += 1;
        assert!(count < 60, "host{} never hands over", old_leader + 1);
        write_maps(&world, witness, 1);
    }

    let all_names = write_maps(&world, witness, 2);
    assert!(world.agent_log(old_leader).contains("transferring leadership"));

    free_store_disk(&world, old_leader);
    world.until("every agent has all acknowledged writes", || {
        (0..3).all(|index| all_names.iter().all(|name| has_map(&world, index, name)))
    });
}

#[test]
fn init_can_be_retried_after_a_full_disk() {
    let world = World::without_agents(1, "small");
    world.run(0, &["mkdir", "-p", STORE_DIRECTORY]);

    // Enough for a log, and not for its reserve.
    world.run(0, &["mount", "-t", "tmpfs", "-o", "size=12m,mode=700", "small", STORE_DIRECTORY]);
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    let refusal = world.fails(0, &["skein", "init"]);
    assert!(
        refusal.contains("cannot create the cluster's initial objects") && refusal.contains("disk is full"),
        "{refusal}"
    );

    world.run(0, &["mount", "-o", "remount,size=64m", STORE_DIRECTORY]);

    world.until("init succeeds", || {
        let output = world.host(0).run(["skein", "init"]).unwrap();
        assert!(
            !output.stderr.contains("in use"),
            "the first attempt left nothing behind: {}",
            output.stderr
        );

        output.success()
    });

    write_large_map(&world, 0, "after").unwrap();
}

#[test]
fn recovery_checks_free_space_and_cleans_up() {
    let world = with_small_disks(2, "no-room");
    let voter = world.leader(0).unwrap();
    let survivor = 1 - voter;
    let lost_name = world.host(voter).name();
    let recover = ["skein", "cluster", "recover", "--lost", lost_name];
    world.host(voter).kill(KillMode::Silent).unwrap();

    // Enough for the old store, which has a reserve.
    fill_store_disk(&world, survivor);
    world.run(survivor, &["truncate", "-s", "-4M", &format!("{STORE_DIRECTORY}/filler")]);

    let confirmed_recover: Vec<&str> = recover.into_iter().chain(["--yes"]).collect();
    world.until("the recovery is refused for lack of space", || {
        world.fails(survivor, &confirmed_recover).contains("free up space there")
    });
    assert!(!world.run(survivor, &["ls", STORE_DIRECTORY]).contains("new-epoch"));

    // As if the disk had filled up after that check.
    world.host(survivor).stop_agent(Signal::SIGTERM).unwrap();
    fill_store_disk(&world, survivor);

    let order = Order::Lead {
        epoch: 1 << 32,
        lost: vec![lost_name.into()],
        last: (1, 1),
        commit: 1,
        at: "now".into(),
    };
    order::save(&world.host(survivor).data_path(), &order).unwrap();
    world.host(survivor).start_agent().unwrap();

    let recovery_report = || world.host(survivor).run(recover).unwrap().stdout;
    world.until("the agent keeps running and reports the error", || {
        let text = recovery_report();
        text.contains("could not start the recovery") && text.contains("No space left on device")
    });
    assert!(!world.run(survivor, &["ls", STORE_DIRECTORY]).contains("epoch"), "the partial store is removed");

    free_store_disk(&world, survivor);
    world.run(survivor, &confirmed_recover);
    world.until("a new epoch", || {
        world.status(survivor).is_some_and(|status| status["epoch"] == 1 && status["leader"].is_string())
    });
}

fn copy_tree(from: &Path, to: &Path) {
    if from.is_dir() {
        fs::create_dir_all(to).unwrap();
        for entry in fs::read_dir(from).unwrap().flatten() {
            copy_tree(&entry.path(), &to.join(entry.file_name()));
        }
    } else {
        fs::copy(from, to).unwrap();
    }
}

fn store_path(world: &World, index: usize) -> PathBuf {
    world.host(index).data_path().join("store")
}

#[test]
fn store_of_another_cluster_is_refused() {
    let world = World::unjoined(2, "foreign");
    for index in 0..2 {
        world.run(index, &["skein", "init"]);
        world.host(index).stop_agent(Signal::SIGTERM).unwrap();
    }

    let original_store = store_path(&world, 0).with_file_name("aside");
    fs::rename(store_path(&world, 0), &original_store).unwrap();
    copy_tree(&store_path(&world, 1), &store_path(&world, 0));
    world.host(0).start_agent().unwrap();
    world.until("the error is logged", || world.agent_log(0).contains("belongs to cluster"));
    assert!(world.fails(0, &["skein", "get", "nodes"]).contains("agent"));

    fs::remove_dir_all(store_path(&world, 0)).unwrap();
    fs::rename(&original_store, store_path(&world, 0)).unwrap();
    world.until("the agent opens its own store", || {
        world.status(0).is_some_and(|status| status["leader"] == "host1")
    });
}

#[test]
fn store_of_a_newer_version_is_refused_unchanged() {
    const CHECKSUM_OFFSET: usize = 116; // docs/formats/raft-store.md, "Segment"

    let world = World::unjoined(1, "newer");
    world.run(0, &["skein", "init"]);
    world.host(0).stop_agent(Signal::SIGTERM).unwrap();

    let logs = fs::read_dir(store_path(&world, 0).join("log")).unwrap().flatten();
    let segment =
        logs.map(|entry| entry.path()).filter(|path| path.to_string_lossy().contains("/log-")).max().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    assert_eq!(crc32c(&bytes[..CHECKSUM_OFFSET]).to_le_bytes(), bytes[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 4]);

    // Bytes 8 to 11 hold the format version.
    let newer_version = u32::from_le_bytes(bytes[8..12].try_into().unwrap()) + 1;
    bytes[8..12].copy_from_slice(&newer_version.to_le_bytes());

    let checksum = crc32c(&bytes[..CHECKSUM_OFFSET]);
    bytes[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 4].copy_from_slice(&checksum.to_le_bytes());
    fs::write(&segment, &bytes).unwrap();
    world.host(0).start_agent().unwrap();

    let message = format!(
        "has format version {newer_version}, which this binary does not support; run the skein version that wrote it"
    );
    world.until("the error is logged", || world.agent_log(0).contains(&message));
    world.host(0).stop_agent(Signal::SIGTERM).unwrap();
    assert!(fs::read(&segment).unwrap() == bytes, "nothing was changed");
}

/// Three voters, and a fourth host without an agent.
fn with_spare_host(name: &str) -> World {
    let world = World::without_agents(4, name);
    for index in 0..3 {
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
    }

    world.run(0, &["skein", "init"]);
    world.join(0, 1);
    world.join(0, 2);
    world.wait_for_voters(3);

    world
}

/// Clones a node's identity and store to the fourth host.
fn clone_to_spare_host(world: &World, original: usize) {
    copy_tree(&world.host(original).data_path().join("member"), &world.host(3).data_path().join("member"));
    copy_tree(&store_path(world, original), &store_path(world, 3));
}

#[test]
fn outdated_copy_is_refused_and_the_original_continues() {
    let world = with_spare_host("copied");
    let original = world.follower();
    let name = world.host(original).name().to_owned();
    let others: Vec<usize> = (0..3).filter(|index| *index != original).collect();
    let witness = others[0];
    let member = || {
        let status = world.status(witness).unwrap_or_default();
        let mut members = status["members"].as_array().into_iter().flatten();
        members.find(|member| member["name"] == name).cloned().unwrap_or_default()
    };
    let start_copy = || {
        world.host(3).start_agent_with(&[], false).unwrap();
        world.until("the copy's agent has exited", || world.host(3).agent_pid().unwrap().is_none());
    };

    clone_to_spare_host(&world, original);
    write_large_map(&world, original, "later").unwrap();

    // From here on, every write needs the original's acknowledgement.
    world.host(others[1]).kill(KillMode::Silent).unwrap();
    world.until("two voters accept writes", || {
        write_large_map(&world, witness, "two").is_ok() || has_map(&world, witness, "two")
    });

    let agent = world.host(original).agent_pid().unwrap();
    let before = member();
    start_copy();

    let log = world.agent_log(3);
    assert!(log.contains(&format!("an outdated copy of node {name}, which is running on {name} (")), "{log}");
    assert!(!log.contains("mesh is listening"), "the copy never acted as the node: {log}");

    world.until("the conflict is recorded", || {
        let events = world.run(witness, &["skein", "events", "-A"]);
        events.contains("CopyRefused") && events.contains("host4 (10.77.0.14)")
    });
    write_large_map(&world, witness, "after").unwrap();
    assert_eq!(world.host(original).agent_pid().unwrap(), agent);
    assert_eq!((&member()["id"], &member()["address"]), (&before["id"], &before["address"]));

    // The copy does not slip in while the original is down.
    world.host(others[1]).boot().unwrap();
    world.host(others[1]).start_agent().unwrap();
    world.host(original).kill(KillMode::Silent).unwrap();
    start_copy();
    assert!(!world.agent_log(3).contains("mesh is listening"));

    // It replaces the original only on request, and then not with its outdated store.
    assert!(log.contains("delete /var/lib/skein/member/doubled"), "{log}");
    world.run(3, &["rm", "/var/lib/skein/member/doubled"]);
    world.host(3).start_agent().unwrap();

    world.until("the copy has the name, under a new identity", || {
        let member = member();
        member["address"] == "10.77.0.14:7443" && member["id"] != before["id"] && has_map(&world, 3, "after")
    });
}

#[test]
fn cloned_disk_stops_both_nodes() {
    let world = with_spare_host("doubled");
    let original = world.follower();
    let name = world.host(original).name().to_owned();
    world.host(original).kill(KillMode::Silent).unwrap();
    clone_to_spare_host(&world, original);

    // The clone has run as the node once, so nothing proves that it has not voted.
    world.testbed.partition(&[&["host1", "host2", "host3"], &["host4"]]).unwrap();
    world.host(3).start_agent().unwrap();
    world.until("the clone runs", || world.agent_log(3).contains("HTTPS server is listening"));
    world.host(3).kill(KillMode::Silent).unwrap();
    world.testbed.heal().unwrap();

    for index in [original, 3] {
        world.host(index).boot().unwrap();
    }
    for index in [original, 3] {
        world.host(index).start_agent().unwrap();
    }

    // One may be stopped first because the other has acknowledged what it lacks (docs/decisions/0104).
    let error = format!("two machines are running as node {name}: ");
    let is_refused = |index: usize| {
        let text = world.agent_log(index);
        text.contains(&error) || text.contains("its log ends at")
    };
    world.until("both are refused", || is_refused(original) && is_refused(3));

    let logs = [original, 3].map(|index| world.agent_log(index));
    let text = logs.iter().find(|text| text.contains(&error)).expect("one of them reports the clone");
    let address = world.host(original).address();
    assert!(text.contains("host4 (10.77.0.14)") && text.contains(&format!("{name} ({address})")), "{text}");

    world.until("the other nodes accept writes", || {
        write_large_map(&world, 0, "after").is_ok() || has_map(&world, 0, "after")
    });

    let witness = (0..3).find(|index| *index != original).unwrap();
    let remedy = format!("join again with '--name {name}'");
    assert!(text.contains(&remedy), "{text}");

    world.until("the cluster has recorded the conflict, and gives the same advice", || {
        let events = try_sh(&world, witness, "skein events -A").1;
        let diagnosis = try_sh(&world, witness, &format!("skein why node/{name}")).1;
        events.contains("DuplicateIdentity") && diagnosis.contains(&remedy)
    });

    // Follows the remedy that the error names.
    for index in [original, 3] {
        world.host(index).stop_agent(Signal::SIGTERM).unwrap();
    }

    world.until("the member is removed", || {
        world.host(0).run(["skein", "node", "rm", &name]).is_ok_and(|output| output.success())
    });

    for index in [original, 3] {
        world.run(index, &["skein", "node", "reset", "--yes"]);
        world.host(index).start_agent().unwrap();
        world.wait_for_unjoined_agent(index);
        world.join(0, index);
    }

    world.until("both have joined as separate members", || {
        has_map(&world, original, "after") && has_map(&world, 3, "after")
    });
}
