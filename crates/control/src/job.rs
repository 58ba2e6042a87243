//! The Job controller: runs pods to completion and retries failed ones.
//!
//! Terminated pods are kept. [`outcome`] determines when the Job has finished.

mod counts;
mod indexed;
pub mod markers;
mod outcome;
mod policy;
pub mod replacement;
pub mod retries;
pub mod tracking;

use api::Object;
use api::typed::ConditionStatus::{False, True};
use api::typed::{Job, PodReplacementPolicy, PodTemplateSpec};
use jiff::{SignedDuration, Timestamp};

use super::cache::Cached;
use super::conditions::{self, Condition};
use super::explanation::DeletionCause;
use super::key::ObjectKey;
use super::replica_set::{
    set_replica_failure, template_rejection, unscheduled_allowance, unscheduled_limit_message,
};
use super::step::{Context, Step};
use super::{admission, garbage, removal, template, wrong_clock};
use counts::Pods;

/// Seconds to wait after the first failure. The delay doubles with each further one.
const INITIAL_BACKOFF_SECONDS: i64 = 10;
const MAX_BACKOFF_SECONDS: i64 = 360;
/// How far the leader's clock may be behind that of the node that created a Job.
const MAX_CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);
/// A finished Job is kept at least this long, so that a client that has just created it can still read its result.
const MIN_TTL_SECONDS: i64 = 5;

/// Reconciles a Job's pods and status with its spec.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(job) = cx.cached(key).filter(|job| is_managed(job.object())) else { return step };

    let is_live = is_live(cx, job.object());
    if is_live {
        tracking::claim_pods(cx, job, &mut step);
    }

    if !step.writes.is_empty() {
        // Writing the Job merges this step and the next, which depends on it, into one transaction.
        step.put(key.clone(), job.kind, job.object().clone());
        return step;
    }

    let mut pods = Pods::collect(cx, job, &mut step);
    let mut object = job.object().clone();
    let mut rejection = None;
    if outcome::finished_at(job.object()).is_some() {
        delete_active(cx, &mut pods, usize::MAX, CountAs::Uncounted, DeletionCause::JobEnded, &mut step);
        delete_after_ttl(cx, key, job, &mut step);
    } else if is_live {
        tracking::enable_incremental_counts(cx, &mut object);
        update_start_time(cx, &mut object);
        rejection = reconcile_pods(cx, job, &mut object, &mut pods, &mut step);
    }

    if step.writes.iter().any(|(written, _)| written == key) {
        return step;
    }

    // A write to a key that is not cached creates a pod.
    let created_count = step.writes.iter().filter(|(key, _)| cx.cached(key).is_none()).count() as i64;
    write_status(&mut object, &pods, pods.active.len() as i64 + created_count);
    set_replica_failure(cx, job, &mut object, rejection.as_deref(), &mut step);

    if object == *job.object() && !step.writes.is_empty() {
        step.read(key.clone());
    }

    step.put_changed(key, job, object);
    step
}

fn is_managed(job: &Object) -> bool {
    matches!(Job::of(job).spec().managed_by(), None | Some("" | "kubernetes.io/job-controller"))
}

/// Whether this controller still runs pods for the Job.
fn is_live(cx: &Context<'_>, job: &Object) -> bool {
    is_managed(job)
        && outcome::finished_at(job).is_none()
        && !job.is_deleting()
        && !garbage::is_collectable(cx, job.meta().owner_references())
}

/// Whether a terminating pod is counted and replaced only once it has stopped.
fn awaits_termination(job: &Object) -> bool {
    Job::of(job).spec().pod_replacement_policy() == PodReplacementPolicy::Failed
}

fn update_start_time(cx: &Context<'_>, job: &mut Object) {
    if is_suspended(job) {
        Job::edit(job).status().start_time().remove();
    } else if !Job::of(job).status().start_time().exists() || has_wrong_start_time(cx, job) {
        Job::edit(job).status().start_time().set(&cx.time());
    }
}

/// A deadline that counts from a wrong start would end the Job at once, or never.
fn has_wrong_start_time(cx: &Context<'_>, job: &Object) -> bool {
    if !cx.is_clock_trusted {
        return false;
    }

    let now = cx.now.wall;
    let Some(started) = Job::of(job).status().start_time().timestamp() else { return false };
    let created = job.meta().creation_timestamp().timestamp().filter(|created| *created <= now);
    let precedes_creation = created.is_some_and(|created| created.duration_since(started) > MAX_CLOCK_SKEW);

    precedes_creation || wrong_clock::is_implausible(started, now)
}

