//! A node's simulated monotonic clock, which can drift, jump ahead or stall, but never goes backwards.

use raft_store::Millis;

/// The rate of an accurate clock, in thousandths of true time.
const TRUE: u64 = 1_000;

#[derive(Debug)]
pub struct Clock {
    /// The clock's rate, in thousandths of true time.
    rate: u64,
    /// The clock's reading at `since`.
    shown: u64,
    /// The true time of that reading. If it is in the future, the clock is stopped until then.
    since: u64,
}

impl Clock {
    /// An accurate clock.
    pub fn right() -> Clock {
        Clock { rate: TRUE, shown: 0, since: 0 }
    }

    pub fn shows(&self, now: u64) -> Millis {
        Millis(self.shown + now.saturating_sub(self.since) * self.rate / TRUE)
    }

    /// A true time by which the clock will certainly have reached `reading`.
    pub fn when(&self, reading: Millis) -> u64 {
        self.since + reading.0.saturating_sub(self.shown) * TRUE / self.rate + 1
    }

    /// How much true time `ms` milliseconds on this clock take.
    pub fn takes(&self, ms: u64) -> u64 {
        ms * TRUE / self.rate
    }

    /// If the clock is stopped, the time at which it resumes.
    pub fn stands_until(&self, now: u64) -> Option<u64> {
        (self.since > now).then_some(self.since)
    }

    pub fn set_rate(&mut self, now: u64, rate: u64) {
        self.begin_anew(now);
        self.rate = rate;
    }

    /// Jumps ahead, as if the machine was suspended while the clock kept counting.
    pub fn jump(&mut self, now: u64, ms: u64) {
        self.begin_anew(now);
        self.shown += ms;
    }

    pub fn stand_still(&mut self, now: u64, ms: u64) {
        self.begin_anew(now);
        self.since = self.since.max(now + ms);
    }

    pub fn go_on(&mut self, now: u64) {
        self.since = self.since.min(now);
    }

    fn begin_anew(&mut self, now: u64) {
        self.shown = self.shows(now).0;
        self.since = self.since.max(now);
    }
}

#[test]
fn a_clock_never_goes_back_and_is_waited_for_as_long_as_it_takes() {
    let mut clock = Clock::right();
    let mut last = Millis(0);
    for now in 0..20_000 {
        match now {
            1_003 => clock.set_rate(now, 950),
            2_007 => clock.stand_still(now, 500),
            2_300 => clock.stand_still(now, 100),
            3_001 => clock.set_rate(now, 1_050),
            3_500 => clock.stand_still(now, 400),
            3_700 => clock.jump(now, 10_000),
            4_000 => clock.stand_still(now, 5_000),
            5_000 => clock.go_on(now),
            _ => {}
        }

        let reading = clock.shows(now);
        assert!(reading >= last, "at {now}");

        let later = Millis(reading.0 + 250);
        let when = clock.when(later);
        assert!(clock.shows(when) >= later && clock.shows(when - 3) < later, "at {now}");

        last = reading;
    }

    assert_eq!(clock.stands_until(20_000), None);
}
