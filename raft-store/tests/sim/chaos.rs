//! Randomized runs over many seeds, in three phases. First any fault may occur, and safety must hold. Then
//! only a quorum is healed, and the cluster must make progress. Finally everything is healed, and all nodes
//! must converge.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raft_store::*;
use rand::RngExt;

use crate::faults::{FaultMix, NODES, change_members};
use crate::volatile;
use crate::world::{Event, World};

/// The default virtual duration of the first phase. The environment can override it.
const CHAOS_MS: u64 = 60_000;
const HEAL_MS: u64 = 20_000;
/// After healing, keys with a TTL must expire within this time. The current leader counts up to 3 s, and
/// checks once a second.
const EXPIRY_MS: u64 = 10_000;

pub fn run(seed: u64, chaos_ms: u64) -> World {
    let mut world = World::with_binaries(seed, NODES, older_binaries(seed));
    world.run_until(2_000, |w| w.leader().is_some());

    // The other nodes are observers.
    world.grow(&[2, 3], &[]);
    world.schedule(world.now, Event::Client);

    let mix = FaultMix::draw(&mut world);
    world.faults = mix.faults;
    world.uses_autopilot = mix.autopilot;
    world.schedule(world.now, Event::Autopilot);

    let end = world.now + chaos_ms;
    while world.now < end {
        mix.inject_random(&mut world);
        let pause = world.rng.random_range(20..mix.pause_ms);
        world.run_for(pause);
    }

    heal_a_quorum(&mut world);
    heal_all(&mut world);
    world
}

/// In every third run, the first node and some others start with an older binary. Each is upgraded at its
/// second restart.
fn older_binaries(seed: u64) -> BTreeMap<u64, Version> {
    let is_old = |id: &u64| seed.is_multiple_of(3) && (id % 2 == 1 || seed.is_multiple_of(2));
    (1..=NODES).filter(is_old).map(|id| (id, version::OLDEST)).collect()
}

/// L1: heals only a quorum (the core), while the other nodes stay faulty. If a membership change in progress
/// makes that quorum insufficient, another one is healed.
fn heal_a_quorum(world: &mut World) {
    for _ in 0..5 {
        let members = world.members();
        let (core, has_progressed) = try_a_quorum(world);
        if has_progressed {
            return;
        }
        assert_ne!(members, world.members(), "L1: the core {core:?} makes no progress: {}", statuses(world));
    }

    panic!("L1: the membership keeps changing without progress: {}", statuses(world));
}

fn try_a_quorum(world: &mut World) -> (Vec<u64>, bool) {
    let members = world.members();
    // Restart the voters that can be restarted, because the applied state of a stopped node is unknown.
    for id in members.voters.iter().chain(&members.voters_outgoing).map(|id| id.0) {
        if world.nodes.get(&id).is_some_and(|node| !node.broken) {
            world.revive(id);
        }
    }

    let is_usable = |id: &&NodeId| world.nodes.get(&id.0).is_some_and(|node| !node.broken);
    let usable_ids = |sets: &[Vec<NodeId>]| {
        let mut ids: Vec<u64> = sets.iter().flatten().filter(is_usable).map(|id| id.0).collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    };

    // Find a minimal majority of all voter sets, by removing nodes for as long as it remains one.
    let is_quorum = |sets: &[Vec<NodeId>], core: &[u64]| {
        let has_majority =
            |set: &Vec<NodeId>| set.iter().filter(|id| core.contains(&id.0)).count() * 2 > set.len();
        sets.iter().all(|set| set.is_empty() || has_majority(set))
    };
    let mut sets = vec![members.voters.clone(), members.voters_outgoing.clone()];

    // Raft computes quorums from the membership that a replica has applied. A replica that has not seen the
    // end of a joint configuration still needs both sets. One that has all committed entries, but does not
    // know that the last change is committed, uses the previous voters.
    let views = world.nodes.values().filter_map(|node| node.replica.as_ref()).map(Replica::view);
    let highest_applied = views.map(|view| view.applied().0).max().unwrap_or_default();

    for id in usable_ids(&sets) {
        let Some(replica) = &world.nodes[&id].replica else { continue };
        let applied_members = replica.view().members().clone();

        let may_win = replica.status().last_index >= highest_applied;
        let differs = (&applied_members.voters, &applied_members.voters_outgoing)
            != (&members.voters, &members.voters_outgoing);
        let needs_other_sets = applied_members.is_joint() || (may_win && differs);
        if !needs_other_sets {
            continue;
        }

        let extended_sets =
            [sets.clone(), vec![applied_members.voters, applied_members.voters_outgoing]].concat();
        if is_quorum(&extended_sets, &usable_ids(&extended_sets)) {
            sets = extended_sets;
        }
    }

    let mut core = usable_ids(&sets);
    assert!(is_quorum(&sets, &core), "too much is broken");

    loop {
        let position = world.rng.random_range(0..core.len());
        let mut smaller_core = core.clone();
        smaller_core.remove(position);

        if !is_quorum(&sets, &smaller_core) {
            break;
        }

        core = smaller_core;
    }

    let has_progressed = crate::partial_healing::core_makes_progress(world, &core);
    (core, has_progressed)
}

