//! Decides when local reads are served after the agent starts.
//!
//! They are served once the local state is as new as what this node served before, or marked as possibly
//! stale if that cannot be confirmed (docs/decisions/0223). Linearizable reads are not affected.

use crate::timing;

/// What a local read gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Serving {
    /// Nothing yet.
    No,
    /// What is known to be confirmed, since no leader was heard for so long after the start. It may lack the last changes that were shown before
    /// the last stop.
    Confirmed,
    /// Nothing older than what was shown before.
    All,
}

/// What the replica says of itself.
#[derive(Debug, Clone, Copy)]
pub struct Standing {
    pub caught_up: bool,
    pub applied: u64,
    pub commit: u64,
    pub has_leader: bool,
}

/// Takes how long the replica has run, and what it serves so far: that never becomes less.
pub fn next(so_far: Serving, ran_ms: u64, replica: Standing) -> Serving {
    let confirmed = replica.applied > 0 && replica.applied >= replica.commit;
    let alone = !replica.has_leader && ran_ms >= timing::LEADERLESS_START.as_millis() as u64;
    match () {
        () if replica.caught_up => Serving::All,
        () if confirmed && alone => so_far.max(Serving::Confirmed),
        () => so_far,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAIL: Standing = Standing { caught_up: false, applied: 70, commit: 70, has_leader: false };

    #[test]
    fn an_unconfirmed_tail_is_waited_for_as_long_as_a_leader_may_come() {
        assert_eq!(next(Serving::No, 0, TAIL), Serving::No);
        assert_eq!(next(Serving::No, 2_500, TAIL), Serving::Confirmed);
        assert_eq!(next(Serving::No, 2_500, Standing { has_leader: true, ..TAIL }), Serving::No);
        assert_eq!(next(Serving::No, 0, Standing { caught_up: true, ..TAIL }), Serving::All);
    }

    #[test]
    fn what_is_confirmed_is_applied_first_and_an_empty_store_is_never_served() {
        assert_eq!(next(Serving::No, 9_000, Standing { applied: 69, ..TAIL }), Serving::No);
        assert_eq!(next(Serving::No, 9_000, Standing { applied: 0, commit: 0, ..TAIL }), Serving::No);
    }

    #[test]
    fn who_was_served_goes_on_being_served_when_a_leader_comes() {
        let heard = Standing { has_leader: true, commit: 80, ..TAIL };
        assert_eq!(next(Serving::Confirmed, 9_000, heard), Serving::Confirmed);
    }
}
