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

    pub(super) fn take_piece(&mut self, from: NodeId, stream: u64, piece: Piece) {
        if self.leads() || !self.follower.is_from(from, stream) {
            return self.say(from, stream, &Feed::Leave);
        }
        if piece.data.len() > limits::FEED_PIECE_BYTES || !piece.is_sound() {
            return self.refuse(from, "invalid snapshot chunk");
        }

        self.follower.heard(self.now, piece.news);
        self.follower.takes_state(self.now);
        self.learn_leader(piece.news);

        let (index, term) = piece.place;
        let log = &self.node.raft.raft_log;
        let committed = log.committed;
        if index <= committed {
            self.say(from, stream, &Feed::Ack { index: self.durable_commit(), fits: true })
        } else if log.match_term(index, term) {
            // The log already has all of the snapshot's entries. They were only not known to be committed.
            let own = self.node.raft.term.max(piece.news.term);
            let message = follow::append(self.config.id.0, own, (index, term), index, Vec::new());
            self.step_fed(message, piece.news);
        } else if self.log.is_disk_full() {
            self.say(from, stream, &Feed::Took { index, pieces: 0, want: Want::Room });
        } else {
            return self.grow(from, stream, piece);
        }

        self.growing = None;
    }

    fn grow(&mut self, from: NodeId, stream: u64, piece: Piece) {
        let place = piece.place;
        let source = (from, stream);

        // Ignore a delayed chunk of a snapshot that the feeder has abandoned. The feeder will not resend the
        // acknowledged chunks of the newer one.
        let newer = |growing: &Growing| growing.source() == source && growing.place() > place;
        if self.growing.as_ref().is_some_and(newer) {
            return;
        }

        let same = |growing: &Growing| growing.source() == source && growing.place() == place;
        let mut growing = match self.growing.take().filter(same) {
            Some(growing) => growing,
            None => Growing::new(from, stream, place, self.state.objects.clone()),
        };

        if let Some(want) = growing.offer(piece) {
            self.say(from, stream, &Feed::Took { index: place.0, pieces: growing.taken(), want });
        }

        self.growing = Some(growing);
    }

    /// Writes and decodes the chunks that arrived since the last round.
    pub(super) fn take_in_fed(&mut self) -> Result<(), Fatal> {
        let fed = self.follower.stream();
        let Some(mut growing) = self.growing.take().filter(|growing| fed == Some(growing.source())) else {
            return Ok(self.log.blocking().drop_fed()?);
        };
        if !growing.is_waiting() {
            self.growing = Some(growing);
            return Ok(());
        }

        let (from, stream) = growing.source();
        let (index, _) = growing.place();
        let written = self.write_pieces(&mut growing)?;
        if !written {
            self.refuse(from, "not enough disk space for the replicated snapshot");
            self.say(from, stream, &Feed::Took { index, pieces: 0, want: Want::Room });
        } else if growing.is_hopeless() {
            self.give_up(from)?;
        } else if growing.is_whole() {
            self.end_growing(growing)?;
        } else {
            self.say(from, stream, &Feed::Took { index, pieces: growing.taken(), want: Want::More });
            self.growing = Some(growing);
        }

        Ok(())
    }

    /// Returns false if the disk has no space for the chunks.
    fn write_pieces(&mut self, growing: &mut Growing) -> Result<bool, Fatal> {
        if growing.taken() == 0 && !self.log.blocking().begin_fed(growing.place().0)? {
            return Ok(false);
        }

        while let Some(piece) = growing.next() {
            if !self.log.blocking().write_fed(&piece, 4 * self.config.snapshot_step_bytes as u64)? {
                return Ok(false);
            }
            growing.take(&piece);
        }

        Ok(true)
    }

    fn end_growing(&mut self, growing: Growing) -> Result<(), Fatal> {
        let (from, stream) = growing.source();
        let place = growing.place();
        let term = growing.term();
        match growing.finish() {
            Ok(state) if (state.applied_index, state.applied_term) == place => {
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
        let Some(installing) = self.installing.take() else { return Ok(()) };
        let Installing { state, from, stream, term } = installing;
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
        let own = self.node.raft.hard_state();
        let term = own.term.max(term).max(applied_term);
        let vote = if term == own.term { own.vote } else { raft::INVALID_ID };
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
