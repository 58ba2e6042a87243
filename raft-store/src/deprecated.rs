//! Names that earlier releases exported, and their replacements.

use crate::disk::Disk;
use crate::replica::Replica;

pub(crate) mod limits {
    #[deprecated(since = "0.3.0", note = "renamed to `COMMAND_DECODE_BYTES`")]
    pub const COMMAND_CLAIM: usize = crate::limits::COMMAND_DECODE_BYTES;
    #[deprecated(since = "0.3.0", note = "renamed to `EXPIRE_KEY_BYTES`")]
    pub const EXPIRED_AT_ONCE: usize = crate::limits::EXPIRE_KEY_BYTES;
    #[deprecated(since = "0.3.0", note = "renamed to `EXPIRE_VALUE_BYTES`")]
    pub const EXPIRED_VALUES: usize = crate::limits::EXPIRE_VALUE_BYTES;
    #[deprecated(since = "0.3.0", note = "renamed to `SOLE_VOTER_FEEDS`")]
    pub const LONE_VOTER_FEEDS: usize = crate::limits::SOLE_VOTER_FEEDS;
    #[deprecated(since = "0.3.0", note = "renamed to `SNAPSHOT_TRANSFERS`")]
    pub const FEED_STATES: usize = crate::limits::SNAPSHOT_TRANSFERS;
    #[deprecated(since = "0.3.0", note = "renamed to `INFLIGHT_CHUNKS`")]
    pub const FEED_PIECES: usize = crate::limits::INFLIGHT_CHUNKS;
    #[deprecated(since = "0.3.0", note = "renamed to `CHUNK_BYTES`")]
    pub const FEED_PIECE_BYTES: usize = crate::limits::CHUNK_BYTES;
    #[deprecated(since = "0.3.0", note = "renamed to `LOG_RETENTION_BYTES`")]
    pub const LOG_KEPT_BYTES: u64 = crate::limits::LOG_RETENTION_BYTES;
    #[deprecated(since = "0.3.0", note = "renamed to `REJECTIONS_BEFORE_PAUSE`")]
    pub const FEED_REFUSALS: u64 = crate::limits::REJECTIONS_BEFORE_PAUSE;
    #[deprecated(since = "0.3.0", note = "renamed to `SUBSCRIBER_LAG_ENTRIES`")]
    pub const FEED_LACKS: u64 = crate::limits::SUBSCRIBER_LAG_ENTRIES;
    #[deprecated(since = "0.3.0", note = "renamed to `SUGGESTED_FEEDERS`")]
    pub const FEED_HINTS: usize = crate::limits::SUGGESTED_FEEDERS;
}

pub(crate) mod timing {
    #[deprecated(since = "0.3.0", note = "renamed to `UNRESPONSIVE_VOTER_MS`")]
    pub const MUTE_VOTER_MS: u64 = crate::timing::UNRESPONSIVE_VOTER_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `EXPIRY_INTERVAL_MS`")]
    pub const EXPIRY_LOOK_MS: u64 = crate::timing::EXPIRY_INTERVAL_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `DISK_CHECK_INTERVAL_MS`")]
    pub const SLOW_DISK_LOOK_MS: u64 = crate::timing::DISK_CHECK_INTERVAL_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `LEADER_TRANSFER_BACKOFF_MS`")]
    pub const HAND_OVER_REST_MS: u64 = crate::timing::LEADER_TRANSFER_BACKOFF_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `PEER_RETENTION_MS`")]
    pub const LAGGARD_MS: u64 = crate::timing::PEER_RETENTION_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `FEED_HEARTBEAT_MS`")]
    pub const FEED_BEAT_MS: u64 = crate::timing::FEED_HEARTBEAT_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `FEED_BATCH_DELAY_MS`")]
    pub const FEED_GATHER_MS: u64 = crate::timing::FEED_BATCH_DELAY_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `FEEDER_TIMEOUT_MS`")]
    pub const FEED_SILENCE_MS: u64 = crate::timing::FEEDER_TIMEOUT_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `BUSY_FEEDER_TIMEOUT_MS`")]
    pub const FEED_MUTE_MS: u64 = crate::timing::BUSY_FEEDER_TIMEOUT_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `FEEDER_PENALTY_MS`")]
    pub const FEED_SILENT_MS: u64 = crate::timing::FEEDER_PENALTY_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `MEMBER_FEED_DELAY_MS`")]
    pub const FEED_PATIENCE_MS: u64 = crate::timing::MEMBER_FEED_DELAY_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `SNAPSHOT_NOTICE_TTL_MS`")]
    pub const FEED_LACKS_MS: u64 = crate::timing::SNAPSHOT_NOTICE_TTL_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `SUBSCRIBER_EVICTION_MS`")]
    pub const FEED_HELD_MS: u64 = crate::timing::SUBSCRIBER_EVICTION_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `FEEDER_BACKOFF_MS`")]
    pub const FEED_REST_MS: u64 = crate::timing::FEEDER_BACKOFF_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `FEEDER_BAN_MS`")]
    pub const FEED_SHUN_MS: u64 = crate::timing::FEEDER_BAN_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `FEEDER_SWITCH_DELAY_MS`")]
    pub const FEED_SETTLED_MS: u64 = crate::timing::FEEDER_SWITCH_DELAY_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `SUBSCRIBER_TIMEOUT_MS`")]
    pub const FEED_LOST_MS: u64 = crate::timing::SUBSCRIBER_TIMEOUT_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `RETRANSMIT_DELAY_MS`")]
    pub const FEED_AGAIN_MS: u64 = crate::timing::RETRANSMIT_DELAY_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `MAX_RETRANSMIT_DELAY_MS`")]
    pub const FEED_AGAIN_MOST_MS: u64 = crate::timing::MAX_RETRANSMIT_DELAY_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `CHUNK_RETRANSMIT_MS`")]
    pub const FEED_PIECE_AGAIN_MS: u64 = crate::timing::CHUNK_RETRANSMIT_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `TRANSFER_STALL_MS`")]
    pub const FEED_STUCK_MS: u64 = crate::timing::TRANSFER_STALL_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `DISK_FULL_RETRY_MS`")]
    pub const FEED_ROOM_MS: u64 = crate::timing::DISK_FULL_RETRY_MS;
    #[deprecated(since = "0.3.0", note = "renamed to `PROMOTION_BACKOFF_MS`")]
    pub const PROMOTION_REST_MS: u64 = crate::timing::PROMOTION_BACKOFF_MS;
}

impl<D: Disk> Replica<D> {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `established_term`")]
    pub fn leads_since(&self) -> Option<u64> {
        self.established_term()
    }
}

impl crate::autopilot::Autopilot {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_in_promotion_backoff`")]
    pub fn rests(&self, id: crate::NodeId) -> bool {
        self.is_in_promotion_backoff(id)
    }
}

impl crate::Command {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `required_version`")]
    pub fn needs(&self) -> crate::Version {
        self.required_version()
    }
}

impl crate::Supported {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `contains`")]
    pub fn holds(&self, version: crate::Version) -> bool {
        self.contains(version)
    }
}

impl crate::rescue::Rescued {
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `bootstrap_new_epoch`")]
    pub fn begin_anew<D: Disk>(self, disk: D, config: crate::Config, changes: &crate::Transaction) -> Result<Replica<D>, crate::rescue::RescueError> {
        self.bootstrap_new_epoch(disk, config, changes)
    }
}
