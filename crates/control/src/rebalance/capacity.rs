//! Frees capacity for stranded pods: those that are pending because the only nodes that they can use are full.
//!
//! A failover can strand a pod, by preempting it or by filling the node that has its volume. Replicas that can run
//! anywhere then move away, even if their Deployment has only one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use api::skein_v1::RebalancePlan;
use api::typed::ConditionStatus::False;
use api::typed::Pod;
use raft_store::View;

use super::choice::Choice;
use super::eligibility::{self, Purpose};
use super::{all_targets, planned_move, skipped_deployment};
use crate::cache::{Cached, PodRef};
use crate::features;
use crate::key::ObjectKey;
use crate::scheduler::{Clearance, clearance};
use crate::step::{Context, Now};
use crate::{Control, conditions, priority};

/// The number of stranded pods that one search considers.
const MAX_STRANDED: usize = 16;

/// The result of a search.
#[derive(Default)]
pub struct SearchResult<'a> {
    pub next_move: Option<Choice<'a>>,
    /// The nodes on which terminating pods are freeing capacity for a stranded pod. No pod may move there.
    pub reserved_nodes: Vec<String>,
}

/// One of each group of equivalent unschedulable pods that are limited to some nodes, the most important first.
pub fn stranded_pods<'a>(cx: &Context<'a>) -> Vec<PodRef<'a>> {
    if cx.version < features::CAUTIOUS_FAILOVER {
        return Vec::new();
    }

    let representatives = cx.cache.unscheduled().filter_map(|(_, mut pods)| pods.next());
    let mut stranded: Vec<PodRef<'a>> = representatives.filter(|pod| is_stranded(*pod)).collect();
    stranded.sort_by_key(|(key, cached, _)| (Reverse(priority::of_pod(cx, cached)), *key));
    stranded.truncate(MAX_STRANDED);
    stranded
}

fn is_stranded((_, cached, pod): PodRef<'_>) -> bool {
    let spec = Pod::of(cached.object()).spec();
    let affinity = spec.affinity().node_affinity().required_during_scheduling_ignored_during_execution();
    let is_limited = !pod.claims.is_empty() || !spec.node_selector().is_empty() || affinity.exists();
    let is_unschedulable =
        conditions::get(cached.object(), "PodScheduled").is_some_and(|condition| condition.status() == False);

    is_limited && is_unschedulable && pod.nominated_node.is_empty()
}

/// Finds the next move of a pod of one of `sets` to one of `receivers`.
pub fn search<'a>(
    cx: &'a Context<'a>,
    stranded: &[PodRef<'a>],
    sets: &[&'a Cached],
    mut receivers: Vec<String>,
) -> SearchResult<'a> {
    let sets = by_uid(sets.iter().copied());
    let mut result = SearchResult::default();

    for pending_pod in stranded {
        let best_clearance = clearance(cx, *pending_pod, &receivers, |pod| set_of(&sets, pod).is_some());
        let Some(Clearance { node, moves }) = best_clearance else { continue };

        if let Some((pod, target)) = moves.first() {
            result.next_move =
                set_of(&sets, *pod).map(|set| Choice { set, pod: *pod, target: target.to_string() });
            break;
        }
        receivers.retain(|receiver| receiver != node);
        result.reserved_nodes.push(node.into());
    }

    result
}

fn by_uid<'a>(sets: impl Iterator<Item = &'a Cached>) -> BTreeMap<&'a str, &'a Cached> {
    sets.map(|set| (set.uid(), set)).collect()
}

fn set_of<'a>(sets: &BTreeMap<&str, &'a Cached>, (_, _, pod): PodRef<'_>) -> Option<&'a Cached> {
    sets.get(pod.controller.as_ref()?.as_str()).copied()
}

/// Adds the moves that free capacity to a plan, and makes them in `control`, which must be a private copy.
pub fn plan(control: &mut Control, view: &View, now: Now, plan: &mut RebalancePlan) {
    let pending_keys: Vec<ObjectKey> =
        stranded_pods(&control.context(view, now)).into_iter().map(|(key, ..)| key.clone()).collect();

    for key in pending_keys {
        let placements = plan_for(&control.context(view, now), &key, plan).unwrap_or_default();
        for (key, node) in placements {
            let Some(cached) = control.cache.get(&key) else { continue };
            let revision = cached.revision;
            let mut pod = cached.object().clone();

            Pod::edit(&mut pod).spec().node_name().set(&node);
            control.cache.put(key, Cached::new(Pod::KIND, pod, revision));
        }
    }
}

/// Returns the new node of the pending pod, and of each pod that frees capacity for it.
fn plan_for<'a>(
    cx: &'a Context<'a>,
    key: &'a ObjectKey,
    plan: &mut RebalancePlan,
) -> Option<Vec<(ObjectKey, String)>> {
    let cached = cx.cached(key)?;
    let pending_pod = (key, cached, cached.pod.as_ref()?);
    let receivers = all_targets(cx);
    let (movable_sets, skipped) = eligibility::classify(cx, Purpose::Capacity);
    let sets = by_uid(movable_sets.into_iter());

    if let Some(Clearance { node, moves }) =
        clearance(cx, pending_pod, &receivers, |pod| set_of(&sets, pod).is_some())
    {
        let mut placements = vec![(key.clone(), node.to_string())];
        for (pod, target) in moves {
            let choice = Choice { set: set_of(&sets, pod)?, pod, target: target.into() };
            plan.moves.push(planned_move(cx, &choice));
            placements.push((pod.0.clone(), choice.target));
        }

        return Some(placements);
    }

    // Names the Deployments that would free capacity if they were allowed to move. A pod with a claim never could.
    let all_sets = by_uid(sets.into_values().chain(skipped.iter().map(|skip| skip.set)));
    let hypothetical_clearance = clearance(cx, pending_pod, &receivers, |pod| {
        pod.2.claims.is_empty() && set_of(&all_sets, pod).is_some()
    })?;
    for skip in &skipped {
        let uid = skip.set.uid();
        if hypothetical_clearance.moves.iter().any(|((_, pod, _), _)| pod.controller_uid() == Some(uid)) {
            plan.skipped.push(skipped_deployment(skip));
        }
    }

    None
}
