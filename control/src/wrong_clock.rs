//! Recognizes stored times that a wrong clock wrote, so that no controller waits for them or counts from them.
//!
//! This cannot tell a time that was written ahead from a leader that is now behind. Use it only where a mistake
//! costs little: never to delete something, or to end a lease or a toleration.

use jiff::{SignedDuration, Timestamp};

/// The beginning of 2020. A machine without a hardware clock boots long before it.
const EARLIEST_PLAUSIBLE: Timestamp = Timestamp::constant(1_577_836_800, 0);
/// A time that is less far ahead is waited for, so that a small step of a clock repeats nothing.
const LONGEST_WAIT: SignedDuration = SignedDuration::from_hours(1);

/// Whether a past event has a time far in the future. Never true while `now` is itself implausible.
pub fn is_in_future(stored: Timestamp, now: Timestamp) -> bool {
    now >= EARLIEST_PLAUSIBLE && stored.duration_since(now) > LONGEST_WAIT
}
