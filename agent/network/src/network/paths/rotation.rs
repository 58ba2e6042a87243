//! Decides which paths a node of a large cluster probes in a round, so that their number does not grow with the cluster.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::NodeId;

/// Why a path is probed. The paths of each class take turns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// It is new, or there is a sign that it has broken or recovered.
    Doubtful,
    /// Services send connections over it.
    InUse,
    Other,
}

const PROBES_PER_ROUND: [(Class, usize); 3] = [(Class::Doubtful, 50), (Class::InUse, 17), (Class::Other, 2)];

#[derive(Default)]
pub struct Rotation {
    round: u64,
    /// The round in which each path was last probed. A missing one is doubtful.
    probed_in: BTreeMap<NodeId, u64>,
    /// So is one that has not been probed since this round.
    doubted_in: u64,
}

impl Rotation {
    /// Probes all paths again soon. One that has broken may mean that this node has lost them all.
    pub fn doubt_all(&mut self) {
        self.doubted_in = self.round;
    }

    /// `peers` must be sorted.
    pub fn next_round(
        &mut self,
        me: NodeId,
        peers: &[NodeId],
        class_of: impl Fn(NodeId) -> Class,
    ) -> BTreeSet<NodeId> {
        self.round += 1;
        self.probed_in.retain(|peer, _| peers.binary_search(peer).is_ok());

        let candidate = |peer: &NodeId| {
            let round = self.probed_in.get(peer).copied().unwrap_or(0);
            let class = if round <= self.doubted_in { Class::Doubtful } else { class_of(*peer) };
            Candidate { peer: *peer, class, round }
        };
        let mut candidates: Vec<Candidate> = peers.iter().map(candidate).collect();
        // Each node begins with its own successor, so that they do not all probe the same peer.
        candidates.sort_unstable_by_key(|candidate| (candidate.round, candidate.peer.0.wrapping_sub(me.0)));

        let mut selected = BTreeSet::new();
        for (class, count) in PROBES_PER_ROUND {
            for candidate in candidates.iter().filter(|candidate| candidate.class == class).take(count) {
                self.probed_in.insert(candidate.peer, self.round);
                selected.insert(candidate.peer);
            }
        }

        selected
    }
}

struct Candidate {
    peer: NodeId,
    class: Class,
    round: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How often each of 250 peers is probed.
    fn probes(rotation: &mut Rotation, rounds: usize, class_of: fn(NodeId) -> Class) -> Vec<usize> {
        let peers: Vec<NodeId> = (0..250).map(NodeId).collect();
        let mut counts = vec![0; peers.len()];
        for peer in (0..rounds).flat_map(|_| rotation.next_round(NodeId(999), &peers, class_of)) {
            counts[peer.0 as usize] += 1;
        }
        counts
    }

    #[test]
    fn all_paths_are_probed_quickly_at_first_and_after_a_fault() {
        let mut rotation = Rotation::default();
        assert!(!probes(&mut rotation, 5, |_| Class::Other).contains(&0));
        assert_eq!(probes(&mut rotation, 125, |_| Class::Other), [1; 250]);

        rotation.doubt_all();
        assert!(!probes(&mut rotation, 5, |_| Class::Other).contains(&0));
    }

    #[test]
    fn doubtful_and_used_paths_do_not_wait_for_the_others() {
        let class_of = |peer: NodeId| match peer.0 {
            0 => Class::Doubtful,
            1..=34 => Class::InUse,
            _ => Class::Other,
        };
        let mut rotation = Rotation::default();
        probes(&mut rotation, 6, class_of);

        let counts = probes(&mut rotation, 10, class_of);
        assert_eq!(counts[0], 10);
        assert_eq!(counts[1..=34], [5; 34]);
        assert_eq!(counts[35..].iter().sum::<usize>(), 20);
    }
}
