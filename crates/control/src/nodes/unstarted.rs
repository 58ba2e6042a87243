//! Deletes the waiting replicas of a node that cannot start pods, so that their controllers replace them elsewhere.
//!
//! A pod leaves only for a node that has not reported the same. If all nodes fail, each pod therefore moves a few times at
//! most, and then stays.

use api::Object;
use api::fitness::UNSTARTED_PODS;
use api::typed::{Node, Pod};
use jiff::SignedDuration;

use super::{EvictionCheck, grace, replicated};
use crate::cache::{Cached, PodRef};
use crate::explanation::DeletionCause;
use crate::fencing::policy;
use crate::pod::{SCHEDULER, container_statuses};
use crate::scheduler::NodeInfo;
use crate::step::{Context, Step};
use crate::{removal, taints, wrong_clock};

/// A younger pod stays. That limits the churn if something other than the scheduler, such as a webhook, keeps choosing the node.
const MIN_AGE: SignedDuration = SignedDuration::from_secs(10);

pub fn cannot_start_pods(node: &Cached) -> bool {
    node.node.is_some_and(|summary| summary.cannot_start_pods)
}

/// Whether the pod's status shows an attempt to run a container. The runtime may have refused it.
pub fn has_started_container(pod: &Object) -> bool {
    container_statuses(pod).any(|status| {
        let state = status.state();
        state.running().exists() || state.terminated().exists() || status.restart_count() > 0
    })
}

pub fn evict(cx: &Context<'_>, node: &Cached, may_evict: EvictionCheck) -> Vec<Step> {
    if !cannot_start_pods(node) || cx.is_simulation {
        return Vec::new();
    }

    let pods = cx.cache.pods_on(node.name());
    let movable_pods = pods.filter(|pod| is_waiting(node.object(), *pod) && can_move(cx, *pod));
    movable_pods.map(|pod| evict_pod(cx, pod, may_evict)).collect()
}

fn is_waiting(node: &Object, (_, cached, pod): PodRef<'_>) -> bool {
    let mut listed_uids = node.annotation(UNSTARTED_PODS).unwrap_or_default().split(',');
    let is_listed = listed_uids.any(|uid| uid == cached.uid());
    // The node's list may be older than the pod's status.
    let is_running = container_statuses(cached.object()).any(|status| status.state().running().exists());

    pod.is_active() && !is_running && (is_listed || !grace::has_started(cached.object(), pod))
}

/// Whether the pod would be replaced, and its replacement scheduled on another node.
fn can_move(cx: &Context<'_>, (_, cached, info): PodRef<'_>) -> bool {
    let pod = cached.object();
    let mut nodes = cx.cache.of_kind(Node::KIND).filter_map(NodeInfo::from_cached);

    super::has_replacing_controller(cx, info)
        && matches!(Pod::of(pod).spec().scheduler_name(), "" | SCHEDULER)
        && !grace::is_last_attempt(cx, pod, info)
        && !replicated::has_primary_on_own_node(cx, pod, info)
        && !policy::is_pinned(cx.cache, pod)
        && nodes.any(|node| node.rejection_reason(pod).is_none())
}

fn evict_pod(cx: &Context<'_>, pod_ref @ (key, cached, pod): PodRef<'_>, may_evict: EvictionCheck) -> Step {
    let mut step = Step::default();

    let created = cached.object().meta().creation_timestamp().timestamp();
    let created = created.filter(|created| !wrong_clock::is_in_future(*created, cx.now.wall));
    if let Some(due) = created.and_then(|created| created.checked_add(MIN_AGE).ok())
        && due > cx.now.wall
    {
        step.wake_at(due);
        return step;
    }

    if may_evict(cx, pod_ref, &mut step) {
        let disrupted_pod = taints::disrupted(cx, cached);
        removal::remove_because(cx, key, &disrupted_pod, DeletionCause::NodeCannotStartPods, &mut step);
        step.read(super::key(&pod.node));

        let text = format!("Node {} cannot start pods: replacing the pod", pod.node);
        step.warn((cached.kind, cached.object()), "NodeCannotStartPods", text);
    }

    step
}
