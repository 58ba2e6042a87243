//! The controller of ReplicaSets and ReplicationControllers, which differ only in the form of their selector:
//! creates and deletes pods to match the replica count.
//!
//! The pods and the ReplicaSet's status are written in one transaction that compares its revision, so a plan
//! cannot be applied twice.

mod back_off;
pub mod slots;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::Object;
use api::typed::ConditionStatus::True;
use api::typed::{Deployment, PodPhase, ReplicaSet, Workload};
use jiff::Timestamp;

use super::availability::Probation;
use super::cache::{Cached, PodRef};
use super::conditions::{self, Condition, REPLICA_FAILURE};
use super::deployment::has_template_of;
use super::explanation::DeletionCause;
use super::key::ObjectKey;
pub use super::nodes::is_serving;
use super::pod::PodInfo;
use super::rebalance::moving::Move;
use super::step::admission::Obstacle;
use super::step::{Context, Step};
use super::{admission, fencing, garbage, lost_pods, nodes, pod_security, queue, removal, template};
use slots::Slots;

/// The maximum number of unscheduled pods of one owner, because even those use resources on every node. Further pods are created
/// as these are scheduled. Tests use a lower limit.
pub const MAX_UNSCHEDULED: i64 = if cfg!(test) { 500 } else { 5_000 };

/// The pod counts of an owner.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct PodCounts {
    /// Neither terminated nor being deleted.
    pub active: i64,
    pub ready: i64,
    pub available: i64,
    /// Being deleted, but not terminated yet.
    pub terminating: i64,
    /// When the next pod becomes available.
    pub next_available_at: Option<Timestamp>,
}

/// Counts an owner's pods. Pods on lost nodes are not ready, regardless of their status.
pub fn count_pods(cx: &Context<'_>, uid: &str, probation: Probation) -> PodCounts {
    let mut counts = PodCounts::default();
    for (node, count) in cx.cache.counts(uid) {
        counts.active += count.active;
        counts.terminating += count.terminating;
        if count.ready > 0 && !nodes::is_lost(cx.cache, node) {
            counts.ready += count.ready;
        }
    }

    if probation.is_immediate() {
        counts.available = counts.ready;
        return counts;
    }

    for (_, cached, pod) in cx.cache.pods_of(uid).filter(|(_, _, pod)| is_serving(cx, pod)) {
        match probation.pending_until(cached, pod, cx) {
            Some(at) => {
                counts.next_available_at = Some(counts.next_available_at.map_or(at, |next| next.min(at)))
            }
            None => counts.available += 1,
        }
    }

    counts
}

fn probation(set: &Cached) -> Probation {
    Probation::unguarded(ReplicaSet::of(set.object()).spec().min_ready_seconds())
}

fn is_available(cx: &Context<'_>, cached: &Cached, pod: &PodInfo, probation: Probation) -> bool {
    probation.is_immediate() || (pod.is_ready() && probation.pending_until(cached, pod, cx).is_none())
}

/// How many more unscheduled pods this owner may have.
pub fn unscheduled_allowance(cx: &Context<'_>, uid: &str) -> i64 {
    let unscheduled_count = cx.cache.counts(uid).find(|(node, _)| node.is_empty());
    (MAX_UNSCHEDULED - unscheduled_count.map_or(0, |(_, count)| count.active)).max(0)
}

/// The message for an owner that has reached [`MAX_UNSCHEDULED`].
pub fn unscheduled_limit_message() -> String {
    format!("{MAX_UNSCHEDULED} pods are waiting to be scheduled: more will be created once they are")
}

/// Why Pod Security rejects the pods of an owner's template.
pub fn template_rejection(cx: &Context<'_>, owner: &Cached) -> Option<String> {
    pod_security::rejection_of_template(cx, owner.namespace(), Workload::of(owner.object()).spec().template())
}

