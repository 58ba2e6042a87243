//! Decides the phases of a key rotation. It handles no key material.
//!
//! A phase ends when every live node has confirmed it. Nodes that are down hold nothing up: the mesh does not depend on
//! the CA, so they can always return and catch up.

use api::skein_v1::{RotationAction, RotationPhase as Phase};
use serde::{Deserialize, Serialize};

/// The latest rotation, as it is stored in JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    pub phase: Phase,
    /// Somebody else may have the old keys, so they were replaced without an overlap.
    pub is_compromised: bool,
    /// The revision from which the new keys sign. The write that switches to them cannot know its own revision, and
    /// leaves it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub switched_at: Option<u64>,
}

/// What happens to the keys when a phase begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// New keys are accepted, but do not sign.
    Publish,
    /// The new keys sign, and the old ones are still accepted.
    Switch,
    /// The old keys are no longer accepted.
    Retire,
    /// New keys sign, and no others are accepted.
    Replace,
}

/// Work that must be complete before a phase begins. A new leader repeats it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Task {
    /// Encrypt everything with the newest data key.
    Reencrypt,
    /// Delete the credentials and join tokens that were created up to these revisions.
    Revoke { credentials_until: u64, join_tokens_until: u64 },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transition {
    pub tasks: Vec<Task>,
    pub keys: Option<KeyChange>,
    pub next: Rotation,
}

/// What the leader sees of the current phase.
#[derive(Debug, Clone, Copy)]
pub struct Progress {
    /// The revision at which the phase began.
    pub began_at: u64,
    pub have_nodes_confirmed: bool,
    /// Every namespace's `kube-root-ca.crt` has the accepted CAs.
    pub are_roots_published: bool,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("there is no rotation to finish: start one with 'skein cluster rotate'")]
    NotStarted,
    #[error("the new keys are not in use everywhere yet: wait for that with 'skein cluster rotate'")]
    NotReady,
    #[error("the previous rotation is still ending: wait for it with 'skein cluster rotate --finish'")]
    Ending,
}

/// The transition that an operator's request causes. `None` if it is already under way, so that a request can be
/// repeated.
pub fn request(current: Option<Rotation>, action: RotationAction) -> Result<Option<Transition>, Refusal> {
    let begin = |keys, phase, is_compromised| {
        let next = Rotation { phase, is_compromised, switched_at: None };
        Ok(Some(Transition { tasks: Vec::new(), keys: Some(keys), next }))
    };

    let Some(current) = current else {
        return match action {
            RotationAction::Start => begin(KeyChange::Publish, Phase::Publish, false),
            RotationAction::Finish => Err(Refusal::NotStarted),
            RotationAction::Replace => begin(KeyChange::Replace, Phase::Retire, true),
        };
    };

    match (action, current.phase) {
        // The keys of an unfinished rotation are compromised too.
        (RotationAction::Replace, _) => begin(KeyChange::Replace, Phase::Retire, true),

        (RotationAction::Start, Phase::Done) => begin(KeyChange::Publish, Phase::Publish, false),
        (RotationAction::Start, Phase::Publish | Phase::Renew | Phase::Overlap) => Ok(None),
        (RotationAction::Start, Phase::Retire) => Err(Refusal::Ending),

        (RotationAction::Finish, Phase::Publish | Phase::Renew) => Err(Refusal::NotReady),
        (RotationAction::Finish, Phase::Overlap) => {
            Ok(Some(current.enter(Phase::Retire, Some(KeyChange::Retire), Vec::new())))
        }
        (RotationAction::Finish, Phase::Retire | Phase::Done) => Ok(None),
    }
}

impl Rotation {
    /// Whether the leader has work to do.
    pub fn is_advancing(&self) -> bool {
        !matches!(self.phase, Phase::Overlap | Phase::Done)
    }

    /// Until every node has dropped compromised keys, they may be used to create a join token.
    pub fn forbids_joins(&self) -> bool {
        self.is_compromised && self.phase != Phase::Done
    }

    /// The transition that the leader makes by itself, if it is due.
    pub fn advance(&self, progress: Progress) -> Option<Transition> {
        if !progress.have_nodes_confirmed {
            return None;
        }

        match self.phase {
            Phase::Publish if progress.are_roots_published => {
                Some(self.enter(Phase::Renew, Some(KeyChange::Switch), Vec::new()))
            }
            // Only now do all nodes know the data key with which they must read the result.
            Phase::Renew => Some(self.enter(Phase::Overlap, None, vec![Task::Reencrypt])),
            // Secrets may have been written with the old key since, by requests that were in flight.
            Phase::Retire => {
                Some(self.enter(Phase::Done, None, vec![Task::Reencrypt, self.revocation(progress.began_at)]))
            }
            Phase::Publish | Phase::Overlap | Phase::Done => None,
        }
    }

