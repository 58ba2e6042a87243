//! Checks whether the pod that a Job would start in place of a running one would be admitted.

use api::Object;
use api::typed::PodTemplateSpec;

use super::indexed::Progress;
use super::retries::would_replace;
use super::{markers, policy, tracking};
use crate::admission::trial::{self, Timing};
use crate::cache::{Cached, PodRef};
use crate::replica_set::template_rejection;
use crate::step::admission::Obstacle;
use crate::step::{Context, Step};
use crate::template::{self, NewObject};
use crate::{lost_pods, nodes};

/// Whether the Job gives up a pod on an unreachable node in this step.
pub(super) fn should_abandon(cx: &Context<'_>, job: &Cached, pod: PodRef<'_>, step: &mut Step) -> bool {
    let (_, cached, info) = pod;
    if !nodes::should_abandon(cx, cached) {
        return false;
    }
    // A full step changes no pod, and the next step decides again.
    if !step.has_capacity() || !lost_pods::may_return(cx, info) {
        return true;
    }

    match check(cx, job, cached.object(), Timing::WithDeletion, step) {
        Ok(()) => true,
        Err(obstacle) => {
            lost_pods::report_kept(cx, pod, obstacle, step);
            false
        }
    }
}

/// Succeeds if the replacement would be admitted, or if the Job would start none.
pub fn check(
    cx: &Context<'_>,
    job: &Cached,
    pod: &Object,
    timing: Timing,
    step: &mut Step,
) -> Result<(), Obstacle> {
    let is_running = super::is_live(cx, job.object()) && !super::is_suspended(job.object());
    if !is_running || !would_replace(job.object(), pod, 1) {
        return Ok(());
    }
    if let Some(rejection) = template_rejection(cx, job) {
        return Err(Obstacle::Refused(rejection));
    }

    let mut new = next_attempt_of_index(cx, job, pod).unwrap_or_else(|| template::pod(cx, job));
    tracking::add_finalizer(cx, &mut new.object);
    trial::check(cx, job, pod, new, timing, step)
}

/// In an indexed Job, the replacement records the failures of its index, including this one.
fn next_attempt_of_index(cx: &Context<'_>, job: &Cached, pod: &Object) -> Option<NewObject> {
    let mut progress = Progress::read(job.object())?;
    let index = progress.index_of(pod)?;

    let lost_pod = markers::disrupted(pod, "");
    progress.record_failure(&lost_pod, &policy::evaluate(job.object(), &lost_pod));

    let (template, prefix) = progress.pod_template(job.object(), index);
    Some(template::generated_pod(cx, job, PodTemplateSpec::of(&template), &prefix))
}
