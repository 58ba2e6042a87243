//! Batches commit notifications: the leader sends the commit index with the next entries, or separately if
//! none follow soon. Sending it immediately, as raft-rs does, would double the messages per write. It is
//! delayed by at most one tick, and never during a membership change.

use super::Replica;
use crate::disk::Disk;
use crate::ids::Millis;

/// The number of rounds without new entries after which the commit index is sent separately.
const MAX_DELAY_ROUNDS: u32 = 8;

/// Tracks the commit index that the followers have been sent.
#[derive(Default)]
pub(super) struct CommitNotice {
    sent: u64,
    rounds_waited: u32,
    /// When the last command arrived.
    last_proposal: Millis,
    /// Whether that command closely followed the previous one.
    is_streaming: bool,
}

impl CommitNotice {
    /// Records that a command was proposed.
    pub(super) fn record_proposal(&mut self, now: Millis, stream_ms: u64) {
        self.is_streaming = now.since(self.last_proposal) <= stream_ms;
        self.last_proposal = now;
    }

    /// Records that all followers were sent this commit index, with or without entries.
    pub(super) fn sent(&mut self, commit: u64) {
        self.sent = self.sent.max(commit);
        self.rounds_waited = 0;
    }
}

impl<D: Disk> Replica<D> {
    /// When to send the commit index, unless new entries carry it first. After an isolated command it is due
    /// immediately.
    pub(super) fn commit_notice_due(&self) -> Option<Millis> {
        let wait_ms = if self.commit_notice.is_streaming { self.config.stream_ms } else { 0 };
        self.has_unsent_commit().then_some(Millis(self.commit_notice.last_proposal.0 + wait_ms))
    }

    /// Sends the commit index now, if it has advanced.
    pub(super) fn broadcast_commit(&mut self) {
        if self.has_unsent_commit() {
            self.commit_notice.sent(self.node.raft.raft_log.committed);
            self.node.raft.bcast_append();
        }
    }

    /// Sends the commit index if it is overdue. Called in every round, so that a steady trickle of entries
    /// cannot delay it indefinitely.
    pub(super) fn broadcast_commit_if_due(&mut self) {
        self.commit_notice.rounds_waited += 1;
        if self.commit_notice.rounds_waited > MAX_DELAY_ROUNDS
            || self.commit_notice_due().is_some_and(|due| due <= self.now)
        {
            self.commit_notice.rounds_waited = 0;
            self.broadcast_commit();
        }
    }

    fn has_unsent_commit(&self) -> bool {
        self.is_leader() && self.commit_notice.sent < self.node.raft.raft_log.committed
    }
}
