//! Reassembles a snapshot from the chunks that a feeder sends, and reports missing chunks back. It buffers no
//! more chunks than a feeder may have in flight. `replica::installing` writes them to disk.

use std::collections::VecDeque;

use super::{Piece, Want};
use crate::ids::NodeId;
use crate::limits;
use crate::snapshot::{Decoder, SnapshotError};
use crate::state::State;
use crate::state::objects::Objects;

/// A partially received snapshot.
pub(crate) struct Growing {
    from: NodeId,
    stream: u64,
    /// The index and term of the snapshot's last entry.
    place: (u64, u64),
    /// The feeder's term.
    term: u64,
    /// Chunks that were received but not written yet.
    waiting: VecDeque<Vec<u8>>,
    taken: u64,
    bytes: u64,
    /// The total number of chunks, known once the last one has arrived.
    pieces: Option<u64>,
    decoder: Decoder,
}

impl Growing {
    /// Starts a transfer. `objects` are the receiver's current objects, which share memory with equal ones in
    /// the snapshot.
    pub(crate) fn new(from: NodeId, stream: u64, last_entry: (u64, u64), objects: Objects) -> Growing {
        Growing {
            from,
            stream,
            place: last_entry,
            term: 0,
            waiting: VecDeque::new(),
            taken: 0,
            bytes: 0,
            pieces: None,
            decoder: Decoder::beside(objects),
        }
    }

    /// The feeder and stream ID.
    pub(crate) fn source(&self) -> (NodeId, u64) {
        (self.from, self.stream)
    }

    /// The index and term of the snapshot's last entry.
    pub(crate) fn place(&self) -> (u64, u64) {
        self.place
    }

    /// The feeder's term.
    pub(crate) fn term(&self) -> u64 {
        self.term
    }

    /// The number of chunks written and decoded.
    pub(crate) fn taken(&self) -> u64 {
        self.taken
    }

    /// Receives a chunk. Returns the response to send immediately if it is a duplicate or out of order.
    pub(crate) fn offer(&mut self, chunk: Piece) -> Option<Want> {
        let next = self.taken + self.waiting.len() as u64;
        self.term = self.term.max(chunk.news.term);

        match chunk.number {
            number if number < next => Some(Want::More),
            number if number > next => Some(Want::Missing),
            _ if self.waiting.len() >= limits::FEED_PIECES || self.pieces.is_some() => None,
            number => {
                self.pieces = chunk.last.then_some(number + 1);
                self.waiting.push_back(chunk.data);
                None
            }
        }
    }

    /// The next chunk to write.
    pub(crate) fn next(&mut self) -> Option<Vec<u8>> {
        self.waiting.pop_front()
    }

    pub(crate) fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Decodes a chunk that has been written to disk.
    pub(crate) fn take(&mut self, data: &[u8]) {
        self.taken += 1;
        self.bytes += data.len() as u64;
        self.decoder.take(data);
    }

    /// Whether the snapshot is already known to be invalid or too large.
    pub(crate) fn is_hopeless(&self) -> bool {
        self.decoder.error().is_some() || self.bytes > limits::SNAPSHOT_BYTES
    }

    /// Whether all chunks have been decoded.
    pub(crate) fn is_whole(&self) -> bool {
        self.pieces == Some(self.taken)
    }

    /// Returns the decoded state, if the chunks form a valid snapshot.
    pub(crate) fn finish(self) -> Result<State, SnapshotError> {
        self.decoder.finish()
    }
}
