//! Membership changes, one at a time. A change that affects several nodes uses a joint configuration, which
//! the current leader ends. A change succeeds once the resulting membership confirms it. A leader never
//! removes itself. The agent chooses which changes to request.

use std::collections::BTreeSet;

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2};

use super::Replica;
use crate::command::{Outcome, Refusal};
use crate::disk::Disk;
use crate::effect::MemberChange;
use crate::ids::{NodeId, ProposalId};

/// The membership change in progress, if any.
#[derive(Default)]
pub(super) struct Membership {
    change: Option<Change>,
}

struct Change {
    id: ProposalId,
    term: u64,
    index: u64,
    is_applied: bool,
}

impl Membership {
    /// Returns the pending change's ID if it was proposed in a term other than `leader_term`.
    pub(super) fn take_lost(&mut self, leader_term: Option<u64>) -> Option<ProposalId> {
        self.change.take_if(|change| Some(change.term) != leader_term).map(|change| change.id)
    }
}

impl<D: Disk> Replica<D> {
    pub(super) fn handle_member_change(&mut self, id: ProposalId, changes: &[MemberChange]) {
        let outcome = match self.validate_change(changes) {
            Ok(true) => match self.propose_change(id, changes) {
                Ok(()) => return,
                Err(refusal) => Outcome::Refused(refusal),
            },
            Ok(false) => self.members_changed_outcome(),
            Err(outcome) => outcome,
        };

        self.respond(Some(id), outcome);
    }

    /// Validates a change, and returns whether it has any effect.
    fn validate_change(&self, changes: &[MemberChange]) -> Result<bool, Outcome> {
        if !self.is_leader() {
            return Err(Outcome::NotLeader { leader: self.leader() });
        }

        let members = &self.state.members;
        if !self.is_established()
            || members.is_joint()
            || (self.node.raft.has_pending_conf() && !planted!(ConcurrentMemberChange))
            || (self.membership.change.is_some() && !planted!(ConcurrentMemberChange))
        {
            return Err(Outcome::Refused(Refusal::ChangeInProgress));
        }

        let nodes: BTreeSet<NodeId> = changes.iter().map(MemberChange::node).collect();
        let (voters, learners) = members_after(&members.voters, &members.learners, changes);
        if nodes.len() != changes.len() || nodes.is_empty() || nodes.contains(&NodeId(0)) || voters.is_empty()
        {
            Err(Outcome::Refused(Refusal::BadChange))
        } else if !voters.contains(&self.config.id) && !planted!(LeaderRemovesItself) {
            Err(Outcome::Refused(Refusal::LeaderWouldLeave))
        } else {
            Ok(voters != members.voters || learners != members.learners)
        }
    }

    fn propose_change(&mut self, id: ProposalId, changes: &[MemberChange]) -> Result<(), Refusal> {
        let transition = match changes.len() {
            1 => ConfChangeTransition::Auto,
            _ => ConfChangeTransition::Explicit,
        };
        let change = ConfChangeV2 {
            transition: transition as i32,
            changes: changes.iter().map(to_raft_change).collect(),
            context: Vec::new(),
        };

        // Queued proposals were requested earlier, so they go first.
        self.flush_proposals();

        if planted!(ConcurrentMemberChange) {
            self.node.raft.pending_conf_index = 0;
        }

        self.node.propose_conf_change(Vec::new(), change).map_err(|_| Refusal::HandingOver)?;
        let term = self.node.raft.term;
        let index = self.node.raft.raft_log.last_index();
        self.membership.change = Some(Change { id, term, index, is_applied: false });

        Ok(())
    }

    /// Called after a membership entry is applied. The change is complete once the configuration is no longer
    /// joint.
    pub(super) fn on_members_applied(&mut self, index: u64, term: u64) {
        let is_joint = self.state.members.is_joint();
        let Some(change) = &mut self.membership.change else { return };

        change.is_applied |= change.index == index && change.term == term;
        if change.is_applied && !is_joint {
            let id = change.id;
            self.membership.change = None;
            let outcome = self.members_changed_outcome();
            self.respond(Some(id), outcome);
        }
    }

