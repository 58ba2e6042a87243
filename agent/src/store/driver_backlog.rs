//! Tracks the changes that drivers (controllers, DNS, network) were not woken for, because they ignore the
//! keys of store streams.
//!
//! They are still given a newer view before theirs falls out of the history (`raft_store::limits`,
//! `timing::HISTORY_MS`), which would force them to reread everything.

use raft_store::limits::{HISTORY_BYTES, HISTORY_CHANGES};
use raft_store::timing::HISTORY_MS;
use raft_store::{Change, Entry};

const CHANGES: usize = HISTORY_CHANGES / 10;
const BYTES: u64 = HISTORY_BYTES / 4;
const MS: u64 = HISTORY_MS / 5;

/// Changes since the drivers' view.
#[derive(Debug, Default)]
pub struct DriverBacklog {
    changes: usize,
    bytes: u64,
    /// When the first one came.
    since: Option<u64>,
}

impl DriverBacklog {
    pub fn add(&mut self, change: &Change, now: u64) {
        let value = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value().len());
        self.changes += 1;
        self.bytes += (change.key().len() + value(&change.before) + value(&change.after)) as u64;
        self.since.get_or_insert(now);
    }

    pub fn is_too_much(&self, now: u64) -> bool {
        let for_long = self.since.is_some_and(|since| now.saturating_sub(since) >= MS);
        self.changes >= CHANGES || self.bytes >= BYTES || for_long
    }
}

#[cfg(test)]
mod tests {
    use raft_store::Revision;

    use super::*;

    fn untold(count: usize, length: usize) -> DriverBacklog {
        let entry = Entry::new(b"stream/k", &vec![0; length], Revision(1), Revision(1));
        let change = Change { revision: Revision(1), before: None, after: Some(entry) };
        let mut untold = DriverBacklog::default();
        (0..count).for_each(|_| untold.add(&change, 1_000));
        untold
    }

    #[test]
    fn nothing_is_never_too_much() {
        assert!(!DriverBacklog::default().is_too_much(u64::MAX));
    }

    #[test]
    fn many_long_or_old_changes_are_too_much_long_before_the_history_ends() {
        assert!(!untold(CHANGES - 1, 10).is_too_much(1_000) && untold(CHANGES, 10).is_too_much(1_000));
        assert!(!untold(8, 1 << 20).is_too_much(1_000) && untold(16, 1 << 20).is_too_much(1_000));
        assert!(!untold(1, 1).is_too_much(MS) && untold(1, 1).is_too_much(1_000 + MS));
    }
}
