//! Tests of the verdict against a model of a cluster: named cases, and seeded faults.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const SECOND_MS: u64 = 1_000;

#[derive(Debug, Clone, Default)]
struct Node {
    observation: Observation,
    applied: u64,
    /// The entries that are being synced, and when that ends.
    sync: Option<(u64, u64)>,
    sync_ms: u64,
    /// Until then it applies nothing, and says so.
    loading_until: u64,
    /// Until then it applies nothing, and does not respond.
    silent_until: u64,
}

/// The leader's log, and nodes that apply it as their disks allow. The leader's own faults are those of any node.
struct Model {
    core: Fitness,
    now: u64,
    timeout_factor: u32,
    log: u64,
    nodes: Vec<Node>,
    /// Whether clients write every second.
    is_busy: bool,
    /// Whether the leader's writes fail.
    loses_writes: bool,
    /// The stored verdicts, in order.
    changes: Vec<(usize, Option<Cause>)>,
    requests: usize,
}

impl Model {
    fn with_nodes(count: usize) -> Model {
        let mut model = Model {
            core: Fitness::default(),
            now: 0,
            timeout_factor: 1,
            log: 1,
            nodes: vec![Node::default(); count],
            is_busy: true,
            loses_writes: false,
            changes: Vec::new(),
            requests: 0,
        };

        model.run(5);
        model
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.step();
        }
    }

    fn step(&mut self) {
        self.now += SECOND_MS;
        self.log += u64::from(self.is_busy);
        for node in &mut self.nodes {
            node.replicate(self.now, self.log);
        }

        let round = self.round();
        for effect in self.core.handle(self.now, &round) {
            if self.loses_writes {
                continue;
            }

            self.log += 1;
            if let Effect::Verdict { node, cause } = effect {
                self.nodes[node.0 as usize].observation.verdict = cause;
                self.changes.push((node.0 as usize, cause));
            }
        }
    }

    fn round(&mut self) -> Round {
        let mut progress = BTreeMap::new();
        for id in self.core.nodes_to_ask() {
            self.requests += 1;
            let node = &self.nodes[id.0 as usize];
            if self.now >= node.silent_until {
                progress.insert(
                    id,
                    Progress { applied: node.applied, is_loading: self.now < node.loading_until },
                );
            }
        }

        let nodes = (0..).map(NodeId).zip(self.nodes.iter().map(|node| node.observation.clone())).collect();
        Round { applied: self.log, timeout_factor: self.timeout_factor, nodes, progress }
    }

    fn new_leader(&mut self) {
        self.core = Fitness::default();
        self.log += 1;
    }

    fn verdict(&self, node: usize) -> Option<Cause> {
        self.nodes[node].observation.verdict
    }

    /// Runs until the node has this verdict, and returns how many seconds that took.
    fn seconds_until(&mut self, node: usize, verdict: Option<Cause>) -> u64 {
        let began = self.now;
        while self.verdict(node) != verdict {
            assert!(self.now - began < 600 * SECOND_MS, "node {node} never becomes {verdict:?}");
            self.step();
        }
        (self.now - began) / SECOND_MS
    }

    /// Breaks the overlay between two nodes.
    fn cut_overlay(&mut self, one: usize, other: usize) {
        self.nodes[one].observation.unreachable_peers.insert(NodeId(other as u64));
        self.nodes[other].observation.unreachable_peers.insert(NodeId(one as u64));
    }

    fn heal(&mut self, index: usize) {
        let Node { observation, applied, .. } = &self.nodes[index];
        let observation = Observation { verdict: observation.verdict, ..Observation::default() };
        self.nodes[index] = Node { observation, applied: *applied, ..Node::default() };

        for node in &mut self.nodes {
            node.observation.unreachable_peers.remove(&NodeId(index as u64));
        }
    }

    fn assert_becomes_quiet(&mut self) {
        self.is_busy = false;
        self.run(15);

        let before = (self.log, self.requests);
        self.run(300);
        assert_eq!((self.log, self.requests), before, "an idle cluster writes and sends nothing");
    }
}

impl Node {
    fn replicate(&mut self, now: u64, log: u64) {
        if self.observation.is_store_full || now < self.loading_until || now < self.silent_until {
            return;
        }

        if self.sync.is_none() && self.applied < log {
            self.sync = Some((log, now + self.sync_ms));
        }
        if let Some((index, _)) = self.sync.take_if(|(_, end)| *end <= now) {
            self.applied = index;
        }
    }
}