    fn revocation(&self, retired_at: u64) -> Task {
        // Until the last node had dropped them, compromised keys could be used to obtain new credentials.
        if self.is_compromised {
            return Task::Revoke { credentials_until: u64::MAX, join_tokens_until: u64::MAX };
        }

        // A join token names the old CA for as long as that is accepted.
        Task::Revoke { credentials_until: self.switched_at.unwrap_or(0), join_tokens_until: retired_at }
    }

    fn enter(&self, phase: Phase, keys: Option<KeyChange>, tasks: Vec<Task>) -> Transition {
        Transition { tasks, keys, next: Rotation { phase, ..*self } }
    }
}

#[cfg(test)]
mod tests {
    use RotationAction::{Finish, Replace, Start};

    use super::*;

    const PHASES: [Phase; 5] = [Phase::Publish, Phase::Renew, Phase::Overlap, Phase::Retire, Phase::Done];
    const READY: Progress = Progress { began_at: 20, have_nodes_confirmed: true, are_roots_published: true };

    fn in_phase(phase: Phase) -> Rotation {
        Rotation { phase, is_compromised: false, switched_at: Some(10) }
    }

    #[test]
    fn a_rotation_stops_in_the_overlap_until_it_is_finished() {
        let started = request(None, Start).unwrap().unwrap();
        assert_eq!((started.next.phase, started.keys), (Phase::Publish, Some(KeyChange::Publish)));

        let switched = started.next.advance(READY).unwrap();
        assert_eq!((switched.next.phase, switched.keys), (Phase::Renew, Some(KeyChange::Switch)));

        let renewed = switched.next.advance(READY).unwrap();
        assert_eq!((renewed.next.phase, renewed.keys), (Phase::Overlap, None));
        assert_eq!(renewed.tasks, [Task::Reencrypt]);
        assert_eq!(renewed.next.advance(READY), None);

        let finished = request(Some(renewed.next), Finish).unwrap().unwrap();
        assert_eq!((finished.next.phase, finished.keys), (Phase::Retire, Some(KeyChange::Retire)));

        let done = finished.next.advance(READY).unwrap();
        assert_eq!((done.next.phase, done.keys), (Phase::Done, None));
        assert_eq!(done.next.advance(READY), None, "a second pass");
    }

    #[test]
    fn no_phase_ends_before_the_live_nodes_confirm_it() {
        for phase in PHASES {
            assert_eq!(in_phase(phase).advance(Progress { have_nodes_confirmed: false, ..READY }), None);
            assert_eq!(in_phase(phase).advance(READY).is_some(), in_phase(phase).is_advancing());
        }
    }

    #[test]
    fn a_namespace_delays_the_switch_but_never_a_revocation() {
        let unpublished = Progress { are_roots_published: false, ..READY };
        assert_eq!(in_phase(Phase::Publish).advance(unpublished), None);
        assert!(in_phase(Phase::Retire).advance(unpublished).is_some());
    }

    #[test]
    fn repeating_a_request_changes_nothing() {
        for phase in [Phase::Publish, Phase::Renew, Phase::Overlap] {
            assert_eq!(request(Some(in_phase(phase)), Start), Ok(None));
        }
        for phase in [Phase::Retire, Phase::Done] {
            assert_eq!(request(Some(in_phase(phase)), Finish), Ok(None));
        }
    }

    #[test]
    fn requests_out_of_order_are_refused() {
        assert_eq!(request(None, Finish), Err(Refusal::NotStarted));
        assert_eq!(request(Some(in_phase(Phase::Publish)), Finish), Err(Refusal::NotReady));
        assert_eq!(request(Some(in_phase(Phase::Renew)), Finish), Err(Refusal::NotReady));
        assert_eq!(request(Some(in_phase(Phase::Retire)), Start), Err(Refusal::Ending));
    }

    #[test]
    fn finishing_spares_what_the_new_keys_have_signed() {
        let tasks = in_phase(Phase::Retire).advance(READY).unwrap().tasks;
        assert_eq!(tasks, [Task::Reencrypt, Task::Revoke { credentials_until: 10, join_tokens_until: 20 }]);
        assert!(PHASES.into_iter().all(|phase| !in_phase(phase).forbids_joins()));
    }

    #[test]
    fn compromised_keys_are_replaced_in_any_phase_and_nothing_is_spared() {
        let everything = Task::Revoke { credentials_until: u64::MAX, join_tokens_until: u64::MAX };

        for current in PHASES.map(|phase| Some(in_phase(phase))).into_iter().chain([None]) {
            let replaced = request(current, Replace).unwrap().unwrap();
            assert_eq!((replaced.keys, replaced.next.switched_at), (Some(KeyChange::Replace), None));
            assert!(replaced.next.forbids_joins());

            let done = replaced.next.advance(READY).unwrap();
            assert_eq!(done.tasks, [Task::Reencrypt, everything]);
            assert!(!done.next.forbids_joins());
        }
    }

    #[test]
    fn the_next_rotation_inherits_nothing() {
        let done = Rotation { is_compromised: true, ..in_phase(Phase::Done) };
        assert_eq!(request(Some(done), Start), request(None, Start));
    }
}
