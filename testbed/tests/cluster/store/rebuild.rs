//! Rebuilding a node's store after log corruption or divergence from the other replicas.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::disks::{STORE_DIRECTORY, crc32c, with_small_disks};
use crate::support::world::{World, pod};

fn log_files(world: &World, index: usize, prefix: &str) -> Vec<PathBuf> {
    let host_root = PathBuf::from(format!("/proc/{}/root", world.host(index).init_pid().unwrap()));
    files_with_prefix(&host_root.join("var/lib/skein/store/log"), prefix)
}

fn files_with_prefix(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    files.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix)));
    files.sort();
    files
}

/// Flips a bit in the body of a batch in the middle of the log.
fn corrupt_log(world: &World, index: usize) {
    let segment = log_files(world, index, "log-").pop().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    let batch_starts: Vec<usize> =
        (0..bytes.len()).step_by(8).filter(|offset| bytes[*offset..].starts_with(b"BAT1")).collect();
    assert!(batch_starts.len() > 4, "{} batches", batch_starts.len());

    bytes[batch_starts[batch_starts.len() / 2] + 70] ^= 4;
    fs::write(&segment, bytes).unwrap();
}

fn member(world: &World, seen_by: usize, name: &str) -> Value {
    let members = world.status(seen_by).unwrap_or_default()["members"].clone();
    members
        .as_array()
        .into_iter()
        .flatten()
        .find(|member| member["name"] == name)
        .cloned()
        .unwrap_or_default()
}

fn write_map(world: &World, index: usize, name: &str) {
    let map =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"k": name}});
    world.apply(index, &map);
}

