//! Decides how much slower a node is to suspect others while its own timers run late.
//!
//! A starved node reads its peers' responses late. Its suspicions would make every node dial, probe and rewrite rules, and so
//! add to the load. This is the local health multiplier of Lifeguard (Dadgar, Phillips and Currey, 2018), measured by timers
//! instead of failed probes: those also fail when peers really die, and must not delay the next failover.

use std::time::Duration;

use crate::timing;

#[derive(Debug)]
pub(super) struct LocalHealth {
    multiplier: u32,
    /// A timer has been late since the last probe.
    was_late: bool,
}

impl LocalHealth {
    pub(super) fn new() -> LocalHealth {
        LocalHealth { multiplier: 1, was_late: false }
    }

    /// Multiplies the timers that lead to a suspicion.
    pub(super) fn multiplier(&self) -> u32 {
        self.multiplier
    }

    pub(super) fn record_late_timer(&mut self) {
        self.was_late = true;
    }

    /// One step per probe, so that a single stall slows down only the next one.
    pub(super) fn begin_probe(&mut self) {
        let multiplier = if self.was_late { self.multiplier + 1 } else { self.multiplier - 1 };

        self.multiplier = multiplier.clamp(1, timing::GOSSIP_MAX_SLOWDOWN);
        self.was_late = false;
    }
}

/// The timeout factor leaves more time for responses, so it also tolerates a longer delay.
pub(super) fn is_late(delay: Duration, timeout_factor: u32) -> bool {
    delay >= timing::GOSSIP_LATE_TIMER * timeout_factor
}
