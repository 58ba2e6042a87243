//! Fencing under seeded faults: the real controllers and the real [`Leases`] of three nodes, with simulated networks, guards and clocks.

use std::collections::{BTreeMap, BTreeSet};

use api::Object;
use api::fitness::Cause;
use raft_store::{Compare, Expect, Key, Op, Transaction, View};
use serde_json::json;

use super::fixture::Fixture;
use super::unreachable::{job, stateful_set};
use crate::Batch;
use crate::fencing::{self, Leases, Record, RecordUpdate};
use crate::health::{self, Health, UNREACHABLE};
use crate::step::Random;

const NODES: [&str; 3] = ["a", "b", "c"];
const STEP_MS: u64 = 500;

#[derive(Clone, Copy, PartialEq)]
enum Link {
    Up,
    /// The node reaches other members, but not the leader.
    Relayed,
    /// The node reaches every member and can write, but its own state no longer changes.
    Stale,
    Down,
}

enum Reply {
    Direct(View),
    Relayed(Record),
}

struct Node {
    name: &'static str,
    link: Link,
    /// Added to the simulation's time: the nodes' clocks are unrelated.
    clock_offset: u64,
    agent: Option<Leases>,
    is_stopping: bool,
    local_view: View,
    /// A read that was served and whose response is still in flight, with its start time.
    pending_read: Option<(u64, Reply)>,
    /// Proposals that can be committed at any later time.
    proposals: Vec<RecordUpdate>,
    guard_deadlines: BTreeMap<String, u64>,
    /// The identity of each running pod, by UID. At most one instance of an identity may run.
    running: BTreeMap<String, String>,
}

struct Simulation {
    fixture: Fixture,
    random: Random,
    nodes: Vec<Node>,
    /// Planned by the leader and not yet committed.
    batches: Vec<Batch>,
    /// The delay before a guard freezes a pod, in milliseconds.
    guard_delay: u64,
    freezes: BTreeSet<String>,
    overlaps_prevented: usize,
}

