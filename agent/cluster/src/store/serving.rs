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
    /// The state that is known to be committed, because no leader confirmed it in time after the start. It may
    /// lack the latest changes that were served before the last stop.
    Confirmed,
    /// Nothing older than what was served before.
    All,
}

/// What is known about the state that earlier agents served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    /// Some of it may have been only in memory (`durable_marker`).
    Unknown,
    /// All of it is in the log.
    InLog,
    /// A linearizable read has completed since the start, so the current state includes it.
    Read,
}

/// The replica's progress.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    /// The whole log is applied.
    pub caught_up: bool,
    pub history: History,
    pub applied: u64,
    pub commit: u64,
    pub has_leader: bool,
}

/// Advances `current`, given how long the replica has run. The level never decreases.
pub fn next_level(current: Serving, uptime_ms: u64, replica: Progress) -> Serving {
    let has_applied_commits = replica.applied > 0 && replica.applied >= replica.commit;
    let has_all_it_can_get = replica.caught_up || (has_applied_commits && !replica.has_leader);
    let has_waited = uptime_ms >= timing::LEADERLESS_START.get().as_millis() as u64;

    if replica.history == History::Read || (replica.history == History::InLog && replica.caught_up) {
        Serving::All
    } else if has_all_it_can_get && has_waited {
        current.max(Serving::Confirmed)
    } else {
        current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNCOMMITTED_TAIL: Progress =
        Progress { caught_up: false, history: History::InLog, applied: 70, commit: 70, has_leader: false };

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
    fn a_complete_log_needs_a_read_if_more_may_have_been_served_from_memory() {
        let unknown =
            Progress { caught_up: true, history: History::Unknown, has_leader: true, ..UNCOMMITTED_TAIL };
        assert_eq!(next_level(Serving::No, 0, unknown), Serving::No);
        assert_eq!(next_level(Serving::No, 2_500, unknown), Serving::Confirmed);

        // A full disk may never learn that its log's tail was replaced.
        let read = Progress { history: History::Read, ..UNCOMMITTED_TAIL };
        assert_eq!(next_level(Serving::No, 0, read), Serving::All);
    }

    #[test]
    fn serving_continues_when_a_leader_appears() {
        let with_leader = Progress { has_leader: true, commit: 80, ..UNCOMMITTED_TAIL };
        assert_eq!(next_level(Serving::Confirmed, 9_000, with_leader), Serving::Confirmed);
    }
}
