//! All timeouts and intervals of this crate, in milliseconds and ticks. They are measured against the `now`
//! that the driver passes in.
//!
//! `Replica::set_timeout_factor` multiplies the timeouts of elections, reads and feeds.
//!
//! More frequent heartbeats would allow faster elections, but each costs three packets per follower, which is
//! most of an idle leader's CPU use. QUIC retransmits quickly, so the election timeout only has to cover a
//! leader that is starved of CPU.

mod deprecated;

#[doc(hidden)]
pub use deprecated::*;

/// The length of one tick. The driver sends an `Input::Tick` at this interval.
pub const TICK_MS: u64 = 25;
/// A leader sends heartbeats this often.
pub const HEARTBEAT_MS: u64 = 175;
/// The minimum of the random election timeout.
pub const ELECTION_MIN_MS: u64 = 500;
/// The maximum of the random election timeout (exclusive).
pub const ELECTION_MAX_MS: u64 = 900;
/// If the next command arrives within this time, its append carries the previous command's commit index.
pub const STREAM_MS: u64 = 3;
/// The shortest time after which an unanswered read request is repeated under a new context.
pub const READ_RETRY_MS: u64 = 150;
/// A linearizable read that could not be confirmed fails after this.
pub const READ_DEADLINE_MS: u64 = 3_000;
/// A snapshot transfer whose result is never reported counts as failed after this.
pub const SNAPSHOT_REPORT_MS: u64 = 150_000;
/// How long changes stay in the history window.
pub const HISTORY_MS: u64 = 300_000;
/// The interval at which the history is compacted by age.
pub const HISTORY_SAMPLE_MS: u64 = 30_000;

/// A voter that has been confirmed dead for this long is replaced.
pub const REPLACE_VOTER_MS: u64 = 3_000;
/// A voter that is alive but acknowledges nothing for this long is replaced.
pub const UNRESPONSIVE_VOTER_MS: u64 = 15_000;
/// A node has caught up if it has all entries that were committed this long ago.
pub const CAUGHT_UP_MS: u64 = 200;

/// How often a leader checks for expired keys.
pub const EXPIRY_INTERVAL_MS: u64 = 1_000;
/// How often a replica checks whether its full disk has space again, and whether its disk is fit for a leader.
pub const DISK_CHECK_INTERVAL_MS: u64 = 1_000;
/// A sync that takes at least this long is slow.
pub const SLOW_SYNC_MS: u64 = 150;
/// A leader transfers leadership after this many slow syncs in a row.
pub const SLOW_SYNCS: u32 = 8;
/// A leader transfers leadership after a single sync that takes this long.
pub const STALLED_SYNC_MS: u64 = 1_000;
/// A leader's disk counts as slow only if the other voters commit an entry this many times faster.
pub const SLOWER_THAN_QUORUM: u64 = 4;
/// A leader's disk has stalled if it is this far behind the other voters, however slow they are.
pub const BEHIND_QUORUM_MS: u64 = 10_000;
/// A replica whose disk job has run for this long follows the cluster in memory, and feeds nobody.
pub const STALLED_DISK_MS: u64 = 3_000;
/// The longest sync of a vote that an election waits for.
pub const VOTE_SYNC_MS: u64 = 5_000;
/// The pause in writes after which the commit index is stored alone. Any earlier write stores it for free.
pub const COMMIT_PAUSE_MS: u64 = 1_000;
/// The longest pause in writes that a slow disk waits for before it stores the commit index alone.
pub const COMMIT_DELAY_MS: u64 = 10_000;
/// After transferring leadership because of its disk, a re-elected leader waits this long before it does so again.
pub const LEADER_TRANSFER_BACKOFF_MS: u64 = 30_000;
/// Entries are kept for a voter or learner that responded within this time, because it may be lagging or restarting.
pub const PEER_RETENTION_MS: u64 = 10_000;

