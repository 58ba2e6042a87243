//! Pods that must run at most once, during partitions, quorum loss and agent restarts.

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::faults::{isolate, until_member_state};
use crate::support::shell::srv_file;
use crate::support::workloads::{first_beat_elsewhere, heartbeat_workload, last_beat, uptime};
use crate::support::world::World;

/// Longer than a lease and the leader's margin together, in seconds.
const BEYOND_LEASE_S: f64 = 14.0;

/// Three hosts, with these workloads running on a follower. Returns that host's index.
fn cluster_with_workloads(name: &str, workloads: impl Fn(&str) -> Vec<Value>) -> (World, usize) {
    let world = World::cluster(3, name);
    let victim = world.follower();
    let node = world.host(victim).name().to_string();

    for workload in workloads(&node) {
        let name = workload["metadata"]["name"].as_str().unwrap();
        world.apply(0, &workload);
        world.until("the pod runs", || {
            world.running_pod_nodes(0, name) == [node.clone()] && last_beat(&world, victim, name) > 0.0
        });
    }

    (world, victim)
}

fn pod_uid(world: &World, pod: &str) -> Value {
    world.get(0, "pod", pod)["metadata"]["uid"].clone()
}

#[test]
fn partitioned_pod_is_frozen_before_its_replacement() {
    let (world, victim) = cluster_with_workloads("fenced", |node| {
        vec![heartbeat_workload("StatefulSet", "db", node), heartbeat_workload("Job", "work", node)]
    });
    let old_uid = pod_uid(&world, "db-0");

    // The guard alone has to act: the agent is frozen too.
    let agent = world.host(victim).agent_pid().unwrap().unwrap().to_string();
    isolate(&world, victim);
    world.run(victim, &["kill", "-STOP", &agent]);

    let starts = ["db", "work"].map(|name| first_beat_elsewhere(&world, victim, name));
    world.run(victim, &["kill", "-CONT", &agent]);
    world.testbed.heal().unwrap();
    world.until("the old pods and the guard are gone", || {
        let list_leftovers = "ls /run/skein/pods; cat /proc/[0-9]*/comm 2>/dev/null | grep skein-guard; true";
        world.run(victim, &["sh", "-c", list_leftovers]).is_empty()
    });

    for (name, start) in ["db", "work"].into_iter().zip(starts) {
        let end = last_beat(&world, victim, name);
        assert!(end < start, "{name} ran until {end}, and its replacement from {start}");
        assert_eq!(srv_file(&world, victim, &format!("{name}.term")), "", "it was killed while frozen");
    }

    assert_ne!(pod_uid(&world, "db-0"), old_uid);
    assert_eq!(world.get(0, "job", "work")["status"]["failed"], 1);
}

#[test]
fn fenced_pod_pauses_only_during_quorum_loss() {
    let (world, victim) = cluster_with_workloads("thawed", |node| {
        let mut set = heartbeat_workload("StatefulSet", "db", node);
        let probe = json!({"exec": {"command": ["true"]}, "periodSeconds": 1, "timeoutSeconds": 5, "failureThreshold": 1});
        set["spec"]["template"]["spec"]["containers"][0]["livenessProbe"] = probe;
        vec![set]
    });

    // Cut off from the leader only, the pod keeps running.
    let original_uid = pod_uid(&world, "db-0");
    let node = world.host(victim).name();
    let leader = world.status(0).unwrap()["leader"].as_str().unwrap().to_string();
    world.testbed.partition(&[&[node], &[&leader]]).unwrap();
    let cut_at = uptime();
    world.until("it outlives its lease", || last_beat(&world, victim, "db") > cut_at + BEYOND_LEASE_S);

    // Without a quorum, it is frozen.
    world.testbed.partition(&[&["host1"], &["host2"], &["host3"]]).unwrap();
    world.until("it is frozen for longer than its probe's timeout", || {
        uptime() - last_beat(&world, victim, "db") > 6.0
    });

    // With a quorum again, it is thawed and not restarted.
    world.testbed.heal().unwrap();
    let healed_at = uptime();
    world.until("it runs again", || last_beat(&world, victim, "db") > healed_at + 3.0);
    world.until("an event says so", || {
        world.host(0).run(["skein", "events"]).unwrap().stdout.contains("Thawed")
    });
    let pod = world.get(0, "pod", "db-0");
    assert_eq!(
        (&pod["metadata"]["uid"], &pod["status"]["containerStatuses"][0]["restartCount"]),
        (&original_uid, &json!(0))
    );
}

#[test]
fn clean_stop_disarms_fencing_until_confirm_dead() {
    let (world, victim) =
        cluster_with_workloads("disarmed", |node| vec![heartbeat_workload("StatefulSet", "db", node)]);
    let original_uid = pod_uid(&world, "db-0");
    let node = world.host(victim).name();
    let fencing_record =
        || world.get(0, "node", node)["metadata"]["annotations"]["skein.dev/fenced-pods"].to_string();
    assert!(fencing_record().contains(":10}"), "{}", fencing_record());

    // A clean stop of the agent disarms fencing, so the pod keeps running.
    world.host(victim).stop_agent(Signal::SIGTERM).unwrap();
    assert!(fencing_record().contains(":null}"), "{}", fencing_record());
    until_member_state(&world, victim, "agent-away");
    let stopped_at = uptime();
    world.until("it outlives its lease", || last_beat(&world, victim, "db") > stopped_at + BEYOND_LEASE_S);

    // If the node then dies, the pod is replaced only after `confirm-dead`.
    world.host(victim).kill(KillMode::Silent).unwrap();
    let advice = format!("skein node confirm-dead {node}");
    world.until("an event names the remedy", || world.run(0, &["skein", "events"]).contains(&advice));
    assert_eq!(pod_uid(&world, "db-0"), original_uid);
    world.run(0, &["skein", "node", "confirm-dead", node]);
    first_beat_elsewhere(&world, victim, "db");

    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    world.until("the node is back without taints", || {
        let node = world.get(0, "node", node);
        node["spec"].is_object() && node["spec"]["taints"].is_null()
    });
}
