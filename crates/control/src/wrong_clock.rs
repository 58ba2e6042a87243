//! Recognizes stored times that a wrong clock wrote, so that no controller waits for them or counts from them.
//!
//! This cannot tell a time that was written ahead from a leader that is now behind. Rewrite such a time only
//! while the clock is trusted, and never use this to end a lease, a toleration or a credential.

use jiff::{SignedDuration, Timestamp};

/// The beginning of 2020. A host without a hardware clock boots long before it.
const EARLIEST_PLAUSIBLE: Timestamp = Timestamp::constant(1_577_836_800, 0);
/// A time that is less far ahead is waited for, so that a small step of a clock repeats nothing.
const MAX_WAIT: SignedDuration = SignedDuration::from_hours(1);

/// Whether a past event has a time far in the future. Never true while `now` is itself implausible.
pub fn is_in_future(stored: Timestamp, now: Timestamp) -> bool {
    now >= EARLIEST_PLAUSIBLE && stored.duration_since(now) > MAX_WAIT
}

/// Whether a past event has a time far in the future, or one from before a clock was set.
pub fn is_implausible(stored: Timestamp, now: Timestamp) -> bool {
    is_in_future(stored, now) || (stored < EARLIEST_PLAUSIBLE && now >= EARLIEST_PLAUSIBLE)
}

/// The end of a delay that began at a stored time, unless it is over. One that began far in the future is over.
pub fn pending_until(started_at: Timestamp, delay: SignedDuration, now: Timestamp) -> Option<Timestamp> {
    if is_in_future(started_at, now) {
        return None;
    }
    started_at.checked_add(delay).ok().filter(|end| *end > now)
}
