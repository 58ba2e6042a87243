//! Counts Raft ticks on the replica thread, and orders them relative to received messages.
//!
//! A follower that was blocked on the disk or starved of CPU may have unread messages. It processes them
//! first and, if one came from a member, discards the elapsed ticks instead of counting them as silence. The
//! caller passes in the time.

use raft_store::Millis;
use raft_store::timing::{HEARTBEAT_MS, TICK_MS};

/// The ticks that are delivered together while messages are arriving: one heartbeat interval.
const BATCH_TICKS: u64 = HEARTBEAT_MS / TICK_MS;
/// The most ticks in one round: one batch, plus one for a late alarm. A longer gap means that the thread was stalled.
const MAX_TICKS: u64 = BATCH_TICKS + 1;
/// After this many milliseconds without a message, ticks are delivered one by one, because an election is near.
const QUIET_MS: u64 = 300;

/// Times are milliseconds of the driver's monotonic clock.
pub struct Ticks {
    last_tick: u64,
    last_message: u64,
    /// When the thread last stopped waiting for input, and when its current wait is due to end.
    last_woke: u64,
    wait_ends: u64,
    stalled: bool,
}

impl Ticks {
    pub fn new(now: u64) -> Ticks {
        Ticks { last_tick: now, last_message: 0, last_woke: now, wait_ends: now, stalled: false }
    }

    /// Milliseconds until the next ticks are due.
    pub fn millis_until_due(&self, now: u64) -> u64 {
        let quiet = now.saturating_sub(self.last_message) > QUIET_MS;
        let interval = if quiet { TICK_MS } else { TICK_MS * BATCH_TICKS };
        (self.last_tick + interval).saturating_sub(now)
    }

    /// The same for a replica that may be idle (`Replica::idle_until`).
    pub fn millis_until_needed(&self, now: u64, idle_until: Option<Millis>) -> u64 {
        match idle_until {
            Some(until) => until.0.max(self.last_tick + TICK_MS).saturating_sub(now),
            None => self.millis_until_due(now),
        }
    }

    /// The thread starts waiting for input, for at most `timeout_ms`.
    pub fn start_waiting(&mut self, now: u64, timeout_ms: u64) {
        self.stalled = now > self.last_woke + TICK_MS;
        self.wait_ends = now + timeout_ms;
    }

    /// The thread stops waiting. Returns whether it was stalled, either before the wait or beyond its end.
    pub fn stop_waiting(&mut self, now: u64) -> bool {
        self.last_woke = now;
        self.stalled |= now > self.wait_ends + TICK_MS;
        self.stalled
    }

    /// Input has arrived. Returns the ticks to apply before it: those of a silence during which the thread
    /// was not stalled.
    pub fn before_input(&mut self, now: u64) -> u64 {
        if self.stalled { 0 } else { self.take_elapsed(now) }
    }

    /// All input has been handled. Returns the ticks to apply now. `received` says whether a member sent a
    /// message. A leader's ticks drive its heartbeats, so they are not discarded.
    pub fn after_input(&mut self, now: u64, received: bool, is_leader: bool) -> u64 {
        if received {
            self.last_message = now;
        }
        if self.stalled && received && !is_leader {
            self.last_tick = now;
        }

        self.take_elapsed(now)
    }

    /// The ticks since the last call, up to `MAX_TICKS`. The excess is dropped.
    fn take_elapsed(&mut self, now: u64) -> u64 {
        let elapsed_ticks = now.saturating_sub(self.last_tick) / TICK_MS;
        self.last_tick =
            if elapsed_ticks > MAX_TICKS { now } else { self.last_tick + elapsed_ticks * TICK_MS };
        elapsed_ticks.min(MAX_TICKS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A follower that has just heard from its leader.
    fn idle_follower() -> Ticks {
        let mut ticks = Ticks::new(0);
        ticks.start_waiting(0, 0);
        ticks.stop_waiting(0);
        ticks.after_input(0, true, false);
        ticks
    }

    fn wait_was_stalled(ticks: &mut Ticks, from: u64, wait: u64, to: u64) -> bool {
        ticks.start_waiting(from, wait);
        ticks.stop_waiting(to)
    }

    #[test]
    fn silence_counts_before_the_message_that_ends_it() {
        let mut ticks = idle_follower();
        let wait = ticks.millis_until_due(0);
        assert_eq!(wait, HEARTBEAT_MS);
        assert!(!wait_was_stalled(&mut ticks, 0, wait, 174));
        assert_eq!(ticks.before_input(174), 6);
        assert_eq!(ticks.after_input(174, true, false), 0, "no tick brings the election forward");
    }

    #[test]
    fn an_alarm_that_is_a_little_late_loses_no_time() {
        let mut ticks = idle_follower();
        assert!(!wait_was_stalled(&mut ticks, 0, 175, 190));
        assert_eq!(ticks.after_input(190, false, false), 7);

        let wait = ticks.millis_until_due(190);
        assert!(!wait_was_stalled(&mut ticks, 190, wait, 201));
        assert_eq!(ticks.after_input(201, false, false), 1);
    }

    #[test]
    fn a_stall_is_not_silence_if_a_message_arrived_meanwhile() {
        let mut ticks = idle_follower();
        assert!(wait_was_stalled(&mut ticks, 0, 175, 2_000));
        assert_eq!(ticks.before_input(2_000), 0);
        assert_eq!(ticks.after_input(2_000, true, false), 0);
        assert!(!wait_was_stalled(&mut ticks, 2_000, 175, 2_050));
        assert_eq!(ticks.before_input(2_050), 2, "ticks count again after the stall");
    }

    #[test]
    fn a_stall_without_messages_counts_only_a_few_ticks() {
        let mut ticks = idle_follower();
        assert!(wait_was_stalled(&mut ticks, 0, 175, 2_000));
        assert_eq!(ticks.after_input(2_000, false, false), MAX_TICKS);
    }

    #[test]
    fn a_slow_disk_is_not_silence_if_a_message_arrived_meanwhile() {
        for received in [true, false] {
            let mut ticks = idle_follower();
            assert!(!wait_was_stalled(&mut ticks, 0, 175, 10));

            // The next round takes 150 ms, and a local request is pending when it ends.
            assert!(wait_was_stalled(&mut ticks, 160, 15, 160));
            assert_eq!(ticks.before_input(160), 0);
            assert_eq!(ticks.after_input(160, received, false), if received { 0 } else { 6 });
        }
    }

    #[test]
    fn a_leader_that_was_late_sends_its_heartbeat() {
        let mut ticks = idle_follower();
        assert!(wait_was_stalled(&mut ticks, 0, 100, 400));
        assert_eq!(ticks.before_input(400), 0);
        assert_eq!(ticks.after_input(400, true, true), MAX_TICKS);
    }

    #[test]
    fn near_an_election_ticks_are_delivered_one_by_one() {
        let mut ticks = idle_follower();
        for now in [175, 350] {
            assert_eq!(ticks.millis_until_due(now - 175), 175);
            assert!(!wait_was_stalled(&mut ticks, now - 175, 175, now));
            assert_eq!(ticks.after_input(now, false, false), BATCH_TICKS);
        }

        assert_eq!(ticks.millis_until_due(350), TICK_MS);
    }
}