/// Sets or clears the `ReplicaFailure` condition, and records an event when it changes.
pub fn set_replica_failure(
    cx: &Context<'_>,
    set: &Cached,
    updated: &mut Object,
    failure: Option<&str>,
    step: &mut Step,
) {
    let refusal = step.admission.refusal.clone();
    let message = match failure.or(refusal.as_deref()) {
        Some(message) => message,
        // The condition stays until the webhook has answered.
        None if step.admission.is_waiting => return,
        None => return conditions::remove(updated, REPLICA_FAILURE),
    };

    let reason = "FailedCreate";
    let condition = Condition { name: REPLICA_FAILURE, status: True, reason, message };
    if conditions::set(updated, &condition, &cx.time()) {
        step.warn((set.kind, set.object()), reason, message.into());
    }
}

/// Reconciles a ReplicaSet's pods and status with its spec.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(set) = cx.cached(key) else { return step };

    // A set that is about to be garbage-collected creates no more pods.
    let is_live = !set.is_deleting() && !garbage::is_collectable(cx, set.owner_references());
    let created_count = if is_live { manage_replicas(cx, set, &mut step) } else { 0 };

    let counts = counts_after(cx, set, &step, created_count);
    if let Some(at) = counts.next_available_at {
        step.wake_at(at);
    }

    let mut updated_set = set.object().clone();
    write_status(&mut updated_set, counts);

    let is_below_desired = is_live && counts.active < Workload::of(set.object()).spec().replicas();
    let is_at_limit = created_count >= unscheduled_allowance(cx, set.uid());
    let failure = if is_below_desired {
        template_rejection(cx, set).or_else(|| is_at_limit.then(unscheduled_limit_message))
    } else {
        None
    };
    set_replica_failure(cx, set, &mut updated_set, failure.as_deref(), &mut step);

    // A step that creates or deletes pods must write or compare the set, even if its status is unchanged.
    if updated_set == *set.object() && !step.writes.is_empty() {
        step.read(key.clone());
    }

    step.put_changed(key, set, updated_set);
    step
}

/// Creates or deletes as many pods as fit into the step. Returns how many were created or adopted.
fn manage_replicas(cx: &Context<'_>, set: &Cached, step: &mut Step) -> i64 {
    let uid = set.uid();
    let active_count: i64 = cx.cache.counts(uid).map(|(_, count)| count.active).sum();
    let adopted_count = adopt(cx, set, step);
    let mut missing_count = Workload::of(set.object()).spec().replicas() - active_count - adopted_count;

    let allowance = unscheduled_allowance(cx, uid);
    let mut created_count = 0;
    for pod @ (_, _, info) in nodes::pods_to_abandon(cx, uid) {
        if !step.has_capacity() {
            break;
        }

        if missing_count < 0 || !lost_pods::may_return(cx, info) {
            nodes::abandon(cx, pod, step);
            missing_count += i64::from(info.is_active());
        } else if created_count < allowance {
            match replace_lost_pod(cx, set, pod, step) {
                Ok(()) => created_count += 1,
                Err(obstacle) => lost_pods::report_kept(cx, pod, obstacle, step),
            }
        }
    }

    match missing_count {
        1.. => {
            let needed_count =
                missing_count - stopping_fenced_pods(cx, uid) - back_off::delayed_count(cx, uid, step);
            created_count += create_pods(cx, set, needed_count.min(allowance - created_count), step);
        }
        0 if step.writes.is_empty() && Slots::of(cx, set, step).is_some_and(|slots| slots.has_gap()) => {
            delete_surplus(cx, set, 1, step);
        }
        0 => {}
        // The additional pod belongs to a rebalancing move.
        -1 if Move::of(cx, set).is_some() => {}
        _ => delete_surplus(cx, set, missing_count.unsigned_abs() as usize, step),
    }

    if created_count > 0 {
        step.read_namespace(set.namespace());
    }
    adopted_count + created_count
}

