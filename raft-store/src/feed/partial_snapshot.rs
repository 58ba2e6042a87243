//! Reassembles a snapshot from the chunks that a feeder sends, and reports missing chunks back. It buffers no
//! more chunks than a feeder may have in flight. `replica::installing` writes them to disk.

use std::collections::VecDeque;

use super::{ChunkResponse, SnapshotChunk};
use crate::ids::NodeId;
use crate::limits;
use crate::snapshot::{Decoder, SnapshotError};
use crate::state::State;
use crate::state::objects::Objects;

/// A partially received snapshot.
pub(crate) struct PartialSnapshot {
    from: NodeId,
    stream: u64,
    /// The index and term of the snapshot's last entry.
    last_entry: (u64, u64),
    /// The feeder's term.
    term: u64,
    /// Chunks that were received but not written yet.
    pending: VecDeque<Vec<u8>>,
    chunks_written: u64,
    bytes: u64,
    /// The total number of chunks, known once the last one has arrived.
    total_chunks: Option<u64>,
    decoder: Decoder,
}

impl PartialSnapshot {
    /// Starts a transfer. `objects` are the receiver's current objects, which share memory with equal ones in
    /// the snapshot.
    pub(crate) fn new(
        from: NodeId,
        stream: u64,
        last_entry: (u64, u64),
        objects: Objects,
    ) -> PartialSnapshot {
        PartialSnapshot {
            from,
            stream,
            last_entry,
            term: 0,
            pending: VecDeque::new(),
            chunks_written: 0,
            bytes: 0,
            total_chunks: None,
            decoder: Decoder::sharing_with(objects),
        }
    }

    /// The feeder and stream ID.
    pub(crate) fn source(&self) -> (NodeId, u64) {
        (self.from, self.stream)
    }

    /// The index and term of the snapshot's last entry.
    pub(crate) fn last_entry(&self) -> (u64, u64) {
        self.last_entry
    }

    /// Whether a chunk from this feeder and stream is a part of this snapshot.
    pub(crate) fn includes(&self, source: (NodeId, u64), chunk: &SnapshotChunk) -> bool {
        self.source() == source && self.last_entry == chunk.last_entry
    }

    /// Whether it is a delayed chunk of a snapshot that the feeder has abandoned. It must be ignored, because
    /// the feeder will not resend the acknowledged chunks of this one.
    pub(crate) fn supersedes(&self, source: (NodeId, u64), chunk: &SnapshotChunk) -> bool {
        self.source() == source && self.last_entry > chunk.last_entry
    }

    /// The feeder's term.
    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    /// The number of chunks written and decoded.
    pub(crate) fn chunks_written(&self) -> u64 {
        self.chunks_written
    }

    /// Receives a chunk. Returns the response to send immediately if it is a duplicate or out of order.
    pub(crate) fn receive(&mut self, chunk: SnapshotChunk) -> Option<ChunkResponse> {
        let next = self.chunks_written + self.pending.len() as u64;
        self.term = self.term.max(chunk.status.term);

        match chunk.number {
            number if number < next => Some(ChunkResponse::More),
            number if number > next => Some(ChunkResponse::Missing),
            _ if self.pending.len() >= limits::INFLIGHT_CHUNKS || self.total_chunks.is_some() => None,
            number => {
                self.total_chunks = chunk.is_last.then_some(number + 1);
                self.pending.push_back(chunk.data);
                None
            }
        }
    }

    /// The next chunk to write.
    pub(crate) fn next_pending(&mut self) -> Option<Vec<u8>> {
        self.pending.pop_front()
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Decodes a chunk that has been written to disk.
    pub(crate) fn push_written(&mut self, data: &[u8]) {
        self.chunks_written += 1;
        self.bytes += data.len() as u64;
        self.decoder.push(data);
    }

    /// Whether the snapshot is already known to be invalid or too large.
    pub(crate) fn is_invalid(&self) -> bool {
        self.decoder.error().is_some() || self.bytes > limits::SNAPSHOT_BYTES
    }

    /// Whether all chunks have been decoded.
    pub(crate) fn is_complete(&self) -> bool {
        self.total_chunks == Some(self.chunks_written)
    }

    /// Returns the decoded state, if the chunks form a valid snapshot.
    pub(crate) fn finish(self) -> Result<State, SnapshotError> {
        self.decoder.finish()
    }
}
