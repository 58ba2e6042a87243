//! Decides when a ready pod counts as available: after its workload's `minReadySeconds`, and after the guard of an update.
//!
//! A pod that crashes at once can briefly appear ready, so an update deletes an old pod only once the new one has stayed
//! ready for [`GUARD_SECONDS`]. The Ready condition's time has whole seconds, and comes from the node's clock. The guard
//! therefore counts from when the leader saw the change. A new pod on an unreachable node never passes it.

use jiff::{SignedDuration, Timestamp};

use crate::cache::Cached;
use crate::nodes;
use crate::pod::PodInfo;
use crate::step::{Context, Now};
use crate::wrong_clock;

pub const GUARD_SECONDS: i64 = 2;

/// The pods that the guard holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Guard {
    Off,
    AllPods,
    /// Those that were created before this second.
    CreatedBefore(i64),
}

impl Guard {
    /// For the pods of a Deployment's new ReplicaSet. Once one of them has passed the guard, the image is known to run, and
    /// later batches proceed on readiness. A pod that restarts or turns unready withdraws that evidence.
    pub fn of_revision(cx: &Context<'_>, set_uid: &str) -> Guard {
        let pods = || cx.cache.pods_of(set_uid).map(|(_, _, pod)| pod).filter(|pod| !pod.deleting);
        if pods().any(|pod| pod.history.is_unstable()) {
            return Guard::AllPods;
        }

        let reported_pods = pods().filter(|pod| !nodes::is_unreachable(cx.cache, &pod.node));
        match reported_pods.filter_map(|pod| guard_end(pod, cx.now)).min() {
            Some(passed_at) if passed_at <= cx.now.wall => Guard::CreatedBefore(passed_at.as_second()),
            _ => Guard::AllPods,
        }
    }

    fn holds(self, pod: &Cached) -> bool {
        match self {
            Guard::Off => false,
            Guard::AllPods => true,
            Guard::CreatedBefore(second) => {
                let created_at = pod.object().meta().creation_timestamp().timestamp();
                created_at.is_none_or(|at| at.as_second() < second)
            }
        }
    }
}

/// How long a pod must have been ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probation {
    pub min_ready_seconds: i64,
    pub guard: Guard,
}

impl Probation {
    pub fn unguarded(min_ready_seconds: i64) -> Probation {
        Probation { min_ready_seconds, guard: Guard::Off }
    }

    pub fn is_immediate(self) -> bool {
        self == Probation::unguarded(0)
    }

    /// When a ready pod becomes available, if it stays ready. `None` if it already is.
    pub fn pending_until(self, cached: &Cached, pod: &PodInfo, cx: &Context<'_>) -> Option<Timestamp> {
        let now = cx.now;

        // Such a node reports no crash. The time only determines when to check again.
        if self.guard != Guard::Off && pod.is_ready() && nodes::is_unreachable(cx.cache, &pod.node) {
            return now.wall.checked_add(SignedDuration::from_secs(GUARD_SECONDS)).ok();
        }

        let requested_end = match self.min_ready_seconds {
            0 => None,
            seconds => {
                wrong_clock::pending_until(pod.ready_since?, SignedDuration::from_secs(seconds), now.wall)
            }
        };

        // The time is compared first, because `holds` may have to decode the pod.
        let guard_end = guard_end(pod, now).filter(|end| *end > now.wall && self.guard.holds(cached));

        requested_end.max(guard_end)
    }
}

/// `None` for a pod that is not ready.
fn guard_end(pod: &PodInfo, now: Now) -> Option<Timestamp> {
    let since = pod.ready_since.filter(|_| pod.is_ready())?;

    if let Some(seen_at_ms) = pod.history.seen_ready_at_ms {
        let elapsed = SignedDuration::from_millis(now.millis.saturating_sub(seen_at_ms).cast_signed());
        return now.wall.checked_add(SignedDuration::from_secs(GUARD_SECONDS) - elapsed).ok();
    }

    if wrong_clock::is_in_future(since, now.wall) {
        return Some(now.wall);
    }

    // It became ready under an earlier leader, at the latest at the end of that second.
    since.checked_add(SignedDuration::from_secs(GUARD_SECONDS + 1)).ok()
}
