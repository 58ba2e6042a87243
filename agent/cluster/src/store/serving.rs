//! Decides when local reads are served after the agent starts.
//!
//! They are served once the local state is as new as what this node served before, or marked as possibly
//! stale if that cannot be confirmed. Linearizable reads are not affected.
//!
//! The log can end with entries that never commit, and an operator needs to read the state just then. This is
//! an exception to the rule that local reads never go back in time (docs/decisions/0102): a commit is visible
//! up to one tick before its index is persisted. Persisting it first would add a second fsync to each write,
//! and an unsynced file would not survive a power loss. Responses of the store stream have no field for the
//! warning.

use agent_cores::timing;

/// What local reads may return.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Serving {
    /// Nothing yet.
    No,
    /// The state that is known to be committed, because no leader appeared in time after the start. It may
    /// lack the latest changes that were served before the last stop.
    Confirmed,
    /// Nothing older than what was served before.
    All,
}

/// The replica's progress.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    pub caught_up: bool,
    pub applied: u64,
    pub commit: u64,
    pub has_leader: bool,
}

/// Advances `current`, given how long the replica has run. The level never decreases.
pub fn next_level(current: Serving, uptime_ms: u64, replica: Progress) -> Serving {
    let has_applied_commits = replica.applied > 0 && replica.applied >= replica.commit;
    let has_waited_for_leader =
        !replica.has_leader && uptime_ms >= timing::LEADERLESS_START.get().as_millis() as u64;
    if replica.caught_up {
        Serving::All
    } else if has_applied_commits && has_waited_for_leader {
        current.max(Serving::Confirmed)
    } else {
        current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNCOMMITTED_TAIL: Progress =
        Progress { caught_up: false, applied: 70, commit: 70, has_leader: false };

    #[test]
    fn an_uncommitted_tail_delays_serving_while_a_leader_may_still_appear() {
        assert_eq!(next_level(Serving::No, 0, UNCOMMITTED_TAIL), Serving::No);
        assert_eq!(next_level(Serving::No, 2_500, UNCOMMITTED_TAIL), Serving::Confirmed);
        assert_eq!(
            next_level(Serving::No, 2_500, Progress { has_leader: true, ..UNCOMMITTED_TAIL }),
            Serving::No
        );
        assert_eq!(
            next_level(Serving::No, 0, Progress { caught_up: true, ..UNCOMMITTED_TAIL }),
            Serving::All
        );
    }

    #[test]
    fn committed_entries_are_applied_first_and_an_empty_store_is_never_served() {
        assert_eq!(next_level(Serving::No, 9_000, Progress { applied: 69, ..UNCOMMITTED_TAIL }), Serving::No);
        assert_eq!(
            next_level(Serving::No, 9_000, Progress { applied: 0, commit: 0, ..UNCOMMITTED_TAIL }),
            Serving::No
        );
    }

    #[test]
    fn serving_continues_when_a_leader_appears() {
        let with_leader = Progress { has_leader: true, commit: 80, ..UNCOMMITTED_TAIL };
        assert_eq!(next_level(Serving::Confirmed, 9_000, with_leader), Serving::Confirmed);
    }
}
