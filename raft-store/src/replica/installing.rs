//! Installs a snapshot from a feeder. Each chunk is written to disk and decoded into a new state, which
//! finally replaces the log and the state, as a leader's snapshot would.
//!
//! Rounds stay short for any state size, except the round that frees the old state. Until then, objects that
//! are equal in both states share memory. A partial snapshot is discarded when the feed changes. As in
//! `feeding`, the feed must not look like a leader. These writes block the replica.

use raft::RawNode;
use raft::eraftpb::HardState;

use super::{Replica, open};
use crate::disk::Disk;
use crate::effect::Fatal;
use crate::feed::partial_snapshot::PartialSnapshot;
use crate::feed::{ChunkResponse, FeedMessage, SnapshotChunk, follow};
use crate::ids::NodeId;
use crate::state::State;
use crate::storage::{MemoryStorage, Tail};
use crate::{limits, raft_log_drain};

/// A complete snapshot from a feed, already on disk, that waits for Raft to finish its round.
pub(super) struct ReceivedSnapshot {
    state: State,
    from: NodeId,
    stream: u64,
    term: u64,
}

impl<D: Disk> Replica<D> {
    /// Whether a snapshot is arriving over a feed. No entries are applied meanwhile.
    pub fn is_loading_snapshot(&self) -> bool {
        self.partial_snapshot.is_some() || self.received_snapshot.is_some()
    }

    pub(super) fn handle_chunk(&mut self, from: NodeId, stream: u64, chunk: SnapshotChunk) {
        if self.is_leader() || !self.follower.is_from(from, stream) {
            return self.send_feed(from, stream, &FeedMessage::Leave);
        }
        if chunk.data.len() > limits::CHUNK_BYTES || !chunk.is_valid() {
            return self.reject(from, "invalid snapshot chunk");
        }

        self.follower.record_status(self.now, chunk.status);
        self.follower.record_chunk(self.now);
        self.learn_leader(chunk.status);

        let (index, term) = chunk.last_entry;
        let log = &self.node.raft.raft_log;
        let committed = log.committed;
        if index <= committed {
            self.send_feed(from, stream, &FeedMessage::Ack { index: self.durable_commit(), fits: true })
        } else if log.match_term(index, term) {
            // The log already has all of the snapshot's entries. They were only not known to be committed.
            let current_term = self.node.raft.term.max(chunk.status.term);
            let message = follow::append(self.config.id.0, current_term, (index, term), index, Vec::new());
            self.step_feed_append(message, chunk.status);
        } else if self.log.is_disk_full() {
            self.send_feed(
                from,
                stream,
                &FeedMessage::ChunkAck { index, chunks: 0, response: ChunkResponse::DiskFull },
            );
        } else {
            return self.buffer_chunk(from, stream, chunk);
        }

        self.partial_snapshot = None;
    }

    fn buffer_chunk(&mut self, from: NodeId, stream: u64, chunk: SnapshotChunk) {
        let last_entry = chunk.last_entry;
        let source = (from, stream);

        if self.partial_snapshot.as_ref().is_some_and(|partial| partial.supersedes(source, &chunk)) {
            return;
        }

        let mut partial =
            match self.partial_snapshot.take().filter(|partial| partial.includes(source, &chunk)) {
                Some(partial) => partial,
                None => PartialSnapshot::new(from, stream, last_entry, self.state.objects.clone()),
            };

        if let Some(response) = partial.receive(chunk) {
            self.send_feed(
                from,
                stream,
                &FeedMessage::ChunkAck { index: last_entry.0, chunks: partial.chunks_written(), response },
            );
        }

        self.partial_snapshot = Some(partial);
    }

    /// Writes and decodes the chunks that arrived since the last round.
    pub(super) fn process_chunks(&mut self) -> Result<(), Fatal> {
        let current_source = self.follower.stream();
        let Some(mut partial) =
            self.partial_snapshot.take().filter(|partial| current_source == Some(partial.source()))
        else {
            return Ok(self.log.expect_idle().discard_feed_snapshot()?);
        };

        if !partial.has_pending() {
            self.partial_snapshot = Some(partial);
            return Ok(());
        }

        let (from, stream) = partial.source();
        let (index, _) = partial.last_entry();
        let has_space = self.write_chunks(&mut partial)?;
        if !has_space {
            self.record_refused_snapshot();
            self.reject(from, "not enough disk space for the replicated snapshot");
            self.send_feed(
                from,
                stream,
                &FeedMessage::ChunkAck { index, chunks: 0, response: ChunkResponse::DiskFull },
            );
        } else if partial.is_invalid() {
            self.reject_snapshot(from)?;
        } else if partial.is_complete() {
            self.finish_transfer(partial)?;
        } else {
            self.send_feed(
                from,
                stream,
                &FeedMessage::ChunkAck {
                    index,
                    chunks: partial.chunks_written(),
                    response: ChunkResponse::More,
                },
            );
            self.partial_snapshot = Some(partial);
        }

        Ok(())
    }

