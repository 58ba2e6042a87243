//! How long a pod without a lease stays on a dead node before [`super::failover`] abandons it.

use api::Object;
use api::annotations::FAILOVER_DELAY;
use api::typed::PodPhase;
use jiff::{SignedDuration, Timestamp};

use super::failover::{Decision, Reason};
use crate::fencing::policy::{self, DELAY_SECONDS, Delay};
use crate::health;
use crate::pod::{PodInfo, Tolerance};
use crate::step::Context;

/// How long a Job's last attempt is kept if it has no [`Delay`]. Abandoning it fails the Job, which a short partition must not do.
pub const LAST_ATTEMPT_SECONDS: i64 = 45;

pub fn decide(cx: &Context<'_>, pod: &Object, info: &PodInfo, node: &Object) -> Decision {
    match policy::toleration(pod) {
        Tolerance::None
            if let Some(delay) = policy::delay(cx, pod)
                && has_started(pod, info) =>
        {
            abandon_after(cx, node, DELAY_SECONDS, Reason::Delay(delay))
        }
        Tolerance::None if is_last_attempt(cx, pod, info) => {
            abandon_after(cx, node, LAST_ATTEMPT_SECONDS, Reason::LastAttempt)
        }
        Tolerance::None => Decision::Abandon,
        Tolerance::Seconds(seconds) => abandon_after(cx, node, seconds.max(0), Reason::Toleration),
        Tolerance::Forever => Decision::Stay(Reason::Toleration),
    }
}

/// The message for a pod that waits for this reason, with the remedy.
pub fn explain(delay: Delay, node: &str) -> String {
    let cause = match delay {
        Delay::LosesWork => "The pod's Job would lose its progress",
        Delay::LosesData => "The pod keeps data on this node, which a replacement would not have",
        Delay::Requested => &format!("The pod or its owner has the annotation {FAILOVER_DELAY}"),
    };

    format!(
        "{cause}, so it is given up only after {DELAY_SECONDS} s. If the node is powered off, run \
         'skein node confirm-dead {node}'"
    )
}

/// Whether the pod is known to have run a container. One that runs its init containers is still `Pending`.
pub fn has_started(pod: &Object, info: &PodInfo) -> bool {
    info.phase != PodPhase::Pending || super::has_started_container(pod)
}

/// A Job's pods on one node are lost together, which can use up its retries at once.
pub fn is_last_attempt(cx: &Context<'_>, pod: &Object, info: &PodInfo) -> bool {
    let on_this_node = cx.cache.counts(&info.group).find(|(name, _)| *name == info.node);
    let lost_pods = on_this_node.map_or(1, |(_, count)| count.active);

    policy::is_last_attempt(cx.cache, pod, lost_pods.max(1))
}

pub fn abandon_after(cx: &Context<'_>, node: &Object, seconds: i64, reason: Reason) -> Decision {
    let since = health::unreachable_since(node).unwrap_or(Timestamp::UNIX_EPOCH);

    match since.checked_add(SignedDuration::from_secs(seconds)) {
        Ok(due) if due <= cx.now.wall => Decision::Abandon,
        Ok(due) => Decision::Wait(due, reason),
        Err(_) => Decision::Stay(reason),
    }
}
