//! Chooses the voters: one, three or five, depending on the number of eligible nodes, spread across failure
//! zones. Dead voters are replaced.
//!
//! From the leader's current view, it picks the next single membership change or leadership transfer. A
//! change is proposed only while a majority of both the old and the new voters is responding. A future voter
//! first becomes a learner, and another node is chosen if it does not catch up. The caller supplies
//! membership and liveness. Failures never shrink three voters to fewer.

use std::collections::{BTreeMap, BTreeSet};

use crate::effect::{MemberChange, Status};
use crate::ids::{Millis, NodeId};
use crate::timing;

#[cfg(test)]
mod tests;

/// A node's eligibility as a voter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The node's ID.
    pub id: NodeId,
    /// The node's failure zone. Nodes without one share the zone "".
    pub zone: String,
    /// False if the node was started with `--no-voter`.
    pub may_vote: bool,
    /// The node should not vote for now: it is being drained, its disk is full, or it cannot open the keyring
    /// yet. It still counts towards the cluster size, and keeps its vote until another node can replace it.
    pub avoid_as_voter: bool,
    /// The node has been confirmed dead.
    pub dead: bool,
}

/// The autopilot's next step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// No change is needed, or none is possible now.
    Nothing,
    /// Transfer leadership to this node, because the current leader should not remain a voter or leader.
    HandOver(NodeId),
    /// Apply these membership changes together.
    Change(Vec<MemberChange>),
}

/// The target number of voters for `members` eligible nodes.
pub fn wanted_voters(members: usize, pinned: Option<usize>) -> usize {
    let default_count = match members {
        0..=2 => 1,
        3 | 4 => 3,
        _ => 5,
    };

    pinned.map_or(default_count, |pinned| pinned.min(members.max(1)))
}

/// The autopilot's state: how long nodes have been dead or learners, and recent log positions. Each new
/// leader starts with a fresh one.
#[derive(Clone, Debug, Default)]
pub struct Autopilot {
    dead_since: BTreeMap<NodeId, Millis>,
    /// When each voter last responded to Raft. A node whose replica hangs still responds to pings.
    last_contact: BTreeMap<NodeId, Millis>,
    learner_since: BTreeMap<NodeId, Millis>,
    /// Learners that failed to catch up, and when they may be tried again.
    backoff_until: BTreeMap<NodeId, Millis>,
    /// Learners that never responded during their first attempt.
    late_learners: BTreeSet<NodeId>,
    /// The commit index at an evaluation at least `timing::CAUGHT_UP_MS` ago, and the sample that will
    /// replace it.
    commit_sample: Option<(Millis, u64)>,
    next_commit_sample: Option<(Millis, u64)>,
    /// An entry whose commit is being timed, and when it was first seen.
    timed_entry: Option<(Millis, u64)>,
    /// How long the last timed entry took.
    commit_ms: u64,
}

/// The inputs of one decision.
struct Inputs<'a> {
    status: &'a Status,
    candidates: BTreeMap<NodeId, &'a Candidate>,
    /// Voters to replace: confirmed dead for long enough, or unresponsive for longer.
    lost: BTreeSet<NodeId>,
    /// Nodes that recently failed to catch up as learners.
    backing_off: &'a BTreeMap<NodeId, Millis>,
    catch_up_index: Option<u64>,
}

impl Autopilot {
    /// The state of a newly elected leader.
    pub fn new() -> Autopilot {
        Autopilot::default()
    }

    /// Returns the next step. `members` are the nodes that have joined and not been removed. `pinned` is the
    /// voter count set by an operator.
    pub fn next(
        &mut self,
        now: Millis,
        members: &[Candidate],
        pinned: Option<usize>,
        status: &Status,
    ) -> Next {
        self.record_status(now, members, status);
        self.time_commits(now, status);
        if !status.established || status.joint || members.is_empty() {
            return Next::Nothing;
        }

        self.time_out_learners(now, status);
        let is_lost = |id: &NodeId| {
            self.dead_since.get(id).is_some_and(|since| now.since(*since) >= timing::REPLACE_VOTER_MS)
                || self.last_contact.get(id).is_some_and(|at| now.since(*at) >= timing::UNRESPONSIVE_VOTER_MS)
        };
        let inputs = Inputs {
            status,
            candidates: members.iter().map(|member| (member.id, member)).collect(),
            lost: members.iter().map(|member| member.id).filter(is_lost).collect(),
            backing_off: &self.backoff_until,
            catch_up_index: self.commit_sample.map(|(_, index)| index),
        };

        let wanted = inputs.choose_voters(pinned);
        let step = inputs
            .voter_step(&wanted)
            .or_else(|| inputs.learner_step(&wanted))
            .or_else(|| inputs.relieve_avoided_leader());

        step.unwrap_or(Next::Nothing)
    }

