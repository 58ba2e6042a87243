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
use crate::feed::growing::Growing;
use crate::feed::{Feed, Piece, Want, follow};
use crate::ids::NodeId;
use crate::state::State;
use crate::storage::{Memory, Tail};
use crate::{limits, raft_log_drain};

/// A complete snapshot from a feed, already on disk, that waits for Raft to finish its round.
pub(super) struct Installing {
    state: State,
    from: NodeId,
    stream: u64,
    term: u64,
}

impl<D: Disk> Replica<D> {
    /// Whether a snapshot is arriving over a feed. No entries are applied meanwhile.
    pub fn is_loading_snapshot(&self) -> bool {
        self.growing.is_some() || self.installing.is_some()
    }

    pub(super) fn take_piece(&mut self, from: NodeId, stream: u64, chunk: Piece) {
        if self.leads() || !self.follower.is_from(from, stream) {
            return self.say(from, stream, &Feed::Leave);
        }
        if chunk.data.len() > limits::FEED_PIECE_BYTES || !chunk.is_sound() {
            return self.refuse(from, "invalid snapshot chunk");
        }

        self.follower.heard(self.now, chunk.news);
        self.follower.takes_state(self.now);
        self.learn_leader(chunk.news);

        let (index, term) = chunk.place;
        let log = &self.node.raft.raft_log;
        let committed = log.committed;
        if index <= committed {
            self.say(from, stream, &Feed::Ack { index: self.durable_commit(), fits: true })
        } else if log.match_term(index, term) {
            // The log already has all of the snapshot's entries. They were only not known to be committed.
            let current_term = self.node.raft.term.max(chunk.news.term);
            let message = follow::append(self.config.id.0, current_term, (index, term), index, Vec::new());
            self.step_fed(message, chunk.news);
        } else if self.log.is_disk_full() {
            self.say(from, stream, &Feed::Took { index, pieces: 0, want: Want::Room });
        } else {
            return self.grow(from, stream, chunk);
        }

        self.growing = None;
    }

    fn grow(&mut self, from: NodeId, stream: u64, chunk: Piece) {
        let last_entry = chunk.place;
        let source = (from, stream);

        // Ignore a delayed chunk of a snapshot that the feeder has abandoned. The feeder will not resend the
        // acknowledged chunks of the newer one.
        let is_newer = |partial: &Growing| partial.source() == source && partial.place() > last_entry;
        if self.growing.as_ref().is_some_and(is_newer) {
            return;
        }

        let is_same = |partial: &Growing| partial.source() == source && partial.place() == last_entry;
        let mut partial = match self.growing.take().filter(is_same) {
            Some(partial) => partial,
            None => Growing::new(from, stream, last_entry, self.state.objects.clone()),
        };

        if let Some(response) = partial.offer(chunk) {
            self.say(
                from,
                stream,
                &Feed::Took { index: last_entry.0, pieces: partial.taken(), want: response },
            );
        }

        self.growing = Some(partial);
    }

    /// Writes and decodes the chunks that arrived since the last round.
    pub(super) fn take_in_fed(&mut self) -> Result<(), Fatal> {
        let current_source = self.follower.stream();
        let Some(mut partial) =
            self.growing.take().filter(|partial| current_source == Some(partial.source()))
        else {
            return Ok(self.log.blocking().drop_fed()?);
        };
        if !partial.is_waiting() {
            self.growing = Some(partial);
            return Ok(());
        }

        let (from, stream) = partial.source();
        let (index, _) = partial.place();
        let written = self.write_pieces(&mut partial)?;
        if !written {
            self.refuse(from, "not enough disk space for the replicated snapshot");
            self.say(from, stream, &Feed::Took { index, pieces: 0, want: Want::Room });
        } else if partial.is_hopeless() {
            self.give_up(from)?;
        } else if partial.is_whole() {
            self.end_growing(partial)?;
        } else {
            self.say(from, stream, &Feed::Took { index, pieces: partial.taken(), want: Want::More });
            self.growing = Some(partial);
        }

        Ok(())
    }

    /// Returns false if the disk has no space for the chunks.
    fn write_pieces(&mut self, partial: &mut Growing) -> Result<bool, Fatal> {
        if partial.taken() == 0 && !self.log.blocking().begin_fed(partial.place().0)? {
            return Ok(false);
        }

        while let Some(chunk) = partial.next() {
            if !self.log.blocking().write_fed(&chunk, 4 * self.config.snapshot_step_bytes as u64)? {
                return Ok(false);
            }
            partial.take(&chunk);
        }

        Ok(true)
    }

    fn end_growing(&mut self, partial: Growing) -> Result<(), Fatal> {
        let (from, stream) = partial.source();
        let last_entry = partial.place();
        let term = partial.term();
        match partial.finish() {
            Ok(state) if (state.applied_index, state.applied_term) == last_entry => {
                self.log.blocking().end_fed()?;
                self.installing = Some(Installing { state, from, stream, term });
                Ok(())
            }
            _ => self.give_up(from),
        }
    }

    /// Discards an invalid snapshot, and avoids its feeder for a long time.
    fn give_up(&mut self, from: NodeId) -> Result<(), Fatal> {
        self.refuse(from, "invalid replicated snapshot");
        if let Some((feeder, stream)) = self.follower.shun(self.now) {
            self.say(feeder, stream, &Feed::Leave);
        }
        Ok(self.log.blocking().drop_fed()?)
    }

    /// Installs a received snapshot if it is newer. Call this only while the disk is idle, because it
    /// recreates the Raft node.
    pub(super) fn install_fed(&mut self) -> Result<(), Fatal> {
        let Some(received) = self.installing.take() else { return Ok(()) };
        let Installing { state, from, stream, term } = received;
        let index = state.applied_index;
        let applied_term = state.applied_term;

        let log = &self.node.raft.raft_log;
        if self.leads() || index <= log.committed || log.match_term(index, applied_term) {
            self.log.blocking().drop_fed()?;
            return Ok(());
        }

        let supported = self.config.supported;
        if !supported.holds(state.version) {
            return Err(Fatal::ClusterVersion { cluster: state.version, supported });
        }

        let leader = self.node.raft.leader_id;
        let current = self.node.raft.hard_state();
        let term = current.term.max(term).max(applied_term);
        let vote = if term == current.term { current.vote } else { raft::INVALID_ID };
        let hard_state = HardState { term, vote, commit: index };
        self.log.blocking().install(&state, hard_state.clone(), Vec::new())?;

        let memory = Memory::new((index, applied_term), Tail::default(), hard_state, state.clone())
            .in_messages_of(self.config.snapshot_message_bytes);
        let settings = open::settings(&self.config, index);
        self.node = RawNode::new(&settings, memory, &raft_log_drain::logger())
            .map_err(|error| Fatal::Consensus(error.to_string()))?;
        self.set_election_timeout();

        self.node.raft.leader_id =
            if self.state.members.is_empty() || !self.is_member() { leader } else { 0 };
        self.replace_state(state);
        self.incoming = None;
        self.reads.leader_changed();
        self.say(from, stream, &Feed::Ack { index, fits: true });

        Ok(())
    }
}
