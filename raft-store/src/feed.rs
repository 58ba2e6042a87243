//! Feeds replicate committed entries to observers (non-voting nodes) from any node that has applied them. The
//! sending node is the *feeder*.
//!
//! This module defines the messages. `serve` is the feeder's side, `follow` is the observer's side, and
//! `replica::feeding` connects both to Raft. Only committed and applied entries are sent, so nothing is ever
//! rolled back. Each batch names the entry that precedes it, so neither side has to trust the other's
//! position. The wire format is in docs/formats/raft-store.md and the rationale in docs/decisions/0109.

pub(crate) mod follow;
pub(crate) mod partial_snapshot;
pub(crate) mod recent_hashes;
pub(crate) mod serve;
#[cfg(test)]
mod tests;
mod transfer;

use bincode::{Decode, Encode};
use raft::eraftpb::{Entry, EntryType};

use crate::codec::{self, CodecError};
use crate::ids::NodeId;
use crate::limits;
use crate::state::State;

/// The pseudo node ID of a feed. Appends built from feed batches come from it, and Raft's responses go to it.
pub(crate) const FEED_NODE_ID: u64 = u64::MAX;
/// Larger terms and indexes are invalid and could overflow.
const TERM_INDEX_LIMIT: u64 = u64::MAX / 4;

/// The part of the state that a feed replicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Scope {
    /// The whole state.
    Full,
    /// Only what one node needs. Not supported in this version.
    Node,
}

/// A position in the applied log, with the state hash at that position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LogPosition {
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) hash: [u8; 32],
}

/// The feeder's view of the cluster, included in everything it sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct FeederStatus {
    /// The feeder's term.
    pub(crate) term: u64,
    /// The leader's ID, or 0 if it is unknown.
    pub(crate) leader: u64,
    /// The feeder's commit index.
    pub(crate) commit: u64,
    /// The number of feeds between the feeder and a voter.
    pub(crate) hops: u32,
}

/// One entry of a batch. Its position in the batch determines its index.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct FeedEntry {
    pub(crate) kind: u8,
    pub(crate) term: u64,
    pub(crate) data: Vec<u8>,
    pub(crate) context: Vec<u8>,
}

/// Consecutive entries. A batch with no entries that follows index 0 carries only the feeder's status.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Batch {
    pub(crate) status: FeederStatus,
    /// The index and term of the preceding entry.
    pub(crate) after: (u64, u64),
    pub(crate) entries: Vec<FeedEntry>,
    /// The state hash after the last entry, if the feeder still has it.
    pub(crate) hash: Option<[u8; 32]>,
}

/// A snapshot (`crate::snapshot`) in a single message. No current version sends it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct WholeSnapshot {
    pub(crate) status: FeederStatus,
    pub(crate) data: Vec<u8>,
}

/// A chunk of a snapshot (`crate::snapshot`), for a node that is too far behind.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SnapshotChunk {
    pub(crate) status: FeederStatus,
    /// The index and term of the snapshot's last entry.
    pub(crate) last_entry: (u64, u64),
    /// The chunk's number, starting at 0.
    pub(crate) number: u64,
    pub(crate) is_last: bool,
    /// CRC32C of the data.
    pub(crate) checksum: u32,
    pub(crate) data: Vec<u8>,
}

/// The receiver's response to a snapshot chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum ChunkResponse {
    /// Send the next chunks.
    More,
    /// Resend the chunks that are missing before the one just received.
    Missing,
    /// Stop: the disk has no space for the snapshot.
    DiskFull,
}

/// Why a subscription was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum RejectReason {
    /// The feeder has reached its subscriber limit.
    Full,
    /// The feeder is behind the subscriber, or has no contact with a leader.
    Behind,
    /// This version does not support the scope.
    ScopeNotServed,
    /// The state hashes differ at the subscriber's position.
    Diverged,
}

