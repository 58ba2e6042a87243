//! Adds and removes the finalizer that keeps a Job's pod until it is counted.
//!
//! The count and the removal of the finalizer are one transaction, so no pod is counted twice or missed.

use api::Object;
use api::typed::Job;
use raft_store::Version;
use serde_json::json;

use super::markers::{FINALIZER, disrupted, has_stopped, is_tracked, mark_interrupted};
use crate::cache::Cached;
use crate::conditions;
use crate::key::ObjectKey;
use crate::pod::PodInfo;
use crate::step::{Context, Step};
use crate::{fencing, garbage, nodes, queue, removal, template};

/// An older leader would never remove the finalizer.
const TRACKING_VERSION: Version = Version(5);

/// The pod marked as interrupted, and also as disrupted if its node is lost, unreachable or shutting down.
pub(super) fn with_interruption(cx: &Context<'_>, cached: &Cached, info: &PodInfo) -> Cached {
    let node = cx.cached(&nodes::key(&info.node));
    let is_ready =
        info.node.is_empty() || node.is_some_and(|node| conditions::is_true(node.object(), "Ready"));
    let is_disrupted = !is_ready || nodes::should_abandon(cx, cached);
    let mut pod = if is_disrupted { disrupted(cached.object(), &cx.time()) } else { cached.object().clone() };

    mark_interrupted(&mut pod, false);
    cached.with_object(pod)
}

/// Switches a Job to incremental counts. All its active pods must have the finalizer.
pub(super) fn enable_incremental_counts(cx: &Context<'_>, job: &mut Object) {
    if cx.version >= TRACKING_VERSION {
        Job::edit(job).status().uncounted_terminated_pods().set_json(json!({}));
    }
}

/// Adds the finalizer, where the cluster version allows it.
pub(super) fn add_finalizer(cx: &Context<'_>, pod: &mut Object) {
    if cx.version >= TRACKING_VERSION && !is_tracked(pod) {
        pod.edit_meta().finalizers().push(FINALIZER);
    }
}

/// Adopts the ownerless pods that the Job selects, and adds the finalizer to active pods that lack it.
pub(super) fn claim_pods(cx: &Context<'_>, job: &Cached, step: &mut Step) {
    let selector = queue::selector(job);
    let orphans = cx.cache.orphan_pods(job.namespace()).filter(|(_, pod)| {
        selector.as_ref().is_some_and(|selector| selector.matches(pod.labels()))
            && (is_tracked(pod.object()) || !pod.is_deleting())
    });
    let orphans = orphans.map(|(key, pod)| (key, pod, template::adopted(pod.object(), job)));
    let untracked = cx.cache.pods_of(job.uid()).filter(|(_, pod, info)| {
        cx.version >= TRACKING_VERSION && info.is_active() && !is_tracked(pod.object())
    });
    let untracked = untracked.map(|(key, pod, _)| (key, pod, pod.object().clone()));

    for (key, pod, mut object) in orphans.chain(untracked) {
        if !step.has_capacity() {
            return;
        }
        if pod.pod.as_ref().is_some_and(PodInfo::is_active) {
            add_finalizer(cx, &mut object);
        }

        step.put(key.clone(), pod.kind, object);
    }
}

/// The pod without the finalizer.
pub(super) fn untracked(cached: &Cached) -> Cached {
    cached.with_object(garbage::without_finalizer(cached.object(), FINALIZER))
}

/// Removes the finalizer, and completes a deletion that waited for nothing else.
pub(crate) fn release(cx: &Context<'_>, key: &ObjectKey, cached: &Cached, step: &mut Step) {
    let Some(info) = &cached.pod else { return };
    let cached = untracked(cached);
    let write_count_before = step.writes.len();

    if nodes::should_abandon(cx, &cached) && info.controller.is_some() {
        nodes::abandon(cx, (key, &cached, info), step);
    } else if fencing::is_force_deleted(cached.object()) {
        if cached.finalizers().is_empty() && has_stopped(cached.object(), info) {
            removal::delete_now(key, &cached, step)
        } else {
            removal::remove(cx, key, &cached, step)
        }
    }

    // Nothing above has written the pod, so only the finalizer is removed.
    if step.writes.len() == write_count_before {
        step.put(key.clone(), cached.kind, cached.object().clone());
    }
}

/// Whether a pod has the finalizer although no Job will count it.
pub(crate) fn has_stale_finalizer(cx: &Context<'_>, pod: &Cached) -> bool {
    if !queue::is_tracked(pod) {
        return false;
    }

    if let Some(uid) = pod.controller_uid() {
        let owner = cx.cache.by_uid(uid);
        return !owner.is_some_and(|(_, job)| job.kind == Job::KIND && !job.is_deleting());
    }

    let mut jobs = cx.cache.in_namespace(Job::KIND, pod.namespace());
    !jobs.any(|(_, job)| super::is_live(cx, job.object()) && queue::selects(job, pod.labels()))
}
