//! Decides the next change of the voters, as a synchronous core: the rules that the agent adds to [`raft_store::autopilot`].
//!
//! A node with a full disk is avoided as a voter, no change is made until the future voters can open the keyring, and the
//! cluster's timeout factor stretches the autopilot's timeouts.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_store::autopilot::{Autopilot, Candidate, Next};
use raft_store::{MemberChange, Millis, NodeId, Status};

use crate::voters::SealKeys;

/// The polling interval while a change is in progress. A learner catches up without any change to the state.
pub const INTERVAL: Duration = Duration::from_millis(250);
/// The polling interval when the voters are settled and the state does not change.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The inputs of one decision.
pub struct Situation<'a> {
    /// The leader's replica.
    pub status: &'a Status,
    pub members: &'a [Candidate],
    /// The nodes that the keyring is sealed to.
    pub holders: &'a SealKeys,
    /// The nodes that have announced a full disk. Their Nodes report it too, but only if that could still be written.
    pub full_disks: &'a BTreeSet<NodeId>,
    /// The operator's fixed number of voters.
    pub pinned: Option<usize>,
    pub timeout_factor: u32,
}

/// The core, which exists while this node is the leader.
#[derive(Default)]
pub struct Planner {
    autopilot: Autopilot,
    /// The autopilot's clock, which runs slower by the timeout factor.
    slowed_ms: u64,
    /// The driver's time up to which that clock has been advanced.
    counted_ms: Option<u64>,
}

/// A step that waits for the keyring. [`Proposal::approve`] releases it.
pub struct Proposal {
    next: Next,
    is_settled: bool,
}

/// What the driver does now, and when it plans again if the state does not change.
pub struct Plan {
    pub next: Next,
    pub interval: Duration,
}

impl Planner {
    /// `now` is in milliseconds of the driver's monotonic clock.
    pub fn propose(&mut self, now: u64, situation: &Situation<'_>) -> Proposal {
        let status = situation.status;
        let now = self.advance_clock(now, situation.timeout_factor);

        let mut members = situation.members.to_vec();
        for member in &mut members {
            member.avoid_as_voter |= situation.full_disks.contains(&member.id);
        }

        let responds = |id| status.peers.iter().any(|peer| peer.id == id && peer.recent_active);
        let is_available = |id| {
            if status.voters.contains(&id) {
                responds(id)
            } else {
                !self.autopilot.is_in_promotion_backoff(id)
            }
        };
        let members =
            preferring_holders(&members, situation.holders, status.id, &status.voters, is_available);

        let next = self.autopilot.next(now, &members, situation.pinned, status);
        Proposal { next, is_settled: is_settled(status, &members) }
    }

    fn advance_clock(&mut self, now: u64, timeout_factor: u32) -> Millis {
        let factor = u64::from(timeout_factor.max(1));
        let counted = self.counted_ms.get_or_insert(now);
        let elapsed_ms = now.saturating_sub(*counted) / factor;

        // The remainder of the division is left for the next call.
        *counted += elapsed_ms * factor;
        self.slowed_ms += elapsed_ms;
        Millis(self.slowed_ms)
    }
}

impl Proposal {
    /// The nodes that are about to be promoted, to which the keyring must be sealed first.
    pub fn promoting(&self) -> BTreeSet<NodeId> {
        let Next::Change(changes) = &self.next else { return BTreeSet::new() };
        let voter = |change: &MemberChange| match change {
            MemberChange::AddVoter(id) => Some(*id),
            MemberChange::AddLearner(_) | MemberChange::Remove(_) => None,
        };

        changes.iter().filter_map(voter).collect()
    }

    /// `is_sealed` tells whether the voters and those of [`Proposal::promoting`] can open the keyring.
    pub fn approve(self, is_sealed: bool) -> Plan {
        let is_idle = is_sealed && self.is_settled && self.next == Next::Nothing;
        let next = match self.next {
            // Any voter may become the leader, and the leader must be able to open the keyring.
            Next::Change(_) if !is_sealed => Next::Nothing,
            next => next,
        };

        Plan { next, interval: if is_idle { IDLE_INTERVAL } else { INTERVAL } }
    }
}

/// Whether everything that the autopilot could be waiting for would also change the state.
fn is_settled(status: &Status, members: &[Candidate]) -> bool {
    !status.joint
        && status.learners.is_empty()
        && status.peers.iter().all(|peer| peer.recent_active)
        && !members.iter().any(|member| member.dead)
}

/// A leader that cannot open the keyring, as after a recovery from an observer's log, steps aside for a
/// member that can. That member is promoted first, becomes the leader, and seals the keyring to the others.
/// If it does not catch up, the others are promoted meanwhile, and from then on it is preferred only if it is
/// a voter.
fn preferring_holders(
    members: &[Candidate],
    holders: &SealKeys,
    leader: NodeId,
    voters: &[NodeId],
    is_available: impl Fn(NodeId) -> bool,
) -> Vec<Candidate> {
    let is_suitable = |member: &Candidate| {
        let id = member.id;
        let is_preferred = holders.contains_key(&id) && (voters == [leader] || voters.contains(&id));
        is_preferred && member.may_vote && !member.dead && !member.avoid_as_voter && is_available(id)
    };

    let should_step_aside = !holders.contains_key(&leader) && members.iter().any(is_suitable);
    let avoid_as_voter = |member: &Candidate| {
        member.avoid_as_voter || (should_step_aside && !holders.contains_key(&member.id))
    };

    members
        .iter()
        .map(|member| Candidate { avoid_as_voter: avoid_as_voter(member), ..member.clone() })
        .collect()
}

#[cfg(test)]
mod tests;
