//! Voter selection as nodes join, fail and are drained, and with a fixed number of voters.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use testbed::KillMode;

use crate::support::waits::until_caught_up;
use crate::support::world::World;

fn voters(world: &World, index: usize) -> Vec<String> {
    let status = world.status(index).unwrap_or_default();
    let voters = status["voters"].as_array().cloned().unwrap_or_default();
    voters.iter().filter_map(Value::as_str).map(String::from).collect()
}

/// The longest API outage that a leader's death may cause. It is usually about a second, but a request that reaches no
/// leader takes three seconds to fail.
const MAX_OUTAGE: Duration = Duration::from_secs(4);

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Writes through one host until it works.
fn write(world: &World, index: usize, name: &str) {
    let document = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    world.until("a write succeeds", || {
        let response = world.api(index).post(MAPS, &document);
        response.is_ok() || response.is_err_and(|error| error.to_string().contains("already exists"))
    });
}

/// A reader and a writer on every node, which run until that node is killed.
struct Load<'a> {
    world: &'a World,
    /// For each node, whether its clients must stop.
    stop_flags: Vec<AtomicBool>,
    /// The start of each pending request, by node and by whether the client writes.
    in_flight: Mutex<BTreeMap<(usize, bool), Instant>>,
    /// The time and the latency of each response.
    responses: Mutex<Vec<(Instant, Duration)>>,
    written: Mutex<Vec<String>>,
}

impl Load<'_> {
    fn new(world: &World) -> Load<'_> {
        let stopped = world.testbed.hosts().iter().map(|_| AtomicBool::new(false)).collect();
        Load {
            world,
            stop_flags: stopped,
            in_flight: Mutex::default(),
            responses: Mutex::default(),
            written: Mutex::default(),
        }
    }

    fn stop(&self, index: usize) {
        self.stop_flags[index].store(true, Ordering::SeqCst);
    }

    fn has_ended(&self, index: usize) -> bool {
        self.in_flight.lock().keys().all(|(node, _)| *node != index)
    }

    /// Sends requests until the node's clients are stopped. A request's latency includes its retries.
    fn run_client(&self, index: usize, writes: bool, mut request: impl FnMut() -> bool) {
        let client = (index, writes);
        let mut started = testbed::clock::now();
        while !self.stop_flags[index].load(Ordering::SeqCst) {
            self.in_flight.lock().insert(client, started);
            if request() {
                self.in_flight.lock().remove(&client);
                self.responses.lock().push((testbed::clock::now(), started.elapsed()));
                started = testbed::clock::now();
            }

            std::thread::sleep(Duration::from_millis(50));
        }

        self.in_flight.lock().remove(&client);
    }

    fn keep_reading(&self, index: usize) {
        self.run_client(index, false, || self.world.api(index).get(&format!("{MAPS}?limit=1")).is_ok());
    }

    fn keep_writing(&self, index: usize) {
        let mut number = 0;
        self.run_client(index, true, || {
            let name = format!("by-{index}-{number}");
            let document = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
            let response = self.world.api(index).post(MAPS, &document);
            let exists =
                response.is_ok() || response.is_err_and(|error| error.to_string().contains("already exists"));

            if exists {
                self.written.lock().push(name);
                number += 1;
            }

            exists
        });
    }

    /// The highest latency of the requests that completed after `since` or are still pending.
    fn longest_since(&self, since: Instant) -> Duration {
        let pending = self.in_flight.lock().values().map(Instant::elapsed).max();
        let responses = self.responses.lock();
        let completed = responses.iter().filter(|(at, _)| *at > since).map(|(_, latency)| *latency).max();
        completed.max(pending).unwrap_or_default()
    }
}

/// Stops the clients even if the test fails, because their threads would never end.
struct StopOnDrop<'a, 'b>(&'a Load<'b>);

impl Drop for StopOnDrop<'_, '_> {
    fn drop(&mut self) {
        for index in 0..self.0.stop_flags.len() {
            self.0.stop(index);
        }
    }
}

