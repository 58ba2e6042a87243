//! Behaviour when the disk is full or slow. In both cases a leader transfers leadership. On a full disk,
//! reserved space keeps the log working for a while, writes are rejected, and entries from the leader are
//! dropped until they are resent. Nothing is lost, and nothing is acknowledged before it is durable.
//! Readers get the dropped entries through `volatile`.
//!
//! A full disk still takes the essential entries: a new leader's empty entry, its epoch, and membership
//! changes. Otherwise two full disks of three would also stop reads, and the replacement of those voters.
//! Each takes one sector of a preallocated segment, and client writes before it are accepted while the
//! segment has twice their size free. Expiry and compaction pause. A full leader transfers leadership to a
//! voter with free space, or else tries the others with a back-off, because each election uses space.

use std::cmp::Reverse;

use raft::eraftpb::{Entry, EntryType};

use super::Replica;
use crate::codec;
use crate::command::Command;
use crate::disk::Disk;
use crate::ids::{Millis, NodeId};
use crate::timing;

/// An upper bound on the size of a membership entry.
const MAX_INTERNAL_ENTRY_BYTES: usize = 1 << 10;
/// How many times the delay between leadership transfers can double, which makes it about an hour.
const MAX_BACKOFF_DOUBLINGS: u32 = 7;

/// Tracks slow syncs, and when the disk last caused a leadership transfer.
#[derive(Default)]
pub(super) struct SlowDisk {
    consecutive_slow_syncs: u32,
    last_transfer: Option<Millis>,
    /// The number of transfers since this disk last had free space. If all disks are full, transfers do not
    /// help, and each election uses some of the remaining space.
    transfers_while_full: u32,
    last_check: Millis,
    /// Whether the next maintenance checks if a full disk has space again.
    pub(super) is_reserve_due: bool,
    sample: Option<Sample>,
}

/// An entry by which a leader compares its disk with those of the other voters. If they are as slow, or
/// cannot commit without it, another leader would be no faster, and the election would interrupt reads.
struct Sample {
    term: u64,
    index: u64,
    appended_at: Millis,
    /// How long the entry took to commit.
    commit_ms: Option<u64>,
    /// Whether a leadership transfer was started because of it.
    has_yielded: bool,
}

impl Sample {
    /// The entry's age if the quorum was much faster than that, and otherwise zero.
    fn delay_ms(&self, now: Millis) -> u64 {
        let age_ms = now.since(self.appended_at);
        let is_outrun = |commit_ms: u64| {
            age_ms >= (commit_ms * timing::SLOWER_THAN_QUORUM).min(commit_ms + timing::BEHIND_QUORUM_MS)
        };

        if self.commit_ms.is_some_and(is_outrun) { age_ms } else { 0 }
    }
}

impl SlowDisk {
    /// Whether to write a snapshot in long steps. These slow down rounds by themselves, so one slow round
    /// means little. After two, the next step is short, which shows the disk's speed without them. All slow
    /// rounds count towards a leadership transfer.
    pub(super) fn allows_long_steps(&self) -> bool {
        self.consecutive_slow_syncs < 2
    }

    /// Records the duration of one round, including its sync.
    pub(super) fn record_sync(&mut self, took_ms: u64) {
        self.consecutive_slow_syncs = match took_ms {
            0..timing::SLOW_SYNC_MS => 0,
            // One stall is as bad as many slow syncs in a row.
            timing::STALLED_SYNC_MS.. => timing::SLOW_SYNCS,
            _ => self.consecutive_slow_syncs + 1,
        };
    }
}

/// Whether the entry is needed to establish a leader or to complete a membership change. Such entries are few
/// and small.
fn is_internal_entry(entry: &Entry) -> bool {
    let is_epoch = || matches!(codec::decode_command(&entry.data), Ok(Command::Epoch { .. }));
    entry.data.len() <= MAX_INTERNAL_ENTRY_BYTES
        && (entry.data.is_empty() || entry.entry_type != EntryType::EntryNormal as i32 || is_epoch())
}

impl<D: Disk> Replica<D> {
    /// Whether the disk is too full to accept client writes.
    pub fn is_disk_full(&self) -> bool {
        self.log.is_disk_full()
    }

    /// Whether the running disk job has taken so long that readers and subscribers should not wait for it.
    pub(super) fn is_disk_stalled(&self) -> bool {
        self.writes.running_ms(self.now) >= timing::STALLED_DISK_MS
    }

