//! Periodic maintenance: persisting the commit index after a burst of writes, taking snapshots, trimming the
//! in-memory log, compacting the history, and timing out snapshot transfers. An idle replica writes nothing.

use std::collections::{BTreeMap, VecDeque};

use raft::ProgressState;

use super::Replica;
use crate::command::Command;
use crate::disk::Disk;
use crate::ids::{Millis, NodeId, Revision};
use crate::log::job::{Maintenance, SnapshotStep};
use crate::timing;

/// The in-memory log may grow to the latest snapshot's size divided by this. A node that lags by less gets
/// entries instead of a snapshot.
const TRAILING_DIVISOR: u64 = 64;

/// The state of periodic maintenance.
pub(super) struct Housekeeping {
    /// Whether a tick has passed since the commit index was last considered for storing.
    has_ticked: bool,
    /// Whether this round has not taken its snapshot step yet.
    may_step: bool,
    /// Everything applied before the last stop lies at or below this index.
    catch_up_index: u64,
    revision_samples: VecDeque<(Millis, Revision)>,
    snapshots_in_flight: BTreeMap<NodeId, Millis>,
    /// When this leader last notified each peer that it needs a snapshot.
    snapshot_notices: BTreeMap<NodeId, Millis>,
    /// When each of this leader's peers last responded. Raft clears its own activity flag at each quorum check.
    last_response: BTreeMap<u64, Millis>,
    /// Whether this replica was the leader at the last check.
    was_leader: bool,
}

impl Housekeeping {
    pub(super) fn new(catch_up_index: u64) -> Housekeeping {
        Housekeeping {
            has_ticked: false,
            may_step: false,
            catch_up_index,
            revision_samples: VecDeque::new(),
            snapshots_in_flight: BTreeMap::new(),
            snapshot_notices: BTreeMap::new(),
            last_response: BTreeMap::new(),
            was_leader: false,
        }
    }

    pub(super) fn record_tick(&mut self) {
        self.has_ticked = true;
    }

    pub(super) fn begin_round(&mut self) {
        self.may_step = true;
    }

    /// If a new leader replaced the log's tail with a shorter one, the removed entries were never applied.
    pub(super) fn record_log_end(&mut self, last_index: u64) {
        self.catch_up_index = self.catch_up_index.min(last_index.max(1));
    }

    pub(super) fn is_caught_up(&self, applied: u64) -> bool {
        applied > 0 && (applied >= self.catch_up_index || planted!(ServedBeforeCaughtUp))
    }

    /// Bridges the time from a quorum check to the peer's next heartbeat response.
    pub(super) fn was_just_active(&self, peer: NodeId, now: Millis) -> bool {
        self.last_response.get(&peer.0).is_some_and(|at| now.since(*at) <= timing::HEARTBEAT_MS)
    }

    pub(super) fn record_snapshot_sent(&mut self, peer: NodeId, now: Millis) {
        self.snapshots_in_flight.insert(peer, now);
    }

    pub(super) fn record_snapshot_report(&mut self, peer: NodeId) {
        self.snapshots_in_flight.remove(&peer);
    }

    pub(super) fn take_overdue_snapshots(&mut self, now: Millis) -> Vec<NodeId> {
        let is_overdue = |_: &NodeId, sent_at: &mut Millis| now.since(*sent_at) >= timing::SNAPSHOT_REPORT_MS;
        self.snapshots_in_flight.extract_if(.., is_overdue).map(|(peer, _)| peer).collect()
    }

    /// Whether to notify a peer that it needs a snapshot. Raft requests one at every append, but one notice
    /// per heartbeat is enough.
    pub(super) fn claim_snapshot_notice(&mut self, peer: NodeId, now: Millis) -> bool {
        let is_due =
            self.snapshot_notices.get(&peer).is_none_or(|at| now.since(*at) >= timing::HEARTBEAT_MS / 2);
        if is_due {
            self.snapshot_notices.insert(peer, now);
        }
        is_due
    }

    /// Whether a peer was recently notified that it needs a snapshot.
    pub(super) fn needs_snapshot(&self, peer: NodeId, now: Millis) -> bool {
        self.snapshot_notices.get(&peer).is_some_and(|at| now.since(*at) < timing::SNAPSHOT_NOTICE_TTL_MS)
    }

    /// Samples the current revision, and returns the newest sample that is older than the history's retention.
    fn sample(&mut self, now: Millis, revision: Revision) -> Option<Revision> {
        if self.revision_samples.back().is_some_and(|(at, _)| now.since(*at) < timing::HISTORY_SAMPLE_MS) {
            return None;
        }

        self.revision_samples.push_back((now, revision));
        let mut floor = None;
        while self.revision_samples.front().is_some_and(|(at, _)| now.since(*at) >= timing::HISTORY_MS) {
            floor = self.revision_samples.pop_front().map(|(_, revision)| revision);
        }

        floor
    }
}