/// Abandons a lost pod and creates its replacement, or does neither.
fn replace_lost_pod(
    cx: &Context<'_>,
    set: &Cached,
    pod: PodRef<'_>,
    step: &mut Step,
) -> Result<(), Obstacle> {
    if let Some(rejection) = template_rejection(cx, set) {
        return Err(Obstacle::Refused(rejection));
    }
    if step.admission.is_stalled || !cx.is_namespace_active(set.namespace()) {
        return Err(step.admission.obstacle());
    }

    // The deletion comes first, so that the quotas count it in the replacement's favor.
    let checkpoint = step.checkpoint();
    nodes::abandon(cx, pod, step);
    if create_pod(cx, set, Slots::of(cx, set, step).as_mut(), step) == Creation::Created {
        return Ok(());
    }

    step.roll_back(checkpoint);
    Err(step.admission.obstacle())
}

/// The fenced pods that are being deleted and may still run. Each keeps its place until it has stopped.
fn stopping_fenced_pods(cx: &Context<'_>, uid: &str) -> i64 {
    if cx.cache.counts(uid).all(|(_, count)| count.terminating == 0) {
        return 0;
    }

    let stopping_pods = cx.cache.pods_of(uid).filter(|(_, cached, pod)| {
        pod.deleting
            && !pod.is_terminated()
            && !fencing::is_force_deleted(cached.object())
            && fencing::is_exclusive(cx, cached.object())
            && !nodes::should_abandon(cx, cached)
    });
    stopping_pods.count() as i64
}

/// Adopts matching pods that have no controller.
fn adopt(cx: &Context<'_>, set: &Cached, step: &mut Step) -> i64 {
    let Some(selector) = queue::selector(set) else { return 0 };
    let mut adopted_count = 0;
    for (key, pod) in cx.cache.orphan_pods(set.namespace()) {
        let is_active = pod.pod.as_ref().is_some_and(PodInfo::is_active);
        if is_active && step.has_capacity() && selector.matches(pod.labels()) {
            step.put(key.clone(), pod.kind, template::adopted(pod.object(), set));
            adopted_count += 1;
        }
    }

    adopted_count
}

fn create_pods(cx: &Context<'_>, set: &Cached, count: i64, step: &mut Step) -> i64 {
    if !cx.is_namespace_active(set.namespace()) || template_rejection(cx, set).is_some() {
        return 0;
    }

    let mut slots = Slots::of(cx, set, step);
    let mut created_count = 0;
    for _ in 0..count {
        if !step.has_capacity() || step.admission.is_stalled {
            break;
        }
        match create_pod(cx, set, slots.as_mut(), step) {
            Creation::Created => created_count += 1,
            Creation::NotAdmitted => {}
            Creation::NoSlot => break,
        }
    }
    created_count
}

#[derive(PartialEq)]
enum Creation {
    Created,
    NotAdmitted,
    /// No slot is free, or the next one lacks a volume.
    NoSlot,
}

fn create_pod(cx: &Context<'_>, set: &Cached, slots: Option<&mut Slots<'_>>, step: &mut Step) -> Creation {
    let mut new = template::pod(cx, set);
    if let Some(slots) = slots {
        let Some(slot) = slots.take(cx, step) else { return Creation::NoSlot };
        slots.name(&mut new.object, slot);

        if !slots.assign_claims(cx, &mut new.object, slot, step) {
            return Creation::NoSlot;
        }
    }

    let Some(pod) = admission::admit(cx, set, new, step) else { return Creation::NotAdmitted };

    step.record_pod_event((set.kind, set.object()), "SuccessfulCreate", "Created", &pod.object);
    step.put(pod.key, pod.kind, pod.object);
    Creation::Created
}

fn delete_surplus(cx: &Context<'_>, set: &Cached, surplus: usize, step: &mut Step) {
    let pods = cx.cache.pods_of(set.uid());
    let mut active: Vec<PodRef<'_>> =
        pods.filter(|pod| pod.2.is_active() && !nodes::should_abandon(cx, pod.1)).collect();
    let per_node: BTreeMap<&str, i64> =
        cx.cache.counts(set.uid()).map(|(node, count)| (node, count.active)).collect();
    let slots = Slots::of(cx, set, step);
    active.sort_by_cached_key(|(key, cached, pod)| {
        deletion_rank(cx, set, (key, cached, pod), &per_node, slots.as_ref())
    });

    let is_rollout = cx.is_explaining && is_outdated(cx, set);
    let cause = if is_rollout { DeletionCause::Rollout } else { DeletionCause::ScaleDown };
    for (key, cached, _) in active.into_iter().take(surplus) {
        if !step.has_capacity() {
            return;
        }

        removal::remove_because(cx, key, cached, cause, step);
        step.record_pod_event((set.kind, set.object()), "SuccessfulDelete", "Deleted", cached.object());
    }
}

