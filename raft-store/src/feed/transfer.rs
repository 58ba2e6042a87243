//! Sends a snapshot to an observer in chunks, with flow control and retransmission.
//!
//! Chunks are encoded on demand from the state as it was at the start, so the transfer needs no second copy
//! and never blocks the replica for long.
//!
//! Voters and learners get large snapshots this way too, because one Raft message would put two more copies
//! in memory. Above 4 MiB, the storage reports "temporarily unavailable" to Raft, and the leader sends
//! `SnapshotNeeded`. The node subscribes to a feed, and answers with an ordinary append response once it has
//! reached the leader's log.
//!
//! A transfer restarts if its feeder is lost, or if more than 128 MB of entries are written meanwhile. With a
//! round trip of 30 ms, 1.2 GB take about 36 s, so a sustained 3.7 MB/s of writes is too much.

use std::collections::VecDeque;

use super::{FeedMessage, FeederStatus, SnapshotChunk, encode};
use crate::ids::Millis;
use crate::snapshot::Encoder;
use crate::state::State;
use crate::{limits, timing};

/// A snapshot transfer in progress.
pub(super) struct SnapshotTransfer {
    encoder: Encoder,
    /// The index and term of the snapshot's last entry.
    last_entry: (u64, u64),
    /// Bytes that are encoded but not sent yet.
    encoded: Vec<u8>,
    /// Chunks that were sent but not acknowledged. `first_unacked` is the number of the oldest.
    in_flight: VecDeque<Vec<u8>>,
    first_unacked: u64,
    /// The total number of chunks, known once the last one is encoded.
    total_chunks: Option<u64>,
    /// When the receiver last made progress.
    last_progress: Millis,
    /// The receiver has lost chunks that it had acknowledged.
    has_lost_chunks: bool,
    /// The time of the last retransmission. `retransmit_delay_ms` is the delay before the next.
    last_retransmit: Millis,
    retransmit_delay_ms: u64,
}

impl SnapshotTransfer {
    pub(super) fn new(now: Millis, state: State) -> SnapshotTransfer {
        SnapshotTransfer {
            last_entry: (state.applied_index, state.applied_term),
            encoder: Encoder::new(state),
            encoded: Vec::new(),
            in_flight: VecDeque::new(),
            first_unacked: 0,
            total_chunks: None,
            last_progress: now,
            has_lost_chunks: false,
            last_retransmit: Millis(0),
            retransmit_delay_ms: timing::CHUNK_RETRANSMIT_MS,
        }
    }

    /// The index of the snapshot's last entry.
    pub(super) fn index(&self) -> u64 {
        self.last_entry.0
    }

    /// Handles an acknowledgement of `chunks` chunks. `has_gap` means that the receiver got a chunk out of order.
    pub(super) fn handle_ack(&mut self, now: Millis, chunks: u64, has_gap: bool) {
        while self.first_unacked < chunks && self.in_flight.pop_front().is_some() {
            self.first_unacked += 1;
            self.last_progress = now;
            self.retransmit_delay_ms = timing::CHUNK_RETRANSMIT_MS;
        }

        if has_gap && self.first_unacked == chunks {
            // Retransmit soon, but not once for every chunk that follows the missing one.
            self.retransmit_delay_ms = self.retransmit_delay_ms.min(timing::RETRANSMIT_DELAY_MS);
        }

        // Right after progress, a lower count may only be a delayed response.
        self.has_lost_chunks |= has_gap
            && chunks < self.first_unacked
            && now.since(self.last_progress) >= timing::CHUNK_RETRANSMIT_MS;
    }

    /// Whether the transfer has failed: the complete snapshot was not installed in time, acknowledgements
    /// have stopped, or the receiver has lost chunks.
    pub(super) fn is_stuck(&self, now: Millis, timeout_factor: u64) -> bool {
        let is_all_acked = self.total_chunks == Some(self.first_unacked);
        let timeout_ms = if is_all_acked { timing::FEED_INSTALL_MS } else { timing::TRANSFER_STALL_MS };
        self.has_lost_chunks || now.since(self.last_progress) >= timeout_ms * timeout_factor
    }

    /// The messages to be sent now.
    pub(super) fn messages(&mut self, now: Millis, status: FeederStatus, chunk_bytes: usize) -> Vec<Vec<u8>> {
        let mut messages = self.retransmit(now, status);
        while self.in_flight.len() < limits::INFLIGHT_CHUNKS && self.total_chunks.is_none() {
            let number = self.first_unacked + self.in_flight.len() as u64;
            let data = self.next_chunk(number, chunk_bytes);
            messages.push(self.message(status, number, &data));
            self.in_flight.push_back(data);
        }

        messages
    }

    /// Retransmits the unacknowledged chunks if they have timed out.
    fn retransmit(&mut self, now: Millis, status: FeederStatus) -> Vec<Vec<u8>> {
        let wait_ms = self.retransmit_delay_ms;
        if self.in_flight.is_empty() || now.since(self.last_progress.max(self.last_retransmit)) < wait_ms {
            return Vec::new();
        }

        self.retransmit_delay_ms =
            (wait_ms.max(timing::CHUNK_RETRANSMIT_MS) * 2).min(timing::MAX_RETRANSMIT_DELAY_MS);
        self.last_retransmit = now;

        let numbered_chunks = (self.first_unacked..).zip(&self.in_flight);
        numbered_chunks.map(|(number, data)| self.message(status, number, data)).collect()
    }

    fn next_chunk(&mut self, number: u64, chunk_bytes: usize) -> Vec<u8> {
        while self.encoded.len() <= chunk_bytes {
            let bytes = self.encoder.next_chunk(chunk_bytes);
            if bytes.is_empty() {
                self.total_chunks = Some(number + 1);
                return std::mem::take(&mut self.encoded);
            }
            self.encoded.extend_from_slice(&bytes);
        }

        let rest = self.encoded.split_off(chunk_bytes);
        std::mem::replace(&mut self.encoded, rest)
    }

    fn message(&self, status: FeederStatus, number: u64, data: &[u8]) -> Vec<u8> {
        encode(&FeedMessage::Chunk(SnapshotChunk {
            status,
            last_entry: self.last_entry,
            number,
            is_last: self.total_chunks == Some(number + 1),
            checksum: crc32c::crc32c(data),
            data: data.to_vec(),
        }))
    }
}
