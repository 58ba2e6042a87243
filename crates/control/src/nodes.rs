//! Handles pods on unreachable and stale nodes. Pods on healthy nodes are subject only to taints ([`super::taints`]),
//! and to [`unstarted`].
//!
//! Applies the decisions of [`failover`], and evicts pods from a node that has been unmanaged for too long.
//! Controllers abandon and replace their own pods ([`super::replica_set`] and [`super::job`] in one
//! transaction, [`super::stateful_set`] in two).

mod failover;
mod grace;
pub mod readiness_taint;
mod replicated;
mod unfit;
mod unstarted;

use api::fitness::Cause;
use api::typed::ConditionStatus::False;
use api::typed::{
    Job, Node, Pod, PodPhase, PodTemplateSpec, ReplicaSet, ReplicationController, StatefulSet, Taint,
};
use api::{Object, containers};
use jiff::SignedDuration;
use serde_json::json;

use super::cache::{Cache, Cached, PodRef};
use super::conditions::{self, Condition};
use super::explanation::DeletionCause;
use super::key::{MEMBER_PREFIX, ObjectKey};
use super::pod::{PodInfo, Tolerance};
use super::step::{Context, Step};
use super::taints;
use super::{pod_security, removal};
use crate::fencing::policy;
use crate::health::{self, Health};
use crate::volumes::anonymous;
pub use failover::Decision;
use failover::Reason;
pub use replicated::{decide_idle_takeover, decide_takeover, has_standby, state};
pub use unstarted::{cannot_start_pods, has_started_container};

/// Seconds that a pod without a toleration stays on a node whose agent is down, as in Kubernetes.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;
/// While too many agents are down at once, eviction is paused and checked again at this interval.
const PAUSE_INTERVAL: SignedDuration = SignedDuration::from_secs(30);

/// Decides whether a pod may be evicted now. It consults the pods' controllers, which depend on this module.
pub type EvictionCheck = fn(&Context<'_>, PodRef<'_>, &mut Step) -> bool;

pub fn key(node: &str) -> ObjectKey {
    ObjectKey::new(Node::KIND, "", node)
}

/// Whether the node was declared dead or removed from the cluster. Its pods do not count as ready.
pub fn is_lost(cache: &Cache, node: &str) -> bool {
    health(cache, node) == Health::Dead
}

/// Whether the node has a member record. Its Node object can be missing regardless.
pub fn is_member(cx: &Context<'_>, node: &str) -> bool {
    cx.view.get(format!("{MEMBER_PREFIX}{node}").as_bytes()).is_some()
}

/// Whether a drain moves the node's copies of replicated volumes away.
pub fn is_evacuated(cx: &Context<'_>, node: &str) -> bool {
    cx.view.version() >= crate::features::EVACUATION
        && cx.cached(&key(node)).is_some_and(|node| api::members::is_evacuated(node.object()))
}

/// The address at which other nodes reach a node behind NAT.
pub fn external_address<'a>(cache: &'a Cache, node: &str) -> Option<&'a str> {
    let mut addresses = api::typed::Node::of(cache.get(&key(node))?.object()).status().addresses();
    Some(addresses.find(|entry| entry.type_() == api::typed::NodeAddressType::ExternalIP)?.address())
}

/// Whether the pod is active and ready on a node that is not lost.
pub fn is_serving(cx: &Context<'_>, pod: &PodInfo) -> bool {
    pod.is_active() && pod.is_ready() && !is_lost(cx.cache, &pod.node)
}

/// Why the leader has found the node unfit, if it has.
pub fn unfit_cause(cache: &Cache, node: &str) -> Option<Cause> {
    cache.node(node)?.unfit_cause
}

/// Whether changes do not reach the node's agent, for whatever reason.
pub fn is_unreachable(cache: &Cache, node: &str) -> bool {
    health(cache, node) != Health::Healthy
}

/// Whether a change to one of its pods must requeue the node: it is unreachable, has a `NoExecute` taint, or cannot start pods.
pub fn needs_pod_checks(cache: &Cache, node: &str) -> bool {
    cache.node(node).is_none_or(|node| {
        node.health != Health::Healthy || node.has_no_execute_taint || node.cannot_start_pods
    })
}

fn health(cache: &Cache, node: &str) -> Health {
    cache.node(node).map_or(Health::Dead, |node| node.health)
}

/// Whether the pod's controller should abandon and replace it, because its node is unreachable.
pub fn should_abandon(cx: &Context<'_>, cached: &Cached) -> bool {
    cached.pod.as_ref().is_some_and(|pod| !pod.is_terminated() && can_abandon(cx, cached, pod, pod.deleting))
}

/// Whether a pod can be deleted without its node confirming that it has stopped.
pub fn is_removable(cx: &Context<'_>, cached: &Cached) -> bool {
    cached.pod.as_ref().is_some_and(|pod| {
        if pod.is_terminated() {
            !pod.node.is_empty() && is_lost(cx.cache, &pod.node)
        } else {
            can_abandon(cx, cached, pod, true)
        }
    })
}

