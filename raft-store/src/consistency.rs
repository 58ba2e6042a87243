//! Detects diverged replicas by comparing their state hashes at equal log indexes. The hashes are kept in
//! memory, outside the replicated state, so a comparison causes no writes.

use std::collections::{BTreeMap, BTreeSet};

use bincode::{Decode, Encode};

use crate::ids::NodeId;

/// The interval, in log indexes, at which the state hash is recorded.
pub const MARK_EVERY: u64 = 1_024;
/// The number of recorded hashes to keep.
pub const MARKS_KEPT: usize = 16;

/// Applied indexes, each with the state hash at that index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Marks {
    /// The last applied index.
    pub newest: (u64, [u8; 32]),
    /// The newest multiples of [`MARK_EVERY`], in ascending order.
    pub every: Vec<(u64, [u8; 32])>,
}

/// A replica whose hash differs from that of most replicas at the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Difference {
    /// The diverged replica.
    pub node: NodeId,
    /// The first compared index at which it differs.
    pub index: u64,
}

impl Marks {
    /// Records the state hash after an entry is applied.
    pub(crate) fn record(&mut self, index: u64, hash: [u8; 32]) {
        self.newest = (index, hash);
        if !index.is_multiple_of(MARK_EVERY) {
            return;
        }

        self.every.push(self.newest);
        if self.every.len() > MARKS_KEPT {
            self.every.remove(0);
        }
    }

    fn recorded_hashes(&self) -> impl Iterator<Item = (u64, [u8; 32])> + '_ {
        let newest = Some(self.newest).filter(|newest| self.every.last() != Some(newest));
        self.every.iter().copied().chain(newest)
    }
}

/// Finds diverged replicas. At each index that several replicas recorded, those outside the largest group of
/// equal hashes are reported. In a tie, all are reported.
pub fn compare(replicas: &BTreeMap<NodeId, Marks>) -> Vec<Difference> {
    let mut by_index: BTreeMap<u64, BTreeMap<[u8; 32], BTreeSet<NodeId>>> = BTreeMap::new();
    for (node, marks) in replicas {
        for (index, hash) in marks.recorded_hashes().filter(|(index, _)| *index > 0) {
            by_index.entry(index).or_default().entry(hash).or_default().insert(*node);
        }
    }

    let mut diverged: BTreeMap<NodeId, u64> = BTreeMap::new();
    for (index, hashes) in by_index.into_iter().filter(|(_, hashes)| hashes.len() > 1) {
        let largest_group = hashes.values().map(BTreeSet::len).max().unwrap_or(0);
        let is_tie = hashes.values().filter(|nodes| nodes.len() == largest_group).count() > 1;
        for node in hashes.into_values().filter(|nodes| is_tie || nodes.len() < largest_group).flatten() {
            diverged.entry(node).or_insert(index);
        }
    }

    diverged.into_iter().map(|(node, index)| Difference { node, index }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(up_to: u64, differs_from: u64) -> Marks {
        let mut marks = Marks::default();
        for index in 1..=up_to {
            let mut hash = [0; 32];
            hash[..8].copy_from_slice(&index.to_le_bytes());
            hash[31] = u8::from(index >= differs_from);
            marks.record(index, hash);
        }

        marks
    }

    fn compare_marks(replicas: &[Marks]) -> Vec<Difference> {
        compare(&(1..).map(NodeId).zip(replicas.iter().cloned()).collect())
    }

    #[test]
    fn marks_are_limited_to_sixteen_and_the_newest() {
        let marks = marks(20 * MARK_EVERY + 7, u64::MAX);
        assert_eq!(marks.every.len(), MARKS_KEPT);
        assert_eq!(marks.every[0].0, 5 * MARK_EVERY);
        assert_eq!(marks.newest.0, 20 * MARK_EVERY + 7);
    }

    #[test]
    fn equal_replicas_agree_at_different_indexes() {
        let never = u64::MAX;
        assert_eq!(compare_marks(&[marks(5_000, never), marks(4_097, never), marks(3, never)]), []);
        assert_eq!(compare_marks(&[]), []);
        assert_eq!(compare_marks(&[Marks::default(), Marks::default(), marks(9, never)]), []);
    }

    #[test]
    fn divergence_reports_the_minority_or_all_in_a_tie() {
        let never = u64::MAX;
        let minority = Difference { node: NodeId(2), index: 2_048 };
        assert_eq!(
            compare_marks(&[marks(9_000, never), marks(8_500, 1_500), marks(9_100, never)]),
            [minority]
        );
        assert_eq!(compare_marks(&[marks(40, never), marks(40, 40), marks(40, never)])[0].node, NodeId(2));

        let differences = compare_marks(&[marks(40, never), marks(40, 40)]);
        assert_eq!(
            differences.iter().map(|difference| difference.node).collect::<Vec<_>>(),
            [NodeId(1), NodeId(2)]
        );
    }
}