/// Heals everything. Then there must be a leader, all requests must complete, no joint configuration may
/// remain, all nodes must be equal, and lost nodes must be replaced.
fn heal_all(world: &mut World) {
    world.heal();
    world.clients.stopping = true;

    let deadline = world.now + HEAL_MS;
    while world.now < deadline && !has_converged(world) {
        if !has_no_broken_members(world) && !world.uses_autopilot {
            change_members(world);
        }
        world.run_for(50);
    }

    assert!(has_converged(world), "L1: it did not converge: {}", statuses(world));
    let deadline = world.now + EXPIRY_MS;
    while world.now < deadline && !(has_converged(world) && have_all_keys_expired(world)) {
        world.run_for(50);
    }

    assert!(has_converged(world), "L1: it did not stay converged: {}", statuses(world));
    let leader = world.leader().unwrap();
    let view = world.view(leader);

    let undecided = world.clients.verify(world, &view);
    for _ in 0..undecided {
        world.count(UNDECIDED_KEYS);
    }

    crate::watchers::verify(world, &view);
    assert_equal_contents(world, leader);
}

fn have_all_keys_expired(world: &World) -> bool {
    world.leader().is_some_and(|leader| crate::ttl::unexpired(&world.view(leader)).is_empty())
}

/// Whether there is a leader, and none of its voters or learners is broken.
fn has_no_broken_members(world: &World) -> bool {
    let Some(leader) = world.leader() else { return false };
    let members = world.view(leader).members().clone();
    let is_broken = |id: &NodeId| world.nodes.get(&id.0).is_none_or(|node| node.broken);
    !members.voters.iter().chain(&members.learners).any(is_broken)
}

fn has_converged(world: &World) -> bool {
    let Some(leader) = world.leader() else { return false };
    let leader_view = world.view(leader);
    let members = leader_view.members();
    let are_all_equal = world.nodes.values().filter(|node| !node.broken).all(|node| {
        let view = node.replica.as_ref().map(Replica::view);
        view.is_some_and(|view| view.applied() == leader_view.applied() && view.hash() == leader_view.hash())
    });

    let node_count = world.nodes.values().filter(|node| !node.broken).count();
    let are_voters_settled =
        !world.uses_autopilot || members.voters.len() == autopilot::wanted_voters(node_count, None);

    world.clients.open() == 0
        && are_all_equal
        && are_voters_settled
        && !members.is_joint()
        && has_no_broken_members(world)
}

/// C7: compares the states themselves, not just their hashes, whether they came from the log or a snapshot.
fn assert_equal_contents(world: &World, leader: u64) {
    let leader_view = world.view(leader);
    for id in world.nodes.iter().filter(|(_, node)| !node.broken).map(|(id, _)| id) {
        let view = world.view(*id);
        assert!(leader_view.prefix(b"", None).eq(view.prefix(b"", None)), "C7: {id} holds other objects");

        let history =
            |view: &View| view.changes(view.floor()).map(|changes| changes.cloned().collect::<Vec<_>>());
        assert_eq!(history(&leader_view).ok(), history(&view).ok(), "C7: {id} holds another history");
        assert!(leader_view.sessions().eq(view.sessions()), "C7: {id} holds other sessions");
    }
}

fn statuses(world: &World) -> String {
    let status = |id: &u64| match world.status(*id) {
        Some(status) => format!("{status:?}"),
        None => format!("{id} is down"),
    };
    world.nodes.keys().map(status).collect::<Vec<_>>().join("\n")
}

/// Statistics of many runs.
#[derive(Default)]
struct Report {
    runs: u64,
    virtual_ms: u64,
    writes: usize,
    swaps: u64,
    deletes: u64,
    expired: u64,
    closed: usize,
    reads: u64,
    leaders: usize,
    snapshots: u64,
    watches: u64,
    longest_joint_ms: u64,
    counters: BTreeMap<String, u64>,
    feed_messages: BTreeMap<&'static str, u64>,
}

