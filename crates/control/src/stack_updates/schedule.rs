//! Remembers which digests a stack has been offered, and decides when one is due for an automatic update.

use std::collections::BTreeMap;

use api::skein_v1::{KeptImage, NewerImage, StackUpdate, UpdateKind, UpdatePhase, UpdatePolicy};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Plan;

/// Tags rarely return to an earlier digest, so the oldest are forgotten.
const MAX_REJECTED: usize = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StackState {
    pub last: Option<StackUpdate>,
    /// The newer digest that each image's tag named at the last check.
    pub sightings: BTreeMap<String, Sighting>,
    /// Why the last check of an image has failed.
    pub errors: BTreeMap<String, String>,
    /// The digests that have failed or were undone, oldest first.
    pub rejected: Vec<String>,
    /// What a deploy runs in place of a tag. It outlasts the stack for as long as its volumes do.
    pub kept_images: BTreeMap<String, KeptImage>,
    /// The opening of the window in which no further automatic update starts.
    pub used_opening: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Sighting {
    pub digest: String,
    /// Its age counts from here, because publishers control an image's own date.
    pub first_seen: Timestamp,
}

/// For each image that was checked: the newer digest if there is one, or the error.
pub type Answers = BTreeMap<String, Result<Option<String>, String>>;

impl StackState {
    /// Records a check of all images. Returns those that have a digest which was not seen before.
    pub fn record_check(&mut self, answers: &Answers, now: Timestamp) -> Vec<String> {
        let mut earlier = std::mem::take(&mut self.sightings);
        let mut news = Vec::new();
        self.errors.clear();

        for (image, answer) in answers {
            let sighting = match (answer, earlier.remove(image)) {
                (Ok(None), _) => None,
                (Ok(Some(digest)), Some(sighting)) if sighting.digest == *digest => Some(sighting),
                (Ok(Some(digest)), _) => {
                    if !self.rejected.contains(digest) {
                        news.push(image.clone());
                    }
                    Some(Sighting { digest: digest.clone(), first_seen: now })
                }
                (Err(error), sighting) => {
                    self.errors.insert(image.clone(), format!("{error:.500}"));
                    sighting
                }
            };
            self.sightings.extend(sighting.map(|sighting| (image.clone(), sighting)));
        }

        news
    }

    pub fn record_end(&mut self, update: &StackUpdate, plan: &Plan) {
        let current = plan.current.digests();
        let target = plan.target.digests();

        let rejected = match (update.phase, update.kind) {
            (UpdatePhase::Undone, _) => &current - &target,
            (UpdatePhase::RolledBack | UpdatePhase::Abandoned, UpdateKind::Images | UpdateKind::Deploy) => {
                &target - &current
            }
            _ => Default::default(),
        };

        let is_accepted = |digest: &String| update.phase.is_success() && target.contains(digest);
        self.rejected.retain(|digest| !is_accepted(digest) && !rejected.contains(digest));
        self.rejected.extend(rejected);
        self.rejected.drain(..self.rejected.len().saturating_sub(MAX_REJECTED));

        self.last = Some(update.clone());
    }

    /// Adds what is remembered of an image's newest digest.
    pub fn annotate(&self, image: NewerImage) -> NewerImage {
        let sighting = self.sightings.get(&image.image).filter(|sighting| sighting.digest == image.newest);

        NewerImage {
            first_seen: sighting.map(|sighting| sighting.first_seen),
            is_rejected: self.rejected.contains(&image.newest),
            ..image
        }
    }

    /// The opening of the policy's window, if an update may start in it now.
    pub fn free_opening(&self, policy: &UpdatePolicy, now: Timestamp) -> Option<Timestamp> {
        policy.window.as_ref()?.opening(now).filter(|opening| self.used_opening != Some(*opening))
    }
}

/// Whether an automatic update may take an image that [`StackState::annotate`] has returned.
pub fn is_due(image: &NewerImage, policy: &UpdatePolicy, now: Timestamp) -> bool {
    let age_seconds =
        image.first_seen.and_then(|seen| u64::try_from(now.duration_since(seen).as_secs()).ok());

    !image.is_rejected && age_seconds.is_some_and(|age| age >= policy.minimum_age_seconds)
}

#[cfg(test)]
mod tests {
    use api::stacks::IMAGE_DIGESTS;
    use jiff::SignedDuration;
    use serde_json::json;

    use super::*;
    use crate::stack_updates::revision::Revision;

    /// Day 0 is a Thursday.
    fn day(number: i64) -> Timestamp {
        Timestamp::UNIX_EPOCH + SignedDuration::from_hours(24 * number + 3)
    }

    fn check(state: &mut StackState, answer: Result<Option<&str>, &str>, number: i64) -> usize {
        let answer = answer.map(|digest| digest.map(String::from)).map_err(String::from);
        state.record_check(&Answers::from([("db:1".into(), answer)]), day(number)).len()
    }

    fn policy() -> UpdatePolicy {
        UpdatePolicy {
            window: "Sat 02:00-04:00".parse().ok(),
            minimum_age_seconds: 2 * 86_400,
            timeout_seconds: 60,
        }
    }

    fn is_due_on(state: &StackState, digest: &str, number: i64) -> bool {
        let image = NewerImage { image: "db:1".into(), newest: digest.into(), ..NewerImage::default() };
        is_due(&state.annotate(image), &policy(), day(number))
    }

    fn end(state: &mut StackState, kind: UpdateKind, phase: UpdatePhase, digests: [&str; 2]) {
        let [current, target] = digests.map(|digest| {
            let template = json!({"metadata": {"annotations": {IMAGE_DIGESTS: digest}}});
            Revision {
                objects: vec![json!({"kind": "Deployment", "spec": {"template": template}})],
                ..Revision::default()
            }
        });
        state.record_end(&StackUpdate { kind, phase, ..StackUpdate::default() }, &Plan { current, target });
    }

    #[test]
    fn digest_is_announced_once_and_an_unchanged_one_changes_nothing() {
        let mut state = StackState::default();
        assert_eq!(check(&mut state, Ok(None), 0), 0);
        assert_eq!(state, StackState::default());

        assert_eq!(check(&mut state, Ok(Some("b")), 1), 1);
        let after_sighting = state.clone();

        assert_eq!(check(&mut state, Err("timeout"), 2), 0);
        assert_eq!(check(&mut state, Ok(Some("b")), 3), 0);
        assert_eq!(state, after_sighting);
        assert_eq!(check(&mut state, Ok(Some("c")), 4), 1);
    }

    #[test]
    fn age_counts_from_the_first_sighting_of_each_digest() {
        let mut state = StackState::default();
        check(&mut state, Ok(Some("b")), 0);
        assert!(!is_due_on(&state, "b", 1) && is_due_on(&state, "b", 2) && !is_due_on(&state, "b", -5));

        check(&mut state, Ok(Some("c")), 2);
        assert!(!is_due_on(&state, "c", 3) && !is_due_on(&state, "b", 3));
    }

    #[test]
    fn failed_or_undone_digest_is_not_tried_again_unasked() {
        let mut state = StackState::default();
        check(&mut state, Ok(Some("b")), 0);

        end(&mut state, UpdateKind::Images, UpdatePhase::Aborted, ["a", "b"]);
        assert!(is_due_on(&state, "b", 9));
        end(&mut state, UpdateKind::Images, UpdatePhase::RolledBack, ["a", "b"]);
        assert!(!is_due_on(&state, "b", 9));

        end(&mut state, UpdateKind::Images, UpdatePhase::Admitted, ["a", "b"]);
        check(&mut state, Ok(None), 9);
        end(&mut state, UpdateKind::Undo, UpdatePhase::Undone, ["b", "a"]);
        assert_eq!(check(&mut state, Ok(Some("b")), 10), 0);
        assert!(!is_due_on(&state, "b", 20));
    }

    #[test]
    fn each_opening_of_the_window_is_used_once() {
        let mut state = StackState::default();
        assert_eq!(state.free_opening(&policy(), day(1)), None);

        state.used_opening = state.free_opening(&policy(), day(2));
        assert!(state.used_opening.is_some() && state.free_opening(&policy(), day(2)).is_none());
        assert!(state.free_opening(&policy(), day(9)).is_some());
    }
}
