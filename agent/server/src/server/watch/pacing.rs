//! Spaces the chunks of all watches while many of them are busy, so that each chunk carries several events.
//!
//! Sending a chunk costs far more than adding an event to it. Below the limit, no event is delayed.

/// The longest delay of an event, in milliseconds.
const WINDOW_MS: u64 = 20;
/// The chunks in one window after which their senders wait for its end.
const UNPACED_CHUNKS: u32 = 32;

/// Counts the chunks of the current window.
pub struct Pacing {
    window_end_ms: u64,
    chunks: u32,
    was_last_window_busy: bool,
}

impl Pacing {
    pub const fn new() -> Pacing {
        Pacing { window_end_ms: 0, chunks: 0, was_last_window_busy: false }
    }

    /// Records a chunk. Returns the milliseconds that its watch waits before it looks for more changes.
    pub fn record_chunk(&mut self, now: u64) -> u64 {
        if now >= self.window_end_ms {
            let were_paced = self.chunks > UNPACED_CHUNKS && now < self.window_end_ms + WINDOW_MS;
            *self = Pacing { window_end_ms: now + WINDOW_MS, chunks: 0, was_last_window_busy: were_paced };
        }

        self.chunks = self.chunks.saturating_add(1);
        if self.was_last_window_busy || self.chunks > UNPACED_CHUNKS { self.window_end_ms - now } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_chunks_are_delayed_and_only_while_they_last() {
        let mut pacing = Pacing::new();
        assert!((0..1_000).all(|now| pacing.record_chunk(now) == 0));
        let delays: Vec<u64> = (0..100).map(|_| pacing.record_chunk(2_000)).collect();
        assert_eq!((delays[31], delays[32], pacing.record_chunk(2_015)), (0, 20, 5));
        assert_eq!((pacing.record_chunk(2_020), pacing.record_chunk(2_040)), (20, 0));
    }
}
