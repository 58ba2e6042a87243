//! Determines whether a Job has completed or failed, from its policies, limits and deadline, and sets its
//! conditions.

use api::Object;
use api::indexes::Indexes;
use api::typed::ConditionStatus::True;
use api::typed::{Job, RestartPolicy, SuccessPolicyRule};
use jiff::{SignedDuration, Timestamp};

use super::Pods;
use super::indexed::Progress;
use crate::cache::Cached;
use crate::conditions::{self, Condition};
use crate::step::{Context, Step};

/// All reasons, for reading one back from a condition.
const REASONS: [&str; 7] = [
    "CompletionsReached",
    "SuccessPolicy",
    "BackoffLimitExceeded",
    "DeadlineExceeded",
    "MaxFailedIndexesExceeded",
    "FailedIndexes",
    "PodFailurePolicy",
];

/// Whether a Job succeeded or failed, and why.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    pub is_success: bool,
    reason: &'static str,
    message: String,
}

/// When a Job completed or failed, if it has.
pub fn finished_at(job: &Object) -> Option<Timestamp> {
    let final_condition = ["Complete", "Failed"].iter().find(|name| conditions::is_true(job, name))?;
    let since = conditions::get(job, final_condition)?.last_transition_time();
    since.exists().then(|| since.timestamp().unwrap_or(Timestamp::UNIX_EPOCH))
}

/// The outcome that was recorded while pods were still running.
pub fn recorded(job: &Object) -> Option<Outcome> {
    let name =
        ["SuccessCriteriaMet", "FailureTarget"].into_iter().find(|name| conditions::is_true(job, name))?;
    let condition = conditions::get(job, name)?;
    let reason = REASONS.into_iter().find(|reason| condition.reason() == *reason)?;
    let message = condition.message().to_string();
    Some(Outcome { is_success: name == "SuccessCriteriaMet", reason, message })
}

/// How many failed pods the Job tolerates.
pub fn backoff_limit(job: &Object) -> i64 {
    Job::of(job).spec().backoff_limit().unwrap_or(6)
}

/// The Job's outcome, if it is decided now. Otherwise sets a timer for its deadline.
pub fn evaluate(cx: &Context<'_>, job: &Object, pods: &Pods<'_>, step: &mut Step) -> Option<Outcome> {
    if let Some(message) = &pods.verdict {
        return Some(Outcome::failed("PodFailurePolicy", message));
    }

    let spec = Job::of(job).spec();
    let is_done = match spec.completions() {
        Some(completions) => pods.succeeded >= completions,
        None => pods.succeeded > 0 && pods.active.is_empty(),
    };
    if is_done {
        let policy_outcome = pods.progress.as_ref().and_then(|progress| met_success_policy(job, progress));
        return policy_outcome
            .or(Some(Outcome::complete("CompletionsReached", "Reached expected number of succeeded pods")));
    }

    let limit = backoff_limit(job);
    let exceeds_restarts =
        spec.template().spec().restart_policy() == RestartPolicy::OnFailure && pods.restarts >= limit.max(1);
    if pods.failed > limit || exceeds_restarts {
        return Some(Outcome::failed("BackoffLimitExceeded", "Job has reached the specified backoff limit"));
    }
    if let Some(outcome) = pods.progress.as_ref().and_then(|progress| evaluate_indexes(job, progress)) {
        return Some(outcome);
    }

    let start_time = Job::of(job).status().start_time().timestamp()?;
    let deadline = start_time.checked_add(SignedDuration::from_secs(spec.active_deadline_seconds()?)).ok()?;
    if deadline <= cx.now.wall {
        return Some(Outcome::failed("DeadlineExceeded", "Job was active longer than specified deadline"));
    }

    step.wake_at(deadline);
    None
}

fn evaluate_indexes(job: &Object, progress: &Progress) -> Option<Outcome> {
    let failed_count = progress.failed.count();
    if Job::of(job).spec().max_failed_indexes().is_some_and(|max| failed_count > max) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return Some(Outcome::failed("MaxFailedIndexesExceeded", message));
    }

    if failed_count > 0 && failed_count + progress.succeeded.count() >= progress.completions {
        return Some(Outcome::failed("FailedIndexes", "Job has failed indexes"));
    }

    met_success_policy(job, progress)
}

fn met_success_policy(job: &Object, progress: &Progress) -> Option<Outcome> {
    let index = Job::of(job).spec().success_policy().rules().position(|rule| is_met(rule, progress))?;
    Some(Outcome::complete("SuccessPolicy", &format!("Matched rules at index {index}")))
}

/// A rule requires a set of indexes, a number of successes, or a number of successes within the set.
fn is_met(rule: SuccessPolicyRule<'_>, progress: &Progress) -> bool {
    let count = rule.succeeded_count();
    match rule.succeeded_indexes() {
        None => count.is_some_and(|count| progress.succeeded.count() >= count),
        Some(text) => Indexes::parse(text, progress.completions).is_some_and(|required| {
            progress.succeeded.intersection_count(&required) >= count.unwrap_or_else(|| required.count())
        }),
    }
}

impl Outcome {
    fn complete(reason: &'static str, message: &str) -> Outcome {
        Outcome { is_success: true, reason, message: message.into() }
    }

    fn failed(reason: &'static str, message: &str) -> Outcome {
        Outcome { is_success: false, reason, message: message.into() }
    }

    /// Sets the interim condition. Once all pods have terminated, also sets the final condition and records an event.
    pub fn write(
        &self,
        cx: &Context<'_>,
        job: &Cached,
        object: &mut Object,
        is_finished: bool,
        step: &mut Step,
    ) {
        let (interim, terminal) =
            if self.is_success { ("SuccessCriteriaMet", "Complete") } else { ("FailureTarget", "Failed") };
        for name in std::iter::once(interim).chain(is_finished.then_some(terminal)) {
            let condition = Condition { name, status: True, reason: self.reason, message: &self.message };
            conditions::set(object, &condition, &cx.time());
        }

        if !is_finished {
            return;
        }

        if self.is_success {
            Job::edit(object).status().completion_time().set(&cx.time());
            step.record_event((job.kind, job.object()), "Completed", "Job completed".into());
        } else {
            step.warn((job.kind, job.object()), self.reason, self.message.clone());
        }
    }
}
