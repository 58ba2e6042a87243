//! Tests of the autopilot's decisions, one evaluation at a time.

use super::*;
use crate::effect::{PeerStatus, Role};

/// Nodes 1 to n: voters first, then observers. All nodes are responsive and up to date. Learners catch up
/// immediately, except those in `slow_learners`.
struct Fixture {
    slow_learners: Vec<u64>,
    members: Vec<Candidate>,
    status: Status,
    autopilot: Autopilot,
    now: u64,
    pinned: Option<usize>,
}

impl Fixture {
    fn new(nodes: u64, voters: u64) -> Fixture {
        let candidate = |n: u64| Candidate {
            id: NodeId(n),
            zone: String::new(),
            may_vote: true,
            avoid_as_voter: false,
            dead: false,
        };

        let peer =
            |n: u64| PeerStatus { id: NodeId(n), matched: 100, recent_active: true, in_snapshot: false };
        let ids = |range: std::ops::RangeInclusive<u64>| range.map(NodeId).collect::<Vec<_>>();
        let status = Status {
            id: NodeId(1),
            term: 1,
            role: Role::Leader,
            leader: Some(NodeId(1)),
            commit: 100,
            applied: 100,
            last_index: 100,
            last_term: 1,
            voters: ids(1..=voters),
            learners: Vec::new(),
            joint: false,
            caught_up: true,
            established: true,
            marks: Default::default(),
            disk_full: false,
            refused_messages: 0,
            peers: (2..=voters).map(peer).collect(),
            fed_by: None,
            feeds: 0,
            diverged: None,
        };

        let members = (1..=nodes).map(candidate).collect();
        Fixture {
            slow_learners: Vec::new(),
            members,
            status,
            autopilot: Autopilot::new(),
            now: 1_000,
            pinned: None,
        }
    }

    fn member(&mut self, id: u64) -> &mut Candidate {
        self.members.iter_mut().find(|member| member.id.0 == id).unwrap()
    }

    fn kill(&mut self, id: u64) {
        self.member(id).dead = true;
        for peer in self.status.peers.iter_mut().filter(|peer| peer.id.0 == id) {
            peer.recent_active = false;
        }
    }

    /// Makes these nodes learners.
    fn with_learners(mut self, ids: &[u64]) -> Fixture {
        for id in ids.iter() {
            self.apply(&[add_learner(*id)]);
        }
        self
    }

    fn peer(&mut self, id: u64) -> &mut PeerStatus {
        self.status.peers.iter_mut().find(|peer| peer.id.0 == id).unwrap()
    }

    fn evaluate(&mut self) -> Next {
        self.autopilot.next(Millis(self.now), &self.members, self.pinned, &self.status)
    }

    /// Runs the autopilot every 250 ms for this long, and returns its first step.
    fn first_step_within(&mut self, milliseconds: u64) -> Next {
        let end = self.now + milliseconds;
        while self.now <= end {
            let next = self.evaluate();
            if next != Next::Nothing {
                return next;
            }
            self.now += 250;
        }

        Next::Nothing
    }

    /// Applies steps until none is left, and returns the voters.
    fn settle(&mut self) -> Vec<u64> {
        for _ in 0..50 {
            match self.first_step_within(4_000) {
                Next::Nothing => return self.status.voters.iter().map(|id| id.0).collect(),
                Next::HandOver(to) => self.transfer_leadership(to),
                Next::Change(changes) => self.apply(&changes),
            }
        }

        panic!("never settles: {:?}", self.status);
    }

    fn transfer_leadership(&mut self, to: NodeId) {
        let old_leader = std::mem::replace(&mut self.status.id, to);
        self.status.peers.retain(|peer| peer.id != to);
        self.status.peers.push(PeerStatus {
            id: old_leader,
            matched: 100,
            recent_active: true,
            in_snapshot: false,
        });
        self.autopilot = Autopilot::new();
    }

    fn apply(&mut self, changes: &[MemberChange]) {
        for change in changes {
            let id = change.node();
            self.status.voters.retain(|voter| *voter != id);

            let was_learner = self.status.learners.contains(&id);
            self.status.learners.retain(|learner| *learner != id);

            match change {
                MemberChange::AddVoter(_) => {
                    assert!(was_learner, "{id} votes without having learned");
                    self.status.voters.push(id);
                }
                MemberChange::AddLearner(_) => {
                    self.status.learners.push(id);
                    let matched = if self.slow_learners.contains(&id.0) { 0 } else { 100 };
                    let peer = PeerStatus { id, matched, recent_active: true, in_snapshot: false };
                    self.status.peers.push(peer);
                }
                MemberChange::Remove(_) => self.status.peers.retain(|peer| peer.id != id),
            }
        }

        self.status.voters.sort_unstable();
        assert!(self.status.voters.contains(&self.status.id), "a leader never takes itself out");
        assert!(!self.status.voters.is_empty());
    }
}

