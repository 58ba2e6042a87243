//! What idle nodes and short pods cost, in counts that do not depend on the machine's speed.

use std::time::Duration;

use serde_json::json;
use testbed::bench::processes::{self, WakeUps};
use testbed::{KillMode, clock};

use crate::support::shell::{metric, sh};
use crate::support::workloads::condition;
use crate::support::world::{World, pod};

const SYNCS: &str = "skein_raft_disk_writes_total";
/// Gossip repeats the news of 21 joins for about a minute. Optimized nodes join within ten seconds, so most of that follows.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(180);

/// The observers that feed no other node.
fn leaves(world: &World) -> Vec<usize> {
    let hosts = world.testbed.hosts();
    let feeders: Vec<_> =
        (0..hosts.len()).map(|index| world.status(index).unwrap()["feed"]["from"].clone()).collect();
    let voters = world.status(0).unwrap()["voters"].as_array().unwrap().clone();

    let is_leaf = |index: &usize| feeders.iter().chain(&voters).all(|name| name != hosts[*index].name());
    (0..hosts.len()).filter(is_leaf).collect()
}

/// Waits for ten seconds in which a node syncs nothing, and stays below these rates per second.
fn until_quiet(world: &World, index: usize, max_packets: f64, max_wake_ups: f64) {
    let pid = processes::agent(world.host(index)).unwrap();
    let sent_packets = || {
        let links = std::fs::read_to_string(format!("/proc/{pid}/net/dev")).unwrap();
        let mut counters = links.split("eth0:").nth(1).unwrap().split_whitespace();
        counters.nth(9).unwrap().parse::<f64>().unwrap()
    };

    let quiet = clock::poll(SETTLE_TIMEOUT, Duration::ZERO, || {
        let syncs = metric(world, index, SYNCS);
        let started_at = clock::now();
        let packets = sent_packets();
        let wake_ups = WakeUps::of(pid);

        // The window of the measurement.
        std::thread::sleep(Duration::from_secs(10));
        let counts = [sent_packets() - packets, WakeUps::of(pid).since(&wake_ups)];
        let [packets, wake_ups] = counts.map(|count| count / started_at.elapsed().as_secs_f64());

        println!("{packets:.1} packets and {wake_ups:.1} wake-ups per second");
        let has_synced = metric(world, index, SYNCS) != syncs;
        (packets <= max_packets && wake_ups <= max_wake_ups && !has_synced).then_some(())
    });

    assert!(quiet.is_some(), "the node is not quiet within {SETTLE_TIMEOUT:?}");
}

/// Runs pods on the first host, one after another.
fn run_job(world: &World, name: &str, pods: usize) {
    let mut spec = pod(name, "true", "Never")["spec"].take();
    spec["nodeSelector"] = json!({"kubernetes.io/hostname": world.host(0).name()});

    let spec = json!({"completions": pods, "template": {"spec": spec}});
    world.apply(
        0,
        &json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}),
    );
    world.until("the Job completes", || world.get(0, "job", name)["status"]["succeeded"] == pods);
}

#[test]
fn idle_observer_and_short_pods_stay_within_their_counts() {
    const PODS: usize = 10;

    let world = World::cluster(4, "costs");
    let observer = leaves(&world)[0];
    until_quiet(&world, observer, 21.0, 40.0);

    // A start that takes more than a second gets one more status, so the best of three Jobs counts.
    let voter = (1..4).find(|index| *index != observer).unwrap();
    let applied = || world.status(voter).unwrap()["appliedIndex"].as_u64().unwrap() as usize;
    let is_cheap = ["first", "second", "third"].into_iter().any(|name| {
        let entries_before = applied();
        let syncs_before = metric(&world, voter, SYNCS);
        run_job(&world, name, PODS);

        let entries = applied() - entries_before;
        let syncs = metric(&world, voter, SYNCS) - syncs_before;
        println!("{entries} entries and {syncs} syncs for {PODS} pods");
        entries <= 5 * PODS && syncs <= 5 * PODS
    });
    assert!(is_cheap);

    let events = world.get_list(0, "events");
    for reason in ["SuccessfulCreate", "Scheduled", "Started"] {
        let of_job = events
            .iter()
            .filter(|event| event["involvedObject"]["name"].as_str().unwrap().starts_with("first"));
        assert_eq!(
            of_job.filter(|event| event["reason"] == reason && event["count"] == 1).count(),
            PODS,
            "{reason}"
        );
    }
}

#[test]
fn large_cluster_is_quiet_and_still_notices_faults() {
    let world = World::cluster(22, "quiet");
    let [.., blocked, killed] = leaves(&world)[..] else { panic!("too few observers") };
    until_quiet(&world, blocked, 13.0, 25.0);

    let status_of = |index: usize, name| {
        condition(&world.get(0, "node", world.host(index).name()), name)["status"].take()
    };

    // The verdict needs a report from every other node, although none of them has a reason to use this path.
    sh(&world, blocked, "ip rule add priority 1 ipproto udp dport 4789 blackhole");
    world.until("the blocked node is unfit", || status_of(blocked, "Unfit") == "True");
    sh(&world, blocked, "ip rule del priority 1");
    world.until("it is fit again", || status_of(blocked, "Unfit") != "True");

    world.host(killed).kill(KillMode::Silent).unwrap();
    world.until("the death is noticed", || status_of(killed, "Ready") == "Unknown");
}
