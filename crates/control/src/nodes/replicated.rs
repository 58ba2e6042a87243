//! What a pod on an unreachable node waits for if it has replicated volumes, and when it lets them fail over.
//!
//! Such a pod is abandoned only after its volumes have another primary. `volumes::replicated` requests that.

use api::Object;
use api::replication::{NodeState, Record, Request};

use super::failover::{Decision, Reason};
use super::grace;
use crate::cache::Cache;
use crate::fencing::{self, policy};
use crate::health::{self, Health};
use crate::pod::PodInfo;
use crate::step::Context;

/// Whether the secondary could continue without the primary.
pub fn has_standby(cache: &Cache, record: &Record) -> bool {
    let secondary = &record.secondary;
    record.is_confirmed && secondary.can_continue_alone(state(cache, &secondary.node))
}

pub fn state(cache: &Cache, node: &str) -> NodeState {
    health::node_state(cache.get(&super::key(node)).map(|cached| cached.object()))
}

/// Whether one of the pod's replicated volumes is still on the pod's node.
pub fn has_primary_on_own_node(cx: &Context<'_>, pod: &Object, info: &PodInfo) -> bool {
    !cx.cache.records().is_empty()
        && policy::replicated_volumes(cx, pod).iter().any(|record| record.primary.node == info.node)
}

/// The decision for a pod on an unreachable node, as far as its replicated volumes determine it.
pub fn decide(cx: &Context<'_>, pod: &Object, info: &PodInfo, node: Option<&Object>) -> Option<Decision> {
    if cx.cache.records().is_empty() {
        return None;
    }

    let records = policy::replicated_volumes(cx, pod);
    if records.is_empty() {
        return None;
    }

    let is_pinned = policy::is_pinned(cx, pod);
    let local_records: Vec<&Record> =
        records.iter().filter(|record| record.primary.node == info.node).collect();
    let Some(first) = local_records.first() else {
        // The pod can no longer write to them.
        return (!is_pinned && !policy::needs_lease(cx, pod)).then_some(Decision::Abandon);
    };

    // The usual rules apply to a node that has no object: if it was removed, its pods cannot wait for it.
    let node = node?;

    // A lease runs out while the volumes fail over.
    cx.outages.elapsed_millis(&info.node, cx.now.millis);

    let has_common_standby = local_records
        .iter()
        .all(|record| has_standby(cx.cache, record) && record.secondary.node == first.secondary.node);
    let reason = if first.request == Some(Request::Takeover) {
        Reason::VolumeFailingOver
    } else if !has_common_standby {
        Reason::VolumeDegraded
    } else if is_pinned {
        Reason::Pinned
    } else {
        match decide_takeover(cx, pod, info, node) {
            Decision::Abandon => Reason::VolumeCannotMove,
            decision => return Some(decision),
        }
    };

    Some(Decision::Stay(reason))
}

/// `Abandon` if the pod no longer keeps its volumes on their unreachable node.
pub fn decide_takeover(cx: &Context<'_>, pod: &Object, info: &PodInfo, node: &Object) -> Decision {
    if fencing::is_force_deleted(pod) {
        return Decision::Abandon;
    }

    let record = fencing::Record::of(node);
    let has_no_lease = record.lease(pod).is_none() && (grace::has_started(pod, info) || record.contains(pod));
    if has_no_lease && policy::needs_lease(cx, pod) {
        return Decision::Stay(Reason::NotFenced);
    }

    let is_dead = Health::of(node) == Health::Dead;
    if is_dead && info.deleting {
        return Decision::Abandon;
    }

    let decision = match super::tolerated_seconds(pod) {
        _ if is_dead => grace::decide(cx, pod, info, node),
        Some(seconds) => grace::abandon_after(cx, node, seconds.max(0), Reason::Toleration),
        None => Decision::Stay(Reason::Toleration),
    };

    let is_paused = cx.eviction_paused || (!is_dead && super::too_many_agents_down(cx.cache));
    if decision == Decision::Abandon && is_paused { Decision::Stay(Reason::EvictionPaused) } else { decision }
}

/// Like [`decide_takeover`], for a volume without pods on a node that is stale or whose agent is down.
pub fn decide_idle_takeover(cx: &Context<'_>, node: &Object) -> Decision {
    grace::abandon_after(cx, node, super::DEFAULT_TOLERATION_SECONDS, Reason::Toleration)
}