/// How often a feeder without new entries sends a heartbeat.
pub const FEED_HEARTBEAT_MS: u64 = 150;
/// The interval that an observer requests once it has caught up. It is short enough for the usual timeouts.
pub const IDLE_FEED_HEARTBEAT_MS: u64 = 500;
/// The same in a large cluster, where it is added to the timeouts. A longer one would only be replaced by QUIC's keep-alives.
pub const QUIET_FEED_HEARTBEAT_MS: u64 = 1_000;
/// After sending entries, a feeder batches newly applied ones for this long.
pub const FEED_BATCH_DELAY_MS: u64 = 80;
/// How often a subscriber acknowledges its durable index; sooner only after many bytes. An idle feeder's
/// heartbeats are more frequent, so no acknowledgement waits long.
pub const FEED_ACK_MS: u64 = 200;
/// The timeout for a feeder that is suspected or has not responded yet. A voter or learner also keeps its
/// feed while the Raft leader has been silent for this long.
pub const FEEDER_TIMEOUT_MS: u64 = 600;
/// The timeout for a feeder that has sent data and responds to gossip. It is probably only busy, and
/// subscribers that left it would end up on a voter.
pub const BUSY_FEEDER_TIMEOUT_MS: u64 = 1_500;
/// How long an unresponsive feeder is tried only after all others.
pub const FEEDER_PENALTY_MS: u64 = 10_000;
/// In a large cluster, a feeder's timeouts grow by up to this factor while others serve that penalty.
pub const MAX_FEEDER_PATIENCE: u64 = 6;
/// In a large cluster, a node without a feed tries the other observers in the same order for this long.
pub const FEEDER_ORDER_MS: u64 = 10_000;
/// A subscriber leaves a feeder that has known no leader for this long.
pub const FEED_LEADERLESS_MS: u64 = 2_000;
/// A voter or learner requests a feed after its leader has been silent for this long.
pub const MEMBER_FEED_DELAY_MS: u64 = 2_000;
/// How long a voter or learner wants a feed after the leader's notice that it needs a snapshot. The leader
/// repeats the notice on every heartbeat response.
pub const SNAPSHOT_NOTICE_TTL_MS: u64 = 2_000;
/// A node that has not caught up with its feeder for this long accepts no subscribers until it does.
pub const FEED_LAG_MS: u64 = 10_000;
/// A subscriber that has been far behind for this long can be evicted in favour of a new one.
pub const SUBSCRIBER_EVICTION_MS: u64 = 30_000;
/// The delay before retrying a feeder that was behind.
pub const FEED_RETRY_MS: u64 = 250;
/// The delay before retrying a feeder that had no free slot or was unresponsive.
pub const FEEDER_BACKOFF_MS: u64 = 1_000;
/// The delay before retrying a feeder that has diverged or cannot serve this node.
pub const FEEDER_BAN_MS: u64 = 60_000;
/// A subscriber tries a better feeder after this long if its own is the leader, is far from the voters, or is
/// not the preferred voter. The delay doubles after each failed attempt, up to `FEEDER_BAN_MS`.
pub const FEEDER_SWITCH_DELAY_MS: u64 = 5_000;
/// A feeder drops a subscriber that has been silent for this long.
pub const SUBSCRIBER_TIMEOUT_MS: u64 = 3_000;
/// A feeder that has had no contact with a leader for this long ends its feeds.
pub const FEED_STALE_MS: u64 = 1_000;
/// The initial delay before resending entries that a subscriber rejected. It doubles each time.
pub const RETRANSMIT_DELAY_MS: u64 = 100;
/// The maximum retransmission delay.
pub const MAX_RETRANSMIT_DELAY_MS: u64 = 3_200;
/// Snapshot chunks in flight are resent if none is acknowledged for this long.
pub const CHUNK_RETRANSMIT_MS: u64 = 1_000;
/// A fully received snapshot must be installed within this time, or the transfer restarts.
pub const FEED_INSTALL_MS: u64 = 5_000;
/// A snapshot transfer restarts if it makes no progress for this long.
pub const TRANSFER_STALL_MS: u64 = 15_000;
/// The delay before retrying a snapshot that did not fit on the subscriber's disk.
pub const DISK_FULL_RETRY_MS: u64 = 5_000;
/// After such a snapshot, a replica follows in memory for at least this long, which covers the retry.
pub const SNAPSHOT_SPACE_CHECK_MS: u64 = 2 * DISK_FULL_RETRY_MS;

/// How long a learner has to catch up before its promotion is abandoned.
pub const PROMOTION_MS: u64 = 5_000;
/// On slow disks, it has as long as this many of the voters' commits take: it needs up to four syncs in a row.
pub const PROMOTION_COMMITS: u64 = 5;
/// Replaces `PROMOTION_MS` for a learner that is receiving a snapshot.
pub const PROMOTION_BY_SNAPSHOT_MS: u64 = 30_000;
/// How long a learner that failed to catch up is not tried again.
pub const PROMOTION_BACKOFF_MS: u64 = 60_000;

/// Ticks between a leader's heartbeats.
pub const HEARTBEAT_TICKS: usize = (HEARTBEAT_MS / TICK_MS) as usize;
/// The minimum election timeout in ticks. Also the check-quorum interval.
pub const ELECTION_MIN_TICKS: usize = (ELECTION_MIN_MS / TICK_MS) as usize;
/// The maximum election timeout in ticks (exclusive).
pub const ELECTION_MAX_TICKS: usize = (ELECTION_MAX_MS / TICK_MS) as usize;