    /// Whether this node recently failed to catch up as a learner, so that others are preferred.
    pub fn is_in_promotion_backoff(&self, id: NodeId) -> bool {
        self.backoff_until.contains_key(&id)
    }

    /// Times out learners that do not catch up. They become observers again, and another node is tried.
    fn time_out_learners(&mut self, now: Millis, status: &Status) {
        self.backoff_until.retain(|_, until| *until > now);
        self.learner_since.retain(|id, _| status.learners.contains(id));

        for id in &status.learners {
            let since = *self.learner_since.entry(*id).or_insert(now);
            let peer = status.peers.iter().find(|peer| peer.id == *id);
            let limit_ms = match peer {
                Some(peer) if peer.in_snapshot => timing::PROMOTION_BY_SNAPSHOT_MS,
                _ => (timing::PROMOTION_COMMITS * self.commit_ms)
                    .clamp(timing::PROMOTION_MS, timing::PROMOTION_BY_SNAPSHOT_MS),
            };
            let is_caught_up =
                peer.is_some_and(|peer| has_caught_up(peer, self.commit_sample.map(|(_, index)| index)));

            if is_caught_up {
                // On slow disks it falls behind with every write, while its promotion may wait for one.
                self.learner_since.insert(*id, now);
            } else if now.since(since) >= limit_ms && !self.backoff_until.contains_key(id) {
                // An unresponsive node may only be starting, or joining this cluster epoch, so it gets a
                // second chance soon.
                let is_late = peer.is_none_or(|peer| !peer.recent_active) && self.late_learners.insert(*id);
                let backoff_ms = if is_late { timing::PROMOTION_MS } else { timing::PROMOTION_BACKOFF_MS };
                self.backoff_until.insert(*id, Millis(now.0 + backoff_ms));
            }
        }
    }

    fn time_commits(&mut self, now: Millis, status: &Status) {
        if let Some((seen_at, _)) = self.timed_entry.take_if(|(_, index)| *index <= status.commit) {
            self.commit_ms = now.since(seen_at);
        }

        if status.last_index > status.commit {
            self.timed_entry.get_or_insert((now, status.last_index));
        }
    }

    fn record_status(&mut self, now: Millis, members: &[Candidate], status: &Status) {
        let dead: BTreeSet<NodeId> = members.iter().filter(|m| m.dead).map(|m| m.id).collect();
        self.dead_since.retain(|id, _| dead.contains(id));
        for id in dead {
            self.dead_since.entry(id).or_insert(now);
        }

        // A voter that lost its vote for being unresponsive is not promoted again soon.
        for (id, at) in &self.last_contact {
            if !status.voters.contains(id) && now.since(*at) >= timing::UNRESPONSIVE_VOTER_MS {
                self.backoff_until.insert(*id, Millis(now.0 + timing::PROMOTION_BACKOFF_MS));
            }
        }

        // A single inactive sample means little, because Raft clears the flag at each quorum check.
        self.last_contact.retain(|id, _| status.voters.contains(id));
        for peer in status.peers.iter().filter(|peer| status.voters.contains(&peer.id)) {
            let last_contact = self.last_contact.entry(peer.id).or_insert(now);
            if peer.recent_active {
                *last_contact = now;
            }
        }

        let sample = (now, status.commit);
        let is_due =
            |at: &Option<(Millis, u64)>| at.is_some_and(|(at, _)| now.since(at) >= timing::CAUGHT_UP_MS);
        if is_due(&self.next_commit_sample) {
            self.commit_sample = self.next_commit_sample.replace(sample);
        }

        self.next_commit_sample.get_or_insert(sample);
    }
}