/// Whether the set belongs to a Deployment that now has another template.
fn is_outdated(cx: &Context<'_>, set: &Cached) -> bool {
    let owner = set.controller_uid().and_then(|uid| cx.cache.by_uid(uid));
    owner.is_some_and(|(_, owner)| {
        owner.kind == Deployment::KIND && !has_template_of(set.object(), owner.object())
    })
}

/// The pod with the lowest rank is deleted first. The fields are compared in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_misplaced: Reverse<bool>,
    is_scheduled: bool,
    is_running: bool,
    is_ready: bool,
    is_available: bool,
    has_ready_successor: Reverse<bool>,
    deletion_cost: i64,
    replicas_on_node: Reverse<i64>,
    ready_since: Reverse<Timestamp>,
    created: Reverse<String>,
    key: ObjectKey,
}

fn deletion_rank(
    cx: &Context<'_>,
    set: &Cached,
    (key, cached, pod): PodRef<'_>,
    per_node: &BTreeMap<&str, i64>,
    slots: Option<&Slots<'_>>,
) -> Rank {
    Rank {
        is_misplaced: Reverse(slots.is_some_and(|slots| slots.is_misplaced(cached))),
        is_scheduled: !pod.node.is_empty(),
        is_running: pod.phase == PodPhase::Running,
        is_ready: pod.is_ready() && !nodes::is_lost(cx.cache, &pod.node),
        is_available: is_available(cx, cached, pod, probation(set)),
        has_ready_successor: Reverse(slots.is_some_and(|slots| slots.has_ready_successor(cached))),
        deletion_cost: deletion_cost(cached),
        replicas_on_node: Reverse(per_node.get(pod.node.as_str()).copied().unwrap_or(0)),
        ready_since: Reverse(pod.ready_since.unwrap_or(Timestamp::MAX)),
        created: Reverse(cached.object().meta().creation_timestamp().as_str().to_string()),
        key: key.clone(),
    }
}

/// Pods with a lower cost are deleted first.
pub fn deletion_cost(pod: &Cached) -> i64 {
    let cost = pod.object().annotation("controller.kubernetes.io/pod-deletion-cost");
    cost.and_then(|cost| cost.parse().ok()).unwrap_or(0)
}

/// The pod counts once the step has been applied.
fn counts_after(cx: &Context<'_>, set: &Cached, step: &Step, created_count: i64) -> PodCounts {
    let probation = probation(set);
    let mut counts = count_pods(cx, set.uid(), probation);
    counts.active += created_count;

    for (key, write) in &step.writes {
        let Some(cached @ Cached { pod: Some(pod), .. }) = cx.cached(key) else { continue };
        let is_controlled = pod.controller.as_ref().is_some_and(|uid| uid.as_str() == set.uid());
        let is_removed = write.object.as_ref().is_none_or(|(_, pod)| pod.is_deleting());
        if !is_controlled || !pod.is_active() || !is_removed {
            continue;
        }

        counts.active -= 1;
        if pod.is_ready() && !nodes::is_lost(cx.cache, &pod.node) {
            counts.ready -= 1;
            counts.available -= i64::from(is_available(cx, cached, pod, probation));
        }
    }

    counts
}

fn write_status(set: &mut Object, counts: PodCounts) {
    let generation = set.generation();
    let mut edit = ReplicaSet::edit(set);
    let mut status = edit.status();
    status.replicas().set(counts.active);
    status.observed_generation().set(generation);
    status.fully_labeled_replicas().set_or_omit(counts.active);
    status.ready_replicas().set_or_omit(counts.ready);
    status.available_replicas().set_or_omit(counts.available);
}