    /// Trims an append to what a full disk accepts: the leader's internal entries, and the client entries before them
    /// if there is enough headroom. Otherwise two full disks out of three would keep a leader from serving reads and
    /// from replacing those voters. Returns whether to accept the append; one without entries is always accepted.
    pub(super) fn trim_for_full_disk(&self, entries: &mut Vec<Entry>) -> bool {
        let Some(last_internal) = entries.iter().rposition(is_internal_entry) else {
            return entries.is_empty();
        };
        entries.truncate(last_internal + 1);
        let bytes = entries.iter().map(prost::Message::encoded_len).sum();
        entries.iter().all(is_internal_entry) || self.log.if_idle().is_some_and(|log| log.has_headroom(bytes))
    }

    /// Measures how long a leader's own disk keeps it from applying an entry, and yields if it has stalled.
    pub(super) fn compare_disk_with_quorum(&mut self) {
        let sample = self.slow_disk.sample.take();
        if !self.is_leader() {
            return;
        }

        let term = self.node.raft.term;
        if let Some(mut sample) = sample.filter(|sample| sample.term == term) {
            if self.node.raft.raft_log.committed >= sample.index {
                sample.commit_ms.get_or_insert(self.now.since(sample.appended_at));
            }

            let delay_ms = sample.delay_ms(self.now);
            if self.state.applied_index < sample.index {
                if delay_ms >= timing::STALLED_SYNC_MS * self.timeout_factor {
                    self.yield_stalled(&mut sample);
                }

                self.slow_disk.sample = Some(sample);
                return;
            }
            self.slow_disk.record_sync(delay_ms);
        }

        let index = self.node.raft.raft_log.last_index();
        if index > self.state.applied_index {
            self.slow_disk.sample =
                Some(Sample { term, index, appended_at: self.now, commit_ms: None, has_yielded: false });
        }
    }

    /// Tries one transfer, which is faster than an election timeout, and then steps down.
    fn yield_stalled(&mut self, sample: &mut Sample) {
        if self.node.raft.lead_transferee.is_some() {
            return;
        }

        match self.successor() {
            Some(successor) if !sample.has_yielded => {
                tracing::warn!(to = %successor, "the leader's disk has stalled; transferring leadership");
                sample.has_yielded = true;
                self.node.transfer_leader(successor.0);
            }
            Some(_) => self.node.raft.become_follower(sample.term, raft::INVALID_ID),
            None => {}
        }
    }

    /// Checks whether a full disk has space again, and transfers leadership if the disk is full or slow.
    pub(super) fn check_disk(&mut self) {
        if self.now.since(self.slow_disk.last_check) < timing::DISK_CHECK_INTERVAL_MS {
            return;
        }

        self.slow_disk.last_check = self.now;
        self.slow_disk.is_reserve_due = self.log.is_disk_full();
        self.check_snapshot_space();

        if !self.log.is_disk_full() {
            self.slow_disk.transfers_while_full = 0;
        }

        let is_unfit = self.log.is_disk_full() || self.slow_disk.consecutive_slow_syncs >= timing::SLOW_SYNCS;
        let backoff_ms = timing::LEADER_TRANSFER_BACKOFF_MS
            << self.slow_disk.transfers_while_full.min(MAX_BACKOFF_DOUBLINGS);
        let is_backoff_over = self.slow_disk.last_transfer.is_none_or(|at| self.now.since(at) >= backoff_ms);
        if is_unfit
            && is_backoff_over
            && self.is_established()
            && !self.state.members.is_joint()
            && let Some(successor) = self.successor()
        {
            self.slow_disk.last_transfer = Some(self.now);
            self.slow_disk.transfers_while_full += u32::from(self.log.is_disk_full());
            self.slow_disk.consecutive_slow_syncs = 0;
            tracing::warn!(to = %successor, full = self.log.is_disk_full(), "the leader's disk is full or slow; transferring leadership");
            self.node.transfer_leader(successor.0);
        }
    }