impl<D: Disk> Replica<D> {
    /// The disk maintenance that is due, if any. A queued batch stores the commit index anyway.
    pub(super) fn plan_maintenance(&mut self, is_batch_queued: bool) -> Option<Maintenance> {
        let log = self.log.if_idle()?;
        let would_delay_election = self.writes.is_slow() && self.leader().is_none();

        let may_step = self.housekeeping.may_step && !would_delay_election;
        let starts_snapshot = may_step
            && !log.is_disk_full()
            && log.wants_snapshot(self.config.snapshot_every_bytes, self.state.applied_index);
        let takes_step = starts_snapshot || (may_step && log.has_snapshot_work());

        let has_ticked = std::mem::take(&mut self.housekeeping.has_ticked);
        let is_commit_due = (has_ticked && self.now >= self.writes.commit_due())
            || self.unapplied.first().is_some_and(|entry| self.awaits_stored_commit(entry));
        let commit = self.durable_commit();
        let stores_commit = is_commit_due && !is_batch_queued && commit > log.hard_state().commit;

        let restores_reserve = std::mem::take(&mut self.slow_disk.is_reserve_due);
        if !takes_step && !stores_commit && !restores_reserve {
            return None;
        }

        self.housekeeping.may_step = false;
        let step = SnapshotStep {
            bytes: self.config.snapshot_step_bytes,
            may_be_long: self.slow_disk.allows_long_steps(),
        };
        Some(Maintenance {
            commit: stores_commit.then_some(commit),
            restores_reserve,
            snapshot: starts_snapshot.then(|| Box::new(self.state.clone())),
            step: takes_step.then_some(step),
        })
    }

    /// Drops the in-memory entries that no node is expected to need. Call this after subscribers have been
    /// offered the newly applied entries.
    pub(super) fn compact_memory_log(&mut self) {
        let applied = self.state.applied_index;
        let trailing_bytes = self.config.trailing_bytes.max(self.log.snapshot_bytes() / TRAILING_DIVISOR);
        if self.node.store().needs_compaction(applied, trailing_bytes) {
            let first_needed_index = self.needed_by_others();
            self.node.mut_store().compact(applied, trailing_bytes, first_needed_index);
        }
    }

    pub(super) fn track_responsive_peers(&mut self) {
        let is_leader = self.is_leader();
        let was_leader = std::mem::replace(&mut self.housekeeping.was_leader, is_leader);

        if !is_leader {
            self.housekeeping.snapshot_notices.clear();
            return self.housekeeping.last_response.clear();
        }

        let own_id = self.config.id.0;
        let now = self.now;
        let others = self.node.raft.prs().iter().filter(|(id, _)| **id != own_id);

        // A new leader does not know which peers were responsive, so it assumes that all were.
        let active_peers = others.filter(|(_, peer)| peer.recent_active || !was_leader);
        let last_response = &mut self.housekeeping.last_response;
        last_response.extend(active_peers.map(|(id, _)| (*id, now)));
        last_response.retain(|_, at| now.since(*at) < timing::PEER_RETENTION_MS);
    }

    /// The first entry that a peer or subscriber still needs, either now or after its snapshot.
    fn needed_by_others(&self) -> Option<u64> {
        let base = self.node.store().base();
        let last_response = &self.housekeeping.last_response;
        let peers =
            self.node.raft.prs().iter().filter(|(id, _)| self.is_leader() && **id != self.config.id.0);
        let needed_indexes = peers.filter_map(|(id, peer)| match peer.state {
            // Keep the entries after the snapshot until its result is known. Installing it may take long.
            ProgressState::Snapshot => Some(peer.pending_snapshot + 1),
            _ if !last_response.contains_key(id) => None,
            // Either a new leader does not know the peer's position yet, or the peer is receiving a snapshot
            // over a feed and will need the entries after it.
            _ if peer.matched < base => Some(base + 1),
            _ => Some(peer.matched + 1),
        });

        needed_indexes.chain(self.feeder.needed_indexes()).filter(|index| *index > base).min()
    }

    /// On the leader, proposes compacting the history by age. Every replica takes samples, so that a new leader
    /// knows the ages too.
    pub(super) fn sample_history(&mut self) {
        let Some(floor) = self.housekeeping.sample(self.now, self.state.revision) else { return };
        if !self.is_established() {
            return;
        }

        let drops_changes = self.state.history.oldest_revision().is_some_and(|oldest| oldest <= floor);
        if drops_changes && !self.log.is_disk_full() && !self.has_uncommitted_internal() {
            self.propose_internal(&Command::Compact { floor, epoch: self.state.epoch });
        }
    }
}
