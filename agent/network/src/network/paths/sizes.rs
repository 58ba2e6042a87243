//! Decides which paths get a probe of full size, and finds those that carry only small packets.
//!
//! Such a path is reported but not avoided: it usually affects all paths of a node.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::NodeId;

/// A path that works gets one large probe for this many small ones.
const ROUNDS_PER_PROBE: u32 = 10;
/// Consecutive large probes that were lost while the small ones were answered. A lossy link rarely loses as many.
const REPORT_AFTER_LOSSES: u32 = 10;
/// The replies must fit into a socket's buffer.
const MAX_PROBES_PER_ROUND: usize = 8;

#[derive(Default)]
struct Path {
    rounds_since_probe: u32,
    losses: u32,
}

#[derive(Default)]
pub struct Sizes(BTreeMap<NodeId, Path>);

impl Sizes {
    /// Starts a round with these targets, and returns those that also get a large probe.
    pub fn select(&mut self, targets: impl Iterator<Item = NodeId>) -> BTreeSet<NodeId> {
        let mut due = Vec::new();
        for node in targets {
            let path = self.0.entry(node).or_default();
            path.rounds_since_probe += 1;

            let is_undecided = (1..REPORT_AFTER_LOSSES).contains(&path.losses);
            if is_undecided || path.rounds_since_probe >= ROUNDS_PER_PROBE {
                due.push((path.rounds_since_probe, node));
            }
        }

        due.sort_unstable();
        let selected: BTreeSet<NodeId> =
            due.iter().rev().take(MAX_PROBES_PER_ROUND).map(|(_, node)| *node).collect();
        for node in &selected {
            self.0.entry(*node).or_default().rounds_since_probe = 0;
        }

        selected
    }

    /// Takes the result of a large probe to a node that has answered the small one.
    pub fn record(&mut self, node: NodeId, is_answered: bool) {
        let path = self.0.entry(node).or_default();
        path.losses = if is_answered { 0 } else { path.losses.saturating_add(1) };
    }

    pub fn retain(&mut self, is_kept: impl Fn(&NodeId) -> bool) {
        self.0.retain(|node, _| is_kept(node));
    }

    pub fn narrow(&self) -> impl Iterator<Item = NodeId> {
        self.0.iter().filter(|(_, path)| path.losses >= REPORT_AFTER_LOSSES).map(|(node, _)| *node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of large probes, and of narrow paths.
    fn play(sizes: &mut Sizes, rounds: u32, is_answered: bool) -> (usize, usize) {
        let mut probes = 0;
        for _ in 0..rounds {
            for node in sizes.select([NodeId(2)].into_iter()) {
                sizes.record(node, is_answered);
                probes += 1;
            }
        }

        (probes, sizes.narrow().count())
    }

    #[test]
    fn large_probes_are_rare_until_one_is_lost() {
        let sizes = &mut Sizes::default();

        assert_eq!(play(sizes, 100, true), (10, 0));
        assert_eq!(play(sizes, 18, false), (9, 0));
        assert_eq!(play(sizes, 1, false), (1, 1));
        assert_eq!(play(sizes, 100, false), (10, 1));
        assert_eq!(play(sizes, 10, true), (1, 0));
    }
}
