//! Batches commit notifications: the leader sends the commit index with the next entries, or separately if
//! none follow soon. Sending it immediately, as raft-rs does, would double the messages per write. It is
//! delayed by at most one tick, and never during a membership change.

use super::Replica;
use crate::disk::Disk;
use crate::ids::Millis;

/// Rounds without new entries after which the commit is told by itself.
const ROUNDS: u32 = 8;

/// What the followers have been told.
#[derive(Default)]
pub(super) struct CommitNotice {
    told: u64,
    rounds: u32,
    /// When the last command came, …
    came: Millis,
    /// … and whether it followed another.
    streams: bool,
}

impl CommitNotice {
    /// A command is proposed.
    pub(super) fn comes(&mut self, now: Millis, stream_ms: u64) {
        self.streams = now.since(self.came) <= stream_ms;
        self.came = now;
    }

    /// All followers are sent entries with this commit index, or it alone.
    pub(super) fn told(&mut self, commit: u64) {
        self.told = self.told.max(commit);
        self.rounds = 0;
    }
}

impl<D: Disk> Replica<D> {
    /// When followers are told of a commit, if no entries carry it before: of a command that came alone at once.
    pub(super) fn telling_due(&self) -> Option<Millis> {
        let wait = if self.commit_notice.streams { self.config.stream_ms } else { 0 };
        self.owes_commit().then_some(Millis(self.commit_notice.came.0 + wait))
    }

    /// Tells it now, if there is something to tell.
    pub(super) fn tell_commit(&mut self) {
        if self.owes_commit() {
            self.commit_notice.told(self.node.raft.raft_log.committed);
            self.node.raft.bcast_append();
        }
    }

    /// Once in each round: entries that keep coming by twos and threes must not hold it back for ever.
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
