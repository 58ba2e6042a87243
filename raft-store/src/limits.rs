//! Size limits: first those that all replicas must agree on, then those that bound the memory that a hostile
//! message can consume. Applying commands depends on the first group, so changing one requires a new cluster
//! version.

mod deprecated;

#[doc(hidden)]
pub use deprecated::*;

/// The number of results kept for each session.
pub const SESSION_WINDOW: usize = 256;
/// The maximum number of changes in the history window.
pub const HISTORY_CHANGES: usize = 100_000;
/// The maximum size of the history window.
pub const HISTORY_BYTES: u64 = 64 << 20;

/// The maximum size of a key.
pub const KEY_BYTES: usize = 4 << 10;
/// The maximum size of a value.
pub const VALUE_BYTES: usize = 2 << 20;
/// The maximum number of compares plus operations in one transaction.
pub const TRANSACTION_PARTS: usize = 4_096;
/// The maximum size of an encoded command, and therefore of a log entry.
pub const COMMAND_BYTES: usize = 4 << 20;
/// The memory that decoding one command may allocate: its bytes plus the overhead of its parts.
pub const COMMAND_DECODE_BYTES: usize = 2 * COMMAND_BYTES;
/// The maximum total size of uncommitted proposals.
pub const UNCOMMITTED_BYTES: u64 = 32 << 20;
/// A log batch takes no more inputs once it has this many bytes, so that it fits in the reserve for a full disk.
pub const BATCH_BYTES: usize = 2 << 20;
/// The maximum size of the proposals, and of the messages, that wait for a busy disk.
pub const DEFERRED_BYTES: usize = 64 << 20;
/// Bytes of entries in one append message.
pub const APPEND_BYTES: u64 = 1 << 20;
/// The maximum number of appends in flight to one follower.
pub const INFLIGHT_APPENDS: usize = 128;
/// Bytes of committed entries handed to apply in one round.
pub const APPLY_BYTES: u64 = 1 << 20;
/// The maximum size of a message.
pub const MESSAGE_BYTES: usize = 48 << 20;
/// The maximum size of a snapshot, on disk or sent in chunks.
pub const SNAPSHOT_BYTES: u64 = 2 << 30;
/// The total size of all objects, as an upper bound on their size in a snapshot, above which no keys are
/// added. It leaves space for the rest of a snapshot.
pub const STATE_BYTES: u64 = 3 << 29;
/// The maximum size of the keys and their revisions in one `Expire` command.
pub const EXPIRE_KEY_BYTES: usize = 256 << 10;
/// The maximum size of the values that one `Expire` command deletes. They share one revision, which the
/// history keeps entirely or not at all.
pub const EXPIRE_VALUE_BYTES: usize = 8 << 20;
/// The maximum number of read index requests that a leader holds at once.
pub const PENDING_READS: usize = 4_096;

/// Up to this many nodes, no failure is noticed later in order to save CPU time.
pub const SMALL_CLUSTER_NODES: usize = 20;
/// The subscriber limit of an observer. Subscribers that are voters or learners do not count towards these limits.
pub const FEEDS: usize = 64;
/// The subscriber limit of a voter. It is low because writes wait for a voter's own work.
pub const VOTER_FEEDS: usize = 1;
/// The subscriber limit of the leader, which is used only while no other feeder is available.
pub const LEADER_FEEDS: usize = 2;
/// The subscriber limit of a sole voter.
pub const SOLE_VOTER_FEEDS: usize = 4;
/// An observer this many feeds away from a voter looks for a closer feeder, and accepts no subscribers.
pub const FEED_HOPS: u32 = 4;
/// The maximum bytes in flight to one subscriber.
pub const FEED_CREDIT_BYTES: u64 = 4 << 20;
/// Bytes of entries in one batch of a feed.
pub const FEED_BATCH_BYTES: u64 = 1 << 20;
/// The maximum number of concurrent snapshot transfers from one feeder.
pub const SNAPSHOT_TRANSFERS: usize = 2;
/// The maximum number of chunks in flight per transfer. Raft messages to the same node queue behind them.
pub const INFLIGHT_CHUNKS: usize = 4;
/// The largest snapshot chunk that is accepted.
pub const CHUNK_BYTES: usize = 1 << 20;
/// The maximum bytes of applied entries kept in memory for lagging voters, learners and subscribers.
pub const LOG_RETENTION_BYTES: u64 = 128 << 20;
/// The number of rejections after which a node pauses before it tries more feeders.
pub const REJECTIONS_BEFORE_PAUSE: u64 = 8;
/// How many entries a subscriber may be behind and still be suggested as a feeder.
pub const SUBSCRIBER_LAG_ENTRIES: u64 = 4_096;
/// The maximum number of suggested feeders that are taken from a rejection.
pub const SUGGESTED_FEEDERS: usize = 16;
