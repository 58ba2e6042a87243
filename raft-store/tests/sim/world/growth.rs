//! Grows a simulated cluster to the membership that a test needs.

use super::*;

impl World {
    /// Adds learners and promotes voters until the membership is as requested.
    pub fn grow(&mut self, voters: &[u64], learners: &[u64]) {
        for id in voters.iter().chain(learners) {
            self.change_members_until(vec![MemberChange::AddLearner(NodeId(*id))], |s| {
                s.learners.contains(&NodeId(*id))
            });
        }

        for id in voters {
            let has_caught_up = |world: &World| {
                let leader = world.leader().and_then(|leader| world.status(leader));
                leader.is_some_and(|s| s.peers.iter().any(|p| p.id.0 == *id && p.matched + 5 > s.last_index))
            };
            assert!(self.run_until(5_000, has_caught_up), "{id} catches up");

            self.change_members_until(vec![MemberChange::AddVoter(NodeId(*id))], |s| {
                s.voters.contains(&NodeId(*id))
            });
        }
    }

    pub fn change_members_until(&mut self, changes: Vec<MemberChange>, is_done: impl Fn(&Status) -> bool) {
        for _ in 0..100 {
            let leader = self.leader();
            let is_complete =
                leader.and_then(|leader| self.status(leader)).is_some_and(|s| is_done(&s) && !s.joint);
            if is_complete {
                return;
            }

            if let Some(leader) = leader {
                let id = self.clients.next_proposal_id();
                self.input(leader, Input::ChangeMembers { id, changes: changes.clone() });
            }

            self.run_for(100);
        }

        panic!("the membership change never completed: {changes:?}");
    }
}
