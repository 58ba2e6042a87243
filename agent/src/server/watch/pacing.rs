//! Spaces the chunks of all watches while many of them are busy, so that each chunk carries several events.
//!
//! Sending a chunk costs far more than adding an event to it. Below the limit, no event is delayed.

/// The longest delay of an event, in milliseconds.
const WINDOW_MS: u64 = 20;
/// The chunks in one window after which their senders wait for its end.
const UNPACED_CHUNKS: u32 = 32;

/// Counts the chunks of the current window.
pub struct Pacing {
    end: u64,
    chunks: u32,
    were_paced: bool,
}

impl Pacing {
    pub const fn new() -> Pacing {
        Pacing { end: 0, chunks: 0, were_paced: false }
    }

    /// Records a chunk. Returns the milliseconds that its watch waits before it looks for more changes.
    pub fn sent(&mut self, now: u64) -> u64 {
        if now >= self.end {
            let were_paced = self.chunks > UNPACED_CHUNKS && now < self.end + WINDOW_MS;
            *self = Pacing { end: now + WINDOW_MS, chunks: 0, were_paced };
        }

        self.chunks = self.chunks.saturating_add(1);
        if self.were_paced || self.chunks > UNPACED_CHUNKS { self.end - now } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_many_chunks_are_delayed_and_only_while_they_last() {
        let mut pacing = Pacing::new();
        assert!((0..1_000).all(|now| pacing.sent(now) == 0));
        let delays: Vec<u64> = (0..100).map(|_| pacing.sent(2_000)).collect();
        assert_eq!((delays[31], delays[32], pacing.sent(2_015)), (0, 20, 5));
        assert_eq!((pacing.sent(2_020), pacing.sent(2_040)), (20, 0));
    }
}