#[test]
fn full_store_is_unfit_until_it_catches_up() {
    let mut model = Model::with_nodes(3);
    model.nodes[1].observation.is_store_full = true;
    assert_eq!(model.seconds_until(1, Some(Cause::StoreFull)), 4);

    model.run(100);
    model.heal(1);
    assert!((10..=15).contains(&model.seconds_until(1, None)));
    assert_eq!(model.changes, [(1, Some(Cause::StoreFull)), (1, None)]);
    model.assert_becomes_quiet();
}

#[test]
fn very_slow_disk_stays_unfit() {
    for is_busy in [true, false] {
        let mut model = Model::with_nodes(3);
        model.nodes[2].sync_ms = 60 * SECOND_MS;
        assert!((18..=25).contains(&model.seconds_until(2, Some(Cause::StoreStalled))));

        model.is_busy = is_busy;
        model.run(1_000);
        assert_eq!(model.changes.len(), 1, "{:?}", model.changes);

        model.heal(2);
        assert!(model.seconds_until(2, None) <= 25);
    }
}

#[test]
fn slow_disks_snapshots_and_restarts_make_no_node_unfit() {
    let mut model = Model::with_nodes(3);
    for node in &mut model.nodes {
        node.sync_ms = 10 * SECOND_MS;
    }
    model.run(100);

    model.nodes[1].loading_until = model.now + 150 * SECOND_MS;
    model.nodes[2].silent_until = model.now + 100 * SECOND_MS;
    model.run(300);
    assert_eq!(model.changes, []);
}

#[test]
fn loading_or_silent_node_is_unfit_eventually() {
    let mut model = Model::with_nodes(3);
    model.nodes[1].loading_until = u64::MAX;
    model.nodes[2].silent_until = u64::MAX;

    assert!((175..=185).contains(&model.seconds_until(1, Some(Cause::StoreStalled))));
    assert!(model.seconds_until(2, Some(Cause::StoreStalled)) <= 5);
}

#[test]
fn leader_pause_does_not_count_against_a_node() {
    let mut model = Model::with_nodes(3);
    model.nodes[1].silent_until = model.now + 3_700 * SECOND_MS;
    model.run(10);

    model.now += 3_600 * SECOND_MS;
    model.run(200);
    assert_eq!(model.changes, []);
}

#[test]
fn the_timeout_factor_stretches_the_wait() {
    let mut model = Model::with_nodes(3);
    model.timeout_factor = 4;
    model.nodes[1].sync_ms = u64::from(u32::MAX);

    assert!((72..=100).contains(&model.seconds_until(1, Some(Cause::StoreStalled))));
}

#[test]
fn a_new_leader_keeps_a_verdict_until_it_has_seen_the_node_recover() {
    let mut model = Model::with_nodes(3);
    model.nodes[1].sync_ms = u64::from(u32::MAX);
    model.nodes[2].observation.is_blocked = true;
    model.run(30);

    for _ in 0..10 {
        model.new_leader();
        model.run(30);
    }
    assert_eq!(model.changes, [(2, Some(Cause::NetworkBlocked)), (1, Some(Cause::StoreStalled))]);

    model.heal(2);
    model.new_leader();
    assert_eq!(model.seconds_until(2, None), 11);
}

#[test]
fn a_verdict_that_was_not_stored_is_repeated() {
    let mut model = Model::with_nodes(3);
    model.nodes[1].observation.is_store_full = true;
    model.loses_writes = true;
    model.run(30);

    model.loses_writes = false;
    assert_eq!(model.seconds_until(1, Some(Cause::StoreFull)), 1);
}

#[test]
fn nodes_that_all_have_the_same_fault_keep_serving() {
    let faults: [fn(&mut Observation); 4] = [
        |node| node.is_store_full = true,
        |node| node.is_blocked = true,
        |node| node.has_failing_rules = true,
        |node| node.unreachable_peers = (0..5).map(NodeId).collect(),
    ];

    for (fault, count) in faults.into_iter().flat_map(|fault| [(fault, 1), (fault, 2), (fault, 5)]) {
        let mut model = Model::with_nodes(count);
        for node in &mut model.nodes {
            fault(&mut node.observation);
        }

        model.run(300);
        assert_eq!(model.changes, []);
    }
}

