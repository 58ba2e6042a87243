//! Decides when a connection is no longer needed.
//!
//! Both ends count the same frames, so they need not negotiate: each stops starting work on an idle connection
//! well before the other stops reading it.

/// Checks without traffic after which a connection takes no new work, and a redundant one is released.
const RETIRE_AFTER: u32 = 2;
/// Checks without traffic after which any connection is released.
const RELEASE_AFTER: u32 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Keep,
    Retire,
    Release,
}

#[derive(Default)]
pub struct Idleness {
    frames: u64,
    quiet_checks: u32,
}

impl Idleness {
    /// Takes the number of stream and datagram frames so far, and whether a request is being served. Older
    /// agents expect a connection to stay, so without `is_on_demand` only a redundant one is released.
    pub fn check(&mut self, frames: u64, is_busy: bool, is_redundant: bool, is_on_demand: bool) -> Verdict {
        let is_quiet = std::mem::replace(&mut self.frames, frames) == frames && !is_busy;
        self.quiet_checks =
            if is_quiet && (is_on_demand || is_redundant) { self.quiet_checks + 1 } else { 0 };

        match self.quiet_checks {
            RELEASE_AFTER.. => Verdict::Release,
            RETIRE_AFTER.. if is_redundant => Verdict::Release,
            RETIRE_AFTER.. => Verdict::Retire,
            _ => Verdict::Keep,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Keep, Release, Retire};
    use super::*;

    fn verdicts(frames: [u64; 5], is_busy: bool, is_redundant: bool, is_on_demand: bool) -> [Verdict; 5] {
        let mut idleness = Idleness::default();
        frames.map(|frames| idleness.check(frames, is_busy, is_redundant, is_on_demand))
    }

    #[test]
    fn idle_connection_is_retired_then_released() {
        assert_eq!(verdicts([1; 5], false, false, true), [Keep, Keep, Retire, Retire, Release]);
        assert_eq!(verdicts([1, 1, 1, 2, 2], false, false, true), [Keep, Keep, Retire, Keep, Keep]);
        assert_eq!(verdicts([1; 5], true, true, true), [Keep; 5], "a silent request is still being served");
    }

    #[test]
    fn older_agents_release_only_redundant_connections() {
        assert_eq!(verdicts([1; 5], false, false, false), [Keep; 5]);
        assert_eq!(verdicts([1; 5], false, true, false)[..3], [Keep, Keep, Release]);
    }
}