impl Report {
    fn add(&mut self, world: &World) {
        self.runs += 1;
        self.virtual_ms += world.now;
        self.writes += world.clients.acked();
        self.swaps += world.clients.swaps;
        self.deletes += world.clients.deletes;
        self.expired += world.ttls.expired;

        self.closed += world.clients.closed_count();
        self.reads += world.clients.reads_served;
        self.leaders += world.checks.leaders();
        self.snapshots += world.snapshots_sent;
        self.watches += world.watchers.resumed;
        self.longest_joint_ms = self.longest_joint_ms.max(world.checks.membership.longest_joint_ms);

        for (kind, count) in &world.feed_messages {
            *self.feed_messages.entry(kind).or_default() += count;
        }

        for (kind, count) in &world.counters {
            *self.counters.entry(kind.clone()).or_default() += count;
        }
    }

    fn print(&self, seconds: f64) {
        let hours = self.virtual_ms as f64 / 3_600_000.0;
        println!(
            "{} runs, {hours:.2} simulated hours in {seconds:.1} s ({:.0} times real time)",
            self.runs,
            self.virtual_ms as f64 / 1_000.0 / seconds.max(0.001)
        );

        println!(
            "{} writes, {} swaps, {} reads, {} watches resumed, {} leaders, {} snapshots sent",
            self.writes, self.swaps, self.reads, self.watches, self.leaders, self.snapshots
        );
        println!("{} deletes, {} keys expired, {} sessions closed", self.deletes, self.expired, self.closed);
        println!("joint states that could be left lasted up to {} ms", self.longest_joint_ms);
        println!("feeds: {:?}", self.feed_messages);

        let (points, faults): (Vec<_>, Vec<_>) =
            self.counters.iter().partition(|(kind, _)| kind.starts_with(FAILPOINT_PREFIX));
        println!("faults and events, by kind:");

        for (kind, count) in &faults {
            println!("  {count:>8} {kind}");
        }

        println!("{} failpoints hit, all before a step of the disk:", points.len());
        for (kind, count) in &points {
            println!("  {count:>8} {kind}");
        }

        let missed = FAILPOINTS
            .iter()
            .filter(|point| !self.counters.contains_key(&format!("{FAILPOINT_PREFIX}{point}")));
        println!("never hit: {:?}", missed.collect::<Vec<_>>());
    }
}

#[expect(clippy::disallowed_methods, reason = "how long the real machine took, for the report alone")]
fn clock() -> std::time::Instant {
    std::time::Instant::now()
}

const FAILPOINT_PREFIX: &str = "death before ";
const UNDECIDED_KEYS: &str = "hot key with an undecided linearizability search";

/// The disk operations at which a failure can be injected: all that 1,000 seeds have reached.
const FAILPOINTS: [&str; 28] = [
    "anything more on a full disk",
    "creation fed.new",
    "creation log",
    "creation log.new",
    "creation reserve",
    "creation snap.new",
    "reading fed.new",
    "reading log",
    "reading snap",
    "reading snap.new",
    "removal fed.new",
    "removal log",
    "removal log.new",
    "removal reserve",
    "removal snap",
    "renaming fed.new",
    "renaming log.new",
    "renaming snap.new",
    "sync directory",
    "sync fed.new",
    "sync log",
    "sync log.new",
    "sync snap.new",
    "truncation log",
    "writing fed.new",
    "writing log",
    "writing log.new",
    "writing snap.new",
];

