//! Follows the cluster in memory while the disk cannot: it is full, it hangs, or it has no space for the
//! snapshot that it needs (docs/decisions/0103).
//!
//! The *volatile state* is a second state that continues from the durable one with the entries of a feed. A
//! feed carries only committed entries, which are durable on a majority, so readers may see them. Raft never
//! does: its votes, acknowledgements, log position and membership come from the durable state alone, and no
//! subscriber is fed from memory. The feed's own acknowledgements only control its flow.
//!
//! Once the disk works, the durable state catches up like that of any lagging replica. The volatile state
//! stands still meanwhile, and is dropped when it has been overtaken.

mod apply;

use super::Replica;
use super::reads::ReadSource;
use crate::disk::Disk;
use crate::feed::partial_snapshot::PartialSnapshot;
use crate::feed::{Batch, ChunkResponse, FeedMessage, LogPosition, SnapshotChunk};
use crate::ids::{Millis, NodeId, ReadId};
use crate::state::State;
use crate::view::View;
use crate::{limits, timing};

use apply::Continuation;

/// What this replica knows beyond its disk.
#[derive(Default)]
pub(super) struct Volatile {
    view: Option<View>,
    /// A snapshot that is being decoded without being written.
    partial_snapshot: Option<PartialSnapshot>,
    /// When a snapshot did not fit on the disk, unless there has been space for one since.
    snapshot_refused_at: Option<Millis>,
}

impl<D: Disk> Replica<D> {
    /// The newest committed state that this replica knows. While the disk is full or hangs, that is newer than
    /// [`Replica::view`], and advances without an `Effect::Applied`.
    ///
    /// It never goes back while the replica runs, but a restart loses the difference. A driver that has served
    /// it must therefore complete a read before it serves local state again.
    pub fn newest_view(&self) -> View {
        self.volatile_view().cloned().unwrap_or_else(|| self.view())
    }

    /// Whether [`Replica::newest_view`] has entries that are not on this replica's disk.
    pub fn is_ahead_of_disk(&self) -> bool {
        self.volatile_view().is_some()
    }

    /// Like `Input::Read`, for a read that is served from [`Replica::newest_view`]. It also succeeds while the
    /// disk is full or hangs.
    pub fn read_newest(&mut self, now: Millis, id: ReadId) {
        self.now = self.now.max(now);
        if !self.is_stopped {
            self.reads.enqueue(id, ReadSource::Newest, self.now);
        }
    }

    fn volatile_view(&self) -> Option<&View> {
        self.volatile.view.as_ref().filter(|view| view.applied().0 > self.state.applied_index)
    }

    pub(super) fn newest_state(&self) -> &State {
        self.volatile_view().map_or(&self.state, View::state)
    }

    /// Whether the feed goes to the volatile state. A leader has no feed, and yields instead.
    pub(super) fn follows_in_memory(&self) -> bool {
        !self.is_leader() && (self.lacks_space() || self.is_disk_stalled())
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.log.is_disk_full() || self.volatile.snapshot_refused_at.is_some()
    }

    /// The position from which a new feed starts.
    pub(super) fn feed_position(&self) -> LogPosition {
        LogPosition::of(if self.follows_in_memory() { self.newest_state() } else { &self.state })
    }

    /// The leader for clients. A voter that was replaced cannot store that, so Raft still waits for a leader
    /// that no longer contacts it. Its feeder knows better.
    pub(super) fn known_leader(&self) -> Option<NodeId> {
        if self.follows_in_memory()
            && self.is_feeder_current()
            && let Some((_, status, _)) = self.follower.feeder_status()
            && status.term >= self.node.raft.term
            && status.leader != self.config.id.0
        {
            return Some(NodeId(status.leader));
        }

        self.leader()
    }

    /// Applies a feed message in memory if the disk cannot take it. Returns the message if the durable state
    /// should get it too.
    pub(super) fn divert_to_memory(
        &mut self,
        from: NodeId,
        stream: u64,
        message: FeedMessage,
    ) -> Option<FeedMessage> {
        if !self.follows_in_memory() {
            return Some(message);
        }

        match message {
            FeedMessage::Batch(batch) => {
                self.apply_batch_in_memory(from, stream, &batch);

                // A stalled disk may only be slow, and an observer has no other source of entries.
                let is_needed_on_disk = !self.lacks_space() && !self.is_member() && !batch.entries.is_empty();
                is_needed_on_disk.then_some(FeedMessage::Batch(batch))
            }
            FeedMessage::Chunk(chunk) if !self.is_being_written(from, stream, &chunk) => {
                self.load_chunk_in_memory(from, stream, chunk);
                None
            }
            message => Some(message),
        }
    }

    /// Whether the chunk belongs to a transfer to the disk, which one slow sync must not end.
    fn is_being_written(&self, from: NodeId, stream: u64, chunk: &SnapshotChunk) -> bool {
        let partial = self.partial_snapshot.as_ref();
        !self.lacks_space() && partial.is_some_and(|partial| partial.includes((from, stream), chunk))
    }

