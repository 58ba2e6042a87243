//! The failure detector under seeded faults: nodes fail and return, probes are delayed or lost, writes fail, and leaders change.

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::liveness::ProbeResult;
use crate::timing;

const NODES: u64 = 9;
/// The voters are the first nodes. They stay up, so that there is a quorum.
const VOTERS: u64 = 3;
/// More deaths than this within the window must pause evictions.
const DEATH_LIMIT: usize = 3;
const STEP_MS: u64 = 250;

#[derive(Default)]
struct Stored {
    dead: BTreeMap<NodeId, u64>,
    away: BTreeSet<NodeId>,
    paused_since: Option<u64>,
    released: Option<u64>,
}

struct Simulation {
    core: Detector,
    random: StdRng,
    now: u64,
    stored: Stored,
    /// What a probe of each failed node finds.
    failed: BTreeMap<NodeId, ProbeResult>,
    /// When each node last responded to nothing.
    last_silent: BTreeMap<NodeId, u64>,
    /// The results of probes, on their way to the leader.
    reports: Vec<liveness::Input>,
    has_faults: bool,
    /// A planted bug: the driver reports every write as stored.
    hides_failed_writes: bool,
    pauses: usize,
}

impl Simulation {
    fn new(seed: u64) -> Simulation {
        Simulation {
            core: Detector::default(),
            random: StdRng::seed_from_u64(seed),
            now: 0,
            stored: Stored::default(),
            failed: BTreeMap::new(),
            last_silent: BTreeMap::new(),
            reports: Vec::new(),
            has_faults: true,
            hides_failed_writes: false,
            pauses: 0,
        }
    }

    fn fault_one_in(&mut self, count: u32) -> bool {
        self.has_faults && self.random.random_ratio(1, count)
    }

    fn members(&self) -> Input {
        Input::Liveness(liveness::Input::Members {
            members: (1..=NODES).map(NodeId).collect(),
            voters: (1..=VOTERS).map(NodeId).collect(),
            dead: self.stored.dead.clone(),
            away: self.stored.away.clone(),
            upgrading: BTreeMap::new(),
            paused_since: self.stored.paused_since,
            released: self.stored.released,
        })
    }

    /// Does what the driver does.
    fn drive(&mut self, input: Input) -> Result<(), String> {
        let mut next = Some(input);

        while let Some(input) = next.take() {
            for effect in self.core.handle(self.now, input) {
                match effect {
                    Effect::Probe { inquiry, voter, node } => {
                        let found = self.failed.get(&node).copied().unwrap_or(ProbeResult::Agent);
                        let found = (!self.fault_one_in(10)).then_some(found);
                        self.reports.push(liveness::Input::Report { inquiry, voter, found });
                    }
                    Effect::Deferred(_) => {}
                    Effect::Store(write) => {
                        let succeeded = !self.fault_one_in(3);
                        // A write that timed out may have been applied.
                        if succeeded || self.fault_one_in(4) {
                            self.store(write)?;
                        }
                        next = Some(Input::Stored { succeeded: succeeded || self.hides_failed_writes });
                    }
                    Effect::Reload => next = Some(self.members()),
                }
            }
        }

        Ok(())
    }

    fn store(&mut self, write: Write) -> Result<(), String> {
        match write {
            Write::Away(node) => {
                self.stored.away.insert(node);
            }
            Write::EvictionPause(on) => {
                self.pauses += usize::from(on);
                self.stored.paused_since = on.then_some(self.now);
                self.stored.released = (!on).then_some(self.now);
            }
            Write::Dead(node) => {
                self.stored.away.remove(&node);
                self.stored.dead.entry(node).or_insert(self.now);
                return self.check_death(node);
            }
        }

        Ok(())
    }

    fn check_death(&self, node: NodeId) -> Result<(), String> {
        // It may have returned while the reports were on their way.
        if self.last_silent.get(&node).is_none_or(|at| self.now - at > 10_000) {
            return Err(format!("{node} is declared dead at {} ms, although it responds", self.now));
        }

        let window = timing::EVICTION_PAUSE_WINDOW.as_millis() as u64;
        let counts =
            |at: &&u64| self.now - **at <= window && self.stored.released.is_none_or(|end| **at > end);
        let deaths = self.stored.dead.values().filter(counts).count();
        if deaths > DEATH_LIMIT && self.stored.paused_since.is_none() {
            return Err(format!("{deaths} deaths are stored at {} ms without an eviction pause", self.now));
        }
        Ok(())
    }

    fn inject_faults(&mut self) -> Result<(), String> {
        let node = NodeId(self.random.random_range(VOTERS + 1..=NODES));
        if self.fault_one_in(12) {
            let found =
                if self.random.random_ratio(1, 4) { ProbeResult::Kernel } else { ProbeResult::Nothing };
            self.failed.insert(node, found);
        } else if self.fault_one_in(12) {
            // A node that returns marks itself as healthy.
            self.failed.remove(&node);
            self.stored.dead.remove(&node);
            self.stored.away.remove(&node);
            self.drive(self.members())?;
        }

        if self.fault_one_in(200) {
            self.core = Detector::default();
            self.reports.clear();
            self.drive(self.members())?;
        }

        let mut suspects: BTreeSet<NodeId> = self.failed.keys().copied().collect();
        if self.fault_one_in(5) {
            suspects.insert(node);
        }
        self.drive(Input::Liveness(liveness::Input::Suspects(suspects)))
    }

    fn step(&mut self) -> Result<(), String> {
        self.now += STEP_MS;
        self.inject_faults()?;
        for (node, _) in self.failed.iter().filter(|(_, found)| **found == ProbeResult::Nothing) {
            self.last_silent.insert(*node, self.now);
        }

        for report in std::mem::take(&mut self.reports) {
            if self.fault_one_in(3) {
                self.reports.push(report);
            } else {
                self.drive(Input::Liveness(report))?;
            }
        }

        if self.now.is_multiple_of(1_000) {
            let are_writes_blocked = self.fault_one_in(4);
            self.drive(Input::Tick { have_voters_changed: false, are_writes_blocked })?;
        }
        Ok(())
    }

    fn run(&mut self, steps: usize) -> Result<(), String> {
        (0..steps).try_for_each(|_| self.step())
    }
}

#[test]
fn deaths_are_stored_after_their_eviction_pause() {
    let mut pauses = 0;

    for seed in crate::testing::seeds(40) {
        let mut simulation = Simulation::new(seed);
        assert_eq!(simulation.run(600), Ok(()), "seed {seed}");

        simulation.has_faults = false;
        assert_eq!(simulation.run(24), Ok(()), "seed {seed}");
        for (node, found) in &simulation.failed {
            let is_dead = simulation.stored.dead.contains_key(node);
            let is_away = *found == ProbeResult::Kernel && simulation.stored.away.contains(node);
            assert!(is_dead || is_away, "seed {seed}: {node} is {found:?}");
        }
        pauses += simulation.pauses;
    }
    assert!(pauses > 20, "the faults must exercise the eviction pause: {pauses}");
}

#[test]
fn simulation_detects_a_death_after_a_lost_pause() {
    let fails = |seed| Simulation { hides_failed_writes: true, ..Simulation::new(seed) }.run(600).is_err();

    assert!(crate::testing::seeds(40).any(fails));
}