fn add_voter(id: u64) -> MemberChange {
    MemberChange::AddVoter(NodeId(id))
}

fn add_learner(id: u64) -> MemberChange {
    MemberChange::AddLearner(NodeId(id))
}

fn remove(id: u64) -> MemberChange {
    MemberChange::Remove(NodeId(id))
}

#[test]
fn voter_count_follows_the_eligible_nodes() {
    for (nodes, voters) in [(1, 1), (2, 1), (3, 3), (4, 3), (5, 5), (6, 5), (9, 5)] {
        assert_eq!(Fixture::new(nodes, 1).settle().len(), voters, "of {nodes}");
    }
}

#[test]
fn learners_are_promoted_together() {
    let mut fixture = Fixture::new(3, 1);
    assert_eq!(fixture.evaluate(), Next::Change(vec![add_learner(2)]));

    let mut fixture = Fixture::new(3, 1).with_learners(&[2, 3]);
    fixture.peer(3).matched = 0;
    assert_eq!(
        fixture.first_step_within(2_000),
        Next::Nothing,
        "an empty learner is not ready, and two voters are no gain"
    );

    fixture.peer(3).matched = 100;
    assert_eq!(fixture.first_step_within(2_000), Next::Change(vec![add_voter(2), add_voter(3)]));
}

#[test]
fn lagging_learner_is_not_promoted() {
    let mut fixture = Fixture::new(3, 1).with_learners(&[2, 3]);
    fixture.status.commit = 100_000;

    for _ in 0..20 {
        fixture.status.commit += 5_000;
        fixture.peer(2).matched = fixture.status.commit - 100;
        fixture.peer(3).matched = fixture.status.commit - 20_000;
        assert_eq!(fixture.evaluate(), Next::Nothing);
        fixture.now += 250;
    }

    fixture.peer(3).matched = fixture.status.commit - 100;
    fixture.status.commit += 5_000;
    fixture.peer(2).matched += 5_000;
    fixture.peer(3).matched += 5_000;
    assert_eq!(
        fixture.first_step_within(250),
        Next::Change(vec![add_voter(2), add_voter(3)]),
        "behind by a moment is caught up"
    );
}

#[test]
fn dead_voter_is_replaced_in_one_change() {
    let mut fixture = Fixture::new(4, 3);
    fixture.kill(2);
    assert_eq!(fixture.first_step_within(2_900), Next::Nothing);
    assert_eq!(fixture.first_step_within(500), Next::Change(vec![add_learner(4)]));

    fixture.apply(&[add_learner(4)]);
    assert_eq!(fixture.first_step_within(500), Next::Change(vec![remove(2), add_voter(4)]));
}

#[test]
fn slow_learner_is_replaced_after_a_timeout() {
    let mut fixture = Fixture::new(5, 3);
    fixture.pinned = Some(3);
    fixture.slow_learners.push(4);
    fixture.kill(2);
    assert_eq!(fixture.first_step_within(4_000), Next::Change(vec![add_learner(4)]));

    fixture.apply(&[add_learner(4)]);
    assert_eq!(fixture.first_step_within(4_500), Next::Nothing, "the timeout has not passed");
    assert_eq!(fixture.first_step_within(1_000), Next::Change(vec![add_learner(5)]));

    fixture.apply(&[add_learner(5)]);
    assert_eq!(fixture.settle(), [1, 3, 5]);
    assert_eq!(fixture.status.learners, []);
    assert_eq!(fixture.first_step_within(30_000), Next::Nothing, "no needless learner is added");
}

#[test]
fn slow_commits_extend_the_promotion_timeout() {
    let mut fixture = Fixture::new(5, 3);
    fixture.pinned = Some(3);
    fixture.slow_learners.push(4);
    fixture.kill(2);
    assert_eq!(fixture.first_step_within(4_000), Next::Change(vec![add_learner(4)]));

    fixture.apply(&[add_learner(4)]);
    fixture.status.last_index = fixture.status.commit + 1;
    assert_eq!(fixture.first_step_within(1_750), Next::Nothing);

    fixture.status.commit += 1;
    assert_eq!(fixture.first_step_within(7_500), Next::Nothing);
    assert_eq!(fixture.first_step_within(1_000), Next::Change(vec![add_learner(5)]));
}

#[test]
fn snapshot_extends_the_promotion_timeout() {
    let mut fixture = Fixture::new(4, 3);
    fixture.slow_learners.push(4);
    fixture.kill(2);
    assert_eq!(fixture.first_step_within(4_000), Next::Change(vec![add_learner(4)]));

    fixture.apply(&[add_learner(4)]);
    fixture.peer(4).in_snapshot = true;
    assert_eq!(fixture.first_step_within(25_000), Next::Nothing);

    fixture.peer(4).in_snapshot = false;
    fixture.peer(4).matched = 100;
    assert_eq!(fixture.first_step_within(500), Next::Change(vec![remove(2), add_voter(4)]));
}

