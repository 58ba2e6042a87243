//! The choice of voters under seeded faults: nodes die, fill their disks or go stale, sealing fails, and leaders change.

use std::collections::BTreeMap;

use raft_store::{PeerStatus, Role};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const STEP_MS: u64 = 250;

#[derive(Debug, Clone, Copy, PartialEq)]
enum State {
    Fit,
    /// It responds, and has announced a full disk.
    Full,
    /// It responds but stores nothing, and the leader has recorded that.
    Stale,
    Dead,
}

struct Simulation {
    planner: Planner,
    random: StdRng,
    now: u64,
    timeout_factor: u32,
    nodes: BTreeMap<NodeId, State>,
    leader: NodeId,
    voters: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
    holders: SealKeys,
    has_faults: bool,
    /// A planted bug: the driver reports the keyring as sealed when it is not.
    ignores_keyring: bool,
    promotions: usize,
}

impl Simulation {
    fn new(seed: u64, nodes: u64) -> Simulation {
        let voters: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();

        Simulation {
            planner: Planner::default(),
            random: StdRng::seed_from_u64(seed),
            now: 0,
            timeout_factor: 1,
            nodes: (1..=nodes).map(|id| (NodeId(id), State::Fit)).collect(),
            leader: NodeId(1),
            holders: voters.iter().map(|id| (*id, [0; 32])).collect(),
            voters,
            learners: BTreeSet::new(),
            has_faults: true,
            ignores_keyring: false,
            promotions: 0,
        }
    }

    fn fault_one_in(&mut self, count: u32) -> bool {
        self.has_faults && self.random.random_ratio(1, count)
    }

    fn fit_voters(&self) -> Vec<NodeId> {
        self.voters.iter().copied().filter(|id| self.nodes[id] == State::Fit).collect()
    }

    fn elect(&mut self, leader: NodeId) {
        self.leader = leader;
        self.planner = Planner::default();
    }

    /// Changes one node's state, unless that would cost the quorum.
    fn inject_fault(&mut self) {
        let node = NodeId(self.random.random_range(1..=self.nodes.len() as u64));
        let states = [State::Fit, State::Fit, State::Full, State::Stale, State::Dead];
        let previous_state =
            std::mem::replace(self.nodes.get_mut(&node).unwrap(), states[self.random.random_range(0..5)]);

        let fit_voters = self.fit_voters();
        if 2 * fit_voters.len() <= self.voters.len() {
            self.nodes.insert(node, previous_state);
        } else if matches!(self.nodes[&self.leader], State::Stale | State::Dead) {
            self.elect(fit_voters[0]);
        }
    }

    fn status(&self) -> Status {
        let peer = |id: &NodeId| PeerStatus {
            id: *id,
            // The cluster is idle, so even a node that stores nothing has the whole log.
            matched: 100,
            recent_active: self.nodes[id] != State::Dead,
            in_snapshot: false,
        };

        Status {
            id: self.leader,
            term: 1,
            role: Role::Leader,
            leader: Some(self.leader),
            commit: 100,
            applied: 100,
            last_index: 100,
            last_term: 1,
            voters: self.voters.iter().copied().collect(),
            learners: self.learners.iter().copied().collect(),
            joint: false,
            caught_up: true,
            established: true,
            marks: Default::default(),
            disk_full: self.nodes[&self.leader] == State::Full,
            refused_messages: 0,
            peers: self.voters.union(&self.learners).filter(|id| **id != self.leader).map(peer).collect(),
            fed_by: None,
            feeds: 0,
            diverged: None,
        }
    }

    fn propose(&mut self) -> Proposal {
        let candidate = |(id, state): (&NodeId, &State)| Candidate {
            id: *id,
            zone: String::new(),
            may_vote: true,
            avoid_as_voter: false,
            dead: matches!(state, State::Stale | State::Dead),
        };
        let members: Vec<Candidate> = self.nodes.iter().map(candidate).collect();
        let full = self.nodes.iter().filter(|(_, state)| **state == State::Full);

        let situation = Situation {
            status: &self.status(),
            members: &members,
            holders: &self.holders,
            full_disks: &full.map(|(id, _)| *id).collect(),
            pinned: None,
            timeout_factor: self.timeout_factor,
        };
        self.planner.propose(self.now, &situation)
    }

    fn step(&mut self) -> Result<Plan, String> {
        self.now += STEP_MS;
        if self.fault_one_in(16) {
            self.inject_fault();
        }

        let proposal = self.propose();
        let is_sealed = !self.fault_one_in(2);
        if is_sealed {
            self.holders = self.voters.union(&proposal.promoting()).map(|id| (*id, [0; 32])).collect();
        }

        let plan = proposal.approve(is_sealed || self.ignores_keyring);
        match &plan.next {
            Next::Nothing => {}
            Next::HandOver(successor) if self.nodes[successor] != State::Fit && self.has_fit_successor() => {
                return Err(format!("leadership goes to {successor}, which is {:?}", self.nodes[successor]));
            }
            Next::HandOver(successor) => self.elect(*successor),
            Next::Change(changes) => self.change(changes)?,
        }
        Ok(plan)
    }

    fn has_fit_successor(&self) -> bool {
        self.fit_voters().iter().any(|id| *id != self.leader)
    }

