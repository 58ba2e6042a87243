//! The clients' final checks: every acknowledged write is present, contended keys were linearizable, and
//! closed sessions have ended.

use super::*;
use raft_store::check::linear::{Undecided, check_with_limit};

/// The step limit of the linearizability search, beyond which the result is undecided.
const MAX_SEARCH_STEPS: usize = 300_000;

impl Clients {
    /// Checks that every acknowledged write is present, and was applied once, atomically and at the reported
    /// revision. Also checks that each contended key is linearizable, and returns the number of keys for
    /// which that was undecided.
    pub fn verify(&self, world: &World, view: &View) -> u64 {
        let counts = world.checks.change_counts();
        for Acked { key, revision, changes } in &self.acked {
            let entry = view.get(&key.0).unwrap_or_else(|| panic!("C3: acknowledged {key:?} is lost"));
            assert_eq!(
                (entry.create_revision(), entry.mod_revision()),
                (*revision, *revision),
                "A1: {key:?}"
            );

            if let Some(changed_keys) = world.checks.changed_at(*revision) {
                assert!(
                    changed_keys.contains(&key) && (*changes..=2).contains(&changed_keys.len()),
                    "A4: a transaction was split at {revision}: {changed_keys:?}"
                );
            }
        }

        for (key, count) in counts {
            assert!(count == 1 || !key.0.starts_with(b"op/"), "A3: {key:?} was applied more than once");
        }

        let mut undecided_count = 0;
        for (hot, operations) in &self.hot_histories {
            let mut history = operations.clone();
            // A request without a result may or may not have taken effect.
            let unanswered = self.open.iter().chain(&self.undecided).filter(|r| r.hot() == Some(*hot));
            history.extend(unanswered.filter_map(Request::as_unknown));

            let verdict = check_with_limit(&history, MAX_SEARCH_STEPS);
            undecided_count += u64::from(verdict == Err(Undecided));
            assert_ne!(verdict, Ok(false), "A1: the history of hot/{hot} is not linearizable: {history:?}");
        }

        self.check_expiry(view);
        self.check_closed_sessions(world);
        undecided_count
    }

    /// C3: a TTL key whose last write had no TTL still exists. L1: all others have expired.
    fn check_expiry(&self, view: &View) {
        let unexpired = crate::ttl::unexpired(view);
        assert!(unexpired.is_empty(), "L1: {unexpired:?} have not expired");

        for (number, (revision, min_mod_revision, seconds)) in &self.expiring {
            let key = crate::ttl::key(*number);
            let entry = view.get(&key.0);

            // Any later writes come from closed sessions, and never got a result.
            let exists = entry.is_some_and(|entry| entry.mod_revision() >= *min_mod_revision);
            let may_be_overwritten = self.undecided.iter().any(|request| request.writes_with_ttl(*number));
            assert!(
                *seconds > 0 || exists || may_be_overwritten,
                "C3: {key:?} was written without a TTL at {revision} and is {entry:?}"
            );
        }
    }

    /// A3: no request was applied after its session was closed.
    fn check_closed_sessions(&self, world: &World) {
        for (revision, key, after) in world.checks.changes() {
            let Some(closed_at) =
                writer(key, after).and_then(|session| self.closed_at_revision.get(&session))
            else {
                continue;
            };
            assert!(
                revision <= *closed_at,
                "A3: {key:?} at {revision} is of a session that ended at {closed_at}"
            );
        }
    }
}

impl Request {
    fn writes_with_ttl(&self, wanted: u64) -> bool {
        matches!(self.intent, Intent::Expiring { number, seconds: 1.. } if number == wanted)
    }
}

/// The session that made this write, if that can be determined.
fn writer(key: &Key, after: Option<&Entry>) -> Option<SessionId> {
    let key = std::str::from_utf8(&key.0).ok()?;
    let number = |text: &str| text.parse::<u64>().ok();

    if let Some(suffix) = key.strip_prefix("op/") {
        return suffix.split('/').next().and_then(number).map(SessionId);
    }

    key.strip_prefix("hot/")?;
    std::str::from_utf8(after?.value()).ok().and_then(number).map(|value| SessionId(value >> 32))
}
