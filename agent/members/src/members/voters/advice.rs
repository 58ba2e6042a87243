//! The advice about voters in `skein cluster status`: how many failures the cluster can survive, and what to
//! do about it.

use std::collections::BTreeSet;

use agent_cluster::identity::roster::read_members;
use raft_store::{NodeId, View};

use super::eligible_count;

/// The advice, if any. `alive` holds the members that are neither suspected nor dead.
pub fn advice(view: &View, alive: &BTreeSet<NodeId>, has_leader: bool) -> Option<String> {
    let records = read_members(view);
    let name = |id: NodeId| {
        let record = records.iter().find(|member| member.node_id() == id);
        record.map_or_else(|| id.to_string(), |member| member.name.clone())
    };
    let members = view.members();

    let mut removed = members.voters.to_vec();
    removed.retain(|id| records.iter().all(|member| member.node_id() != *id));

    VoterSets { voters: &members.voters, outgoing: &members.voters_outgoing, removed: &removed, alive }
        .advice(eligible_count(view), has_leader, name)
}

struct VoterSets<'a> {
    voters: &'a [NodeId],
    /// The previous voters during a joint configuration, of which a majority is needed too.
    outgoing: &'a [NodeId],
    /// The voters that are no longer members. They keep their seats until other nodes take them.
    removed: &'a [NodeId],
    alive: &'a BTreeSet<NodeId>,
}

impl VoterSets<'_> {
    fn sets(&self) -> impl Iterator<Item = &[NodeId]> {
        [self.voters, self.outgoing].into_iter().filter(|set| !set.is_empty())
    }

    fn alive_count(&self, set: &[NodeId]) -> usize {
        set.iter().filter(|id| self.alive.contains(id)).count()
    }

    /// The live voters without which a set would lose its majority.
    fn indispensable(&self) -> BTreeSet<NodeId> {
        let sets_without_margin =
            self.sets().filter(|set| self.alive_count(set).saturating_sub(1) * 2 <= set.len());
        sets_without_margin.flatten().copied().filter(|id| self.alive.contains(id)).collect()
    }

    fn remedy_for_missing_voter(&self) -> &'static str {
        if self.removed.is_empty() {
            "Start the missing voter, or add a node to replace it"
        } else {
            "A removed voter needs a replacement: add a node"
        }
    }

    fn advice(&self, eligible: usize, has_leader: bool, name: impl Fn(NodeId) -> String) -> Option<String> {
        let names = |ids: BTreeSet<NodeId>| ids.into_iter().map(&name).collect::<Vec<_>>().join(" or ");
        let is_changing = !self.outgoing.is_empty();
        let alive = self.alive_count(self.voters);

        if let Some(set) = self.sets().find(|set| self.alive_count(set) * 2 <= set.len()) {
            let during = if is_changing { " during a change of voters" } else { "" };
            return Some(format!(
                "{} of {} voters are reachable{during}, which is not a quorum: writes fail and fenced pods \
                 pause. Other running pods continue, but a rebooted node starts at most its DaemonSet pods and the \
                 containers that cannot move. Start or reconnect the other voters. If they are up, this node is cut off: \
                 check its network and firewall. If they are permanently lost and no other node shows a leader, run 'skein cluster recover' for instructions",
                self.alive_count(set),
                set.len()
            ));
        }

        match self.voters {
            _ if !has_leader => Some("no leader at the moment; an election takes about a second".into()),
            _ if is_changing => Some(match self.indispensable() {
                indispensable if indispensable.is_empty() => {
                    "the voters are changing, which takes a few seconds".into()
                }
                indispensable => format!(
                    "the voters are changing: for a few seconds, the cluster cannot survive the loss of {}",
                    names(indispensable)
                ),
            }),
            [only] => Some(match 3usize.saturating_sub(eligible) {
                0 => format!(
                    "one voter: until the new nodes have caught up and become voters, the cluster cannot survive the loss of {}",
                    name(*only)
                ),
                1 => "one voter: not redundant until a third node joins".into(),
                missing => format!("one voter: not redundant until {missing} more nodes join"),
            }),
            voters if alive == voters.len() / 2 + 1 && alive < voters.len() => Some(format!(
                "{alive} of {} voters are reachable: one more failure stops writes. {}",
                voters.len(),
                self.remedy_for_missing_voter()
            )),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(list: &[u64]) -> Vec<NodeId> {
        list.iter().copied().map(NodeId).collect()
    }

    fn advice_for(voters: &[u64], outgoing: &[u64], alive: &[u64], eligible: usize) -> String {
        let voters = ids(voters);
        let outgoing = ids(outgoing);
        let alive = ids(alive).into_iter().collect();
        let votes = VoterSets { voters: &voters, outgoing: &outgoing, removed: &[], alive: &alive };
        votes.advice(eligible, true, |id| format!("host{}", id.0)).unwrap_or_default()
    }

    #[test]
    fn the_first_voter_is_named_as_indispensable_while_one_becomes_three() {
        assert!(advice_for(&[1], &[], &[1, 2, 3], 3).ends_with("cannot survive the loss of host1"));
        let text = advice_for(&[1, 2, 3], &[1], &[1, 2, 3], 3);
        assert!(
            text.contains("the voters are changing: for a few seconds")
                && text.ends_with("the loss of host1"),
            "{text}"
        );
        assert_eq!(advice_for(&[1, 2, 3], &[], &[1, 2, 3], 3), "");
    }

    #[test]
    fn a_majority_of_only_the_new_voters_is_not_a_quorum() {
        let text = advice_for(&[1, 2, 3], &[1], &[2, 3], 3);
        assert!(text.starts_with("0 of 1 voters are reachable during a change of voters"), "{text}");
        assert!(text.contains("skein cluster recover"), "{text}");
    }

    #[test]
    fn indispensable_voters_are_named_while_a_dead_one_is_replaced() {
        let text = advice_for(&[1, 2, 4], &[1, 2, 3], &[1, 2, 4], 3);
        assert!(text.ends_with("the loss of host1 or host2"), "{text}");
        let text = advice_for(&[1, 2, 4], &[1, 2, 3], &[1, 2, 3, 4], 4);
        assert_eq!(text, "the voters are changing, which takes a few seconds");
    }

    #[test]
    fn a_removed_voter_is_to_be_replaced_and_not_started() {
        let voters = ids(&[1, 2, 3]);
        let alive = ids(&[1, 2]).into_iter().collect();
        let votes = VoterSets { voters: &voters, outgoing: &[], removed: &[NodeId(3)], alive: &alive };

        let text = votes.advice(2, true, |id| id.to_string()).unwrap();
        assert!(text.ends_with("A removed voter needs a replacement: add a node"), "{text}");
    }

    #[test]
    fn failures_outside_a_membership_change_are_reported() {
        assert!(
            advice_for(&[1, 2, 3], &[], &[1, 2], 3)
                .starts_with("2 of 3 voters are reachable: one more failure")
        );
        assert!(
            advice_for(&[1, 2, 3], &[], &[1], 3)
                .starts_with("1 of 3 voters are reachable, which is not a quorum")
        );
        assert_eq!(advice_for(&[1], &[], &[1], 1), "one voter: not redundant until 2 more nodes join");
        assert_eq!(advice_for(&[1], &[], &[1, 2], 2), "one voter: not redundant until a third node joins");
    }
}