fn can_abandon(cx: &Context<'_>, cached: &Cached, pod: &PodInfo, is_deleting: bool) -> bool {
    !pod.node.is_empty()
        && is_unreachable(cx.cache, &pod.node)
        && failover::decide(cx, cached, pod, is_deleting) == Decision::Abandon
}

/// The pods that their owner should abandon and replace.
pub fn pods_to_abandon<'a>(cx: &'a Context<'a>, owner: &'a str) -> impl Iterator<Item = PodRef<'a>> {
    let is_affected =
        cx.cache.counts(owner).any(|(node, _)| !node.is_empty() && is_unreachable(cx.cache, node));
    let pods = is_affected.then(|| cx.cache.pods_of(owner)).into_iter().flatten();
    pods.filter(|(_, cached, _)| should_abandon(cx, cached))
}

/// How events name the state of a node that is not healthy.
fn state_label(cache: &Cache, node: &str) -> &'static str {
    if health(cache, node) == Health::Stale { "unfit" } else { "unreachable" }
}

/// Abandons a pod on an unreachable node. One with finalizers keeps its object until they are removed, but no longer counts.
pub fn abandon(cx: &Context<'_>, (key, cached, pod): PodRef<'_>, step: &mut Step) {
    let write_count_before = step.writes.len();
    removal::remove_because(cx, key, cached, DeletionCause::NodeFailure, step);

    if step.writes.len() > write_count_before {
        let text = format!("Node {} is {}: replacing the pod", pod.node, state_label(cx.cache, &pod.node));
        step.warn((cached.kind, cached.object()), "TaintManagerEviction", text);
    }
}

/// Evicts a pod from a node that is stale or whose agent is down, once the pod's toleration ends. It stays terminating until the agent returns or the
/// node dies.
fn evict(
    cx: &Context<'_>,
    node: &Cached,
    (key, cached, pod): PodRef<'_>,
    is_paused: bool,
    may_evict: EvictionCheck,
) -> Option<Step> {
    let mut step = Step::default();
    let since = health::unreachable_since(node.object()).unwrap_or(cx.now.wall);

    // A pod that has not started has no work to continue.
    let seconds = if pod.phase == PodPhase::Pending { 0 } else { tolerated_seconds(cached.object())? };
    let due = since.checked_add(SignedDuration::from_secs(seconds)).ok()?;
    if due > cx.now.wall {
        step.wake_at(due);
    } else if is_paused {
        step.wake_at(cx.now.wall.checked_add(PAUSE_INTERVAL).ok()?);
    } else if may_evict(cx, (key, cached, pod), &mut step) {
        let disrupted_pod = taints::disrupted(cx, cached);
        removal::remove_because(cx, key, &disrupted_pod, DeletionCause::NodeFailure, &mut step);
        step.read(self::key(&pod.node));

        let text = match Health::of(node.object()) {
            Health::Stale => format!("Node {} is unfit: replacing the pod", pod.node),
            _ => format!("The agent of node {} is unreachable: replacing the pod", pod.node),
        };
        step.warn((cached.kind, cached.object()), "TaintManagerEviction", text);
    }

    Some(step)
}

/// When many agents stop at once, as after a bad upgrade, their pods should not overload the remaining nodes.
fn too_many_agents_down(cache: &Cache) -> bool {
    let mut node_count = 0;
    let mut down_count = 0;
    for (_, cached) in cache.of_kind(Node::KIND) {
        node_count += 1;
        down_count += usize::from(matches!(Health::of(cached.object()), Health::AgentDown | Health::Stale));
    }

    down_count > (node_count / 3).max(2)
}

/// How long a pod stays on a node whose agent is down; `None` is no limit.
fn tolerated_seconds(pod: &Object) -> Option<i64> {
    let taint = json!({"key": health::UNREACHABLE, "effect": "NoExecute"});
    match taints::toleration(pod, Taint::new(&taint)) {
        Tolerance::None => Some(DEFAULT_TOLERATION_SECONDS),
        Tolerance::Seconds(seconds) => Some(seconds),
        Tolerance::Forever => None,
    }
}