#[test]
fn voter_with_a_corrupt_log_rejoins_with_its_pods() {
    let world = World::cluster(3, "rot");
    let victim = world.follower();
    let name = world.host(victim).name().to_owned();
    let witness = (0..3).find(|index| *index != victim).unwrap();
    let mut sleeper = pod("s", "sleep 1000", "Always");
    sleeper["spec"]["nodeName"] = json!(name);
    world.apply(0, &sleeper);
    world.until("the pod runs", || world.pod_phase(witness, "s") == "Running");

    for n in 0..5 {
        write_map(&world, witness, &format!("before-{n}"));
    }

    let container = |world: &World| world.get(witness, "pod", "s")["status"]["containerStatuses"][0].clone();
    let original_status = container(&world);
    let old_member = member(&world, witness, &name);

    world.host(victim).stop_agent(Signal::SIGTERM).unwrap();
    corrupt_log(&world, victim);
    world.host(victim).start_agent().unwrap();

    world.until("it rejoins under a new identity", || {
        let new_member = member(&world, witness, &name);
        new_member["id"].is_string()
            && new_member["id"] != old_member["id"]
            && world.agent_log(victim).contains("rejoined the cluster under a new identity")
    });

    world.until("three vote, this one among them, and the keyring is sealed to them", || {
        world.status(witness).is_some_and(|status| {
            let voters = status["voters"].as_array().map_or(0, Vec::len);
            assert!(voters >= 3, "there are never fewer than three voters");

            voters == 3
                && status["voters"].to_string().contains(&name)
                && status["keyring"]["holders"].as_array().map_or(0, Vec::len) == 3
                && status["keyring"]["note"].is_null()
        })
    });

    write_map(&world, victim, "after");
    assert_eq!(world.get(victim, "configmap", "before-4")["data"]["k"], "before-4");
    assert_eq!(member(&world, witness, &name)["podCIDR"], old_member["podCIDR"]);

    world.until("the pod is known to run", || {
        let pod = world.get(witness, "pod", "s");
        pod["status"]["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    });

    assert_eq!(
        original_status["containerID"],
        container(&world)["containerID"],
        "the container was not restarted"
    );
    assert!(
        world.run(victim, &["ls", "/var/lib/skein/store"]).contains("log.set-aside-"),
        "nothing is deleted"
    );
    assert!(world.run(witness, &["skein", "events", "-A"]).contains("StoreReplaced"));

    // A restart is an ordinary one.
    let agent = world.host(victim).agent_pid().unwrap();
    world.host(victim).kill_agent(Signal::SIGKILL).unwrap();
    world.host(victim).wait_for_new_agent(agent, Duration::from_secs(5)).unwrap();
    world.until("it is back", || world.status(victim).is_some_and(|status| status["leader"].is_string()));
}

#[test]
fn rolled_back_store_rejoins_with_a_new_identity() {
    let world = World::cluster(3, "older");
    let victim = world.follower();
    let others: Vec<usize> = (0..3).filter(|index| *index != victim).collect();
    let host = world.host(victim);
    let late_host = others[1];

    let store = host.data_path().join("store");
    let copy_store = |from: &str, to: &str| {
        let [from, to] = [from, to].map(|name| store.join(name));
        let _ = std::fs::remove_dir_all(&to);
        assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
    };

    // Keep a copy of the log from before an acknowledged write.
    host.stop_agent(Signal::SIGTERM).unwrap();
    copy_store("log", "kept-by-hand");
    host.start_agent().unwrap();
    world.until("it is back", || world.status(victim).is_some_and(|status| status["leader"].is_string()));
    write_map(&world, victim, "acknowledged");

    let old_member = member(&world, late_host, host.name());
    // No leader is running that could detect the rollback.
    for host in world.testbed.hosts() {
        host.stop_agent(Signal::SIGTERM).unwrap();
    }

    copy_store("kept-by-hand", "log");
    host.start_agent().unwrap();
    world.host(others[0]).start_agent().unwrap();
    world.until("it logs the rollback", || {
        world.agent_log(victim).contains("the store was rolled back to an older copy")
    });

    let error = world.fails(others[0], &["skein", "get", "nodes"]);
    assert!(error.contains("no leader"), "the rolled-back node must not vote: {error}");

    world.host(late_host).start_agent().unwrap();
    world.until("it is back under a new identity", || {
        let new_member = member(&world, late_host, host.name());
        new_member["id"].is_string()
            && new_member["id"] != old_member["id"]
            && world.status(victim).is_some_and(|status| status["leader"].is_string())
    });

    assert_eq!(world.get(victim, "configmap", "acknowledged")["data"]["k"], "acknowledged");
}

#[test]
fn corrupt_store_is_moved_aside_on_its_own_disk() {
    let world = with_small_disks(3, "rot-mounted");
    let victim = world.follower();
    let name = world.host(victim).name().to_owned();
    let witness = (0..3).find(|index| *index != victim).unwrap();

    for n in 0..5 {
        write_map(&world, witness, &format!("before-{n}"));
    }

    let old_member = member(&world, witness, &name);
    world.host(victim).stop_agent(Signal::SIGTERM).unwrap();
    corrupt_log(&world, victim);
    world.host(victim).start_agent().unwrap();

    world.until("it is back under a new identity", || {
        let new_member = member(&world, witness, &name);
        new_member["id"].is_string()
            && new_member["id"] != old_member["id"]
            && world.status(victim).is_some_and(|status| status["leader"].is_string())
    });

    assert_eq!(world.get(victim, "configmap", "before-4")["data"]["k"], "before-4");
    assert!(world.run(victim, &["ls", STORE_DIRECTORY]).contains("log.set-aside-"));
}

#[test]
fn sole_voter_with_a_corrupt_log_needs_a_snapshot() {
    let world = World::unjoined(1, "rot-alone");
    world.run(0, &["skein", "init"]);

    for n in 0..5 {
        write_map(&world, 0, &format!("m{n}"));
    }

    // Removing the first scheduled backup makes the next agent write one that has these objects.
    let backups = || {
        let mut files = files_with_prefix(&world.host(0).data_path().join("backups"), "");
        files.retain(|path| path.extension().is_some_and(|extension| extension == "skein-backup"));
        files
    };

    world.until("the first backup", || backups().len() == 1);
    fs::remove_file(&backups()[0]).unwrap();
    world.host(0).stop_agent(Signal::SIGTERM).unwrap();
    world.host(0).start_agent().unwrap();
    world.until("another backup", || backups().len() == 1);

    let file = backups().remove(0).file_name().unwrap().to_string_lossy().into_owned();
    for n in 5..10 {
        write_map(&world, 0, &format!("m{n}"));
    }

    world.host(0).stop_agent(Signal::SIGTERM).unwrap();
    corrupt_log(&world, 0);

    let before: Vec<Vec<u8>> =
        log_files(&world, 0, "log-").iter().map(|path| fs::read(path).unwrap()).collect();
    world.host(0).start_agent_with(&[], false).unwrap();
    world.until("the agent has exited", || world.host(0).agent_pid().unwrap().is_none());
    let text = world.agent_log(0);
    assert!(text.contains("no other node is known"), "{text}");

    let remedy = "If there are no other nodes, run `skein node reset`, start the agent, and run `skein snapshot restore` \
                with the newest snapshot; a reset keeps the snapshots in /var/lib/skein/backups";
    assert!(text.contains(remedy), "{text}");

    let after: Vec<Vec<u8>> =
        log_files(&world, 0, "log-").iter().map(|path| fs::read(path).unwrap()).collect();
    assert!(before == after, "nothing was changed");

    // Follow the remedy.
    world.run(0, &["skein", "node", "reset", "--yes"]);
    world.host(0).start_agent().unwrap();
    world.wait_for_unjoined_agent(0);
    world.run(0, &["skein", "cluster", "restore", &format!("/var/lib/skein/backups/{file}")]);
    assert_eq!(world.get(0, "configmap", "m4")["data"]["k"], "m4");

    write_map(&world, 0, "after");
}

#[test]
fn observer_recovers_from_a_corrupt_sole_voter() {
    let world = World::cluster(2, "rot-beside");
    let voters = world.status(0).unwrap()["voters"].clone();
    assert_eq!(voters.as_array().map_or(0, Vec::len), 1, "{voters}");

    let victim = (0..2).find(|index| voters[0] == world.host(*index).name()).unwrap();
    let observer = 1 - victim;
    let name = world.host(victim).name().to_owned();
    let key = world.run(victim, &["skein", "cluster", "recovery-key"]);
    let is_key = |line: &&str| agent_cluster::keyring::recovery_key(line).is_some();
    let key = key.lines().map(str::trim).find(is_key).unwrap().to_string();

    for n in 0..5 {
        write_map(&world, victim, &format!("m{n}"));
    }

    world.until("the other has it", || {
        let path = "/api/v1/namespaces/default/configmaps/m4?resourceVersion=0";
        world.api(observer).get(path).is_ok()
    });
    world.host(victim).stop_agent(Signal::SIGTERM).unwrap();
    corrupt_log(&world, victim);
    world.host(victim).start_agent_with(&[], false).unwrap();
    world.until("the agent has exited", || world.host(victim).agent_pid().unwrap().is_none());

    let text = world.agent_log(victim);
    assert!(text.contains("no leader responded"), "{text}");
    assert!(text.contains("`skein cluster recover` on another node to continue from its state"), "{text}");

    world.until("its loss is seen", || {
        world.fails(observer, &["skein", "cluster", "recover"]).contains(&format!("--lost {name}"))
    });
    world.run(observer, &["skein", "cluster", "recover", "--lost", &name, "--yes"]);
    world.until("it leads a new epoch", || {
        world.status(observer).is_some_and(|status| status["epoch"] == 1 && status["leader"].is_string())
    });

    // It never voted, so that it cannot open the keyring by itself ('skein cluster status' says so).
    let unlock = world.host(observer).command(["skein", "cluster", "unlock", "--recovery-key", "-"]);
    assert!(unlock.stdin(key).run().unwrap().success());

    world.run(victim, &["skein", "node", "reset", "--yes"]);
    world.host(victim).start_agent().unwrap();
    world.wait_for_unjoined_agent(victim);
    world.join(observer, victim);
    world.until("it shows what was written", || world.get(victim, "configmap", "m4")["data"]["k"] == "m4");
    write_map(&world, victim, "after");
}

#[test]
fn diverged_replica_is_reported() {
    const HEADER_BYTES: usize = 48; // docs/formats/raft-store.md, "Snapshot"

    let world = World::unjoined(3, "differs");
    world.run(0, &["skein", "init"]);
    write_map(&world, 0, "told");
    world.join(0, 1);
    world.join(0, 2);
    world.wait_for_voters(3);

    let victim = world.follower();
    let name = world.host(victim).name().to_owned();
    world.host(victim).stop_agent(Signal::SIGTERM).unwrap();

    // Changes one letter in the snapshot that it received when it joined, and corrects the checksum so that it still loads.
    let path = log_files(&world, victim, "snap-").pop().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let value = b"\"k\":\"told\"";
    let offset =
        bytes.windows(value.len()).position(|window| window == value).expect("the map is in the snapshot");
    // The `t` of `told`.
    bytes[offset + 5] = b'T';

    // The checksum is the last four bytes.
    let end = bytes.len() - 4;
    let checksum = crc32c(&bytes[HEADER_BYTES..end]).to_le_bytes();
    bytes[end..].copy_from_slice(&checksum);
    fs::write(&path, bytes).unwrap();

    // The leader then compares the states every second.
    for index in 0..3 {
        world.host(index).stop_agent(Signal::SIGTERM).unwrap();
        world.host(index).start_agent_with(&["--compare-states-s", "1"], true).unwrap();
    }

    let witness = (0..3).find(|index| *index != victim).unwrap();
    world.until("an event names the diverged node", || {
        let events = world
            .host(witness)
            .run(["skein", "events", "-A"])
            .map(|output| output.stdout)
            .unwrap_or_default();
        events.contains("StateDiffers") && events.contains(&format!("the store of {name} differs"))
    });
}