    fn change(&mut self, changes: &[MemberChange]) -> Result<(), String> {
        for change in changes {
            match *change {
                MemberChange::AddLearner(id) => {
                    self.learners.insert(id);
                }
                MemberChange::AddVoter(id) if !self.holders.contains_key(&id) => {
                    return Err(format!("{id} is promoted, but cannot open the keyring"));
                }
                MemberChange::AddVoter(id) if self.nodes[&id] != State::Fit => {
                    return Err(format!("{id} is promoted, but is {:?}", self.nodes[&id]));
                }
                MemberChange::AddVoter(id) => {
                    self.learners.remove(&id);
                    self.voters.insert(id);
                    self.promotions += 1;
                }
                MemberChange::Remove(id) => {
                    self.learners.remove(&id);
                    self.voters.remove(&id);
                }
            }
        }

        let has_quorum = 2 * self.fit_voters().len() > self.voters.len();
        if self.voters.len() < 3 || !has_quorum || !self.voters.contains(&self.leader) {
            return Err(format!("{changes:?} leaves the voters {:?} among {:?}", self.voters, self.nodes));
        }

        Ok(())
    }

    fn run(&mut self, steps: usize) -> Result<(), String> {
        (0..steps).try_for_each(|_| self.step().map(drop))
    }
}

#[test]
fn only_fit_keyring_holders_are_promoted() {
    let mut promotions = 0;

    for seed in crate::testing::seeds(40) {
        let mut simulation = Simulation::new(seed, 3 + seed % 5);
        assert_eq!(simulation.run(600), Ok(()), "seed {seed}");

        // A node that has failed as a learner is not tried again for a minute.
        simulation.has_faults = false;
        assert_eq!(simulation.run(320), Ok(()), "seed {seed}");
        let fit = simulation.nodes.values().filter(|state| **state == State::Fit).count();
        assert_eq!(simulation.fit_voters().len(), simulation.voters.len().min(fit), "seed {seed}");
        assert_eq!(simulation.nodes[&simulation.leader], State::Fit, "seed {seed}");
        assert_eq!(simulation.step().unwrap().next, Next::Nothing, "seed {seed}");

        promotions += simulation.promotions;
    }
    assert!(promotions > 100, "the faults must change the voters: {promotions}");
}

#[test]
fn the_simulation_detects_a_promotion_before_the_keyring_is_sealed() {
    let fails = |seed| Simulation { ignores_keyring: true, ..Simulation::new(seed, 5) }.run(600).is_err();

    assert!(crate::testing::seeds(40).any(fails));
}

#[test]
fn the_timeout_factor_delays_the_replacement_of_a_voter() {
    let seconds_until_replaced = |timeout_factor| {
        let mut simulation = Simulation { timeout_factor, has_faults: false, ..Simulation::new(0, 4) };
        simulation.nodes.insert(NodeId(2), State::Stale);

        while simulation.step().unwrap().next == Next::Nothing {
            assert!(simulation.now < 60_000, "the voter is never replaced");
        }
        simulation.now / 1_000
    };

    assert_eq!(seconds_until_replaced(1), 3);
    assert_eq!(seconds_until_replaced(6), 18);
}

#[test]
fn a_keyring_holder_replaces_a_leader_that_cannot_open_it() {
    let candidate = |id| Candidate {
        id: NodeId(id),
        zone: String::new(),
        may_vote: true,
        avoid_as_voter: false,
        dead: id == 3,
    };

    let members: Vec<Candidate> = (1..=4).map(candidate).collect();
    let avoid_as_voter = |voters: &[u64], holders: &[u64], is_available: bool| {
        let holders = holders.iter().map(|id| (NodeId(*id), [0; 32])).collect();
        let voters: Vec<NodeId> = voters.iter().copied().map(NodeId).collect();
        let candidates = preferring_holders(&members, &holders, NodeId(1), &voters, |_| is_available);
        candidates
            .into_iter()
            .filter(|candidate| candidate.avoid_as_voter)
            .map(|candidate| candidate.id.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(avoid_as_voter(&[1], &[2, 3], true), [1, 4]);
    assert_eq!(avoid_as_voter(&[1, 2], &[2, 3], true), [1, 4], "until the holder is the leader");
    assert_eq!(avoid_as_voter(&[1], &[1, 2], true), [0; 0], "the leader is a holder, so all may vote");

    assert_eq!(avoid_as_voter(&[1], &[3], true), [0; 0], "the only holder is dead");
    assert_eq!(avoid_as_voter(&[1], &[2], false), [0; 0], "the holder did not catch up, so others vote");
    assert_eq!(avoid_as_voter(&[1, 4], &[2], true), [0; 0], "and they remain voters");
}

#[test]
fn a_witness_hands_over_only_to_a_voter_that_would_keep_leading() {
    let simulation = Simulation::new(0, 3);
    let successors = |change: fn(&mut Status, &mut Candidate, &mut SealKeys)| {
        let mut status = simulation.status();
        let mut holders = simulation.holders.clone();
        let mut member = Candidate {
            id: NodeId(2),
            zone: String::new(),
            may_vote: true,
            avoid_as_voter: false,
            dead: false,
        };

        change(&mut status, &mut member, &mut holders);
        crate::voters::witness::successors(&status, &[member], &holders, &BTreeSet::new())
    };

    assert_eq!(successors(|_, _, _| {}), [NodeId(2)]);
    assert_eq!(successors(|status, _, _| status.peers[0].matched = 99), []);
    assert_eq!(successors(|status, _, _| status.peers[0].recent_active = false), []);
    assert_eq!(successors(|_, member, _| member.avoid_as_voter = true), []);
    assert_eq!(successors(|_, _, holders| holders.retain(|id, _| id.0 != 2)), []);
}
