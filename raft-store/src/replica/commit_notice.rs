//! Batches commit notifications: the leader sends the commit index with the next entries, or separately if
//! none follow soon. Sending it immediately, as raft-rs does, would double the messages per write. It is
//! delayed by at most one tick, and never during a membership change.

use super::Replica;
use crate::disk::Disk;
use crate::ids::Millis;

/// The number of rounds without new entries after which the commit index is sent separately.
const ROUNDS: u32 = 8;

/// Tracks the commit index that the followers have been sent.
#[derive(Default)]
pub(super) struct CommitNotice {
    told: u64,
    rounds: u32,
    /// When the last command arrived.
    came: Millis,
    /// Whether that command closely followed the previous one.
    streams: bool,
}

impl CommitNotice {
    /// Records that a command was proposed.
    pub(super) fn comes(&mut self, now: Millis, stream_ms: u64) {
        self.streams = now.since(self.came) <= stream_ms;
        self.came = now;
    }

    /// Records that all followers were sent this commit index, with or without entries.
    pub(super) fn told(&mut self, commit: u64) {
        self.told = self.told.max(commit);
        self.rounds = 0;
    }
}

impl<D: Disk> Replica<D> {
    /// When to send the commit index, unless new entries carry it first. After an isolated command it is due
    /// immediately.
    pub(super) fn telling_due(&self) -> Option<Millis> {
        let wait = if self.commit_notice.streams { self.config.stream_ms } else { 0 };
        self.owes_commit().then_some(Millis(self.commit_notice.came.0 + wait))
    }

    /// Sends the commit index now, if it has advanced.
    pub(super) fn tell_commit(&mut self) {
        if self.owes_commit() {
            self.commit_notice.told(self.node.raft.raft_log.committed);
            self.node.raft.bcast_append();
        }
    }

    /// Sends the commit index if it is overdue. Called in every round, so that a steady trickle of entries
    /// cannot delay it indefinitely.
    pub(super) fn tell_commit_if_late(&mut self) {
        self.commit_notice.rounds += 1;
        if self.commit_notice.rounds > ROUNDS || self.telling_due().is_some_and(|due| due <= self.now) {
            self.commit_notice.rounds = 0;
            self.tell_commit();
        }
    }

    fn owes_commit(&self) -> bool {
        self.leads() && self.commit_notice.told < self.node.raft.raft_log.committed
    }
}