impl Inputs<'_> {
    /// The step towards the wanted voters, if they differ from the current ones.
    fn voter_step(&self, wanted: &BTreeSet<NodeId>) -> Option<Next> {
        let current: BTreeSet<NodeId> = self.status.voters.iter().copied().collect();
        if *wanted == current || wanted.is_empty() {
            return None;
        }
        if wanted.contains(&self.status.id) {
            return self.change_voters(&current, wanted);
        }

        // A leader that is losing its vote transfers leadership to a wanted voter. If none is a voter yet,
        // they are promoted first.
        let successors =
            wanted.intersection(&current).filter(|id| self.is_responsive(**id) && !self.lost.contains(id));
        match successors.max_by_key(|id| self.successor_rank(**id)) {
            Some(successor) => Some(Next::HandOver(*successor)),
            None => self.change_voters(&current, &current.union(wanted).copied().collect()),
        }
    }

    /// Moves from one set of voters to another, if a majority of both is responding. New voters first become
    /// learners, one at a time. Removed voters become observers.
    fn change_voters(&self, current: &BTreeSet<NodeId>, wanted: &BTreeSet<NodeId>) -> Option<Next> {
        let has_quorum =
            |set: &BTreeSet<NodeId>| set.iter().filter(|id| self.is_responsive(**id)).count() * 2 > set.len();
        if !has_quorum(current) {
            return None;
        }

        let new_voters: Vec<NodeId> = wanted.difference(current).copied().collect();
        if let Some(new_learner) = new_voters.iter().find(|id| !self.status.learners.contains(id)) {
            return Some(Next::Change(vec![MemberChange::AddLearner(*new_learner)]));
        }
        if new_voters.iter().any(|id| !self.is_ready_to_vote(*id)) || !has_quorum(wanted) {
            return None;
        }

        let removals = current.difference(wanted).map(|id| MemberChange::Remove(*id));
        let additions = new_voters.into_iter().map(MemberChange::AddVoter);
        let changes: Vec<MemberChange> = removals.chain(additions).collect();

        (!changes.is_empty()).then_some(Next::Change(changes))
    }

    /// Only nodes that are about to become voters are learners. All other non-voters are observers.
    fn learner_step(&self, wanted: &BTreeSet<NodeId>) -> Option<Next> {
        let surplus_learner = self.status.learners.iter().find(|id| !wanted.contains(id))?;
        Some(Next::Change(vec![MemberChange::Remove(*surplus_learner)]))
    }

    /// Chooses the wanted voters. A live voter keeps its vote unless that would worsen the spread across
    /// zones.
    fn choose_voters(&self, pinned: Option<usize>) -> BTreeSet<NodeId> {
        let may_vote = |id: &NodeId| self.candidates.get(id).is_some_and(|candidate| candidate.may_vote);
        let avoid_as_voter = |id: &NodeId| self.is_avoided(*id);
        let eligible_count = self.candidates.keys().filter(|id| may_vote(id)).count();
        let is_voter = |id: &NodeId| self.status.voters.contains(id);
        let usable: Vec<NodeId> = self
            .candidates
            .keys()
            .copied()
            .filter(|id| may_vote(id) && !avoid_as_voter(id))
            .filter(|id| if is_voter(id) { !self.lost.contains(id) } else { self.is_promotable(*id) })
            .collect();

        let size = self.voter_count(wanted_voters(eligible_count, pinned), usable.len());
        let is_lost = |id: &NodeId| self.lost.contains(id);
        let voters = || self.status.voters.iter().copied().filter(may_vote);
        let unfit_voters =
            voters().filter(|id| avoid_as_voter(id) && !is_lost(id)).chain(voters().filter(is_lost));

        // Removed or re-identified nodes do not shrink the set either: they stay until a replacement is
        // available.
        let removed_voters =
            self.status.voters.iter().copied().filter(|id| !self.candidates.contains_key(id) && size >= 3);

        let mut chosen = self.spread_across_zones(usable, size);

        // Failures and drains never shrink three voters to fewer: these keep their votes until they can be
        // replaced.
        for voter in unfit_voters.chain(removed_voters) {
            if chosen.len() < size {
                chosen.insert(voter);
            }
        }

        chosen
    }

    fn is_avoided(&self, id: NodeId) -> bool {
        self.candidates.get(&id).is_some_and(|candidate| candidate.avoid_as_voter)
    }

    /// Transfers leadership away from an `avoid_as_voter` node that keeps its vote only because it has no
    /// replacement.
    fn relieve_avoided_leader(&self) -> Option<Next> {
        if !self.is_avoided(self.status.id) {
            return None;
        }

        let others = self.status.voters.iter().copied().filter(|id| *id != self.status.id);
        let eligible =
            others.filter(|id| !self.is_avoided(*id) && self.is_responsive(*id) && !self.lost.contains(id));
        eligible.max_by_key(|id| self.successor_rank(*id)).map(Next::HandOver)
    }

    /// A voter that only keeps its vote for lack of a replacement ranks last. Among equals, the longest log wins.
    fn successor_rank(&self, id: NodeId) -> (bool, u64) {
        let is_fit = self.candidates.get(&id).is_some_and(|voter| !voter.dead && !voter.avoid_as_voter);
        let matched = self.peer(id).map_or(0, |peer| peer.matched);

        (is_fit, matched)
    }

    /// The largest odd number of voters that the live nodes can provide. Three never shrinks to one.
    fn voter_count(&self, wanted: usize, live_count: usize) -> usize {
        let keeps_three =
            |size: usize| size == 3 && self.status.voters.len() >= 3 && !planted!(SingleVoterShrink);
        [7, 5, 3]
            .into_iter()
            .find(|size| *size <= wanted && (live_count >= *size || keeps_three(*size)))
            .unwrap_or(1)
    }

    /// Picks `size` of these nodes: the leader first, then always one from the zone with the fewest voters.
    fn spread_across_zones(&self, mut usable: Vec<NodeId>, size: usize) -> BTreeSet<NodeId> {
        let mut chosen = BTreeSet::new();
        let mut voters_per_zone: BTreeMap<&str, usize> = BTreeMap::new();
        while chosen.len() < size {
            let rank = |id: &NodeId| {
                let zone_voters = voters_per_zone.get(self.zone(*id)).copied().unwrap_or(0);
                let is_voter = self.status.voters.contains(id);
                // The smallest rank wins, and `false` sorts before `true`.
                (
                    *id != self.status.id,
                    zone_voters,
                    !is_voter,
                    !self.is_ready_to_vote(*id),
                    !self.is_learner(*id),
                    *id,
                )
            };

            let Some(position) = (0..usable.len()).min_by_key(|position| rank(&usable[*position])) else {
                break;
            };
            let id = usable.swap_remove(position);
            *voters_per_zone.entry(self.zone(id)).or_default() += 1;
            chosen.insert(id);
        }

        chosen
    }

    fn zone(&self, id: NodeId) -> &str {
        self.candidates.get(&id).map_or("", |candidate| candidate.zone.as_str())
    }

    fn peer(&self, id: NodeId) -> Option<&crate::effect::PeerStatus> {
        self.status.peers.iter().find(|peer| peer.id == id)
    }

    fn is_responsive(&self, id: NodeId) -> bool {
        id == self.status.id || self.peer(id).is_some_and(|peer| peer.recent_active)
    }

    fn is_learner(&self, id: NodeId) -> bool {
        self.status.learners.contains(&id)
    }

    /// Whether a non-voter can be promoted: it has caught up, or may try to.
    fn is_promotable(&self, id: NodeId) -> bool {
        let dead = self.candidates.get(&id).is_none_or(|candidate| candidate.dead);
        self.is_ready_to_vote(id) || (!dead && !self.backing_off.contains_key(&id))
    }

    /// Whether a learner is alive and has caught up with a recent log index. raft-rs marks a new peer active
    /// before it has responded, so only its match index proves that it is reachable.
    fn is_ready_to_vote(&self, id: NodeId) -> bool {
        let dead = self.candidates.get(&id).is_none_or(|candidate| candidate.dead);
        let is_caught_up = self.peer(id).is_some_and(|peer| has_caught_up(peer, self.catch_up_index));
        !dead && self.is_learner(id) && self.is_responsive(id) && is_caught_up
    }
}

fn has_caught_up(peer: &crate::effect::PeerStatus, catch_up_index: Option<u64>) -> bool {
    peer.matched > 0
        && catch_up_index.is_some_and(|catch_up_index| peer.matched >= catch_up_index)
        && !peer.in_snapshot
}