/// The time between two deaths.
const KILL_INTERVAL: Duration = Duration::from_secs(10);

#[test]
fn seven_nodes_die_with_one_election_each() {
    let world = World::cluster(7, "dwindle");
    assert_eq!(voters(&world, 0).len(), 5);

    let load = Load::new(&world);
    let mut survivors: Vec<usize> = (0..7).collect();
    testbed::clock::threads(|scope| {
        let stop_guard = StopOnDrop(&load);
        let load = &load;

        for index in survivors.iter().copied() {
            scope.spawn(move || load.keep_reading(index));
            scope.spawn(move || load.keep_writing(index));
        }

        let mut elections = 0;
        // The hardest case: the leader dies each time, and the test does not wait for a replacement voter.
        let mut since = testbed::clock::now();
        while survivors.len() > 2 {
            let status = |index: usize| world.status(index).unwrap_or_default();
            let term = |index: usize| {
                let mut term = 0;
                world.until("a status", || {
                    term = status(index)["term"].as_u64().unwrap_or(0);
                    term > 0
                });
                term
            };

            let live_leader = || {
                let leader = status(survivors[0])["leader"].clone();
                survivors.iter().copied().find(|index| leader == world.host(*index).name())
            };
            let mut current_leader = None;
            world.until("there is a leader", || {
                current_leader = live_leader();
                current_leader.is_some()
            });

            let victim = current_leader.unwrap();
            let old_term = term(survivors[0]);
            survivors.retain(|index| *index != victim);
            load.stop(victim);
            world.until("its clients have ended", || load.has_ended(victim));
            world.host(victim).kill(KillMode::Silent).unwrap();

            let killed_at = testbed::clock::now();
            world.until("another one leads", || {
                let leader = status(survivors[0])["leader"].clone();
                leader.is_string() && leader != world.host(victim).name()
            });
            std::thread::sleep(KILL_INTERVAL.saturating_sub(killed_at.elapsed()));

            let longest_outage = load.longest_since(since);
            since = testbed::clock::now();

            let terms = term(survivors[0]) - old_term;
            eprintln!(
                "{} machines left: longest without an answer {longest_outage:?}, {terms} terms",
                survivors.len()
            );
            assert!(longest_outage < MAX_OUTAGE, "too long without the API");

            // One election, which a split vote may repeat, and a transfer to a node that remains a voter.
            assert!(terms <= 3, "{terms} elections for one death");

            elections += terms;
        }

        // But that is rare.
        assert!(elections <= 5 + 3, "{elections} elections for five deaths");

        drop(stop_guard);
    });

    let written = load.written.into_inner();
    assert_eq!(survivors.len(), 2);

    let text = world.run(survivors[0], &["skein", "cluster", "status"]);
    assert!(text.contains("2 of 3 voters are reachable: one more failure stops writes"), "{text}");

    // It cannot learn of the last commits once it is alone.
    until_caught_up(&world, survivors[0]);

    // Without a majority, the last node explains the failure and names the remedy.
    world.host(survivors[1]).kill(KillMode::Silent).unwrap();
    world.until("the last one says what to do", || {
        let text = world.host(survivors[0]).run(["skein", "cluster", "status"]).unwrap();
        text.stdout.contains("1 of 3 voters are reachable, which is not a quorum")
            && text.stdout.contains("skein cluster recover")
    });

    let late = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "late"}});
    let apply = world.host(survivors[0]).command(["skein", "apply", "-f", "-"]).stdin(late.to_string());
    let apply_output = apply.run().unwrap();
    assert!(!apply_output.success(), "{}", apply_output.stdout);
    assert!(
        apply_output
            .stderr
            .contains("no leader responded within 3 s: this node may be cut off from the quorum"),
        "{}",
        apply_output.stderr
    );

    assert!(apply_output.stderr.contains("see 'skein cluster status'"), "{}", apply_output.stderr);
    let late = world.api(survivors[0]).get(&format!("{MAPS}/late?resourceVersion=0"));
    assert!(late.is_err_and(|error| error.to_string().contains("404")), "nothing was written");

    // Every acknowledged write is still readable.
    let list = world.api(survivors[0]).get(&format!("{MAPS}?resourceVersion=0")).unwrap();
    let items = list["items"].as_array().unwrap();
    let names: BTreeSet<&str> = items.iter().filter_map(|item| item["metadata"]["name"].as_str()).collect();
    assert!(written.len() > 100, "{} were written", written.len());

    for name in &written {
        assert!(names.contains(name.as_str()), "{name} is readable without a majority");
    }
}