    /// Returns false if the disk has no space for the chunks.
    fn write_chunks(&mut self, partial: &mut PartialSnapshot) -> Result<bool, Fatal> {
        if partial.chunks_written() == 0
            && !self.log.expect_idle().begin_feed_snapshot(partial.last_entry().0)?
        {
            return Ok(false);
        }

        while let Some(chunk) = partial.next_pending() {
            if !self
                .log
                .expect_idle()
                .write_feed_snapshot(&chunk, 4 * self.config.snapshot_step_bytes as u64)?
            {
                return Ok(false);
            }
            partial.push_written(&chunk);
        }

        Ok(true)
    }

    fn finish_transfer(&mut self, partial: PartialSnapshot) -> Result<(), Fatal> {
        let (from, stream) = partial.source();
        let last_entry = partial.last_entry();
        let term = partial.term();
        match partial.finish() {
            Ok(state) if (state.applied_index, state.applied_term) == last_entry => {
                self.log.expect_idle().finish_feed_snapshot()?;
                self.received_snapshot = Some(ReceivedSnapshot { state, from, stream, term });
                Ok(())
            }
            _ => self.reject_snapshot(from),
        }
    }

    /// Discards an invalid snapshot.
    fn reject_snapshot(&mut self, from: NodeId) -> Result<(), Fatal> {
        self.ban_feeder(from);
        Ok(self.log.expect_idle().discard_feed_snapshot()?)
    }

    /// Avoids the feeder of an invalid snapshot for a long time.
    pub(super) fn ban_feeder(&mut self, from: NodeId) {
        self.reject(from, "invalid replicated snapshot");
        if let Some((feeder, stream)) = self.follower.ban_feeder(self.now) {
            self.send_feed(feeder, stream, &FeedMessage::Leave);
        }
    }

    /// Installs a received snapshot if it is newer. Call this only while the disk is idle, because it
    /// recreates the Raft node.
    pub(super) fn install_feed_snapshot(&mut self) -> Result<(), Fatal> {
        let Some(received) = self.received_snapshot.take() else { return Ok(()) };
        let ReceivedSnapshot { state, from, stream, term } = received;
        let index = state.applied_index;
        let applied_term = state.applied_term;

        let log = &self.node.raft.raft_log;
        if self.is_leader() || index <= log.committed || log.match_term(index, applied_term) {
            self.log.expect_idle().discard_feed_snapshot()?;
            return Ok(());
        }

        let supported = self.config.supported;
        if !supported.contains(state.version) {
            return Err(Fatal::ClusterVersion { cluster: state.version, supported });
        }

        let leader = self.node.raft.leader_id;
        let old_hard_state = self.node.raft.hard_state();
        let term = old_hard_state.term.max(term).max(applied_term);
        let vote = if term == old_hard_state.term { old_hard_state.vote } else { raft::INVALID_ID };
        let hard_state = HardState { term, vote, commit: index };
        self.log.expect_idle().install(&state, hard_state.clone(), Vec::new())?;

        let memory = MemoryStorage::new((index, applied_term), Tail::default(), hard_state, state.clone())
            .with_max_snapshot_bytes(self.config.snapshot_message_bytes);
        let settings = open::raft_config(&self.config, index);
        self.node = RawNode::new(&settings, memory, &raft_log_drain::logger())
            .map_err(|error| Fatal::Consensus(error.to_string()))?;
        self.set_election_timeout();

        self.node.raft.leader_id =
            if self.state.members.is_empty() || !self.is_member() { leader } else { 0 };
        self.replace_state(state);
        self.incoming_state = None;
        self.reads.leader_changed();
        self.send_feed(from, stream, &FeedMessage::Ack { index, fits: true });

        Ok(())
    }
}
