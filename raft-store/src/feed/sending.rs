//! Sends a snapshot to an observer in chunks, with flow control and retransmission.
//!
//! Chunks are encoded on demand from the state as it was at the start, so the transfer needs no second copy
//! and never blocks the replica for long.

use std::collections::VecDeque;

use super::{Feed, News, Piece, encode};
use crate::ids::Millis;
use crate::snapshot::Encoder;
use crate::state::State;
use crate::{limits, timing};

/// A snapshot transfer in progress.
pub(super) struct Sending {
    encoder: Encoder,
    /// The index and term of the snapshot's last entry.
    place: (u64, u64),
    /// Bytes that are encoded but not sent yet.
    encoded: Vec<u8>,
    /// Chunks that were sent but not acknowledged. `first` is the number of the oldest.
    under_way: VecDeque<Vec<u8>>,
    first: u64,
    /// The total number of chunks, known once the last one is encoded.
    pieces: Option<u64>,
    /// When the receiver last made progress.
    moved: Millis,
    /// The receiver has lost chunks that it had acknowledged.
    lost: bool,
    /// The time of the last retransmission. `again_ms` is the delay before the next.
    repeated: Millis,
    again_ms: u64,
}

impl Sending {
    pub(super) fn new(now: Millis, state: State) -> Sending {
        Sending {
            place: (state.applied_index, state.applied_term),
            encoder: Encoder::new(state),
            encoded: Vec::new(),
            under_way: VecDeque::new(),
            first: 0,
            pieces: None,
            moved: now,
            lost: false,
            repeated: Millis(0),
            again_ms: timing::FEED_PIECE_AGAIN_MS,
        }
    }

    /// The index of the snapshot's last entry.
    pub(super) fn index(&self) -> u64 {
        self.place.0
    }

    /// Handles an acknowledgement of `chunks` chunks. `gap` means that the receiver got a chunk out of order.
    pub(super) fn took(&mut self, now: Millis, chunks: u64, gap: bool) {
        while self.first < chunks && self.under_way.pop_front().is_some() {
            self.first += 1;
            self.moved = now;
            self.again_ms = timing::FEED_PIECE_AGAIN_MS;
        }

        if gap && self.first == chunks {
            // Retransmit soon, but not once for every chunk that follows the missing one.
            self.again_ms = self.again_ms.min(timing::FEED_AGAIN_MS);
        }

        // Right after progress, a lower count may only be a delayed response.
        self.lost |= gap && chunks < self.first && now.since(self.moved) >= timing::FEED_PIECE_AGAIN_MS;
    }

    /// Whether the transfer has failed: the complete snapshot was not installed in time, acknowledgements
    /// have stopped, or the receiver has lost chunks.
    pub(super) fn is_stuck(&self, now: Millis) -> bool {
        let is_all_acked = self.pieces == Some(self.first);
        let timeout_ms = if is_all_acked { timing::FEED_INSTALL_MS } else { timing::FEED_STUCK_MS };
        self.lost || now.since(self.moved) >= timeout_ms
    }

    /// The messages to be sent now.
    pub(super) fn messages(&mut self, now: Millis, status: News, chunk_bytes: usize) -> Vec<Vec<u8>> {
        let mut messages = self.again(now, status);
        while self.under_way.len() < limits::FEED_PIECES && self.pieces.is_none() {
            let number = self.first + self.under_way.len() as u64;
            let data = self.cut(number, chunk_bytes);
            messages.push(self.message(status, number, &data));
            self.under_way.push_back(data);
        }

        messages
    }

    /// Retransmits the unacknowledged chunks if they have timed out.
    fn again(&mut self, now: Millis, status: News) -> Vec<Vec<u8>> {
        let wait_ms = self.again_ms;
        if self.under_way.is_empty() || now.since(self.moved.max(self.repeated)) < wait_ms {
            return Vec::new();
        }

        self.again_ms = (wait_ms.max(timing::FEED_PIECE_AGAIN_MS) * 2).min(timing::FEED_AGAIN_MOST_MS);
        self.repeated = now;

        let numbered = (self.first..).zip(&self.under_way);
        numbered.map(|(number, data)| self.message(status, number, data)).collect()
    }

    fn cut(&mut self, number: u64, chunk_bytes: usize) -> Vec<u8> {
        while self.encoded.len() <= chunk_bytes {
            let more = self.encoder.next(chunk_bytes);
            if more.is_empty() {
                self.pieces = Some(number + 1);
                return std::mem::take(&mut self.encoded);
            }
            self.encoded.extend_from_slice(&more);
        }

        let rest = self.encoded.split_off(chunk_bytes);
        std::mem::replace(&mut self.encoded, rest)
    }

    fn message(&self, status: News, number: u64, data: &[u8]) -> Vec<u8> {
        encode(&Feed::Piece(Piece {
            news: status,
            place: self.place,
            number,
            last: self.pieces == Some(number + 1),
            checksum: crc32c::crc32c(data),
            data: data.to_vec(),
        }))
    }
}
