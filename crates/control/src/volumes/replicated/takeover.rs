//! Decides when the secondaries of a group take over from a primary that is unreachable.

use api::replication::Request;

use super::group::Group;
use super::pods;
use crate::cache::PodRef;
use crate::health::{self, Health};
use crate::nodes::{self, Decision};
use crate::step::{Context, Step};

/// Requests the takeover of all the group's volumes whose primary is unreachable, or of none.
pub fn plan<'a>(cx: &Context<'a>, group: &mut Group<'a>, step: &mut Step) {
    let mut records = group.volumes.iter().map(|volume| volume.stored);
    let Some(record) = records.find(|record| nodes::is_unreachable(cx.cache, &record.primary.node)) else {
        return;
    };

    let source = &record.primary.node;
    let target = &record.secondary.node;
    if !group.can_switch_to(cx, target) || !may_leave(cx, group, source, target, step) {
        return;
    }

    for volume in group.volumes.iter_mut().filter(|volume| volume.stored.primary.node == *source) {
        if volume.request(Request::Takeover) {
            let message = format!("Node {source} is unreachable: the copy on {target} takes over");
            volume.warn("VolumeFailover", message, step);
        }
    }

    // If the node has returned in the meantime, the transaction fails.
    step.read(nodes::key(source));
}

/// Whether the node is given up, and the pods on it can follow.
fn may_leave(cx: &Context<'_>, group: &Group<'_>, source: &str, target: &str, step: &mut Step) -> bool {
    // A member recreates its Node object. A node that was removed never returns, so there is nothing to wait for.
    let Some(node) = cx.cached(&nodes::key(source)) else { return !nodes::is_member(cx, source) };
    let node = node.object();
    if health::is_out_of_service(node) {
        return true;
    }

    let is_dead = Health::of(node) == Health::Dead;
    let local_pods: Vec<PodRef<'_>> =
        group.scheduled_pods.iter().copied().filter(|(_, _, pod)| pod.node == source).collect();
    if local_pods.is_empty() {
        // An agent that only restarts should not cost an unused volume its redundancy.
        return is_dead
            || !group.pending_pods.is_empty()
            || is_due(nodes::decide_idle_takeover(cx, node), step);
    }

    if !local_pods
        .iter()
        .all(|(_, pod, info)| is_due(nodes::decide_takeover(cx, pod.object(), info, node), step))
    {
        return false;
    }

    let moving_pods: Vec<PodRef<'_>> = local_pods.into_iter().filter(|(_, _, pod)| pod.is_active()).collect();
    if pods::obstacle(cx, &moving_pods, target).is_some() {
        return false;
    }

    // Without their agent the pods still run, and the takeover would end that.
    let has_begun = group.volumes.iter().any(|volume| {
        volume.stored.request == Some(Request::Takeover) || volume.stored.primary.node == target
    });
    if is_dead || has_begun || moving_pods.iter().all(|pod| pods::check_replacement(cx, *pod, step).is_ok()) {
        return true;
    }

    super::check_again(cx, super::RECHECK_INTERVAL, step);
    false
}

fn is_due(decision: Decision, step: &mut Step) -> bool {
    if let Decision::Wait(due, _) = decision {
        step.wake_at(due);
    }

    decision == Decision::Abandon
}
