//! Tells users what the pods on a stale node are waiting for, in a pod condition and an event.
//!
//! The pod's `Ready` condition is left alone: its containers still run, and a node that is catching up would set it back.

use api::typed::ConditionStatus::True;

use super::failover::{Decision, Reason};
use crate::cache::PodRef;
use crate::conditions::{self, Condition};
use crate::pod::NODE_UNFIT;
use crate::step::{Context, Step};

/// Records why the pod stays on its stale node, unless it is simply running there until it is evicted.
pub fn explain(cx: &Context<'_>, (key, cached, pod): PodRef<'_>, decision: Decision, step: &mut Step) {
    let Some(cause) = super::unfit_cause(cx.cache, &pod.node) else { return };
    let detail = match decision {
        Decision::Abandon => return,
        Decision::Wait(_, Reason::Lease) => {
            "The pod must run at most once, so it is replaced after its lease has expired"
        }
        _ if pod.deleting => "The pod remains until the node confirms that it has stopped",
        Decision::Stay(Reason::NotFenced) => {
            "The pod must run at most once and the node has no lease for it, so it waits for the node to recover"
        }
        Decision::Stay(Reason::Pinned) => "The pod cannot run on another node, so it waits for this one",
        Decision::Stay(Reason::Toleration) => "The pod stays for as long as it tolerates an unreachable node",
        Decision::Stay(Reason::EvictionPaused) => "Replacement is paused because many nodes failed at once",
        Decision::Stay(Reason::VolumeFailingOver) => "The pod is replaced once its volumes have failed over",
        Decision::Stay(Reason::VolumeDegraded | Reason::VolumeCannotMove) => {
            "The pod's replicated volumes cannot fail over, so it waits for this node"
        }
        Decision::Stay(_) | Decision::Wait(..) => return,
    };

    let message = format!("Node {} is unfit ({}). {detail}", pod.node, cause.reason());
    let condition = Condition { name: NODE_UNFIT, status: True, reason: cause.reason(), message: &message };
    if conditions::is_current(cached.object(), &condition) {
        return;
    }

    let mut updated = cached.object().clone();
    conditions::set(&mut updated, &condition, &cx.time());
    step.read(super::key(&pod.node));
    step.put(key.clone(), cached.kind, updated);
    step.warn((cached.kind, cached.object()), NODE_UNFIT, message);
}

/// Removes the condition from the pods of a node that has recovered.
pub fn clear_pod_conditions(cx: &Context<'_>, node: &str) -> Vec<Step> {
    let mut steps = Vec::new();

    for (key, cached, pod) in cx.cache.pods_on(node) {
        if !pod.has_unfit_condition {
            continue;
        }

        let mut updated = cached.object().clone();
        conditions::remove(&mut updated, NODE_UNFIT);

        let mut step = Step::default();
        step.put(key.clone(), cached.kind, updated);
        steps.push(step);
    }
    steps
}
