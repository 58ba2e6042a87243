//! Checks whether a pod's controller could recreate it, before a move or an eviction deletes it.
//!
//! Covers webhooks, Pod Security, LimitRanges, quotas and the order of a StatefulSet. Whether the replacement fits on a
//! node is the scheduler's concern.

mod rehearsal;

use api::Object;
use api::typed::{DaemonSet, Job, ReplicaSet, ReplicationController, StatefulSet};
use jiff::SignedDuration;
use raft_store::View;

use crate::admission::trial::{self, Timing};
use crate::cache::PodRef;
use crate::fencing::policy::{self, Delay};
use crate::pod::Tolerance;
pub use crate::step::admission::Obstacle;
use crate::step::{Context, Step};
use crate::{job, replica_set, stateful_set, template};
pub use rehearsal::{Progress, Rehearsal};

/// The interval between checks of an eviction that was held back.
const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(30);

/// Succeeds if the pod would be recreated after its deletion, or needs no replacement from a built-in controller.
pub(crate) fn check(cx: &Context<'_>, (_, pod, info): PodRef<'_>, step: &mut Step) -> Result<(), Obstacle> {
    let owner = info.controller.as_ref().and_then(|uid| cx.cache.by_uid(uid)).map(|(_, owner)| owner);
    let Some(owner) = owner.filter(|owner| !owner.is_deleting()) else { return Ok(()) };

    match owner.kind.id() {
        StatefulSet::ID => stateful_set::check_replacement(cx, owner, pod.object(), step),
        Job::ID => job::replacement::check(cx, owner, pod.object(), Timing::AfterDeletion, step),
        ReplicaSet::ID | ReplicationController::ID | DaemonSet::ID => {
            if let Some(rejection) = replica_set::template_rejection(cx, owner) {
                return Err(Obstacle::Refused(rejection));
            }
            trial::check(cx, owner, pod.object(), template::pod(cx, owner), Timing::AfterDeletion, step)
        }
        _ => Ok(()),
    }
}

/// Whether a node that shuts down keeps a pod for its next boot, because a replacement would lack the pod's data.
pub fn stays_during_shutdown(view: &View, pod: &Object) -> bool {
    let has_zero_toleration = matches!(policy::toleration(pod), Tolerance::Seconds(..=0));

    // The shutdown ends a Job's work anyway.
    !has_zero_toleration && matches!(policy::delay(view, pod), Some(Delay::LosesData | Delay::Requested))
}

/// Whether a pod may be evicted from a node whose agent is down. If not, it keeps running there.
pub(crate) fn permits_eviction(cx: &Context<'_>, pod: PodRef<'_>, step: &mut Step) -> bool {
    let Err(obstacle) = check(cx, pod, step) else { return true };

    if obstacle != Obstacle::Undecided {
        let message =
            format!("The pod is not evicted, because its replacement cannot be created: {obstacle}");
        step.warn((pod.1.kind, pod.1.object()), "EvictionBlocked", message.clone());

        // The step writes nothing, so the event is reported like that of any refusal.
        step.admission.event = step.events.pop();
        step.admission.refusal = Some(message);
    }

    if let Ok(at) = cx.now.wall.checked_add(RECHECK_INTERVAL) {
        step.wake_at(at);
    }

    false
}