#[test]
fn a_network_verdict_is_lifted_when_most_nodes_have_a_fault() {
    let mut model = Model::with_nodes(3);
    model.nodes[0].observation.is_blocked = true;
    assert_eq!(model.seconds_until(0, Some(Cause::NetworkBlocked)), 6);

    model.nodes[1].observation.is_blocked = true;
    model.run(60);
    assert_eq!(model.changes, [(0, Some(Cause::NetworkBlocked)), (0, None)]);
}

#[test]
fn a_node_is_unfit_only_if_no_peer_reaches_it() {
    let mut pair = Model::with_nodes(2);
    pair.cut_overlay(0, 1);
    pair.run(60);
    assert_eq!(pair.changes, []);

    let mut model = Model::with_nodes(3);
    model.cut_overlay(0, 1);
    model.run(60);
    assert_eq!(model.changes, []);

    model.cut_overlay(0, 2);
    model.run(60);
    assert_eq!(model.changes, [(0, Some(Cause::PeersUnreachable))]);
}

#[test]
fn a_flapping_fault_changes_the_verdict_at_most_once() {
    for (seconds, changes) in [(3, 0), (8, 1)] {
        let mut model = Model::with_nodes(3);
        for turn in 0..50 {
            model.nodes[1].observation.is_blocked = turn % 2 == 0;
            model.nodes[2].observation.is_store_full = turn % 2 == 0;
            model.run(seconds);
        }

        assert_eq!(model.changes.len(), 2 * changes, "{:?}", model.changes);
    }
}

#[test]
fn an_exempt_node_is_fit_at_once() {
    let mut model = Model::with_nodes(3);
    model.nodes[1].observation.is_blocked = true;
    model.seconds_until(1, Some(Cause::NetworkBlocked));

    model.nodes[1].observation.is_exempt = true;
    assert_eq!(model.seconds_until(1, None), 1);
}

#[test]
fn an_exempt_node_does_not_hide_the_fault_of_another() {
    let mut model = Model::with_nodes(3);
    model.nodes[0].observation.is_blocked = true;
    model.nodes[0].observation.is_exempt = true;
    model.nodes[1].observation.has_failing_rules = true;

    model.run(60);
    assert_eq!(model.changes, [(1, Some(Cause::RulesNotApplied))]);
}

/// What a node of the simulation suffers from.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// A slow disk, a snapshot or a restart.
    Harmless,
    Full,
    Hung,
    Blocked,
    Isolated,
}

struct Simulation {
    model: Model,
    random: StdRng,
    /// Each node's fault, and when that began.
    faults: Vec<(Fault, u64)>,
    /// When each node last had a harmful fault.
    last_faulty: Vec<Option<u64>>,
    /// When each node last became unfit.
    unfit_since: Vec<u64>,
    /// When the leader last changed or lost a write.
    last_disturbed: u64,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        let mut random = StdRng::seed_from_u64(seed);
        let count = random.random_range(3..=7);