    /// Fails a change that raft-rs silently replaced with an empty entry.
    pub(super) fn fail_superseded_change(&mut self, index: u64, term: u64) {
        let is_replaced = |change: &mut Change| change.index == index && change.term == term;
        if let Some(change) = self.membership.change.take_if(is_replaced) {
            self.respond(Some(change.id), Outcome::Refused(Refusal::Overtaken));
        }
    }

    /// The leader ends any joint configuration, including one that an earlier leader started.
    pub(super) fn leave_joint_state(&mut self) {
        if planted!(JointNeverLeft) {
            return;
        }

        if self.state.members.is_joint() && self.is_established() && !self.node.raft.has_pending_conf() {
            // This fails only during a leadership transfer, and then the next leader does it.
            let _ = self.node.propose_conf_change(Vec::new(), ConfChangeV2::default());
        }
    }

    /// raft-rs does not step down by itself when the end of a joint configuration removes the leader's vote.
    pub(super) fn step_down_if_removed(&mut self) {
        if self.is_leader() && !self.state.members.is_voter(self.config.id) && !planted!(LeaderRemovesItself)
        {
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, raft::INVALID_ID);
        }
    }

    fn members_changed_outcome(&self) -> Outcome {
        let members = &self.state.members;
        Outcome::MembersChanged { voters: members.voters.clone(), learners: members.learners.clone() }
    }
}

fn to_raft_change(change: &MemberChange) -> ConfChangeSingle {
    let kind = match change {
        MemberChange::AddVoter(_) => ConfChangeType::AddNode,
        MemberChange::AddLearner(_) => ConfChangeType::AddLearnerNode,
        MemberChange::Remove(_) => ConfChangeType::RemoveNode,
    };
    ConfChangeSingle { change_type: kind as i32, node_id: change.node().0 }
}

/// The voters and learners after the changes, in ascending order.
fn members_after(
    voters: &[NodeId],
    learners: &[NodeId],
    changes: &[MemberChange],
) -> (Vec<NodeId>, Vec<NodeId>) {
    let mut voters: BTreeSet<NodeId> = voters.iter().copied().collect();
    let mut learners: BTreeSet<NodeId> = learners.iter().copied().collect();
    for change in changes {
        voters.remove(&change.node());
        learners.remove(&change.node());

        match change {
            MemberChange::AddVoter(id) => {
                voters.insert(*id);
            }
            MemberChange::AddLearner(id) => {
                learners.insert(*id);
            }
            MemberChange::Remove(_) => {}
        }
    }

    (voters.into_iter().collect(), learners.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::effect::Effect;
    use crate::ids::{ClusterId, Millis};
    use crate::sim_disk::MemDisk;

    #[test]
    fn dropped_change_fails_and_the_next_succeeds() {
        let config = Config::new(NodeId(1), ClusterId([1; 16]), 1);
        let mut replica = Replica::create_first(MemDisk::new(), config).unwrap();
        replica.advance(Millis(1)).unwrap();

        let outcomes = |replica: &mut Replica<MemDisk>| -> Vec<Outcome> {
            let answer = |effect| match effect {
                Effect::Answer { outcome, .. } => Some(outcome),
                _ => None,
            };
            replica.advance(Millis(2)).unwrap().into_iter().filter_map(answer).collect()
        };

        // Pretend that Raft has a pending change that the replica missed, so that it replaces this one with
        // an empty entry.
        replica.node.raft.pending_conf_index = u64::MAX;
        replica.propose_change(ProposalId(1), &[MemberChange::AddLearner(NodeId(2))]).unwrap();
        replica.node.raft.pending_conf_index = 0;
        assert_eq!(outcomes(&mut replica), [Outcome::Refused(Refusal::Overtaken)]);
        assert_eq!(replica.status().learners, []);

        replica.handle_member_change(ProposalId(2), &[MemberChange::AddLearner(NodeId(2))]);
        let voters = vec![NodeId(1)];
        let learners = vec![NodeId(2)];
        assert_eq!(outcomes(&mut replica), [Outcome::MembersChanged { voters, learners }]);
    }
}