/// Runs the seeds on `threads` threads. Every `repeat_every`-th seed is run again, and must produce the same trace.
fn sweep(seeds: Range<u64>, chaos_ms: u64, repeat_every: u64, threads: usize) {
    let started_at = clock();
    let next_seed = AtomicU64::new(seeds.start);
    let report = Mutex::new(Report::default());
    let work = || {
        let _stop = StopAll { next: &next_seed, end: seeds.end };
        loop {
            let seed = next_seed.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return;
            }

            let world = run_seed(seed, chaos_ms);
            report.lock().add(&world);

            if seed.is_multiple_of(repeat_every) {
                assert_eq!(world.trace, run_seed(seed, chaos_ms).trace, "seed {seed} is not deterministic");
            }
        }
    };

    #[expect(clippy::disallowed_methods, reason = "the threads share no simulation state")]
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });

    let report = report.into_inner();
    report.print(started_at.elapsed().as_secs_f64());
    let runs = report.runs as usize;
    assert!(report.writes > 10 * runs && report.reads as usize > 5 * runs, "the runs do too little");
    assert!(runs < 20 || report.leaders > 2 * runs, "the runs do too little");

    let undecided_keys = report.counters.get(UNDECIDED_KEYS).copied().unwrap_or_default();
    assert!(
        undecided_keys <= 1 + report.runs / 50,
        "{undecided_keys} keys without an order: too many for correct histories"
    );

    let rarest_count = report.deletes.min(report.expired).min(report.closed as u64);
    assert!(runs < 20 || rarest_count > 2 * report.runs, "the runs do too little");

    for kind in [volatile::ADVANCED, volatile::LOST] {
        assert!(runs < 20 || report.counters.contains_key(kind), "the runs had no {kind}");
    }
}

/// Stops the other threads after their current run if one thread fails.
struct StopAll<'a> {
    next: &'a AtomicU64,
    end: u64,
}

impl Drop for StopAll<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.next.store(self.end, Ordering::Relaxed);
        }
    }
}

/// Runs one seed, and prints how to reproduce it if it fails.
fn run_seed(seed: u64, chaos_ms: u64) -> World {
    struct ReproductionHint(u64, u64);

    impl Drop for ReproductionHint {
        fn drop(&mut self) {
            if std::thread::panicking() {
                eprintln!("repeat it: make sim FROM={} SEEDS=1 SECONDS_EACH={}", self.0, self.1 / 1_000);
            }
        }
    }

    let hint = ReproductionHint(seed, chaos_ms);
    let world = run(seed, chaos_ms);
    drop(hint);

    world
}

fn env_number(variable: &str, default: u64) -> u64 {
    let parsed =
        |text: String| text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not an integer"));
    std::env::var(variable).map_or(default, parsed)
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Seeds per test. `.ci/run long` runs fresh seeds, and fifteen times as many.
const SEEDS_PER_TEST: u64 = 25;
/// Every tenth seed is run twice.
const REPEAT_EVERY: u64 = 10;

#[test]
fn safety_and_progress_hold_under_chaos_first_quarter() {
    sweep(0..SEEDS_PER_TEST, CHAOS_MS, REPEAT_EVERY, 1);
}

#[test]
fn safety_and_progress_hold_under_chaos_second_quarter() {
    sweep(SEEDS_PER_TEST..2 * SEEDS_PER_TEST, CHAOS_MS, REPEAT_EVERY, 1);
}

#[test]
fn safety_and_progress_hold_under_chaos_third_quarter() {
    sweep(2 * SEEDS_PER_TEST..3 * SEEDS_PER_TEST, CHAOS_MS, REPEAT_EVERY, 1);
}

#[test]
fn safety_and_progress_hold_under_chaos_fourth_quarter() {
    sweep(3 * SEEDS_PER_TEST..4 * SEEDS_PER_TEST, CHAOS_MS, REPEAT_EVERY, 1);
}

#[test]
fn different_seeds_give_different_runs() {
    assert_ne!(run(1, 1_000).trace, run(2, 1_000).trace);
}

/// `make sim FROM=… SEEDS=… SECONDS_EACH=…`.
#[test]
#[ignore = "open-ended: make sim"]
fn as_many_seeds_as_asked_for() {
    let from = env_number("SKEIN_SIM_FROM", 1_000);
    let seeds = from..from + env_number("SKEIN_SIM_SEEDS", 100);
    sweep(seeds, env_number("SKEIN_SIM_SECONDS", CHAOS_MS / 1_000) * 1_000, REPEAT_EVERY, cores());
}

/// `make sim-long HOURS=…`: runs fresh seeds until the time is up or one fails. The first seed is derived
/// from the current time, so each invocation starts at a new one.
#[test]
#[ignore = "hours: make sim-long"]
fn for_hours() {
    let since_1970 = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let mut from = env_number("SKEIN_SIM_FROM", since_1970 * 1_000);
    let time = Duration::from_secs(env_number("SKEIN_SIM_HOURS", 1) * 3_600);
    let started_at = clock();
    while started_at.elapsed() < time {
        println!("seeds from {from}, {:.2} hours so far", started_at.elapsed().as_secs_f64() / 3_600.0);
        sweep(from..from + 200, CHAOS_MS, REPEAT_EVERY, cores());
        from += 200;
    }
}
