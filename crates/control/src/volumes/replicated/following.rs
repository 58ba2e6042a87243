//! Brings pods and primaries together: for a pod that waits for a node, and for one that a failover has left behind.

use std::collections::BTreeSet;

use api::replication::{Record, ReplicaState, Request};

use super::group::{Group, Volume};
use super::{copies, pods, users};
use crate::cache::PodRef;
use crate::key::ObjectKey;
use crate::nodes;
use crate::step::admission::Obstacle;
use crate::step::{Context, Step};

pub fn plan<'a>(cx: &Context<'a>, group: &mut Group<'a>, step: &mut Step) {
    if group.scheduled_pods.is_empty() {
        return follow_pending_pods(cx, group, step);
    }

    for pod @ (_, _, info) in group.scheduled_pods.clone() {
        if info.is_active() && !nodes::is_unreachable(cx.cache, &info.node) {
            reunite(cx, group, pod, step);
        }
    }
}

/// If a pod on a healthy node lacks a volume there, replaces the pod or else hands the volume back.
fn reunite<'a>(cx: &Context<'a>, group: &mut Group<'a>, pod: PodRef<'a>, step: &mut Step) {
    let node = &pod.2.node;
    let mut absent_volumes = users::volumes_of(cx.cache, pod.2);
    absent_volumes.retain(|(_, record)| record.primary.node != *node);
    let Some((_, record)) = absent_volumes.first() else { return };

    // A restored record may name the wrong primary.
    if absent_volumes.iter().any(|(_, record)| !record.is_confirmed) {
        return;
    }

    let primary = &record.primary.node;
    let is_returning =
        matches!(record.request, Some(Request::Handover | Request::Takeover | Request::Promote(_)))
            && record.secondary.node == *node;
    if !is_returning && pods::pinning_reason(cx, pod, primary).is_none() {
        let Err(obstacle) = pods::check_replacement(cx, pod, step) else {
            let message = format!("The pod's replicated volume is on {primary}: replacing the pod");
            return pods::replace(cx, pod, message, step);
        };

        super::check_again(cx, super::RECHECK_INTERVAL, step);
        if matches!(obstacle, Obstacle::Undecided | Obstacle::Starting(_)) {
            return;
        }
    }

    for volume in &mut group.volumes {
        if absent_volumes.iter().any(|(key, _)| *key == volume.key)
            && !is_in_use(cx, volume.key, volume.stored)
        {
            hand_over(cx, volume, pod, node, step);
        }
    }
}

/// For a group of one unused volume. It stays if that suits any of the pods, so it never moves back and forth.
fn follow_pending_pods<'a>(cx: &Context<'a>, group: &mut Group<'a>, step: &mut Step) {
    let Some(record) = group.volumes.first().map(|volume| volume.stored) else { return };
    let wishes: Vec<(PodRef<'a>, &str)> =
        group.pending_pods.iter().filter_map(|pod| Some((*pod, meeting_node(cx, *pod)?))).collect();
    if wishes.iter().any(|(_, node)| *node == record.primary.node) {
        return;
    }

    let Some(&(pod, target)) = wishes.first() else { return };
    if target == record.secondary.node {
        hand_over(cx, &mut group.volumes[0], pod, target, step);
    } else if record.is_redundant() && copies::check_space(cx, &group.volumes[0], target).is_ok() {
        copies::request_copy(cx, group, 0, target, step);
    }
}

/// The node on which a pending pod can run with the least change to its volumes. Each such change makes that node
/// an even better choice.
fn meeting_node<'a>(cx: &Context<'a>, pod: PodRef<'a>) -> Option<&'a str> {
    let volumes = users::volumes_of(cx.cache, pod.2);

    let mut fixed_nodes = BTreeSet::new();
    let mut candidates = BTreeSet::new();
    for (key, record) in &volumes {
        if let Some(destination) = &record.destination {
            fixed_nodes.insert(destination.as_str());
        } else if is_in_use(cx, key, record) {
            fixed_nodes.insert(record.primary.node.as_str());
        }

        candidates.insert(record.primary.node.as_str());
        if nodes::has_standby(cx.cache, record) {
            candidates.insert(record.secondary.node.as_str());
        }
    }

    let mut candidates: Vec<&str> = match fixed_nodes.len() {
        0 => candidates.into_iter().collect(),
        1 => fixed_nodes.into_iter().collect(),
        _ => return None,
    };
    candidates.sort_by_key(|node| {
        let missing_copies = volumes.iter().filter(|(_, record)| record.replica_on(node).is_none()).count();
        let is_syncing = |record: &Record| {
            record.secondary.node == *node && record.secondary.state != ReplicaState::InSync
        };
        let syncing_copies = volumes.iter().filter(|(_, record)| is_syncing(record)).count();
        let handovers = volumes.iter().filter(|(_, record)| record.primary.node != *node).count();
        (missing_copies, syncing_copies, handovers)
    });

    // On a nominated node, other pods are already making way.
    candidates
        .into_iter()
        .find(|node| pod.2.nominated_node == *node || pods::obstacle(cx, &[pod], node).is_none())
}

/// Whether a pod is scheduled on the volume's primary.
fn is_in_use(cx: &Context<'_>, key: &ObjectKey, record: &Record) -> bool {
    let Some(volume) = cx.cached(key) else { return false };

    users::pods_of(cx.cache, volume.object()).iter().any(|(_, _, pod)| pod.node == record.primary.node)
}

fn hand_over(cx: &Context<'_>, volume: &mut Volume<'_>, pod: PodRef<'_>, target: &str, step: &mut Step) {
    let source = &volume.stored.primary.node;
    if !volume.can_switch_to(cx, target) || nodes::is_unreachable(cx.cache, source) {
        return;
    }

    if volume.request(Request::Handover) {
        let message = format!("The volume moves from {source} to {target} for pod {}", pod.1.name());
        volume.report("VolumeHandover", message, step);
    }
}
