//! Configuration of one replica. Limits that all replicas must agree on are constants in `limits` instead.

use crate::ids::{ClusterId, NodeId};
use crate::version::Supported;
use crate::{limits, timing};

/// One replica's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// This replica's ID. Never zero.
    pub id: NodeId,
    /// The cluster it belongs to; written into every file and message.
    pub cluster: ClusterId,
    /// How long a commit notification may wait for the next command to carry it, in milliseconds (`timing::STREAM_MS`).
    pub stream_ms: u64,
    /// Seeds election timeouts and the salt of log segments. New for each start, and fixed in the simulator.
    pub seed: u64,
    /// Bytes of log after which a snapshot is written and old segments are deleted. The threshold grows with
    /// the snapshot.
    pub snapshot_every_bytes: u64,
    /// Bytes of a snapshot to write and sync in one round, in addition to the log. Steps get larger when
    /// the log grows quickly.
    pub snapshot_step_bytes: usize,
    /// The total size of all objects above which this replica, as leader, rejects new keys.
    pub state_bytes: u64,
    /// The largest state, in bytes, that is sent to a voter or learner in a single snapshot message. A larger
    /// one is sent in chunks over a feed, to keep the leader's rounds short.
    pub snapshot_message_bytes: u64,
    /// The size of a snapshot chunk in a feed.
    pub feed_piece_bytes: usize,
    /// Bytes of applied entries kept in memory for followers that lag a little. More are kept if the state is
    /// large, or if a node is known to need them.
    pub trailing_bytes: u64,
    /// The size of a log segment, which is zero-filled when it is created.
    pub segment_bytes: u64,
    /// The cluster versions that this replica supports: those of the binary, except in tests.
    pub supported: Supported,
}

impl Config {
    /// The settings of a production replica.
    pub fn new(id: NodeId, cluster: ClusterId, seed: u64) -> Config {
        Config {
            id,
            cluster,
            stream_ms: timing::STREAM_MS,
            seed,
            snapshot_every_bytes: 32 << 20,
            snapshot_step_bytes: 1 << 20,
            state_bytes: limits::STATE_BYTES,
            snapshot_message_bytes: 4 << 20,
            feed_piece_bytes: 256 << 10,
            trailing_bytes: 4 << 20,
            segment_bytes: 8 << 20,
            supported: Supported::OURS,
        }
    }
}
