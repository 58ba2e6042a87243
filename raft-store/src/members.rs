//! Valid sets of voters and learners, as stored in the replicated state and its snapshots. This is the only
//! place that converts to and from Raft's `ConfState`.

use bincode::{Decode, Encode};
use raft::eraftpb::ConfState;

use crate::ids::NodeId;

/// The voters and learners. A joint configuration needs a quorum of both voter sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Members {
    /// The voters, in ascending order. In a joint configuration, the incoming ones.
    pub voters: Vec<NodeId>,
    /// The learners, in ascending order.
    pub learners: Vec<NodeId>,
    /// The outgoing voters. Empty except in a joint configuration.
    pub voters_outgoing: Vec<NodeId>,
    /// Outgoing voters that become learners when the joint configuration ends.
    pub learners_next: Vec<NodeId>,
    /// Whether Raft leaves the joint configuration automatically. Always false, because we end it explicitly.
    pub auto_leave: bool,
}

impl Members {
    /// A cluster of one.
    pub(crate) fn only(id: NodeId) -> Members {
        Members { voters: vec![id], ..Members::default() }
    }

    /// Whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.voters_outgoing.is_empty()
    }

    /// Whether `id` votes, in either set.
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.voters_outgoing.contains(&id)
    }

    /// Whether `id` is a voter or learner.
    pub fn contains(&self, id: NodeId) -> bool {
        self.is_voter(id) || self.learners.contains(&id) || self.learners_next.contains(&id)
    }

    /// Whether there are no voters or learners, as on a joining replica that has not received the state yet.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty() && self.learners.is_empty()
    }

    /// Whether Raft accepts this membership without panicking: there are voters, no ID is zero or listed
    /// twice, and the joint fields are set only in a joint configuration.
    pub(crate) fn is_valid(&self) -> bool {
        let lists = [&self.voters, &self.learners, &self.voters_outgoing, &self.learners_next];
        let are_distinct = lists.iter().all(|list| list.windows(2).all(|pair| pair[0] < pair[1]));
        let has_no_zero = lists.iter().all(|list| list.first() != Some(&NodeId(0)));

        let are_learners_disjoint = self.learners.iter().all(|id| !self.is_voter(*id));
        let are_next_learners_outgoing = self
            .learners_next
            .iter()
            .all(|id| self.voters_outgoing.contains(id) && !self.voters.contains(id));
        let is_auto_leave_valid = self.is_joint() || !self.auto_leave;

        !self.voters.is_empty()
            && are_distinct
            && has_no_zero
            && are_learners_disjoint
            && are_next_learners_outgoing
            && is_auto_leave_valid
    }

    /// Converts from Raft's `ConfState`. Duplicates are kept, so that `is_valid` detects them.
    pub(crate) fn from_raft(conf: &ConfState) -> Members {
        Members {
            voters: sorted(&conf.voters),
            learners: sorted(&conf.learners),
            voters_outgoing: sorted(&conf.voters_outgoing),
            learners_next: sorted(&conf.learners_next),
            auto_leave: conf.auto_leave,
        }
    }

    /// Converts to Raft's `ConfState`.
    pub(crate) fn to_raft(&self) -> ConfState {
        let raw = |ids: &[NodeId]| ids.iter().map(|id| id.0).collect();
        ConfState {
            voters: raw(&self.voters),
            learners: raw(&self.learners),
            voters_outgoing: raw(&self.voters_outgoing),
            learners_next: raw(&self.learners_next),
            auto_leave: self.auto_leave,
        }
    }
}

fn sorted(ids: &[u64]) -> Vec<NodeId> {
    let mut ids: Vec<NodeId> = ids.iter().copied().map(NodeId).collect();
    ids.sort_unstable();
    ids
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u64], learners: &[u64], outgoing: &[u64], next: &[u64]) -> Members {
        Members::from_raft(&ConfState {
            voters: voters.to_vec(),
            learners: learners.to_vec(),
            voters_outgoing: outgoing.to_vec(),
            learners_next: next.to_vec(),
            auto_leave: false,
        })
    }

    #[test]
    fn invalid_memberships_are_detected() {
        assert!(members(&[1, 2, 3], &[4], &[], &[]).is_valid());
        assert!(members(&[1, 2], &[], &[2, 3], &[3]).is_valid());
        assert!(!members(&[], &[4], &[], &[]).is_valid(), "no voter");
        assert!(!members(&[1, 1], &[], &[], &[]).is_valid(), "twice");
        assert!(!members(&[0, 1], &[], &[], &[]).is_valid(), "zero");
        assert!(!members(&[1], &[1], &[], &[]).is_valid(), "voter and learner");
        assert!(!members(&[1], &[], &[], &[2]).is_valid(), "next without outgoing");
    }
}