#[test]
fn surplus_learners_become_observers() {
    let mut fixture = Fixture::new(7, 5).with_learners(&[6, 7]);
    assert_eq!(fixture.settle(), [1, 2, 3, 4, 5]);
    assert_eq!(fixture.status.learners, []);
}

#[test]
fn voters_shrink_to_three_without_a_spare() {
    let mut fixture = Fixture::new(5, 5);
    fixture.kill(4);
    let voters = fixture.settle();
    assert_eq!(voters.len(), 3);
    assert!(!voters.contains(&4));

    let mut fixture = Fixture::new(3, 3);
    fixture.kill(3);
    assert_eq!(fixture.settle(), [1, 2, 3], "three never shrink because of deaths");
}

#[test]
fn quorum_survives_successive_failures() {
    let mut fixture = Fixture::new(7, 1);
    assert_eq!(fixture.settle().len(), 5);

    for victim in (3..=7).rev() {
        fixture.kill(victim);
        let voters = fixture.settle();
        let live_voters = voters.iter().filter(|id| **id < victim).count();
        assert!(live_voters * 2 > voters.len(), "after {victim}: {voters:?}");
    }

    assert_eq!(fixture.status.voters.len(), 3);
}

#[test]
fn voter_reboot_changes_nothing() {
    let mut fixture = Fixture::new(3, 3);
    fixture.kill(2);
    assert_eq!(fixture.first_step_within(20_000), Next::Nothing);

    fixture.member(2).dead = false;
    fixture.peer(2).recent_active = true;
    assert_eq!(fixture.first_step_within(20_000), Next::Nothing);
}

#[test]
fn changes_need_a_responsive_majority() {
    let mut fixture = Fixture::new(4, 3);
    fixture.kill(2);
    fixture.peer(3).recent_active = false;
    assert_eq!(fixture.first_step_within(10_000), Next::Nothing, "only the leader of three answers");

    fixture.status.joint = true;
    fixture.peer(3).recent_active = true;
    assert_eq!(fixture.first_step_within(10_000), Next::Nothing, "one change at a time");
}

#[test]
fn voters_spread_over_zones() {
    let mut fixture = Fixture::new(6, 1);
    for (id, zone) in [(1, "a"), (2, "a"), (3, "a"), (4, "b"), (5, "b"), (6, "c")] {
        fixture.member(id).zone = zone.into();
    }

    fixture.pinned = Some(3);
    assert_eq!(fixture.settle(), [1, 4, 6]);

    fixture.kill(4);
    assert_eq!(fixture.settle(), [1, 5, 6], "the dead one's zone first");

    fixture.kill(5);
    assert_eq!(fixture.settle().len(), 3, "two in one zone rather than too few");
}

#[test]
fn pinned_count_is_limited_by_the_node_count() {
    let mut fixture = Fixture::new(9, 1);
    fixture.pinned = Some(7);
    assert_eq!(fixture.settle().len(), 7);

    fixture.pinned = Some(1);
    assert_eq!(fixture.settle(), [1]);

    let mut fixture = Fixture::new(4, 1);
    fixture.pinned = Some(7);
    assert_eq!(fixture.settle().len(), 3, "odd, and no more than there are");
}

#[test]
fn ineligible_leader_transfers_leadership_first() {
    let mut fixture = Fixture::new(4, 3);
    fixture.member(1).may_vote = false;
    assert_eq!(fixture.first_step_within(1_000), Next::HandOver(NodeId(3)));
    assert_eq!(fixture.settle(), [2, 3, 4]);

    let mut fixture = Fixture::new(2, 1).with_learners(&[2]);
    fixture.member(1).may_vote = false;
    assert_eq!(
        fixture.first_step_within(1_000),
        Next::Change(vec![add_voter(2)]),
        "the successor becomes a voter first"
    );
    assert_eq!(fixture.settle(), [2]);
}

#[test]
fn drained_voter_is_replaced_only_by_a_spare() {
    let mut fixture = Fixture::new(4, 3);
    fixture.member(2).avoid_as_voter = true;
    assert_eq!(fixture.settle(), [1, 3, 4]);

    let mut fixture = Fixture::new(3, 3);
    fixture.member(2).avoid_as_voter = true;
    assert_eq!(fixture.settle(), [1, 2, 3], "a drain does not shrink three voters");

    fixture.member(1).avoid_as_voter = true;
    assert_eq!(fixture.first_step_within(1_000), Next::HandOver(NodeId(3)), "but it need not lead");

    let mut fixture = Fixture::new(5, 5);
    fixture.member(2).avoid_as_voter = true;
    assert_eq!(fixture.settle().len(), 3, "four that are left have three voters");
    assert!(!fixture.settle().contains(&2));
}

