//! Keeps a pod on an unreachable node for as long as its replacement cannot be created.
//!
//! [`crate::nodes`] decides when a pod may be abandoned. Its controller does so only if it can replace the pod. Until
//! then the pod keeps its object, so it continues or restarts if its node returns.

use crate::cache::PodRef;
use crate::nodes;
use crate::pod::PodInfo;
use crate::step::admission::Obstacle;
use crate::step::{Context, Step};

/// Whether the pod would run again if its node returned. A removed node does not return.
pub fn may_return(cx: &Context<'_>, pod: &PodInfo) -> bool {
    pod.is_active() && cx.cached(&nodes::key(&pod.node)).is_some()
}

/// Reports on the pod, and for a refusal also on its owner, why the pod is kept.
pub fn report_kept(cx: &Context<'_>, pod: PodRef<'_>, obstacle: Obstacle, step: &mut Step) {
    let why = match &obstacle {
        Obstacle::Undecided => return,
        Obstacle::Starting(why) | Obstacle::Blocked(why) => why,
        Obstacle::Refused(why) => step.admission.refusal.insert(why.clone()),
    };

    let node = &pod.2.node;
    let message = format!(
        "Node {node} is unreachable. The pod is kept, because its replacement cannot be created: {why}"
    );
    nodes::mark_unready(cx, pod, message, step);
}
