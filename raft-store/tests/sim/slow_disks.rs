//! Scenarios in which syncs take longer than an election timeout.

use raft_store::*;
use rand::RngExt;

use crate::scenarios::{grow_and_open_session, is_applied, put, settle};
use crate::world::{Event, World};

const SYNC_MS: u64 = 2_000;
const STALL_MS: u64 = 60_000;
/// How often each node reads, and the leader writes.
const REQUEST_INTERVAL_MS: u64 = 100;
const SEEDS: u64 = 6;

/// A cluster whose nodes keep reading and writing.
struct Load {
    world: World,
    writes: u64,
    /// When each read began, by its ID.
    reads: Vec<u64>,
}

/// What the requests saw during some time.
#[derive(Debug)]
struct ServiceReport {
    writes: usize,
    /// The longest time without a read that any node could serve. A lease must outlast it.
    read_gap_ms: u64,
}

impl Load {
    fn new(seed: u64, voters: u64, observers: u64) -> Load {
        let mut world = World::new(seed, 0);
        world.uses_blocking_driver = false;
        world.uses_production_sizes = true;
        for id in 1..=voters + observers {
            world.add(id);
        }

        let mut world = grow_and_open_session(world, &Vec::from_iter(2..=voters), &[]);
        settle(&mut world);
        Load { world, writes: 0, reads: Vec::new() }
    }

    fn ids(&self) -> Vec<u64> {
        self.world.nodes.keys().copied().collect()
    }

    fn slow_down(&mut self, id: u64, sync_ms: u64) {
        let node = self.world.nodes.get_mut(&id).unwrap();
        node.slow_until = u64::MAX;
        node.slow_ms = sync_ms;
    }

    /// The disks differ a little, so their syncs drift apart.
    fn slow_down_all(&mut self) {
        for id in self.ids() {
            let sync_ms = self.world.rng.random_range(SYNC_MS - 200..=SYNC_MS);
            self.slow_down(id, sync_ms);
        }

        let warm_up_ms = self.world.rng.random_range(4_000..12_000);
        self.run(warm_up_ms);
    }

    fn run(&mut self, duration_ms: u64) -> ServiceReport {
        let end = self.world.now + duration_ms;
        let mut last_confirmed_at = self.world.now;
        let mut read_gap_ms = 0;
        self.world.outcomes.clear();

        while self.world.now < end {
            self.send_requests();
            self.world.run_for(REQUEST_INTERVAL_MS);

            read_gap_ms = read_gap_ms.max(self.world.now - last_confirmed_at);
            for (_, id, result) in self.world.reads.drain(..) {
                if result.is_ok() {
                    last_confirmed_at = last_confirmed_at.max(self.reads[id.0 as usize]);
                }
            }
        }

        let writes = self.world.outcomes.iter().filter(|(_, _, outcome)| is_applied(outcome)).count();
        ServiceReport { writes, read_gap_ms }
    }

    fn send_requests(&mut self) {
        for node in self.ids() {
            let id = ReadId(self.reads.len() as u64);
            self.reads.push(self.world.now);
            self.world.input(node, Input::Read { id });
        }

        if let Some(leader) = self.world.leader() {
            self.writes += 1;
            let id = self.world.clients.next_proposal_id();
            let command = put(self.writes, "k", &self.writes.to_string(), None);
            self.world.input(leader, Input::Propose { id, command });
        }
    }

    fn leadership(&self) -> (u64, u64) {
        let leader = self.world.leader().expect("there is a leader");
        (leader, self.world.status(leader).unwrap().term)
    }
}

#[test]
fn leader_survives_a_follower_crash_on_slow_disks() {
    for seed in 0..SEEDS {
        let mut load = Load::new(seed, 3, 1);
        let leadership = load.leadership();
        load.slow_down_all();

        load.world.crash(2);
        let service = load.run(40_000);

        assert_eq!(load.leadership(), leadership, "seed {seed}");
        assert!(service.writes > 350 && service.read_gap_ms <= 500, "seed {seed}: {service:?}");
        let observer_lag = load.world.view(1).applied().0 - load.world.view(4).applied().0;
        assert!(observer_lag <= 3 * SYNC_MS / REQUEST_INTERVAL_MS, "seed {seed}: {observer_lag}");
    }
}

#[test]
fn slow_disks_elect_a_leader_within_four_syncs() {
    for voters in [3, 5] {
        for seed in 0..3 * SEEDS {
            let mut load = Load::new(seed, voters, 0);
            load.slow_down_all();

            load.world.crash(1);
            let service = load.run(15_000);

            assert!(service.writes > 0, "{voters} voters, seed {seed}");
            assert!(service.read_gap_ms <= 4 * SYNC_MS, "{voters} voters, seed {seed}: {service:?}");
        }
    }
}

#[test]
fn fast_and_slow_voters_elect_a_stable_leader() {
    for slow in [2, 3] {
        let mut load = Load::new(slow, 3, 0);
        load.slow_down(slow, SYNC_MS);

        load.world.crash(1);
        let service = load.run(10_000);
        assert!(service.read_gap_ms <= 4 * SYNC_MS, "{service:?}");

        let leadership = load.leadership();
        assert!(load.run(30_000).writes > 250);
        assert_eq!(load.leadership(), leadership);
    }
}

#[test]
fn stalled_leader_yields_without_disruption() {
    for seed in 0..SEEDS {
        let mut load = Load::new(seed, 3, 0);
        load.run(500 + seed * REQUEST_INTERVAL_MS);

        load.slow_down(1, STALL_MS);
        load.run(timing::STALLED_SYNC_MS + 500);
        let (leader, term) = load.leadership();
        assert_ne!(leader, 1, "seed {seed}");
        assert_eq!(load.world.status(1).unwrap().leader, Some(NodeId(leader)));

        let service = load.run(STALL_MS + 5_000);
        assert!(service.read_gap_ms <= 500, "seed {seed}: {service:?}");
        assert_eq!(load.leadership(), (leader, term));
    }
}

#[test]
fn stalled_leader_yields_to_slow_voters() {
    let mut load = Load::new(0, 3, 0);
    load.slow_down_all();

    load.slow_down(1, STALL_MS);
    let service = load.run(25_000);

    assert_ne!(load.leadership().0, 1);
    assert!(service.read_gap_ms <= 4 * SYNC_MS, "{service:?}");
}

#[test]
fn stalled_disks_block_writes_but_not_reads() {
    let mut load = Load::new(0, 3, 0);
    for id in load.ids() {
        load.slow_down(id, STALL_MS);
    }

    let service = load.run(STALL_MS - 1_000);
    assert!(service.writes == 0 && service.read_gap_ms <= 500, "{service:?}");
}

#[test]
fn dead_voter_is_replaced_on_slow_disks() {
    for seed in 0..SEEDS {
        let mut load = Load::new(seed, 3, 1);
        let leadership = load.leadership();
        load.slow_down_all();

        load.world.crash(2);
        load.world.uses_autopilot = true;
        load.world.schedule(load.world.now, Event::Autopilot);
        let service = load.run(60_000);

        assert_eq!(load.world.members().voters, [1, 3, 4].map(NodeId), "seed {seed}");
        assert_eq!(load.leadership(), leadership, "seed {seed}");
        assert!(service.read_gap_ms <= 3 * SYNC_MS, "seed {seed}: {service:?}");
    }
}
