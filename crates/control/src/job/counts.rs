//! Classifies and counts a Job's pods.
//!
//! A finished pod is counted once, in the step that removes its finalizer ([`super::tracking`]). A pod that
//! is deleted, evicted or lost before it finishes counts as failed, whatever its exit code.

use api::Object;
use api::typed::{ContainerStatus, Job, Pod, PodPhase};
use jiff::Timestamp;

use super::indexed::Progress;
use super::policy::{self, Verdict};
use super::{markers, replacement, tracking};
use crate::cache::{Cached, PodRef};
use crate::pod::container_statuses;
use crate::step::{Context, Step};
use crate::{conditions, fencing, nodes};

#[derive(Default)]
pub struct Pods<'a> {
    pub active: Vec<PodRef<'a>>,
    /// The number of pods at the front of `active` whose index is not needed.
    pub surplus: usize,
    pub succeeded: i64,
    pub failed: i64,
    pub ready: i64,
    pub terminating: i64,
    /// A terminating pod must run at most once, so its replacement waits whatever the Job's policy is.
    pub has_stopping_fenced_pod: bool,
    /// Finished or lost pods that did not fit into this step: the counts are incomplete.
    pub backlog: i64,
    /// Container restarts in the active pods.
    pub restarts: i64,
    /// Failures since the last success.
    pub consecutive_failures: u32,
    pub last_failure: Option<Timestamp>,
    /// Why the pod failure policy fails the Job.
    pub verdict: Option<String>,
    /// Set for indexed Jobs.
    pub progress: Option<Progress>,
}

impl<'a> Pods<'a> {
    pub fn collect(cx: &Context<'a>, job: &'a Cached, step: &mut Step) -> Pods<'a> {
        let mut pods = Pods { progress: Progress::read(job.object()), ..Pods::default() };
        if !markers::is_incremental(job.object()) {
            let finished_pods = cx.cache.pods_of(job.uid()).filter(|(_, _, pod)| pod.is_terminated());
            for (_, cached, pod) in
                finished_pods.filter(|(_, cached, _)| !markers::is_tracked(cached.object()))
            {
                pods.count_finished(job.object(), cached.object(), pod.phase == PodPhase::Succeeded);
            }
        }

        let status = Job::of(job.object()).status();
        pods.succeeded = pods.succeeded.max(status.succeeded());
        pods.failed = pods.failed.max(status.failed());

        for pod in cx.cache.pods_of(job.uid()) {
            let is_lost = replacement::should_abandon(cx, job, pod, step);
            pods.classify(cx, job.object(), pod, is_lost, step);
        }

        pods.collect_failures(cx, job.object());
        pods.apply_indexes();
        pods
    }

    fn classify(
        &mut self,
        cx: &Context<'_>,
        job: &Object,
        (key, cached, pod): PodRef<'a>,
        is_lost: bool,
        step: &mut Step,
    ) {
        if pod.is_active() && !is_lost {
            self.ready += i64::from(pod.is_ready());
            self.restarts +=
                container_statuses(cached.object()).map(ContainerStatus::restart_count).sum::<i64>();
            return self.active.push((key, cached, pod));
        }

        let is_terminating = !is_lost && !markers::has_stopped(cached.object(), pod);
        let is_fenced = is_terminating && fencing::is_exclusive(cx, cached.object());
        let is_awaited = is_fenced || (is_terminating && super::awaits_termination(job));
        self.has_stopping_fenced_pod |= is_fenced;
        self.terminating += i64::from(is_terminating);

        if is_awaited && let Some(progress) = &mut self.progress {
            progress.reserve(cached.object());
        }

        let is_tracked = markers::is_tracked(cached.object());
        if !step.has_capacity() {
            self.backlog += i64::from(is_tracked || (is_lost && !pod.deleting));
        } else if !is_tracked {
            if is_lost {
                nodes::abandon(cx, (key, cached, pod), step);
            }
        } else if is_awaited {
            step.put_changed(key, cached, tracking::with_interruption(cx, cached, pod).object().clone());
        } else if is_lost || markers::is_interrupted(cached.object(), pod) {
            let cached = tracking::with_interruption(cx, cached, pod);
            self.count_finished(job, cached.object(), false);
            tracking::release(cx, key, &cached, step);
        } else {
            self.count_finished(job, cached.object(), pod.phase == PodPhase::Succeeded);
            tracking::release(cx, key, cached, step);
        }
    }

    /// Counts one pod, and applies the pod failure policy to a failed one.
    fn count_finished(&mut self, job: &Object, pod: &Object, has_succeeded: bool) {
        if has_succeeded {
            self.succeeded += 1;
            if let Some(progress) = &mut self.progress {
                progress.record_success(pod);
            }
            return;
        }

        let verdict = policy::evaluate(job, pod);
        self.failed += i64::from(verdict != Verdict::Ignore);

        if let Some(progress) = &mut self.progress {
            progress.record_failure(pod, &verdict);
        }

        if let Verdict::FailJob(message) = verdict {
            self.verdict.get_or_insert(message);
        }
    }

    /// Collects the failures for the backoff. Deleted and lost pods are excluded, because their program is not at fault.
    fn collect_failures(&mut self, cx: &Context<'_>, job: &Object) {
        let mut failures = Vec::new();
        let mut last_success = None;
        let terminated =
            cx.cache.pods_of(job.uid()).filter(|(_, _, pod)| pod.is_terminated() && !pod.deleting);
        for (_, cached, pod) in terminated {
            let at = finish_time(cached.object());
            if pod.phase == PodPhase::Succeeded {
                last_success = last_success.max(Some(at));
            } else {
                failures.push(at);
                if let Some(progress) = &mut self.progress {
                    progress.record_failure_time(cached.object(), at);
                }
            }
        }

        failures.retain(|at| last_success.is_none_or(|success| *at > success));
        self.consecutive_failures = u32::try_from(failures.len()).unwrap_or(u32::MAX);
        self.last_failure = failures.into_iter().max();
    }

    /// In an indexed Job, each index counts as at most one success and has at most one pod.
    fn apply_indexes(&mut self) {
        let Some(progress) = &mut self.progress else { return };
        self.succeeded = progress.succeeded.count();

        let (needed, surplus): (Vec<_>, Vec<_>) = std::mem::take(&mut self.active)
            .into_iter()
            .partition(|(_, cached, _)| progress.try_activate(cached.object()));
        self.surplus = surplus.len();
        self.active = surplus.into_iter().chain(needed).collect();
    }

    /// One entry for each pod to create, with its index if the Job is indexed.
    pub fn pods_to_create(&self, limit: usize) -> Vec<Option<i64>> {
        let indexes = self.progress.as_ref().map(|progress| progress.next_indexes(limit));
        indexes.map_or_else(|| vec![None; limit], |indexes| indexes.into_iter().map(Some).collect())
    }
}

/// When a pod terminated: when its last container did, or else when its readiness last changed.
fn finish_time(pod: &Object) -> Timestamp {
    let statuses = Pod::of(pod).status().container_statuses();
    let finish_times = statuses.filter_map(|status| status.state().terminated().finished_at().timestamp());
    let readiness_change = || conditions::get(pod, "Ready")?.last_transition_time().timestamp();

    finish_times
        .max()
        .or_else(readiness_change)
        .or_else(|| pod.meta().creation_timestamp().timestamp())
        .unwrap_or(Timestamp::UNIX_EPOCH)
}