fn is_suspended(job: &Object) -> bool {
    Job::of(job).spec().suspend() == Some(true)
}

/// Creates and deletes pods. Returns why Pod Security rejects those that are missing.
fn reconcile_pods(
    cx: &Context<'_>,
    job: &Cached,
    object: &mut Object,
    pods: &mut Pods<'_>,
    step: &mut Step,
) -> Option<String> {
    update_suspended_condition(cx, job, object, step);

    // A pod failure policy verdict must be applied now: its pod is counted only in this step.
    if pods.backlog > 0 && pods.verdict.is_none() {
        return None;
    }

    let outcome = outcome::recorded(object).or_else(|| outcome::evaluate(cx, object, pods, step));
    if let Some(outcome) = outcome {
        let counts_as = if outcome.is_success { CountAs::Uncounted } else { CountAs::Failed };
        delete_active(cx, pods, usize::MAX, counts_as, DeletionCause::JobEnded, step);
        let is_finished = pods.active.is_empty() && pods.terminating == 0 && pods.backlog == 0;
        outcome.write(cx, job, object, is_finished, step);
        return None;
    }

    if is_suspended(object) {
        delete_active(cx, pods, usize::MAX, CountAs::Uncounted, DeletionCause::JobSuspended, step);
        return None;
    }

    delete_active(cx, pods, pods.surplus, CountAs::Uncounted, DeletionCause::ScaleDown, step);
    let waits_for_termination = awaits_termination(object) || pods.has_stopping_fenced_pod;
    let missing_count = desired_active(object, pods) - pods.active.len() as i64;
    let missing_count = if waits_for_termination && missing_count > 0 {
        (missing_count - pods.terminating).max(0)
    } else {
        missing_count
    };
    match missing_count {
        1.. if let Some(rejection) = template_rejection(cx, job) => return Some(rejection),
        1.. => create_pods(cx, job, pods, missing_count, step),
        0 => {}
        _ => {
            pods.active.sort_by_key(|(key, _, pod)| (pod.is_ready(), (*key).clone()));
            let surplus = usize::try_from(missing_count.unsigned_abs()).unwrap_or(usize::MAX);
            delete_active(cx, pods, surplus, CountAs::Uncounted, DeletionCause::ScaleDown, step);
        }
    }

    None
}

fn desired_active(job: &Object, pods: &Pods<'_>) -> i64 {
    let parallelism = Job::of(job).spec().parallelism().unwrap_or(1);
    match Job::of(job).spec().completions() {
        Some(completions) => parallelism.min((completions - pods.succeeded).max(0)),
        // A work queue: no further pods start once one has succeeded.
        None if pods.succeeded > 0 => pods.active.len() as i64,
        None => parallelism,
    }
}

fn create_pods(cx: &Context<'_>, job: &Cached, pods: &Pods<'_>, missing: i64, step: &mut Step) {
    let is_per_index =
        pods.progress.as_ref().is_some_and(|progress| progress.backoff_limit_per_index.is_some());
    if !is_per_index && !is_backoff_over(cx, pods.last_failure, pods.consecutive_failures, step) {
        return;
    }
    if !cx.is_namespace_active(job.namespace()) {
        return;
    }

    step.read_namespace(job.namespace());
    let allowance = unscheduled_allowance(cx, job.uid());

    let limit = usize::try_from(missing.min(allowance)).unwrap_or(0);
    for index in pods.pods_to_create(limit) {
        if !index.is_none_or(|index| is_index_backoff_over(cx, pods, index, step)) {
            continue;
        }

        let mut pod = new_pod(cx, job, pods, index);
        if !step.has_capacity() || step.admission.is_stalled {
            return;
        }

        tracking::add_finalizer(cx, &mut pod.object);
        let Some(pod) = admission::admit(cx, job, pod, step) else { continue };

        step.record_pod_event((job.kind, job.object()), "SuccessfulCreate", "Created", &pod.object);
        step.put(pod.key, pod.kind, pod.object);
    }

    // Reported once, when the limit is reached.
    if (1..missing).contains(&allowance) {
        step.warn((job.kind, job.object()), "FailedCreate", unscheduled_limit_message());
    }
}

fn new_pod(cx: &Context<'_>, job: &Cached, pods: &Pods<'_>, index: Option<i64>) -> template::NewObject {
    let Some((progress, index)) = pods.progress.as_ref().zip(index) else { return template::pod(cx, job) };
    let (template, prefix) = progress.pod_template(job.object(), index);
    template::generated_pod(cx, job, PodTemplateSpec::of(&template), &prefix)
}