#[test]
fn drain_moves_the_vote() {
    let world = World::cluster(4, "drain");
    let original_voters = voters(&world, 0);
    assert_eq!(original_voters.len(), 3);

    let spare =
        (0..4).find(|index| !original_voters.contains(&world.host(*index).name().to_string())).unwrap();
    let spare_name = world.host(spare).name().to_string();

    let drained_name = original_voters.iter().find(|name| **name != "host1").unwrap().clone();
    crate::workloads::controller_effects::kubectl_drains_a_node(&world, &drained_name);
    world.run(0, &["skein", "node", "drain", &drained_name]);
    world.until("the spare votes instead", || {
        let current_voters = voters(&world, 0);
        current_voters.contains(&spare_name)
            && !current_voters.contains(&drained_name)
            && current_voters.len() == 3
    });
    assert!(world.run(0, &["skein", "get", "nodes"]).contains("SchedulingDisabled"));

    world.run(0, &["skein", "node", "undrain", &drained_name]);
    world.run(0, &["skein", "cluster", "voters", "1"]);
    world.until("one votes, as pinned", || voters(&world, 0).len() == 1);
    assert!(world.fails(0, &["skein", "cluster", "voters", "2"]).contains("auto, 1, 3, 5 or 7"));

    world.run(0, &["skein", "cluster", "voters", "auto"]);
    world.until("three again", || voters(&world, 0).len() == 3);
}

#[test]
fn reboot_of_one_of_three_changes_no_voter() {
    let world = World::cluster(3, "reboot");
    let before = voters(&world, 0);
    let victim = world.follower();
    let name = world.host(victim).name().to_string();
    world.host(victim).kill(KillMode::Silent).unwrap();
    world.until("it is dead", || world.member_state(0, &name) == "dead");
    write(&world, 0, "meanwhile");
    assert_eq!(voters(&world, 0), before);

    world.host(victim).boot().unwrap();
    world.host(victim).start_agent().unwrap();
    world.until("it is back", || world.member_state(0, &name) == "alive");
    world.until("it has what was written meanwhile", || {
        world.api(victim).get("/api/v1/namespaces/default/configmaps/meanwhile?resourceVersion=0").is_ok()
    });
    assert_eq!(voters(&world, 0), before);
}

#[test]
fn voters_spread_over_zones() {
    let world = World::cluster(4, "zones");
    let original_voters = voters(&world, 0);
    let spare = (1..=4).map(|n| format!("host{n}")).find(|name| !original_voters.contains(name)).unwrap();

    let leader = world.status(0).unwrap()["leader"].as_str().unwrap().to_string();
    let others: Vec<&String> = original_voters.iter().filter(|name| **name != leader).collect();
    let label = |name: &str, zone: &str| {
        let patch = json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}});
        world.api(0).merge(&format!("/api/v1/nodes/{name}"), &patch).unwrap();
    };

    // Two voters share a zone, and the spare's zone has none.
    for (name, zone) in [(&leader, "a"), (others[0], "a"), (others[1], "b"), (&spare, "c")] {
        label(name, zone);
    }

    world.until("one votes in each zone", || {
        let current_voters = voters(&world, 0);
        current_voters.len() == 3 && current_voters.contains(&spare) && current_voters.contains(others[1])
    });
    let spare_node = world.get(0, "node", &spare);
    assert_eq!(spare_node["metadata"]["labels"]["topology.kubernetes.io/zone"], "c", "{spare_node}");
}
