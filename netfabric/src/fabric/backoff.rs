//! Exponential backoff for rereading the kernel's state when the same trigger keeps recurring. The first
//! reread is immediate.

use std::time::Duration;

use tokio::time::Instant;

/// The initial back-off.
const INITIAL_DELAY: Duration = Duration::from_millis(100);
/// The pause between repeated passes is at least this many times as long as the last pass.
const PAUSE_FACTOR: u32 = 10;

/// The back-off for one trigger of passes.
#[derive(Debug)]
pub struct Backoff {
    max_delay: Duration,
    delay: Duration,
    /// No pass runs before this time.
    not_before: Option<Instant>,
    is_triggered: bool,
}

impl Backoff {
    pub const fn new(max_delay: Duration) -> Self {
        Self { max_delay, delay: INITIAL_DELAY, not_before: None, is_triggered: false }
    }

    /// Records that the trigger has fired.
    pub const fn trigger(&mut self) {
        self.is_triggered = true;
    }

    /// When the next pass is due, if the trigger has fired since the last one.
    pub fn due(&self, now: Instant) -> Option<Instant> {
        self.is_triggered.then(|| self.not_before.map_or(now, |until| until.max(now)))
    }

    /// Records a full pass and its duration.
    pub fn record_pass(&mut self, now: Instant, duration: Duration) {
        if !std::mem::take(&mut self.is_triggered) {
            return;
        }

        let is_recurring = self.not_before.is_some_and(|until| now < until + self.delay);
        self.delay = if is_recurring { (self.delay * 2).min(self.max_delay) } else { INITIAL_DELAY };

        let min_delay = if is_recurring { duration * PAUSE_FACTOR } else { INITIAL_DELAY };
        self.not_before = Some(now + self.delay.max(min_delay));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_DELAY: Duration = Duration::from_secs(1);

    /// The times of the passes, in seconds, when the trigger fires every `every_ms` for ten seconds.
    fn passes(backoff: &mut Backoff, start: Instant, every_ms: u64, duration: Duration) -> Vec<f32> {
        let mut passes = Vec::new();
        for elapsed in (0..10_000).step_by(10).map(Duration::from_millis) {
            let now = start + elapsed;
            if (elapsed.as_millis() as u64).is_multiple_of(every_ms) {
                backoff.trigger();
            }

            if backoff.due(now).is_some_and(|due| due <= now) {
                passes.push(elapsed.as_secs_f32());
                backoff.record_pass(now, duration);
            }
        }

        passes
    }

    #[expect(clippy::disallowed_methods, reason = "any point in time will do")]
    fn start() -> Instant {
        Instant::now()
    }

    #[test]
    fn occasional_trigger_causes_an_immediate_pass() {
        let times = passes(&mut Backoff::new(MAX_DELAY), start(), 2_500, Duration::from_millis(20));
        assert_eq!(times, [0.0, 2.5, 5.0, 7.5]);
    }

    #[test]
    fn storm_backs_off_up_to_the_maximum() {
        let mut backoff = Backoff::new(MAX_DELAY);
        let start = start();
        let times = passes(&mut backoff, start, 20, Duration::from_millis(20));
        assert_eq!(times[..5], [0.0, 0.1, 0.3, 0.7, 1.5]);
        assert_eq!(times.len(), 13);
        assert!(backoff.due(start + 10 * MAX_DELAY).is_some_and(|due| due <= start + 11 * MAX_DELAY));
    }

    #[test]
    fn long_passes_take_a_tenth_of_the_time() {
        let times = passes(&mut Backoff::new(MAX_DELAY), start(), 20, Duration::from_millis(400));
        assert_eq!(times, [0.0, 0.1, 4.1, 8.1]);
    }
}
