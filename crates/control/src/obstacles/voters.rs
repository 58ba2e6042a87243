//! Whether the voters keep their majority without one node.

use std::collections::BTreeSet;
use std::sync::Arc;

use api::Object;
use api::skein_v1::obstacles::{Absence, Absences, BrokenLinks, QuorumCheck};
use raft_store::{NodeId, View};

use super::Member;
use crate::health::UNREACHABLE_PEERS;

pub struct Voters {
    /// While the voters change, both the new and the old ones need a majority.
    sets: Vec<BTreeSet<String>>,
    /// It may also have other nodes.
    unavailable: Absences,
    /// The nodes that another operation may take down at any moment.
    pub(super) restarting: BTreeSet<String>,
    pub(super) broken_links: BrokenLinks,
}

impl Voters {
    pub fn new(view: &View, members: &[Member], mut unavailable: Absences) -> Voters {
        let name_of =
            |id: &NodeId| members.iter().find(|member| member.id == *id).map(|member| member.name.clone());

        let mut sets = Vec::new();
        for ids in [&view.members().voters, &view.members().voters_outgoing] {
            let removed = ids.iter().filter(|id| name_of(id).is_none()).map(NodeId::to_string);
            unavailable.extend(Absence::Removed.of_all(removed));

            if !ids.is_empty() {
                sets.push(ids.iter().map(|id| name_of(id).unwrap_or_else(|| id.to_string())).collect());
            }
        }

        Voters { sets, unavailable, restarting: BTreeSet::new(), broken_links: BrokenLinks::new() }
    }

    pub(super) fn is_unavailable(&self, node: &str) -> bool {
        self.unavailable.contains_key(node)
    }

    /// The quorum does without a node that `is_down` already, so a mere risk is no reason to keep that one.
    pub fn without(&self, node: &str, is_down: bool) -> QuorumCheck {
        let mut absences = Absences::new();
        let mut broken_links = BrokenLinks::new();
        if !is_down {
            absences = Absence::Restarting.of_all(self.restarting.iter().cloned());
            broken_links.clone_from(&self.broken_links);
        }
        absences.extend(self.unavailable.clone());

        let check = |voters| QuorumCheck::without(node, voters, &absences, &broken_links);
        self.sets.iter().map(check).min_by_key(|check| (check.holds, !check.is_voter)).unwrap_or_default()
    }
}

/// Probes show only the links of one node. Where pod traffic fails between others, Raft is not counted on either.
pub fn broken_links(nodes: &[Arc<Object>]) -> BrokenLinks {
    let mut links = BrokenLinks::new();
    for node in nodes {
        let peers = node.annotation(UNREACHABLE_PEERS).unwrap_or_default().split_terminator(',');
        links.extend(peers.map(|peer| (node.name().into(), peer.into())));
    }

    links
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voters(sets: &[&str], unavailable: &str, restarting: &str) -> Voters {
        let names = |letters: &str| letters.chars().map(String::from).collect();

        Voters {
            sets: sets.iter().map(|letters| names(letters)).collect(),
            unavailable: Absence::Silent.of_all(unavailable.chars().map(String::from)),
            restarting: names(restarting),
            broken_links: BrokenLinks::new(),
        }
    }

    #[test]
    fn a_quorum_needs_a_majority_of_the_old_and_the_new_voters() {
        assert!(voters(&["abc", "abd"], "", "").without("a", false).holds);
        assert!(voters(&["abc", "abd"], "d", "").without("a", false).obstacle().is_some());
        assert!(voters(&["abc", "a"], "", "").without("a", false).obstacle().is_some());
    }

    #[test]
    fn a_restarting_voter_keeps_only_a_live_node() {
        let voters = voters(&["abc"], "", "b");

        assert!(!voters.without("a", false).holds);
        assert!(voters.without("a", true).holds && voters.without("b", false).holds);
    }
}