/// With `backoffLimitPerIndex`, each index has its own backoff.
fn is_index_backoff_over(cx: &Context<'_>, pods: &Pods<'_>, index: i64, step: &mut Step) -> bool {
    let progress = pods.progress.as_ref().filter(|progress| progress.backoff_limit_per_index.is_some());
    let failures = progress.and_then(|progress| progress.failures.get(&index));
    failures.is_none_or(|failures| {
        let count = u32::try_from(failures.counted + failures.ignored).unwrap_or(u32::MAX);
        is_backoff_over(cx, failures.last, count, step)
    })
}

/// Whether the backoff after this many failures has elapsed. Otherwise sets a timer for its end.
fn is_backoff_over(cx: &Context<'_>, last: Option<Timestamp>, failures: u32, step: &mut Step) -> bool {
    let Some(at) = last.and_then(|last| wrong_clock::pending_until(last, backoff(failures), cx.now.wall))
    else {
        return true;
    };

    step.wake_at(at);
    false
}

/// The delay after this many consecutive failures.
fn backoff(failures: u32) -> SignedDuration {
    let doublings = failures.saturating_sub(1).min(16);
    SignedDuration::from_secs(INITIAL_BACKOFF_SECONDS.saturating_mul(1 << doublings).min(MAX_BACKOFF_SECONDS))
}

/// How a pod is counted when its own Job deletes it.
#[derive(Clone, Copy)]
enum CountAs {
    /// The Job is suspended, has succeeded, or does not need the pod.
    Uncounted,
    /// The Job has failed.
    Failed,
}

/// Deletes up to `max_count` active pods, as many as fit into the step. The rest stay active.
fn delete_active(
    cx: &Context<'_>,
    pods: &mut Pods<'_>,
    max_count: usize,
    counts_as: CountAs,
    cause: DeletionCause,
    step: &mut Step,
) {
    let mut stopped_count = 0;
    for (key, cached, _) in pods.active.iter().take(max_count) {
        if !step.has_capacity() {
            break;
        }

        match counts_as {
            CountAs::Uncounted => removal::remove_because(cx, key, &tracking::untracked(cached), cause, step),
            CountAs::Failed => removal::remove_because(cx, key, cached, cause, step),
        }

        let is_deleted =
            step.writes.last().is_some_and(|(last, write)| last == *key && write.object.is_none());
        pods.terminating += i64::from(!is_deleted);
        stopped_count += 1;
    }

    pods.active.drain(..stopped_count);
}

fn update_suspended_condition(cx: &Context<'_>, job: &Cached, object: &mut Object, step: &mut Step) {
    let (status, reason, message) = match (is_suspended(object), conditions::is_true(object, "Suspended")) {
        (true, false) => (True, "JobSuspended", "Job suspended"),
        (false, true) => (False, "JobResumed", "Job resumed"),
        _ => return,
    };

    let event_reason = if status == True { "Suspended" } else { "Resumed" };
    step.record_event((job.kind, job.object()), event_reason, message.into());
    conditions::set(object, &Condition { name: "Suspended", status, reason, message }, &cx.time());
}

/// Deletes a finished Job after `ttlSecondsAfterFinished`. The garbage collector deletes its pods.
fn delete_after_ttl(cx: &Context<'_>, key: &ObjectKey, job: &Cached, step: &mut Step) {
    let Some(seconds) = Job::of(job.object()).spec().ttl_seconds_after_finished() else { return };
    let seconds = seconds.max(MIN_TTL_SECONDS);

    let expiry = outcome::finished_at(job.object())
        .and_then(|at| at.checked_add(SignedDuration::from_secs(seconds)).ok());
    match expiry {
        Some(expiry) if expiry > cx.now.wall => step.wake_at(expiry),
        Some(_) if !job.is_deleting() => removal::remove(cx, key, job, step),
        _ => {}
    }
}

fn write_status(job: &mut Object, pods: &Pods<'_>, active: i64) {
    let mut edit = Job::edit(job);
    let mut status = edit.status();
    status.active().set_or_omit(active);
    status.succeeded().set_or_omit(pods.succeeded);
    status.failed().set_or_omit(pods.failed);
    status.ready().set(pods.ready.min(active));
    status.terminating().set(pods.terminating);

    if let Some(progress) = &pods.progress {
        status.completed_indexes().set_or_omit(&progress.succeeded.to_string());
        status.failed_indexes().set_or_omit(&progress.failed.to_string());
        progress.save(job);
    }
}
