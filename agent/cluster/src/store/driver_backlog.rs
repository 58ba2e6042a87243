//! Tracks the changes that drivers (controllers, DNS, network) were not woken for, because they ignore the
//! keys of store streams.
//!
//! They are still given a newer view before theirs falls out of the history (`raft_store::limits`,
//! `timing::HISTORY_MS`), which would force them to reread everything.

use raft_store::limits::{HISTORY_BYTES, HISTORY_CHANGES};
use raft_store::timing::HISTORY_MS;
use raft_store::{Change, Entry};

const MAX_CHANGES: usize = HISTORY_CHANGES / 10;
const MAX_BYTES: u64 = HISTORY_BYTES / 4;
const MAX_AGE_MS: u64 = HISTORY_MS / 5;

/// Changes since the drivers' view.
#[derive(Debug, Default)]
pub struct DriverBacklog {
    changes: usize,
    bytes: u64,
    /// The time of the first change.
    since: Option<u64>,
}

impl DriverBacklog {
    pub fn add(&mut self, change: &Change, now: u64) {
        let value_length = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value().len());
        self.changes += 1;
        self.bytes +=
            (change.key().len() + value_length(&change.before) + value_length(&change.after)) as u64;
        self.since.get_or_insert(now);
    }

    pub fn is_overdue(&self, now: u64) -> bool {
        let is_old = self.since.is_some_and(|since| now.saturating_sub(since) >= MAX_AGE_MS);
        self.changes >= MAX_CHANGES || self.bytes >= MAX_BYTES || is_old
    }
}

#[cfg(test)]
mod tests {
    use raft_store::Revision;

    use super::*;

    fn backlog(count: usize, length: usize) -> DriverBacklog {
        let entry = Entry::new(b"stream/k", &vec![0; length], Revision(1), Revision(1));
        let change = Change { revision: Revision(1), before: None, after: Some(entry) };
        let mut backlog = DriverBacklog::default();
        for _ in 0..count {
            backlog.add(&change, 1_000);
        }

        backlog
    }

    #[test]
    fn an_empty_backlog_is_never_overdue() {
        assert!(!DriverBacklog::default().is_overdue(u64::MAX));
    }

    #[test]
    fn many_large_or_old_changes_are_overdue_long_before_the_history_ends() {
        assert!(
            !backlog(MAX_CHANGES - 1, 10).is_overdue(1_000) && backlog(MAX_CHANGES, 10).is_overdue(1_000)
        );
        assert!(!backlog(8, 1 << 20).is_overdue(1_000) && backlog(16, 1 << 20).is_overdue(1_000));
        assert!(!backlog(1, 1).is_overdue(MAX_AGE_MS) && backlog(1, 1).is_overdue(1_000 + MAX_AGE_MS));
    }
}
