//! Request deduplication. A retried request gets its earlier result or "unknown", and is never applied twice.
//! Sessions are part of the replicated state, so only log commands end them.

use std::sync::Arc;

use bincode::{Decode, Encode};
use imbl::OrdMap;

use crate::command::Outcome;
use crate::ids::Revision;
use crate::limits;

/// The approximate size of one session's window in a snapshot.
pub(crate) const RECORD_BYTES: u64 = 24 * limits::SESSION_WINDOW as u64;

/// One open session.
#[derive(Clone, Default)]
pub(crate) struct Session {
    answers: OrdMap<u64, Answer>,
    /// Sequence numbers up to this one are too old for the window, so their outcome is unknown.
    forgotten_up_to: u64,
}

/// A compact `Outcome`, a third of the size, because recording a result copies a whole tree leaf of them.
/// Rare variants are boxed.
#[derive(Clone)]
enum Answer {
    Applied { revision: Revision, changed: bool },
    Other(Arc<Outcome>),
}

impl From<Outcome> for Answer {
    fn from(outcome: Outcome) -> Answer {
        match outcome {
            Outcome::Applied { revision, changed } => Answer::Applied { revision, changed },
            other => Answer::Other(Arc::new(other)),
        }
    }
}

impl Answer {
    fn outcome(&self) -> Outcome {
        match self {
            Answer::Applied { revision, changed } => {
                Outcome::Applied { revision: *revision, changed: *changed }
            }
            Answer::Other(outcome) => Outcome::clone(outcome),
        }
    }
}

/// The encoded form of a session.
#[derive(Encode, Decode)]
pub(crate) struct SessionRecord {
    forgotten: u64,
    answers: Vec<(u64, Outcome)>,
}

/// What is known about a request.
pub(crate) enum RequestStatus {
    Never,
    Answered(Outcome),
    Forgotten,
}

impl Session {
    pub(crate) fn lookup(&self, sequence: u64) -> RequestStatus {
        match self.answers.get(&sequence) {
            Some(answer) => RequestStatus::Answered(answer.outcome()),
            None if sequence <= self.forgotten_up_to && !planted!(ResultDroppedEarly) => {
                RequestStatus::Forgotten
            }
            None => RequestStatus::Never,
        }
    }

    pub(crate) fn record(&mut self, sequence: u64, answer: Outcome) {
        self.answers.insert(sequence, answer.into());
        let window = if planted!(ResultDroppedEarly) { 2 } else { limits::SESSION_WINDOW };
        while self.answers.len() > window {
            if let Some(&(oldest, _)) = self.answers.get_min() {
                self.answers.remove(&oldest);
                self.forgotten_up_to = self.forgotten_up_to.max(oldest);
            }
        }
    }

    pub(crate) fn to_record(&self) -> SessionRecord {
        SessionRecord {
            forgotten: self.forgotten_up_to,
            answers: self.answers.iter().map(|(sequence, answer)| (*sequence, answer.outcome())).collect(),
        }
    }

    pub(crate) fn from_record(record: SessionRecord) -> Session {
        let answers = record.answers.into_iter().map(|(sequence, outcome)| (sequence, Answer::from(outcome)));
        Session { answers: answers.collect(), forgotten_up_to: record.forgotten }
    }
}
