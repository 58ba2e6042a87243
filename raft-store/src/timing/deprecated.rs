//! Names that earlier releases exported, and their replacements.

#[deprecated(since = "0.3.0", note = "renamed to `UNRESPONSIVE_VOTER_MS`")]
pub const MUTE_VOTER_MS: u64 = super::UNRESPONSIVE_VOTER_MS;
#[deprecated(since = "0.3.0", note = "renamed to `EXPIRY_INTERVAL_MS`")]
pub const EXPIRY_LOOK_MS: u64 = super::EXPIRY_INTERVAL_MS;
#[deprecated(since = "0.3.0", note = "renamed to `DISK_CHECK_INTERVAL_MS`")]
pub const SLOW_DISK_LOOK_MS: u64 = super::DISK_CHECK_INTERVAL_MS;
#[deprecated(since = "0.3.0", note = "renamed to `LEADER_TRANSFER_BACKOFF_MS`")]
pub const HAND_OVER_REST_MS: u64 = super::LEADER_TRANSFER_BACKOFF_MS;
#[deprecated(since = "0.3.0", note = "renamed to `PEER_RETENTION_MS`")]
pub const LAGGARD_MS: u64 = super::PEER_RETENTION_MS;
#[deprecated(since = "0.3.0", note = "renamed to `FEED_HEARTBEAT_MS`")]
pub const FEED_BEAT_MS: u64 = super::FEED_HEARTBEAT_MS;
#[deprecated(since = "0.3.0", note = "renamed to `FEED_BATCH_DELAY_MS`")]
pub const FEED_GATHER_MS: u64 = super::FEED_BATCH_DELAY_MS;
#[deprecated(since = "0.3.0", note = "renamed to `FEEDER_TIMEOUT_MS`")]
pub const FEED_SILENCE_MS: u64 = super::FEEDER_TIMEOUT_MS;
#[deprecated(since = "0.3.0", note = "renamed to `BUSY_FEEDER_TIMEOUT_MS`")]
pub const FEED_MUTE_MS: u64 = super::BUSY_FEEDER_TIMEOUT_MS;
#[deprecated(since = "0.3.0", note = "renamed to `FEEDER_PENALTY_MS`")]
pub const FEED_SILENT_MS: u64 = super::FEEDER_PENALTY_MS;
#[deprecated(since = "0.3.0", note = "renamed to `MEMBER_FEED_DELAY_MS`")]
pub const FEED_PATIENCE_MS: u64 = super::MEMBER_FEED_DELAY_MS;
#[deprecated(since = "0.3.0", note = "renamed to `SNAPSHOT_NOTICE_TTL_MS`")]
pub const FEED_LACKS_MS: u64 = super::SNAPSHOT_NOTICE_TTL_MS;
#[deprecated(since = "0.3.0", note = "renamed to `SUBSCRIBER_EVICTION_MS`")]
pub const FEED_HELD_MS: u64 = super::SUBSCRIBER_EVICTION_MS;
#[deprecated(since = "0.3.0", note = "renamed to `FEEDER_BACKOFF_MS`")]
pub const FEED_REST_MS: u64 = super::FEEDER_BACKOFF_MS;
#[deprecated(since = "0.3.0", note = "renamed to `FEEDER_BAN_MS`")]
pub const FEED_SHUN_MS: u64 = super::FEEDER_BAN_MS;
#[deprecated(since = "0.3.0", note = "renamed to `FEEDER_SWITCH_DELAY_MS`")]
pub const FEED_SETTLED_MS: u64 = super::FEEDER_SWITCH_DELAY_MS;
#[deprecated(since = "0.3.0", note = "renamed to `SUBSCRIBER_TIMEOUT_MS`")]
pub const FEED_LOST_MS: u64 = super::SUBSCRIBER_TIMEOUT_MS;
#[deprecated(since = "0.3.0", note = "renamed to `RETRANSMIT_DELAY_MS`")]
pub const FEED_AGAIN_MS: u64 = super::RETRANSMIT_DELAY_MS;
#[deprecated(since = "0.3.0", note = "renamed to `MAX_RETRANSMIT_DELAY_MS`")]
pub const FEED_AGAIN_MOST_MS: u64 = super::MAX_RETRANSMIT_DELAY_MS;
#[deprecated(since = "0.3.0", note = "renamed to `CHUNK_RETRANSMIT_MS`")]
pub const FEED_PIECE_AGAIN_MS: u64 = super::CHUNK_RETRANSMIT_MS;
#[deprecated(since = "0.3.0", note = "renamed to `TRANSFER_STALL_MS`")]
pub const FEED_STUCK_MS: u64 = super::TRANSFER_STALL_MS;
#[deprecated(since = "0.3.0", note = "renamed to `DISK_FULL_RETRY_MS`")]
pub const FEED_ROOM_MS: u64 = super::DISK_FULL_RETRY_MS;
#[deprecated(since = "0.3.0", note = "renamed to `PROMOTION_BACKOFF_MS`")]
pub const PROMOTION_REST_MS: u64 = super::PROMOTION_BACKOFF_MS;
