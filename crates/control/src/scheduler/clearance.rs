//! Finds running pods that could move to other nodes, so that a pending pod fits on a node that it is bound to.
//!
//! Only nodes that the pending pod cannot use receive pods, so the moves never take capacity from it.

use std::cmp::Reverse;

use super::preemption::Trial;
use super::relocation::best_node;
use super::{Group, Pass};
use crate::cache::PodRef;
use crate::step::Context;

/// The number of a pending pod's nodes that are examined.
const MAX_NODES: usize = 4;
/// The number of pods on each of them, largest first, for which another node is sought.
const MAX_CANDIDATES: usize = 12;

/// How a pending pod gets capacity on a node.
pub struct Clearance<'a> {
    pub node: &'a str,
    /// The pods that must leave it, each with its new node. Empty if terminating pods are about to free the capacity.
    pub moves: Vec<(PodRef<'a>, &'a str)>,
}

/// The clearance with the fewest moves, if there is one. Pods move only to `receivers`.
pub fn clearance<'a>(
    cx: &'a Context<'a>,
    pending_pod: PodRef<'a>,
    receivers: &[String],
    is_movable: impl Fn(PodRef<'a>) -> bool,
) -> Option<Clearance<'a>> {
    let mut pass = Pass::new(cx);
    pass.assume_nominees();
    let mut group = Group::read(&pass, pending_pod).ok()?;
    // Every terminating pod is waited for, whatever its priority. It may be the old pod of the previous move.
    group.priority = i64::MAX;

    let usable_nodes: Vec<&str> =
        group.feasible_nodes.iter().map(|node| pass.nodes[node.index].name).collect();
    let receivers: Vec<&str> =
        receivers.iter().map(String::as_str).filter(|name| !usable_nodes.contains(name)).collect();
    if receivers.is_empty() {
        return None;
    }

    let options = group.feasible_nodes.iter().take(MAX_NODES).filter_map(|feasible| {
        let node = pass.nodes[feasible.index].name;
        let mut candidates: Vec<PodRef<'a>> = cx.cache.pods_on(node).collect();
        candidates.retain(|pod| {
            pod.2.is_active() && is_movable(*pod) && !group.pod_rules.requires(cx.cache, pod.1.object())
        });

        let moves = necessary_moves(cx, pass.trial(&group, feasible.index), candidates, &receivers)?;
        Some(Clearance { node, moves })
    });
    options.min_by_key(|clearance| clearance.moves.len())
}

/// The moves after which the pending pod fits, none of which could be left out.
fn necessary_moves<'a>(
    cx: &'a Context<'a>,
    mut trial: Trial<'_>,
    mut candidates: Vec<PodRef<'a>>,
    receivers: &[&str],
) -> Option<Vec<(PodRef<'a>, &'a str)>> {
    candidates.sort_by_key(|(_, _, pod)| Reverse((pod.requests.cpu_millis, pod.requests.memory_bytes)));

    let mut moves = Vec::new();
    for pod in candidates.into_iter().take(MAX_CANDIDATES) {
        if trial.fits() {
            break;
        }

        if let Some(target) = destination(cx, pod, receivers, &moves) {
            trial.remove(pod);
            moves.push((pod, target));
        }
    }

    if !trial.fits() {
        return None;
    }

    // Drop the moves that later ones have made unnecessary.
    moves.retain(|(pod, _)| {
        trial.restore(*pod);
        let is_needed = !trial.fits();
        if is_needed {
            trial.remove(*pod);
        }
        is_needed
    });
    Some(moves)
}

/// The best of the receivers for a pod, after the earlier moves.
fn destination<'a>(
    cx: &'a Context<'a>,
    pod: PodRef<'a>,
    receivers: &[&str],
    earlier_moves: &[(PodRef<'a>, &'a str)],
) -> Option<&'a str> {
    let mut pass = Pass::new(cx);
    for (moved_pod, target) in earlier_moves {
        let index = *pass.index_by_name.get(target)?;
        pass.assume(*moved_pod, index);
    }

    // The pod may not stay on its own node.
    best_node(pass, pod, receivers, false)
}