/// The messages of a feed. This is a wire format: add variants only at the end, and never change existing
/// ones.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum FeedMessage {
    /// Requests a feed from this position.
    Subscribe { scope: Scope, from: LogPosition },
    /// Entries, or only the feeder's status.
    Batch(Batch),
    /// Obsolete: never sent, and rejected if received.
    Snapshot(WholeSnapshot),
    /// The subscriber's durable index, or its volatile one while its disk is blocked. This only controls the
    /// flow. `fits` is false if a batch did not continue from it.
    Ack { index: u64, fits: bool },
    /// Rejects a subscription and suggests other feeders.
    Rejected { reason: RejectReason, others: Vec<NodeId> },
    /// Ends the feed. Either side can send it.
    Leave,
    /// Requests a read index, which the leader must confirm.
    ReadIndexRequest { boot: u64, counter: u64 },
    /// The read index. Once it is applied, every write acknowledged before the request is visible.
    ReadIndexResponse { boot: u64, counter: u64, index: u64 },
    /// A chunk of the snapshot that starts the feed.
    Chunk(SnapshotChunk),
    /// The number of chunks received of the snapshot at this index.
    ChunkAck { index: u64, chunks: u64, response: ChunkResponse },
    /// A read is waiting for this index: send entries up to it without batching.
    Flush { index: u64 },
    /// Tells a voter or learner that the leader's log starts after `base`, so it needs a snapshot. `term` is
    /// the leader's term.
    SnapshotNeeded { term: u64, base: u64 },
    /// Like a fitting `Ack`, from an observer that has caught up. Until the next entries or `Ack`, it needs a heartbeat
    /// only at this interval, and whenever the feeder's status changes. From cluster version 7 on.
    Idle { index: u64, heartbeat_ms: u64 },
}

/// Encodes a feed message.
pub(crate) fn encode(message: &FeedMessage) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(message.max_encoded_len());
    codec::encode_into(message, &mut bytes);
    bytes
}

/// Decodes a feed message. It never panics, and allocations are bounded by the input's length.
pub(crate) fn decode(bytes: &[u8]) -> Result<FeedMessage, CodecError> {
    // Bincode's limit is a compile-time constant, so short messages get a separate, lower one.
    match bytes.len() {
        ..=0x8000 => codec::decode::<FeedMessage, { 1 << 20 }>(bytes),
        _ => codec::decode::<FeedMessage, { 2 * limits::MESSAGE_BYTES }>(bytes),
    }
}

impl FeedMessage {
    /// An upper bound on the encoded size.
    fn max_encoded_len(&self) -> usize {
        // 24 bytes cover the other fields of an entry, and 128 those of the message.
        let entry_len = |entry_len: &FeedEntry| 24 + entry_len.data.len() + entry_len.context.len();
        let data_len = match self {
            FeedMessage::Batch(batch) => batch.entries.iter().map(entry_len).sum(),
            FeedMessage::Chunk(chunk) => chunk.data.len(),
            _ => 0,
        };

        128 + data_len
    }
}

impl FeedEntry {
    pub(crate) fn from_raft(entry: Entry) -> FeedEntry {
        let kind = u8::try_from(entry.entry_type).unwrap_or(u8::MAX);
        FeedEntry { kind, term: entry.term, data: entry.data, context: entry.context }
    }

    pub(crate) fn into_entry(self, index: u64) -> Entry {
        Entry {
            entry_type: i32::from(self.kind),
            term: self.term,
            index,
            data: self.data,
            context: self.context,
            ..Entry::default()
        }
    }
}

impl LogPosition {
    pub(crate) fn of(state: &State) -> LogPosition {
        LogPosition { index: state.applied_index, term: state.applied_term, hash: state.hash }
    }
}

impl FeederStatus {
    fn is_valid(&self) -> bool {
        self.term > 0 && self.term < TERM_INDEX_LIMIT && self.commit < TERM_INDEX_LIMIT
    }
}

impl SnapshotChunk {
    /// Whether the fields are consistent and the checksum matches.
    pub(crate) fn is_valid(&self) -> bool {
        let (index, term) = self.last_entry;
        let is_in_range = index > 0 && index <= self.status.commit && term > 0 && term <= self.status.term;
        self.status.is_valid()
            && is_in_range
            && self.number < TERM_INDEX_LIMIT
            && crc32c::crc32c(&self.data) == self.checksum
    }
}

impl Batch {
    /// Whether the batch carries only the feeder's status.
    pub(crate) fn is_status_only(&self) -> bool {
        self.entries.is_empty() && self.after.0 == 0
    }

    /// The size of the entries' data.
    pub(crate) fn data_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.data.len() as u64).sum()
    }

    /// The index of the batch's last entry.
    pub(crate) fn end(&self) -> u64 {
        self.after.0 + self.entries.len() as u64
    }

    /// Whether the indexes and terms are consistent, which Raft would not check.
    pub(crate) fn is_valid(&self) -> bool {
        if !self.status.is_valid() || self.is_status_only() {
            return self.status.is_valid();
        }

        let (index, term) = self.after;
        let has_valid_predecessor = index > 0 && index < TERM_INDEX_LIMIT && term > 0;
        let mut previous_term = term;
        let has_valid_entries = self.entries.iter().all(|entry| {
            let is_ascending = std::mem::replace(&mut previous_term, entry.term) <= entry.term;
            is_ascending && EntryType::from_i32(i32::from(entry.kind)).is_some()
        });

        has_valid_predecessor
            && has_valid_entries
            && previous_term <= self.status.term
            && self.end() <= self.status.commit
    }
}
