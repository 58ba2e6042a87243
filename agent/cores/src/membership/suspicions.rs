//! Delays the report of a suspicion, so that one that is refuted in time costs nothing.
//!
//! A node that acts on a suspicion dials the suspect and rewrites its rules. If hundreds do that to a node that is merely
//! busy, they cause the next suspicion.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::NodeId;

#[derive(Default)]
pub(super) struct Suspicions {
    /// When each is to be reported.
    due_ms: BTreeMap<NodeId, u64>,
    reported: BTreeSet<NodeId>,
}

impl Suspicions {
    /// `due_ms` applies to the new ones.
    pub(super) fn set(&mut self, suspects: &BTreeSet<NodeId>, due_ms: u64) {
        self.due_ms.retain(|node, _| suspects.contains(node));
        for node in suspects {
            self.due_ms.entry(*node).or_insert(due_ms);
        }
    }

    pub(super) fn due_ms(&self) -> u64 {
        let waiting = self.due_ms.iter().filter(|(node, _)| !self.reported.contains(node));
        waiting.map(|(_, due_ms)| *due_ms).min().unwrap_or(u64::MAX)
    }

    /// The suspects to report, if they differ from the last report.
    pub(super) fn take_change(&mut self, now_ms: u64) -> Option<BTreeSet<NodeId>> {
        let due = self.due_ms.iter().filter(|(_, due_ms)| **due_ms <= now_ms).map(|(node, _)| *node);
        if due.clone().eq(self.reported.iter().copied()) {
            return None;
        }

        self.reported = due.collect();
        Some(self.reported.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_suspicion_is_reported_and_its_end_is_not_delayed() {
        let mut suspicions = Suspicions::default();
        suspicions.set(&[NodeId(1), NodeId(2)].into(), 1_000);
        suspicions.set(&[NodeId(2)].into(), 1_500);

        assert_eq!(suspicions.due_ms(), 1_000);
        assert_eq!(suspicions.take_change(999), None);
        assert_eq!(suspicions.take_change(1_000), Some([NodeId(2)].into()));
        assert_eq!(suspicions.due_ms(), u64::MAX);

        suspicions.set(&BTreeSet::new(), 2_001);
        assert_eq!(suspicions.take_change(1_001), Some(BTreeSet::new()));
    }
}
