//! Decides whether and when a pod on an unreachable node is abandoned. Every removal or replacement of such a
//! pod is decided here.
//!
//! The decision depends on the pod's tolerations, whether it could run elsewhere, and the node's fencing
//! record.

use api::Object;
use api::typed::Node;
use jiff::{SignedDuration, Timestamp};

use super::grace::{self, LAST_ATTEMPT_SECONDS};
use super::replicated;
use crate::cache::Cached;
use crate::features;
use crate::fencing::{self, LEASE_SECONDS, Record, policy};
use crate::health::{self, Health};
use crate::key::ObjectKey;
use crate::pod::{PodInfo, Tolerance};
use crate::step::Context;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// The pod is removed now, without waiting for its node.
    Abandon,
    /// The pod stays until this time.
    Wait(Timestamp, Reason),
    /// The pod stays until its node recovers, or an operator intervenes.
    Stay(Reason),
}

/// Why a pod is not abandoned yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    Lease,
    NotFenced,
    /// The Node object is gone, but the node is still a member.
    NodeDeleted,
    Pinned,
    LastAttempt,
    Delay(policy::Delay),
    Toleration,
    EvictionPaused,
    /// The secondaries of its replicated volumes have been asked to take over.
    VolumeFailingOver,
    /// No other node has all its replicated volumes in sync.
    VolumeDegraded,
    /// A pod of its replicated volumes cannot run on the node of the secondaries.
    VolumeCannotMove,
    /// The node's kernel still responds, or the pod has no controller.
    Other,
}

/// The decision for a pod that has not terminated, on a node that is not healthy. `is_deleting` is true if the pod is to be
/// deleted anyway.
pub fn decide(cx: &Context<'_>, cached: &Cached, info: &PodInfo, is_deleting: bool) -> Decision {
    let node = cx.cached(&ObjectKey::new(Node::KIND, "", &info.node)).map(|node| node.object());
    if node.is_some_and(health::is_out_of_service) || fencing::is_force_deleted(cached.object()) {
        return Decision::Abandon;
    }

    if let Some(decision) = replicated::decide(cx, cached.object(), info, node) {
        return decision;
    }

    match decide_ignoring_pause(cx, cached.object(), info, node, is_deleting) {
        Decision::Abandon if cx.eviction_paused && !is_deleting => Decision::Stay(Reason::EvictionPaused),
        decision => decision,
    }
}

fn decide_ignoring_pause(
    cx: &Context<'_>,
    pod: &Object,
    info: &PodInfo,
    node: Option<&Object>,
    is_deleting: bool,
) -> Decision {
    let is_exclusive = policy::is_exclusive(cx, pod);
    let is_pinned = policy::is_pinned(cx.cache, pod) || replicated::has_primary_on_own_node(cx, pod, info);

    let Some(node) = node else {
        // The record was deleted with the Node. A member recreates its Node; a node that was removed is presumed to be powered off.
        let is_member = super::is_member(cx, &info.node);
        if is_member && (is_exclusive || is_pinned) {
            return Decision::Stay(Reason::NodeDeleted);
        }

        let lease = policy::tolerated_lease(cx, pod).filter(|_| is_exclusive).unwrap_or(LEASE_SECONDS);
        return if is_exclusive || is_pinned {
            abandon_after_lease(cx, &info.node, lease)
        } else {
            Decision::Abandon
        };
    };

    // Even a pod that is being deleted keeps its name and its volumes until its node confirms that it has stopped.
    if is_pinned && (!is_deleting || is_exclusive || !info.claims.is_empty()) {
        return Decision::Stay(Reason::Pinned);
    }

    if policy::needs_lease(cx, pod) {
        let record = Record::of(node);
        let never_started =
            cx.version >= features::FENCING && !grace::has_started(pod, info) && !record.contains(pod);

        return match record.lease(pod).or(never_started.then_some(LEASE_SECONDS)) {
            Some(lease) => abandon_after_lease(cx, &info.node, lease),
            None if policy::toleration(pod) == Tolerance::Forever => Decision::Stay(Reason::Toleration),
            None => Decision::Stay(Reason::NotFenced),
        };
    }

    if Health::of(node) != Health::Dead {
        return Decision::Stay(Reason::Other);
    }
    if is_deleting {
        return Decision::Abandon;
    }

    grace::decide(cx, pod, info, node)
}

/// Waits for the lease to expire on the monotonic clock; the wall-clock time only determines when to check again.
fn abandon_after_lease(cx: &Context<'_>, node: &str, lease_seconds: u64) -> Decision {
    let remaining_ms =
        fencing::expiry_millis(lease_seconds).saturating_sub(cx.outages.elapsed_millis(node, cx.now.millis));
    let due = i64::try_from(remaining_ms)
        .ok()
        .and_then(|remaining_ms| cx.now.wall.checked_add(SignedDuration::from_millis(remaining_ms)).ok());

    match due {
        _ if remaining_ms == 0 => Decision::Abandon,
        Some(due) => Decision::Wait(due, Reason::Lease),
        None => Decision::Stay(Reason::Toleration),
    }
}

impl Reason {
    /// The user-facing message that explains why the pod is still on its node.
    pub fn explain(self, node: &str) -> String {
        let detail = match self {
            Reason::Lease => {
                "The pod must run at most once, so it is replaced after its lease has expired".into()
            }
            Reason::NotFenced => format!(
                "The pod must run at most once and the node has no lease for it, so it is not replaced automatically. \
                 If the node is powered off, run 'skein node confirm-dead {node}'"
            ),
            Reason::NodeDeleted => format!(
                "Its Node object was deleted, but it is still a member and may be running the pod. If it is permanently off, \
                 run 'skein node rm {node}'"
            ),
            Reason::Pinned => "The pod cannot run on another node, so it waits for this one".into(),
            Reason::LastAttempt => format!(
                "Losing the pod would fail its Job, so it counts as failed only after {LAST_ATTEMPT_SECONDS} s"
            ),
            Reason::Delay(delay) => grace::explain(delay, node),
            Reason::Toleration => {
                format!("The pod stays for as long as it tolerates {}", health::UNREACHABLE)
            }
            Reason::EvictionPaused => {
                "Replacement is paused because many nodes failed at once. To resume it, run \
                 'skein node confirm-dead'"
                    .into()
            }
            Reason::VolumeFailingOver => {
                "The pod is replaced as soon as its replicated volumes have failed over".into()
            }
            Reason::VolumeDegraded => {
                "No other available node has an up-to-date copy of each of the pod's replicated volumes, so it waits \
                 for this one. 'skein volume ls' shows their state"
                    .into()
            }
            Reason::VolumeCannotMove => {
                "The pod's replicated volumes fail over once every pod that mounts them can run on the node with \
                 their other copy. That node is cordoned, tainted or full, or one of the pods cannot move"
                    .into()
            }
            Reason::Other => "No controller replaces this pod".into(),
        };

        format!("Node {node} is unreachable. {detail}")
    }
}