    /// The responsive voter with the most entries. Ties go to the next ID in round-robin order, so that
    /// leadership moves on to the others if that node's disk is full too.
    fn successor(&self) -> Option<NodeId> {
        let progress = self.node.raft.prs().iter();
        let candidates = progress.filter(|(id, progress)| {
            **id != self.config.id.0
                && (progress.recent_active || self.housekeeping.was_just_active(NodeId(**id), self.now))
                && self.state.members.voters.contains(&NodeId(**id))
        });

        let round_robin_rank = |id: u64| Reverse((id < self.config.id.0, id));
        candidates
            .max_by_key(|(id, progress)| (progress.matched, round_robin_rank(**id)))
            .map(|(id, _)| NodeId(*id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Op, Outcome, Refusal, Transaction};
    use crate::config::Config;
    use crate::effect::{Effect, Input};
    use crate::ids::{ClusterId, ProposalId, SessionId};
    use crate::sim_disk::MemDisk;

    fn config() -> Config {
        let mut config = Config::new(NodeId(1), ClusterId([1; 16]), 1);
        config.segment_bytes = 16 << 10;
        config.snapshot_every_bytes = 1 << 20;
        config
    }

    fn propose(replica: &mut Replica<MemDisk>, now: u64, sequence: u64) -> Outcome {
        let key = format!("k{sequence}").as_str().into();
        let value = vec![7u8; 500].into();
        let transaction = Transaction { compares: vec![], ops: vec![Op::Put { key, value }] };
        let command = match sequence {
            0 => Command::OpenSession { session: SessionId(1) },
            _ => Command::Transact { session: SessionId(1), sequence, epoch: None, transaction },
        };
        replica.handle(Millis(now), Input::Propose { id: ProposalId(sequence), command });

        let effects = replica.advance(Millis(now)).expect("a full disk is no failure");
        let answer = effects.into_iter().find_map(|effect| match effect {
            Effect::Answer { outcome, .. } => Some(outcome),
            _ => None,
        });

        answer.expect("an only voter answers at once")
    }

    #[test]
    fn full_disk_rejects_writes_and_recovers() {
        let disk = MemDisk::new();
        disk.set_capacity(Some(128 << 10));

        let mut replica = Replica::create_first(disk.clone(), config()).unwrap();
        replica.advance(Millis(1)).unwrap();

        let mut now = 10;
        let mut write_count = 0;
        let refusal = loop {
            now += 25;
            replica.handle(Millis(now), Input::Tick);

            match propose(&mut replica, now, write_count) {
                Outcome::Applied { .. } => write_count += 1,
                other => break other,
            }

            assert!(write_count < 1_000, "the disk never fills");
        };

        assert_eq!(refusal, Outcome::Refused(Refusal::DiskFull));
        assert!(write_count > 50 && replica.is_disk_full());

        for _ in 0..400 {
            now += 25;
            replica.handle(Millis(now), Input::Tick);
            replica.advance(Millis(now)).expect("it stays up");
        }

        assert!(replica.is_disk_full());
        let mut copy = Replica::open(disk.image(), config()).unwrap();
        copy.advance(Millis(1)).unwrap();
        assert_eq!(copy.view().len() as u64, write_count - 1, "all that was acknowledged is there");

        disk.set_capacity(None);
        for _ in 0..50 {
            now += 25;
            replica.handle(Millis(now), Input::Tick);
            replica.advance(Millis(now)).unwrap();
        }

        assert!(matches!(propose(&mut replica, now, write_count), Outcome::Applied { .. }));
    }

    #[test]
    fn store_opens_on_a_full_disk_without_a_reserve() {
        let disk = MemDisk::new();
        disk.set_capacity(Some(400 << 10));

        let config = || Config { segment_bytes: 64 << 10, ..config() };
        let mut replica = Replica::create_first(disk.clone(), config()).unwrap();
        replica.advance(Millis(1)).unwrap();

        let mut write_count = 0;
        while matches!(propose(&mut replica, 10 + write_count, write_count), Outcome::Applied { .. }) {
            write_count += 1;
        }

        for boot in 2..8 {
            drop(replica);

            // Other programs take all free space in the meantime.
            disk.set_capacity(Some(disk.used()));
            replica =
                Replica::open(disk.clone(), config()).unwrap_or_else(|error| panic!("boot {boot}: {error}"));
            replica.advance(Millis(1)).unwrap();
            assert_eq!(replica.view().len() as u64, write_count - 1, "all that was acknowledged is there");
            assert!(replica.is_disk_full());

            let copy = disk.image();
            copy.lose_unsynced();
            let reopen_result = Replica::open(copy, config());
            assert!(reopen_result.is_ok(), "the truncation is durable: {:?}", reopen_result.err());
        }
    }

    #[test]
    fn slow_syncs_accumulate_until_a_fast_one() {
        let mut slow_disk = SlowDisk::default();
        slow_disk.record_sync(200);
        assert!(slow_disk.allows_long_steps());

        for _ in 0..timing::SLOW_SYNCS - 2 {
            slow_disk.record_sync(200);
        }

        assert!(!slow_disk.allows_long_steps());
        assert!(slow_disk.consecutive_slow_syncs < timing::SLOW_SYNCS);

        slow_disk.record_sync(1);
        assert_eq!(slow_disk.consecutive_slow_syncs, 0);

        slow_disk.record_sync(1_200);
        assert!(slow_disk.consecutive_slow_syncs >= timing::SLOW_SYNCS);
    }
}
