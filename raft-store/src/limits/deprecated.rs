//! Names that earlier releases exported, and their replacements.

#[deprecated(since = "0.3.0", note = "renamed to `COMMAND_DECODE_BYTES`")]
pub const COMMAND_CLAIM: usize = super::COMMAND_DECODE_BYTES;
#[deprecated(since = "0.3.0", note = "renamed to `EXPIRE_KEY_BYTES`")]
pub const EXPIRED_AT_ONCE: usize = super::EXPIRE_KEY_BYTES;
#[deprecated(since = "0.3.0", note = "renamed to `EXPIRE_VALUE_BYTES`")]
pub const EXPIRED_VALUES: usize = super::EXPIRE_VALUE_BYTES;
#[deprecated(since = "0.3.0", note = "renamed to `SOLE_VOTER_FEEDS`")]
pub const LONE_VOTER_FEEDS: usize = super::SOLE_VOTER_FEEDS;
#[deprecated(since = "0.3.0", note = "renamed to `SNAPSHOT_TRANSFERS`")]
pub const FEED_STATES: usize = super::SNAPSHOT_TRANSFERS;
#[deprecated(since = "0.3.0", note = "renamed to `INFLIGHT_CHUNKS`")]
pub const FEED_PIECES: usize = super::INFLIGHT_CHUNKS;
#[deprecated(since = "0.3.0", note = "renamed to `CHUNK_BYTES`")]
pub const FEED_PIECE_BYTES: usize = super::CHUNK_BYTES;
#[deprecated(since = "0.3.0", note = "renamed to `LOG_RETENTION_BYTES`")]
pub const LOG_KEPT_BYTES: u64 = super::LOG_RETENTION_BYTES;
#[deprecated(since = "0.3.0", note = "renamed to `REJECTIONS_BEFORE_PAUSE`")]
pub const FEED_REFUSALS: u64 = super::REJECTIONS_BEFORE_PAUSE;
#[deprecated(since = "0.3.0", note = "renamed to `SUBSCRIBER_LAG_ENTRIES`")]
pub const FEED_LACKS: u64 = super::SUBSCRIBER_LAG_ENTRIES;
#[deprecated(since = "0.3.0", note = "renamed to `SUGGESTED_FEEDERS`")]
pub const FEED_HINTS: usize = super::SUGGESTED_FEEDERS;
