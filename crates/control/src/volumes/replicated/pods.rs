//! Decides whether pods can follow their replicated volumes to another node, and replaces those on healthy nodes.

use api::containers;
use api::typed::ConditionStatus::True;
use api::typed::{Pod, PodTemplateSpec};

use crate::cache::PodRef;
use crate::conditions::{self, Condition};
use crate::explanation::DeletionCause;
use crate::fencing::policy;
use crate::key::ObjectKey;
use crate::scheduler::{self, NodeInfo};
use crate::step::admission::Obstacle;
use crate::step::{Context, Step};
use crate::volumes::anonymous;
use crate::{nodes, pod_security, removal, replacement};

/// Whether the leader starts the pod again itself.
fn is_rescheduled(cx: &Context<'_>, (_, cached, _): PodRef<'_>) -> bool {
    cached.object().annotation_is_true(containers::RESCHEDULE) && policy::owner(cx, cached.object()).is_none()
}

/// Why nothing would run the pod on `target`, even if that had the capacity.
pub fn pinning_reason(cx: &Context<'_>, pod: PodRef<'_>, target: &str) -> Option<String> {
    let (_, cached, info) = pod;
    let name = cached.name();
    let is_replaced = policy::owner(cx, cached.object()).is_some() || is_rescheduled(cx, pod);
    if !info.node.is_empty() && !is_replaced {
        return Some(format!("no controller would recreate pod {name}"));
    }

    let key = nodes::key(target);
    let node = cx.cached(&key).map(|node| NodeInfo::read(&key, node.object()));
    if !node.is_some_and(|node| policy::can_follow_volumes(cx, cached.object(), &node)) {
        return Some(format!("pod {name} cannot run there, because of its node selector or another volume"));
    }

    None
}

/// Why these pods, or their replacements, could not all run on `target` once the volumes are there.
pub fn obstacle(cx: &Context<'_>, pods: &[PodRef<'_>], target: &str) -> Option<String> {
    if pods.is_empty() {
        return None;
    }

    let keys: Vec<ObjectKey> = pods.iter().map(|(key, _, _)| (*key).clone()).collect();
    let pinning = pods.iter().find_map(|pod| pinning_reason(cx, *pod, target));
    pinning.or_else(|| scheduler::relocation_obstacle(cx, &keys, target))
}

/// What a working pod would lose by being replaced. That is accepted in a failover, but not in a move.
pub fn loss(cx: &Context<'_>, pod: PodRef<'_>) -> Option<String> {
    let object = pod.1.object();
    let mut volumes = Pod::of(object).spec().volumes();

    if is_rescheduled(cx, pod) && volumes.any(|volume| containers::anonymous_claim(volume.json()).is_some()) {
        Some(format!("container {} would lose its anonymous volumes", object.name()))
    } else if policy::is_last_attempt(cx, object, 1) {
        Some(format!("stopping pod {} would fail its Job", object.name()))
    } else {
        None
    }
}

/// Succeeds if the pod's replacement would be admitted.
pub fn check_replacement(cx: &Context<'_>, pod: PodRef<'_>, step: &mut Step) -> Result<(), Obstacle> {
    if !is_rescheduled(cx, pod) {
        return replacement::check(cx, pod, step);
    }

    // A rescheduled container starts again without waiting for the old one to stop.
    let object = pod.1.object();
    if policy::needs_lease(cx, object) && !nodes::is_unreachable(cx.cache, &pod.2.node) {
        return Err(Obstacle::Refused("the container must run at most once, so stop it first".into()));
    }

    match pod_security::rejection(cx, object.namespace(), PodTemplateSpec::of(object)) {
        Some(reason) => Err(Obstacle::Refused(reason)),
        None => Ok(()),
    }
}

/// Deletes a pod gracefully so that its controller replaces it, or reschedules a container. The pod must have passed
/// [`check_replacement`].
pub fn replace(cx: &Context<'_>, pod: PodRef<'_>, message: String, step: &mut Step) {
    let (key, cached, info) = pod;
    step.read(nodes::key(&info.node));

    if is_rescheduled(cx, pod) {
        step.read_namespace(cached.namespace());
        let new_pod = anonymous::with_new_claims(cx, nodes::rescheduled(cx, cached.object()), step);
        step.put(key.clone(), cached.kind, new_pod);
    } else {
        // By this condition, a Job distinguishes a disruption from a failure.
        let condition =
            Condition { name: "DisruptionTarget", status: True, reason: "VolumeMoved", message: &message };
        let mut disrupted = cached.object().clone();
        conditions::set(&mut disrupted, &condition, &cx.time());
        removal::remove_because(cx, key, &cached.with_object(disrupted), DeletionCause::VolumeMoved, step);
    }

    step.record_event((cached.kind, cached.object()), "VolumeMoved", message);
}
