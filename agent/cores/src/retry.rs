//! Decides from the outcome of one attempt whether a command is finished or retried, and what to report on a
//! timeout.
//!
//! Once any attempt may have been applied, the command is never reported as not applied, whatever later
//! attempts return.

use raft_store::{Outcome, Refusal};

/// The result of one attempt.
pub enum Attempt {
    Answered(Outcome),
    /// It cannot have been applied.
    NotSent,
    /// It may have been applied.
    NoAnswer,
}

/// The state of one command's attempts.
#[derive(Default)]
pub struct Retry {
    may_have_applied: bool,
}

impl Retry {
    /// The command's outcome, if this attempt is final. `None` means retry.
    pub fn record_attempt(&mut self, attempt: Attempt) -> Option<Outcome> {
        match attempt {
            Attempt::Answered(Outcome::NotLeader { .. } | Outcome::Refused(Refusal::HandingOver))
            | Attempt::NotSent => None,
            Attempt::Answered(Outcome::Lost) | Attempt::NoAnswer => {
                self.may_have_applied = true;
                None
            }
            // This attempt was refused, but an earlier one may still reach the log.
            Attempt::Answered(Outcome::Refused(_)) if self.may_have_applied => None,
            Attempt::Answered(outcome) => Some(outcome),
        }
    }

    /// Whether an attempt without a final outcome may have been applied.
    pub fn may_have_applied(&self) -> bool {
        self.may_have_applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_store::Revision;

    const REFUSED: [Refusal; 3] = [Refusal::Busy, Refusal::HandingOver, Refusal::DiskFull];

    fn refused(why: Refusal) -> Attempt {
        Attempt::Answered(Outcome::Refused(why))
    }

    /// A write's first attempt gets no response, and its second reaches a leader that is transferring
    /// leadership. The first may still be applied.
    #[test]
    fn a_refusal_after_an_unanswered_attempt_is_not_final() {
        for why in REFUSED {
            for lost in [Attempt::NoAnswer, Attempt::Answered(Outcome::Lost)] {
                let mut retry = Retry::default();
                assert_eq!(retry.record_attempt(lost), None);
                assert_eq!(retry.record_attempt(refused(why)), None, "{why}");
                assert!(retry.may_have_applied());
            }
        }
    }

    #[test]
    fn a_leadership_transfer_is_retried_and_other_refusals_are_final() {
        let mut retry = Retry::default();
        assert_eq!(retry.record_attempt(refused(Refusal::HandingOver)), None);
        assert_eq!(retry.record_attempt(Attempt::NotSent), None);
        assert!(!retry.may_have_applied());
        assert_eq!(retry.record_attempt(refused(Refusal::Busy)), Some(Outcome::Refused(Refusal::Busy)));
    }

    #[test]
    fn an_applied_outcome_is_final_even_after_an_uncertain_attempt() {
        let applied = Outcome::Applied { revision: Revision(7), changed: true };
        let mut retry = Retry::default();
        assert_eq!(retry.record_attempt(Attempt::NoAnswer), None);
        assert_eq!(retry.record_attempt(Attempt::Answered(applied.clone())), Some(applied));
    }
}