/// Applies a healthy node's taints, or the failover decision for each pod on an unreachable node.
pub fn reconcile(cx: &Context<'_>, name: &str, may_evict: EvictionCheck) -> Vec<Step> {
    let node = cx.cached(&key(name));
    let health = health(cx.cache, name);
    if health == Health::Healthy {
        return node.map_or_else(Vec::new, |node| reconcile_healthy(cx, node, may_evict));
    }

    // A stale node's pods may be as unmanaged as those of a node without an agent.
    let unmanaged_node = node.filter(|_| matches!(health, Health::AgentDown | Health::Stale));
    let is_paused = unmanaged_node.is_some() && (cx.eviction_paused || too_many_agents_down(cx.cache));
    let steps = cx.cache.pods_on(name).filter_map(|pod_ref @ (key, cached, pod)| {
        let mut step = Step::default();
        if pod.is_terminated() {
            if pod.deleting && unmanaged_node.is_none() && cached.finalizers().is_empty() {
                step.delete(key.clone());
            }
            return Some(step);
        }

        let is_replaced = has_replacing_controller(cx, pod);
        let is_rescheduled = cached.object().annotation_is_true(containers::RESCHEDULE);
        let decision = failover::decide(cx, cached, pod, pod.deleting);

        if health == Health::Stale {
            unfit::explain(cx, pod_ref, decision, &mut step);
        }

        match (decision, unmanaged_node) {
            // Its controller abandons it when it creates the replacement.
            (Decision::Abandon, _) if is_replaced && !pod.deleting => {}
            (Decision::Abandon, _) if pod.deleting => removal::remove(cx, key, cached, &mut step),
            (Decision::Abandon, _) if is_rescheduled => {
                let namespace = cached.namespace();
                if let Some(why) =
                    pod_security::rejection(cx, namespace, PodTemplateSpec::of(cached.object()))
                {
                    let message = format!("Node {name} is unreachable. The container is not moved: {why}");
                    mark_unready(cx, pod_ref, message, &mut step);
                    return Some(step);
                }

                step.read_namespace(namespace);
                let text = format!("Node {name} is unreachable: starting the container on another node");
                step.warn((cached.kind, cached.object()), "TaintManagerEviction", text);
                step.read(self::key(name));

                let moved_pod = anonymous::with_new_claims(cx, rescheduled(cx, cached.object()), &mut step);
                step.put_changed(key, cached, moved_pod);
            }
            (Decision::Stay(Reason::Other), Some(node)) if is_replaced && pod.is_active() => {
                // An exclusive pod is not replaced while it terminates, so it is left running.
                return evict(cx, node, pod_ref, is_paused, may_evict)
                    .filter(|_| !policy::is_exclusive(cx, cached.object()));
            }
            (Decision::Wait(due, _), Some(_)) => step.wake_at(due),
            (_, Some(_)) => {}
            (decision, None) => {
                let reason = match decision {
                    Decision::Wait(due, reason) => {
                        step.wake_at(due);
                        reason
                    }
                    Decision::Stay(reason) => reason,
                    Decision::Abandon => Reason::Other,
                };

                let reason = if is_replaced || is_rescheduled { reason } else { Reason::Other };
                mark_unready(cx, pod_ref, reason.explain(name), &mut step);
            }
        }

        Some(step)
    });

    steps.collect()
}

fn reconcile_healthy(cx: &Context<'_>, node: &Cached, may_evict: EvictionCheck) -> Vec<Step> {
    // One pass must not write a pod twice. An evicted pod's change queues the node again.
    let is_evicting = |steps: &[Step]| steps.iter().any(|step| !step.writes.is_empty());

    let mut steps = taints::evict(cx, &key(node.name()), node);
    if !is_evicting(&steps) {
        steps.extend(unstarted::evict(cx, node, may_evict));
    }
    if !is_evicting(&steps) {
        steps.extend(unfit::clear_pod_conditions(cx, node.name()));
    }

    steps
}

/// Whether the pod's controller may replace it on another node.
fn has_replacing_controller(cx: &Context<'_>, pod: &PodInfo) -> bool {
    let owner = pod.controller.as_ref().and_then(|uid| cx.cache.by_uid(uid));

    owner.is_some_and(|(_, owner)| {
        matches!(owner.kind.id(), ReplicaSet::ID | ReplicationController::ID | StatefulSet::ID | Job::ID)
    })
}

/// The node rewrites the pod's status when it returns.
pub fn mark_unready(cx: &Context<'_>, (key, cached, pod): PodRef<'_>, message: String, step: &mut Step) {
    let mut updated = cached.object().clone();
    for name in ["Ready", "ContainersReady"] {
        let condition = Condition { name, status: False, reason: "NodeLost", message: &message };
        conditions::set(&mut updated, &condition, &cx.time());
    }

    // A removed node's address block is reassigned, and NetworkPolicies would mistake another pod for this one.
    if !is_member(cx, &pod.node) {
        Pod::edit(&mut updated).status().pod_ip().remove();
        Pod::edit(&mut updated).status().pod_ips().remove();
    }

    if updated == *cached.object() {
        return;
    }

    step.read(self::key(&pod.node));
    step.put(key.clone(), cached.kind, updated);
    step.warn((cached.kind, cached.object()), "NodeNotReady", message);
}

/// A new pod with the same name, to be scheduled again.
pub fn rescheduled(cx: &Context<'_>, pod: &Object) -> Object {
    let mut new_pod = pod.clone();
    let mut edit = Pod::edit(&mut new_pod);
    edit.metadata().uid().set(&cx.random.uid());
    edit.metadata().creation_timestamp().set(&cx.time());
    edit.status().set_json(json!({"phase": "Pending"}));
    edit.spec().node_name().remove();

    new_pod
}
