//! The window of recent changes that watches are served from. It is limited by count and size, and advanced
//! by `Command::Compact`. It is part of the replicated state, so it never reads a clock: the leader proposes
//! compaction by age.

use imbl::Vector;

use super::{Change, Entry};
use crate::ids::Revision;
use crate::limits;

/// The requested revision is older than the history. List again, then watch from the list's revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the history up to revision {floor} is compacted; list again and watch from the list's revision")]
pub struct Compacted {
    /// Watches may resume after this revision and later ones.
    pub floor: Revision,
}

/// Changes in revision order, those of one revision in the transaction's order.
#[derive(Clone, Default)]
pub(crate) struct History {
    changes: Vector<Change>,
    bytes: u64,
    floor: Revision,
}

impl History {
    pub(crate) fn from_parts(changes: Vec<Change>, floor: Revision) -> History {
        let bytes = changes.iter().map(weight).sum();
        History { changes: changes.into_iter().collect(), bytes, floor }
    }

    pub(crate) fn floor(&self) -> Revision {
        self.floor
    }

    pub(crate) fn len(&self) -> usize {
        self.changes.len()
    }

    /// The size that counts towards the window's limit.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The revision of the oldest change still held.
    pub(crate) fn oldest_revision(&self) -> Option<Revision> {
        self.changes.front().map(|change| change.revision)
    }

    /// All changes except the first `skipped`.
    pub(crate) fn all_from(&self, skipped: usize) -> impl Iterator<Item = &Change> {
        self.changes.focus().narrow(skipped.min(self.changes.len())..).into_iter()
    }

    /// The changes after revision `after`. Empty if that is the current or a future revision.
    pub(crate) fn after(&self, after: Revision) -> Result<impl Iterator<Item = &Change>, Compacted> {
        if after < self.floor {
            return Err(Compacted { floor: self.floor });
        }

        let start = self.first_after(after);
        Ok(self.changes.focus().narrow(start..).into_iter())
    }

    pub(crate) fn push(&mut self, change: Change) {
        self.bytes += weight(&change);
        self.changes.push_back(change);
    }

    /// Drops all changes and raises the floor, which may be beyond the last change.
    pub(crate) fn reset_to(&mut self, floor: Revision) {
        *self = History { floor: floor.max(self.floor), ..History::default() };
    }

    /// Drops whole revisions from the old end until the window is within its bounds.
    pub(crate) fn trim(&mut self) {
        while self.changes.len() > limits::HISTORY_CHANGES || self.bytes > limits::HISTORY_BYTES {
            match self.oldest_revision() {
                Some(oldest) => self.compact(oldest),
                None => return,
            }
        }
    }

    /// Drops everything at and below `floor`. Never moves backwards.
    pub(crate) fn compact(&mut self, floor: Revision) {
        while self.oldest_revision().is_some_and(|oldest| oldest <= floor) {
            if let Some(change) = self.changes.pop_front() {
                self.bytes -= weight(&change);
            }
        }
        self.floor = self.floor.max(floor);
    }

    fn first_after(&self, after: Revision) -> usize {
        let mut low = 0;
        let mut high = self.changes.len();
        while low < high {
            let middle = low + (high - low) / 2;
            match self.changes.get(middle) {
                Some(change) if change.revision <= after => low = middle + 1,
                _ => high = middle,
            }
        }

        low
    }
}

/// The size that a change counts towards the window's limit. It affects the replicated state, so it must be
/// the same on all replicas.
fn weight(change: &Change) -> u64 {
    let value_length = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value().len());
    // 96 bytes are the fixed overhead of a change.
    (change.key().len() + value_length(&change.before) + value_length(&change.after) + 96) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(revisions: &[u64]) -> History {
        let change = |r: &u64| {
            let after = Entry::new(b"k", b"", Revision(*r), Revision(*r));
            Change { revision: Revision(*r), before: None, after: Some(after) }
        };
        History::from_parts(revisions.iter().map(change).collect(), Revision(0))
    }

    fn revisions_after(history: &History, after: u64) -> Vec<u64> {
        history.after(Revision(after)).unwrap().map(|change| change.revision.0).collect()
    }

    #[test]
    fn changes_start_after_the_given_revision() {
        let history = history(&[1, 2, 2, 2, 5, 6]);
        assert_eq!(revisions_after(&history, 0), [1, 2, 2, 2, 5, 6]);
        assert_eq!(revisions_after(&history, 1), [2, 2, 2, 5, 6]);
        assert_eq!(revisions_after(&history, 4), [5, 6]);
        assert_eq!(revisions_after(&history, 6), Vec::<u64>::new());
        assert_eq!(revisions_after(&history, 99), Vec::<u64>::new());
    }

    #[test]
    fn compaction_moves_the_floor_and_never_back() {
        let mut history = history(&[1, 2, 2, 3]);
        history.compact(Revision(2));
        history.compact(Revision(1));
        assert_eq!(history.after(Revision(1)).err(), Some(Compacted { floor: Revision(2) }));
        assert_eq!(revisions_after(&history, 2), [3]);
    }

    #[test]
    fn trimming_drops_whole_revisions() {
        let revisions: Vec<u64> = (0..limits::HISTORY_CHANGES as u64 + 1).map(|n| n / 10 + 1).collect();
        let mut history = history(&revisions);
        history.trim();
        assert_eq!(history.floor(), Revision(1));
        assert_eq!(history.oldest_revision(), Some(Revision(2)));
        assert_eq!(history.len(), limits::HISTORY_CHANGES + 1 - 10);
    }

    #[test]
    fn trimming_by_size_counts_old_and_new_values() {
        let entry = Entry::new(b"k", &[7; 1 << 20], Revision(1), Revision(1));
        let change = |n: u64| Change {
            revision: Revision(n / 3 + 1),
            before: Some(entry.clone()),
            after: Some(entry.clone()),
        };

        let change_bytes = weight(&change(0));
        assert!(change_bytes > 2 << 20);

        let capacity = limits::HISTORY_BYTES / change_bytes;
        let mut history = History::from_parts((0..capacity).map(change).collect(), Revision(0));
        history.trim();
        assert_eq!(history.len() as u64, capacity, "they fit");

        history.push(change(capacity));
        history.trim();
        assert_eq!((history.floor(), history.oldest_revision()), (Revision(1), Some(Revision(2))));
        assert_eq!(history.bytes, (capacity + 1 - 3) * change_bytes);
    }
}
