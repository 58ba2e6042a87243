//! A node's simulated monotonic clock, which can drift, jump ahead or stall, but never goes backwards.

use raft_store::Millis;

/// The rate of an accurate clock, in thousandths of true time.
const ACCURATE_RATE: u64 = 1_000;

#[derive(Debug)]
pub struct Clock {
    /// The clock's rate, in thousandths of true time.
    rate: u64,
    /// The clock's reading at `since`.
    reading: u64,
    /// The true time of that reading. If it is in the future, the clock is stopped until then.
    since: u64,
}

impl Clock {
    /// An accurate clock.
    pub fn accurate() -> Clock {
        Clock { rate: ACCURATE_RATE, reading: 0, since: 0 }
    }

    pub fn read(&self, now: u64) -> Millis {
        Millis(self.reading + now.saturating_sub(self.since) * self.rate / ACCURATE_RATE)
    }

    /// A true time by which the clock will certainly have reached `reading`.
    pub fn true_time_of(&self, reading: Millis) -> u64 {
        self.since + reading.0.saturating_sub(self.reading) * ACCURATE_RATE / self.rate + 1
    }

    /// How much true time `ms` milliseconds on this clock take.
    pub fn true_duration(&self, ms: u64) -> u64 {
        ms * ACCURATE_RATE / self.rate
    }

    /// If the clock is stopped, the time at which it resumes.
    pub fn stopped_until(&self, now: u64) -> Option<u64> {
        (self.since > now).then_some(self.since)
    }

    pub fn set_rate(&mut self, now: u64, rate: u64) {
        self.rebase(now);
        self.rate = rate;
    }

    /// Jumps ahead, as if the machine was suspended while the clock kept counting.
    pub fn jump(&mut self, now: u64, ms: u64) {
        self.rebase(now);
        self.reading += ms;
    }

    pub fn stop(&mut self, now: u64, ms: u64) {
        self.rebase(now);
        self.since = self.since.max(now + ms);
    }

    pub fn resume(&mut self, now: u64) {
        self.since = self.since.min(now);
    }

    fn rebase(&mut self, now: u64) {
        self.reading = self.read(now).0;
        self.since = self.since.max(now);
    }
}

#[test]
fn clock_is_monotonic_and_invertible() {
    let mut clock = Clock::accurate();
    let mut last = Millis(0);
    for now in 0..20_000 {
        match now {
            1_003 => clock.set_rate(now, 950),
            2_007 => clock.stop(now, 500),
            2_300 => clock.stop(now, 100),
            3_001 => clock.set_rate(now, 1_050),
            3_500 => clock.stop(now, 400),
            3_700 => clock.jump(now, 10_000),
            4_000 => clock.stop(now, 5_000),
            5_000 => clock.resume(now),
            _ => {}
        }

        let reading = clock.read(now);
        assert!(reading >= last, "at {now}");

        let later = Millis(reading.0 + 250);
        let when = clock.true_time_of(later);
        assert!(clock.read(when) >= later && clock.read(when - 3) < later, "at {now}");

        last = reading;
    }

    assert_eq!(clock.stopped_until(20_000), None);
}
