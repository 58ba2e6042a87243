//! Decides from a device's counters whether its writes hang.

/// Longer than the pause in which a primary gives up its secondary.
pub const STALL_TIMEOUT_MS: u64 = 30_000;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteCounters {
    pub pending: u64,
    /// The total duration of the completed writes. Their number is of no use: Linux 6.1 counts a write at its start.
    pub completed_ms: u64,
}

impl WriteCounters {
    pub fn is_stuck_since(self, earlier: WriteCounters) -> bool {
        self.pending > 0 && earlier.pending > 0 && self.completed_ms == earlier.completed_ms
    }
}

#[derive(Debug, Default)]
pub struct StallDetector {
    counters: WriteCounters,
    progress_ms: u64,
}

impl StallDetector {
    /// Returns whether the writes have stalled.
    pub fn observe(&mut self, now_ms: u64, counters: WriteCounters) -> bool {
        if !counters.is_stuck_since(self.counters) {
            self.progress_ms = now_ms;
        }
        self.counters = counters;

        now_ms - self.progress_ms >= STALL_TIMEOUT_MS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pending_writes_without_progress_are_a_stall() {
        let mut detector = StallDetector::default();
        let mut observe = |seconds: u64, pending, completed_ms| {
            detector.observe(seconds * 1000, WriteCounters { pending, completed_ms })
        };

        assert!(!observe(100, 0, 5) && !observe(200, 0, 5), "it is idle");
        assert!(!observe(300, 1, 5) && !observe(400, 1, 6), "it is busy");
        assert!(!observe(429, 2, 6));
        assert!(observe(430, 2, 6));
        assert!(!observe(435, 2, 7));
    }
}