impl Simulation {
    fn new(seed: u64, guard_delay: u64) -> Simulation {
        let mut fixture = Fixture::new(&NODES);
        let mut set = stateful_set("db", 3);
        set["spec"]["template"]["spec"]["nodeSelector"] = json!({"pool": "db"});
        set["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = json!(seed % 2 * 30);
        fixture.create("StatefulSet", set);
        fixture.create("Job", job("work", 2));

        for name in NODES {
            fixture.change("Node", name, |node| node.set_label("pool", "db"));
        }

        let random = Random::new(seed);
        let node = |name| Node {
            name,
            link: Link::Up,
            clock_offset: random.next() % 1_000_000,
            agent: Some(Leases::new(name, BTreeMap::new())),
            is_stopping: false,
            local_view: fixture.view(),
            pending_read: None,
            proposals: Vec::new(),
            guard_deadlines: BTreeMap::new(),
            running: BTreeMap::new(),
        };

        let nodes = NODES.map(node).into();
        Simulation {
            fixture,
            random,
            nodes,
            batches: Vec::new(),
            guard_delay,
            freezes: BTreeSet::new(),
            overlaps_prevented: 0,
        }
    }

    fn one_in(&self, count: u64) -> bool {
        self.random.next().is_multiple_of(count)
    }

    fn pick(&self, count: usize) -> usize {
        (self.random.next() % count as u64) as usize
    }

    fn inject_fault(&mut self) {
        let index = self.pick(NODES.len());
        let pods = self.fixture.active_pods();
        let pod = (!pods.is_empty()).then(|| pods[self.pick(pods.len())].name().to_string());
        let choice = self.pick(4);
        match (self.pick(16), pod) {
            (0..=2, _) => self.nodes[index].link = Link::Down,
            (3, _) => self.nodes[index].link = Link::Relayed,
            (4 | 5, _) => self.repair(index),
            (6, _) => {
                self.nodes[index].agent = None;
                self.nodes[index].pending_read = None;
            }
            (7, _) => self.nodes[index].is_stopping = true,
            (8, _) => {
                self.batches.clear();
                self.fixture.new_leader();
            }
            (9, Some(pod)) => self.fixture.change("Pod", &pod, |pod| {
                let seconds = [json!(0), json!(5), json!(60), json!(null)][choice].clone();
                let toleration =
                    json!({"key": UNREACHABLE, "operator": "Exists", "tolerationSeconds": seconds});
                pod.set(&["spec", "tolerations"], json!([toleration]));
            }),
            (10, _) => self
                .fixture
                .change("Node", NODES[index], |node| node.set_label("pool", ["db", "other"][choice % 2])),
            (11, _) => {
                self.fixture.change("StatefulSet", "db", |set| set.0["spec"]["replicas"] = json!(choice + 1))
            }
            (12, _) => self.fixture.change("Job", "work", |job| {
                job.0["spec"]["backoffLimit"] = json!(job.int("/status/failed") + choice as i64);
            }),
            (13 | 14, _) => self.nodes[index].link = Link::Stale,
            _ => self.fixture.wall_offset_ms += 3_600_000,
        }
    }

    fn repair(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        node.link = Link::Up;
        node.is_stopping = false;
        node.agent.get_or_insert_with(|| Leases::new(node.name, node.guard_deadlines.clone()));
    }

    /// The failure detector is sometimes wrong. A node that reaches the leader reports that it is healthy.
    fn detect_failure(&mut self, index: usize, has_faults: bool) {
        let Node { name, link, .. } = self.nodes[index];
        let health = match self.nodes[index].agent {
            _ if link == Link::Down || (has_faults && self.one_in(100)) => Health::Dead,
            None => Health::AgentDown,
            Some(_) if link == Link::Up => Health::Healthy,
            Some(_) => return,
        };

        let now = self.fixture.now().wall;
        if self.one_in(2) && self.fixture.get("Node", name).is_some_and(|node| Health::of(&node) != health) {
            self.fixture.change("Node", name, |node| *node = health::with_health(node, health, now));
        }
    }

    /// The verdict on a node's fitness follows its state with a delay.
    fn update_verdict(&mut self, index: usize) {
        let Node { name, link, .. } = self.nodes[index];
        let verdict = (link == Link::Stale).then_some(Cause::StoreFull);
        let now = self.fixture.now().wall;

        if self.one_in(4) && self.fixture.get("Node", name).is_some_and(|node| Cause::of(&node) != verdict) {
            self.fixture.change("Node", name, |node| *node = health::with_verdict(node, verdict, now));
        }
    }

    fn run_agent(&mut self, index: usize) {
        let delivers_reply = !self.one_in(4);
        let commits_proposal = self.one_in(2);
        let node = &mut self.nodes[index];
        let fixture = &mut self.fixture;
        let now = fixture.millis + node.clock_offset;

        if commits_proposal && let Some(RecordUpdate { key, revision, node }) = node.proposals.pop() {
            let compares = vec![Compare { key: Key::from(&key), expect: Expect::ModRevision(revision) }];
            let ops = vec![Op::Put { key: Key::from(&key), value: node.to_vec().into() }];
            fixture.transact(Transaction { compares, ops }, None);
        }

        let Some(leases) = &mut node.agent else { return };
        match node.pending_read.take_if(|_| delivers_reply) {
            Some((started_at, Reply::Direct(view))) => {
                node.proposals.extend(leases.renew(started_at, &view, !node.is_stopping))
            }
            Some((started_at, Reply::Relayed(record))) => leases.renew_relayed(started_at, &record),
            None => {}
        }

        leases.prune_deadlines(|uid| node.running.contains_key(uid));
        node.guard_deadlines = leases.deadlines().clone();

        if node.pending_read.is_none() {
            if node.link == Link::Up {
                node.local_view = fixture.view();
            }

            leases.is_outdated(&node.local_view, !node.is_stopping);
            node.pending_read = match node.link {
                Link::Up => Some((now, Reply::Direct(fixture.view()))),
                Link::Relayed | Link::Stale => {
                    Some((now, Reply::Relayed(fencing::confirmed_record(&fixture.view(), node.name))))
                }
                Link::Down => None,
            };
        }

        node.run_pods(fixture, now);
        if node.is_stopping && node.agent.as_ref().is_some_and(|leases| !leases.is_armed()) {
            node.agent = None;
            node.pending_read = None;
        }
    }

    fn step(&mut self, has_faults: bool) -> Result<(), String> {
        self.fixture.millis += STEP_MS;
        if has_faults && self.one_in(8) {
            self.inject_fault();
        }

        for index in 0..NODES.len() {
            self.detect_failure(index, has_faults);
            self.update_verdict(index);
            self.run_agent(index);
        }

        let planned = self.fixture.plan();
        self.batches.extend(planned);

        if self.one_in(2) {
            for batch in std::mem::take(&mut self.batches) {
                self.fixture.apply(batch);
            }
        }

        self.check()
    }

    fn check(&mut self) -> Result<(), String> {
        let mut unfrozen_nodes = BTreeMap::new();
        let mut frozen_identities = BTreeSet::new();
        for node in &self.nodes {
            let now = self.fixture.millis + node.clock_offset;
            for (uid, identity) in &node.running {
                if node.guard_deadlines.get(uid).is_some_and(|deadline| deadline + self.guard_delay <= now) {
                    self.freezes.insert(uid.clone());
                    frozen_identities.insert(identity);
                } else if let Some(other_node) = unfrozen_nodes.insert(identity, node.name) {
                    return Err(format!(
                        "{identity} runs on {other_node} and {} at {} ms",
                        node.name, self.fixture.millis
                    ));
                }
            }
        }

        self.overlaps_prevented +=
            frozen_identities.iter().filter(|identity| unfrozen_nodes.contains_key(*identity)).count();
        Ok(())
    }

    fn run(&mut self) -> Result<(), String> {
        for _ in 0..400 {
            self.step(true)?;
        }

        // Repair every node, and give the cluster time to recover.
        for (index, name) in NODES.iter().enumerate() {
            self.repair(index);
            self.fixture.change("Node", name, |node| node.set_label("pool", "db"));
        }

        for _ in 0..80 {
            self.step(false)?;
        }

        Ok(())
    }

    /// The pods of the StatefulSet that run and are not frozen.
    fn unfrozen_count(&self) -> usize {
        let unfrozen = |node: &Node| {
            let is_unfrozen = |uid: &String| {
                node.guard_deadlines
                    .get(uid)
                    .is_none_or(|deadline| *deadline > self.fixture.millis + node.clock_offset)
            };

            node.running
                .iter()
                .filter(|(uid, identity)| identity.starts_with("db-") && is_unfrozen(uid))
                .count()
        };

        self.nodes.iter().map(unfrozen).sum()
    }
}

impl Node {
    /// The pod worker, which acts on the local state however stale that is.
    fn run_pods(&mut self, fixture: &mut Fixture, now: u64) {
        let pods = self
            .local_view
            .prefix(b"o/core/pods/", None)
            .map(|entry| Object::from_slice(entry.value()).unwrap());
        let local_pods: Vec<Object> = pods.filter(|pod| pod.text("/spec/nodeName") == self.name).collect();
        self.running.retain(|uid, _| local_pods.iter().any(|pod| pod.uid() == uid && !pod.is_deleting()));

        for pod in local_pods.iter().filter(|pod| pod.text("/status/phase") != "Failed" || pod.is_deleting())
        {
            let is_admitted = self.agent.as_ref().is_some_and(|leases| leases.admitted().contains(pod.uid()));
            if is_admitted
                && !pod.is_deleting()
                && self.guard_deadlines.get(pod.uid()).is_none_or(|deadline| *deadline > now)
            {
                let identity = if pod.name().starts_with("db-") { pod.name() } else { "work" };
                self.running.insert(pod.uid().into(), identity.into());
            }

            let stored_pod = fixture
                .get("Pod", pod.name())
                .filter(|stored_pod| stored_pod.uid() == pod.uid() && self.link == Link::Up);
            let Some(stored_pod) = stored_pod else { continue };

            let is_ready = crate::conditions::is_true(&stored_pod, "Ready");
            match (pod.is_deleting(), stored_pod.finalizers().is_empty()) {
                (true, true) => fixture.remove(pod),
                (true, false) if stored_pod.text("/status/phase") != "Failed" => {
                    fixture.set_pod_status(pod, "Failed", false)
                }
                (false, _) if !is_ready && self.running.contains_key(pod.uid()) => {
                    fixture.set_pod_status(pod, "Running", true)
                }
                _ => {}
            }
        }
    }
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("SKEIN_FENCING_SEEDS").map_or(24, |count| count.parse().unwrap())
}

#[test]
fn exclusive_pods_never_run_twice_and_recover() {
    let mut freezes = 0;
    let mut prevented_overlaps = 0;
    for seed in seeds() {
        let mut simulation = Simulation::new(seed, 0);
        assert_eq!(simulation.run(), Ok(()), "seed {seed}");

        let replicas = simulation.fixture.get("StatefulSet", "db").unwrap().int("/spec/replicas");
        assert_eq!(simulation.unfrozen_count() as i64, replicas, "seed {seed}");

        freezes += simulation.freezes.len();
        prevented_overlaps += simulation.overlaps_prevented;
    }

    assert!(
        freezes > 20 && prevented_overlaps > 20,
        "the faults must exercise fencing: {freezes} and {prevented_overlaps}"
    );
}

#[test]
fn simulation_detects_a_guard_that_freezes_too_late() {
    assert!(seeds().any(|seed| Simulation::new(seed, 10_000).run().is_err()));
}
