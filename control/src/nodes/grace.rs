//! How long a pod without a lease stays on a dead node before [`super::failover`] abandons it.

use api::Object;
use jiff::{SignedDuration, Timestamp};

use super::failover::{Decision, Reason};
use crate::fencing::policy;
use crate::health;
use crate::pod::{PodInfo, Tolerance};
use crate::step::Context;

/// How long a Job's last attempt is kept after its node becomes unreachable. Abandoning it fails the Job, which a short partition must not do.
pub const LAST_ATTEMPT_SECONDS: i64 = 45;

pub fn decide(cx: &Context<'_>, pod: &Object, info: &PodInfo, node: &Object) -> Decision {
    match policy::toleration(pod) {
        Tolerance::None if is_last_attempt(cx, pod, info) => {
            after(cx, node, LAST_ATTEMPT_SECONDS, Reason::LastAttempt)
        }
        Tolerance::None => Decision::Abandon,
        Tolerance::Seconds(seconds) => after(cx, node, seconds.max(0), Reason::Toleration),
        Tolerance::Forever => Decision::Stay(Reason::Toleration),
    }
}

/// A Job's pods on one node are lost together, which can use up its retries at once.
fn is_last_attempt(cx: &Context<'_>, pod: &Object, info: &PodInfo) -> bool {
    let on_this_node = cx.cache.counts(&info.group).find(|(name, _)| *name == info.node);
    let lost_pods = on_this_node.map_or(1, |(_, count)| count.active);

    policy::is_last_attempt(cx.cache, pod, lost_pods.max(1))
}

fn after(cx: &Context<'_>, node: &Object, seconds: i64, reason: Reason) -> Decision {
    let since = health::unreachable_since(node).unwrap_or(Timestamp::UNIX_EPOCH);

    match since.checked_add(SignedDuration::from_secs(seconds)) {
        Ok(due) if due <= cx.now.wall => Decision::Abandon,
        Ok(due) => Decision::Wait(due, reason),
        Err(_) => Decision::Stay(reason),
    }
}