    fn apply_batch_in_memory(&mut self, from: NodeId, stream: u64, batch: &Batch) {
        if !self.follower.is_from(from, stream) {
            return self.send_feed(from, stream, &FeedMessage::Leave);
        }
        if !batch.is_valid() {
            return self.reject(from, "invalid replication batch");
        }

        self.follower.record_status(self.now, batch.status);
        self.learn_leader(batch.status);

        let index = self.newest_state().applied_index;
        match apply::continue_with(self.newest_state(), batch, &self.config) {
            Continuation::Advanced(state) => {
                self.follower.record_batch(batch.data_bytes());
                self.set_volatile(*state);
            }
            Continuation::Known => {}
            Continuation::Gap => {
                return self.send_feed(from, stream, &FeedMessage::Ack { index, fits: false });
            }
            Continuation::Diverged(index) => return self.report_divergence(index),
            // The durable state reports this as fatal when it gets there.
            Continuation::Unsupported(error) => return self.reject(from, &error.to_string()),
        }

        if self.follower.take_due_ack(self.now).is_some() {
            self.acknowledge_newest(from, stream);
        }
    }

    fn load_chunk_in_memory(&mut self, from: NodeId, stream: u64, chunk: SnapshotChunk) {
        if !self.follower.is_from(from, stream) {
            return self.send_feed(from, stream, &FeedMessage::Leave);
        }
        if chunk.data.len() > limits::CHUNK_BYTES || !chunk.is_valid() {
            return self.reject(from, "invalid snapshot chunk");
        }

        self.follower.record_status(self.now, chunk.status);
        self.follower.record_chunk(self.now);
        self.learn_leader(chunk.status);

        let (index, _) = chunk.last_entry;
        if index <= self.newest_state().applied_index {
            return self.acknowledge_newest(from, stream);
        }

        let source = (from, stream);
        if self.volatile.partial_snapshot.as_ref().is_some_and(|partial| partial.supersedes(source, &chunk)) {
            return;
        }

        let mut partial = match self.volatile.partial_snapshot.take() {
            Some(partial) if partial.includes(source, &chunk) => partial,
            _ => PartialSnapshot::new(from, stream, chunk.last_entry, self.newest_state().objects.clone()),
        };

        let response = partial.receive(chunk).unwrap_or(ChunkResponse::More);
        while let Some(data) = partial.next_pending() {
            partial.push_written(&data);
        }

        if partial.is_invalid() || partial.is_complete() {
            return self.finish_loading_in_memory(partial);
        }

        let chunks = partial.chunks_written();
        self.send_feed(from, stream, &FeedMessage::ChunkAck { index, chunks, response });
        self.volatile.partial_snapshot = Some(partial);
    }

    fn finish_loading_in_memory(&mut self, partial: PartialSnapshot) {
        let (from, stream) = partial.source();
        let last_entry = partial.last_entry();
        let is_usable = |state: &State| {
            (state.applied_index, state.applied_term) == last_entry
                && self.config.supported.contains(state.version)
        };

        match partial.finish().ok().filter(is_usable) {
            Some(state) => {
                self.set_volatile(state);
                self.acknowledge_newest(from, stream);
            }
            None => self.ban_feeder(from),
        }
    }

    fn set_volatile(&mut self, state: State) {
        if planted!(VolatileMembersUsed) {
            self.state.members = state.members.clone();
        }

        self.volatile.view = Some(state.into());
    }

    fn acknowledge_newest(&mut self, feeder: NodeId, stream: u64) {
        let index = self.newest_state().applied_index;
        self.send_feed(feeder, stream, &FeedMessage::Ack { index, fits: true });
    }

    /// Records that a snapshot did not fit on the disk. The next one goes to the volatile state.
    pub(super) fn record_refused_snapshot(&mut self) {
        self.volatile.snapshot_refused_at.get_or_insert(self.now);
    }

    /// Returns to the disk once it has space for a snapshot. This is not tried before the feeder has had the
    /// time to repeat its snapshot, because the state's size may have changed.
    pub(super) fn check_snapshot_space(&mut self) {
        let Some(refused_at) = self.volatile.snapshot_refused_at else { return };
        let has_waited = self.now.since(refused_at) >= timing::SNAPSHOT_SPACE_CHECK_MS;
        if !has_waited || self.volatile.partial_snapshot.is_some() {
            return;
        }

        let needed_bytes = self.newest_state().bytes() + self.config.segment_bytes;
        if self.log.if_idle().is_some_and(|log| log.has_free_space(needed_bytes)) {
            self.volatile.snapshot_refused_at = None;
        }
    }

    /// Records that a snapshot did fit.
    pub(super) fn record_installed_snapshot(&mut self) {
        self.volatile.snapshot_refused_at = None;
    }

    /// Frees a volatile state that has been overtaken, and a snapshot that will not be completed.
    pub(super) fn release_volatile(&mut self) {
        if !self.is_ahead_of_disk() {
            self.volatile.view = None;
        }

        let source = self.follower.stream().filter(|_| self.follows_in_memory());
        let newest_index = self.newest_state().applied_index;
        self.volatile
            .partial_snapshot
            .take_if(|partial| Some(partial.source()) != source || partial.last_entry().0 <= newest_index);
    }
}