        Simulation {
            model: Model::with_nodes(count),
            random,
            faults: vec![(Fault::Harmless, 0); count],
            last_faulty: vec![None; count],
            unfit_since: vec![0; count],
            last_disturbed: 0,
        }
    }

    /// Replaces one node's fault. The first node has only harmless ones, as the leader must store the verdicts.
    fn change_fault(&mut self) {
        let count = self.faults.len();
        let index = self.random.random_range(0..count);
        let now = self.model.now;
        if now - self.faults[index].1 < 30 * SECOND_MS || self.model.nodes[index].is_paused(now + SECOND_MS) {
            return;
        }

        let harmful = [Fault::Full, Fault::Hung, Fault::Blocked, Fault::Isolated];
        let is_harmful = index > 0 && self.random.random_bool(0.5);
        let fault =
            if is_harmful { harmful[self.random.random_range(0..harmful.len())] } else { Fault::Harmless };
        self.faults[index] = (fault, now);
        self.model.heal(index);

        let node = &mut self.model.nodes[index];
        match fault {
            Fault::Harmless => match self.random.random_range(0..3) {
                0 => node.sync_ms = self.random.random_range(0..=2 * SECOND_MS),
                1 => node.loading_until = now + self.random.random_range(0..60 * SECOND_MS),
                _ => node.silent_until = now + self.random.random_range(0..60 * SECOND_MS),
            },
            Fault::Full => node.observation.is_store_full = true,
            Fault::Hung => node.sync_ms = self.random.random_range(60..600) * SECOND_MS,
            Fault::Blocked => node.observation.is_blocked = true,
            Fault::Isolated => {}
        }

        for isolated in 0..count {
            if self.faults[isolated].0 == Fault::Isolated {
                for other in (0..count).filter(|other| *other != isolated) {
                    self.model.cut_overlay(isolated, other);
                }
            }
        }
    }

    fn step(&mut self) -> Result<(), String> {
        if self.random.random_ratio(1, 10) {
            self.change_fault();
        }
        let has_new_leader = self.random.random_ratio(1, 150);
        if has_new_leader {
            self.model.new_leader();
        }
        self.model.loses_writes = self.random.random_ratio(1, 100);
        if has_new_leader || self.model.loses_writes {
            self.last_disturbed = self.model.now;
        }

        let before: Vec<Option<Cause>> =
            (0..self.faults.len()).map(|index| self.model.verdict(index)).collect();
        self.model.step();
        before.into_iter().enumerate().try_for_each(|(index, before)| self.check(index, before))
    }

    fn check(&mut self, index: usize, before: Option<Cause>) -> Result<(), String> {
        let now = self.model.now;
        let verdict = self.model.verdict(index);
        let (fault, fault_since) = self.faults[index];
        let fail =
            |what: &str| Err(format!("node {index} with {fault:?} is {verdict:?} at {now} ms: {what}"));

        if fault != Fault::Harmless {
            self.last_faulty[index] = Some(now);
        }
        let had_recent_fault = self.last_faulty[index].is_some_and(|at| now - at <= LOADING_MS);
        // Its peers cannot reach a node if all of them are isolated, so that is no harmless state.
        let is_cut_off = !self.model.nodes[index].observation.unreachable_peers.is_empty();

        match (before, verdict) {
            (None, Some(_)) if !had_recent_fault && !is_cut_off => return fail("it has no harmful fault"),
            (None, Some(_)) => self.unfit_since[index] = now,
            (Some(_), None) if now - self.unfit_since[index] < RECOVERY_MS && fault != Fault::Harmless => {
                return fail("it became unfit only a moment ago");
            }
            _ => {}
        }

        let undisturbed_ms = now - fault_since.max(self.last_disturbed);
        let is_overdue = match fault {
            Fault::Full => undisturbed_ms > 5 * SECOND_MS,
            // A fault that follows a snapshot can inherit its longer limit for one stall.
            Fault::Hung => undisturbed_ms > 30 * SECOND_MS && !self.was_loading(index),
            _ => false,
        };
        if is_overdue && !verdict.is_some_and(Cause::is_stale) {
            return fail("it has not followed the log for too long");
        }
        if self.model.nodes.iter().all(|node| node.observation.verdict.is_some()) {
            return fail("no node is fit");
        }
        Ok(())
    }

    fn was_loading(&self, index: usize) -> bool {
        let stall = self.model.core.nodes.get(&NodeId(index as u64)).and_then(|timers| timers.stall.as_ref());
        stall.is_some_and(|stall| stall.was_loading)
    }
}

impl Node {
    fn is_paused(&self, now: u64) -> bool {
        now < self.loading_until.max(self.silent_until) + 5 * SECOND_MS
    }
}

#[test]
fn under_random_faults_only_harmed_nodes_are_unfit_and_all_recover() {
    let mut causes = BTreeSet::new();

    for seed in crate::testing::seeds(40) {
        let mut simulation = Simulation::new(seed);
        assert_eq!((0..900).try_for_each(|_| simulation.step()), Ok(()), "seed {seed}");

        let model = &mut simulation.model;
        model.loses_writes = false;
        for index in 0..model.nodes.len() {
            model.heal(index);
        }
        model.run(30);
        assert!(model.nodes.iter().all(|node| node.observation.verdict.is_none()), "seed {seed}");

        model.assert_becomes_quiet();
        causes.extend(model.changes.iter().filter_map(|(_, cause)| *cause));
    }
    assert_eq!(causes.len(), 4, "the faults must exercise the causes: {causes:?}");
}