#[test]
fn rejoined_voter_stays_until_its_new_id_can_vote() {
    let obstacles: [fn(&mut Candidate); 2] =
        [|member| member.avoid_as_voter = true, |member| member.dead = true];
    for obstruct in obstacles {
        let mut fixture = Fixture::new(3, 3);
        fixture.members.retain(|member| member.id.0 != 3);

        fixture.members.push(Candidate {
            id: NodeId(4),
            zone: String::new(),
            may_vote: true,
            avoid_as_voter: false,
            dead: false,
        });

        obstruct(fixture.member(4));
        assert_eq!(fixture.settle(), [1, 2, 3], "three do not become fewer meanwhile");

        fixture.member(4).avoid_as_voter = false;
        fixture.member(4).dead = false;
        assert_eq!(fixture.settle(), [1, 2, 4]);
    }
}

#[test]
fn removed_node_loses_its_vote() {
    let mut fixture = Fixture::new(4, 3);
    fixture.members.retain(|member| member.id.0 != 2);
    assert_eq!(fixture.settle(), [1, 3, 4]);
    assert!(!fixture.status.learners.contains(&NodeId(2)));

    let mut fixture = Fixture::new(4, 3);
    fixture.members.retain(|member| member.id.0 != 1);
    assert_eq!(fixture.settle(), [2, 3, 4]);

    let mut fixture = Fixture::new(3, 3);
    fixture.members.retain(|member| member.id.0 != 3);
    assert_eq!(fixture.settle().len(), 1, "two members have one voter");
}

#[test]
fn voters_are_stable_across_leader_changes() {
    for nodes in 1..=8 {
        let mut fixture = Fixture::new(nodes, 1);
        for id in 1..=nodes {
            fixture.member(id).zone = ["a", "b", "c"][(id % 3) as usize].into();
        }

        let voters = fixture.settle();
        for leader in voters.clone().into_iter().filter(|id| *id != fixture.status.id.0).collect::<Vec<_>>() {
            fixture.transfer_leadership(NodeId(leader));
            assert_eq!(fixture.settle(), voters, "led by {leader} of {nodes}");
        }
    }
}

#[test]
fn unresponsive_voter_is_replaced_after_a_timeout() {
    let mut fixture = Fixture::new(4, 3);
    for _ in 0..100 {
        // The flag alternates, because Raft clears it and each response sets it.
        fixture.peer(3).recent_active ^= true;
        assert_eq!(fixture.evaluate(), Next::Nothing);
        fixture.now += 250;
    }

    fixture.peer(3).recent_active = false;
    assert_eq!(fixture.first_step_within(timing::UNRESPONSIVE_VOTER_MS - 1_000), Next::Nothing);
    assert_eq!(fixture.settle(), [1, 2, 4]);

    let mut fixture = Fixture::new(3, 3);
    fixture.peer(3).recent_active = false;
    assert_eq!(fixture.first_step_within(60_000), Next::Nothing, "three stay three");

    let mut fixture = Fixture::new(5, 5);
    fixture.peer(3).recent_active = false;
    fixture.slow_learners.push(3);
    assert_eq!(
        fixture.first_step_within(timing::UNRESPONSIVE_VOTER_MS + 1_000),
        Next::Change(vec![remove(3), remove(5)])
    );

    fixture.apply(&[remove(3), remove(5)]);
    assert_eq!(
        fixture.first_step_within(timing::PROMOTION_BACKOFF_MS - 5_000),
        Next::Nothing,
        "the membership does not flap"
    );
}

#[test]
fn drained_sole_voter_is_replaced() {
    let mut fixture = Fixture::new(3, 1);
    fixture.member(3).dead = true;
    fixture.member(1).avoid_as_voter = true;
    assert_eq!(fixture.settle(), [2]);
}

#[test]
fn late_learners_get_one_quick_retry() {
    let mut fixture = Fixture::new(3, 1).with_learners(&[2, 3]);
    for round in 0..2 {
        for peer in fixture.status.peers.iter_mut() {
            peer.matched = 0;
            peer.recent_active = false;
        }

        let first_step = fixture.first_step_within(timing::PROMOTION_MS + 1_000);
        let Next::Change(first_changes) = first_step else { panic!("{first_step:?}") };

        fixture.now += 250;
        fixture.apply(&first_changes);

        let Next::Change(second_changes) = fixture.evaluate() else { panic!("both go") };
        fixture.apply(&second_changes);
        let retry_step = fixture.first_step_within(timing::PROMOTION_MS + 1_000);
        assert_eq!(retry_step != Next::Nothing, round == 0, "{retry_step:?}");

        if round == 0 {
            fixture.apply(&[add_learner(2), add_learner(3)]);
        }
    }
}
