//! The finalizer, annotation and status field by which a Job tracks its pods, and what they mean.

use api::Object;
use api::typed::ConditionStatus::True;
use api::typed::{Job, Pod};

use crate::conditions::{self, Condition};
use crate::pod::{PodInfo, container_statuses};

/// The finalizer of a pod that its Job has not counted yet.
pub const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Annotation of a pod that was deleted before it finished. The phase cannot show this: a program may exit with 0 on SIGTERM.
const INTERRUPTED: &str = "skein.dev/interrupted";
/// The annotation's value after a forced deletion, which does not wait for the node.
const FORCED: &str = "forced";
const DISRUPTION: &str = "DisruptionTarget";

/// Whether a pod has yet to be counted.
pub fn is_tracked(pod: &Object) -> bool {
    pod.finalizers().contains(&FINALIZER)
}

/// Records on an unfinished pod that it is being deleted.
pub fn mark_interrupted(pod: &mut Object, is_forced: bool) {
    if is_tracked(pod) && (is_forced || pod.annotation(INTERRUPTED).is_none()) {
        pod.set_annotation(INTERRUPTED, if is_forced { FORCED } else { "deleted" });
    }
}

/// Whether a pod was deleted or evicted before it finished.
pub(super) fn is_interrupted(pod: &Object, info: &PodInfo) -> bool {
    info.deleting
        && (!info.is_terminated()
            || pod.annotation(INTERRUPTED).is_some()
            || conditions::is_true(pod, DISRUPTION))
}

/// Whether there is no need to wait for a terminating pod. A pod that never started reaches no terminal phase; instead, its node
/// reports that it has observed the deletion and runs no container.
pub(super) fn has_stopped(pod: &Object, info: &PodInfo) -> bool {
    if info.is_terminated() || info.node.is_empty() || pod.annotation(INTERRUPTED) == Some(FORCED) {
        return true;
    }

    let is_running = container_statuses(pod).any(|status| status.state().running().exists());
    !is_running && Pod::of(pod).status().observed_generation() >= pod.generation().max(1)
}

/// The pod with the condition that a `podFailurePolicy` matches for a lost node.
pub(crate) fn disrupted(pod: &Object, time: &str) -> Object {
    let mut pod = pod.clone();
    if !conditions::is_true(&pod, DISRUPTION) {
        let reason = "DeletionByPodGC";
        let message = "The pod's node is not ready";
        conditions::set(&mut pod, &Condition { name: DISRUPTION, status: True, reason, message }, time);
    }

    pod
}

/// Whether the Job's status counts exactly the pods that lost their finalizer. Otherwise finished pods are counted by listing them.
/// The field that marks such a Job is always empty, because counting is atomic.
pub(super) fn is_incremental(job: &Object) -> bool {
    Job::of(job).status().uncounted_terminated_pods().exists()
}
