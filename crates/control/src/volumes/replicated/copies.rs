//! Decides where the secondaries of a group are: replaces lost ones, and keeps them all on one node.

use api::replication::{CONNECTION_PROBLEM, NodeState, Record, Replica, ReplicaState, Request};
use jiff::SignedDuration;

use super::group::{Group, Volume};
use super::inventory::{Inventory, Preferences, Space};
use crate::step::{Context, Step};
use crate::{features, nodes, wrong_clock};

/// How long a lost copy is waited for. A node that returns needs only the blocks that have changed.
const REPLACEMENT_DELAY: SignedDuration = SignedDuration::from_mins(10);
/// How long a node may fail to create its copy of a new volume. Without a delay, two such nodes would take turns
/// as fast as they can write.
const CREATION_DELAY: SignedDuration = SignedDuration::from_secs(10);

/// Keeps `lost_since` and `stalled_since` up to date, and forgets the files on nodes that were removed.
pub fn track(cx: &Context<'_>, volume: &mut Volume<'_>, step: &mut Step) {
    volume.next.retired.retain(|node| nodes::is_member(cx, node));

    track_stall(cx, volume);

    let node = &volume.stored.secondary.node;
    match (loss(cx, &volume.stored.secondary), volume.stored.lost_since) {
        (Some(reason), None) => {
            volume.next.lost_since = Some(cx.now.wall);
            volume.warn("VolumeDegraded", format!("The copy on {node} is unavailable: {reason}"), step);
        }
        (Some(_), Some(since)) if cx.is_clock_trusted && wrong_clock::is_in_future(since, cx.now.wall) => {
            volume.next.lost_since = Some(cx.now.wall);
        }
        (None, Some(_)) => {
            volume.next.lost_since = None;
            volume.report("VolumeCopyReturned", format!("The copy on {node} is available again"), step);
        }
        (Some(_), Some(_)) | (None, None) => {}
    }
}

/// Why a copy is of no use, if it or its node is known to be at fault.
fn loss<'a>(cx: &Context<'_>, replica: &'a Replica) -> Option<&'a str> {
    match nodes::state(cx.cache, &replica.node) {
        NodeState::Down => Some("its node is unreachable"),
        NodeState::Impaired => Some("its node is unfit, cannot start pods or has no agent"),
        NodeState::Working if replica.has_deleted_files() => Some("its files were deleted"),
        NodeState::Working => replica.problem.as_deref().filter(|problem| *problem != CONNECTION_PROBLEM),
    }
}

/// Covers all other causes, such as a blocked port or a command that hangs. It has a timer of its own, so that a node
/// that returns after a long time is not given up before it can connect.
fn track_stall(cx: &Context<'_>, volume: &mut Volume<'_>) {
    let Record { primary, secondary, .. } = volume.stored;
    let is_stalled = cx.view.version() >= features::VOLUME_REPAIRS
        && secondary.state != ReplicaState::InSync
        && volume.stored.sync_percent.is_none()
        && primary.can_continue_alone(nodes::state(cx.cache, &primary.node))
        && nodes::state(cx.cache, &secondary.node) == NodeState::Working;

    volume.next.stalled_since = match volume.stored.stalled_since {
        _ if !is_stalled => None,
        Some(since) if !(cx.is_clock_trusted && wrong_clock::is_in_future(since, cx.now.wall)) => Some(since),
        _ => Some(cx.now.wall),
    };
}

pub fn plan<'a>(cx: &Context<'a>, group: &mut Group<'a>, step: &mut Step) {
    for index in 0..group.volumes.len() {
        let record = &group.volumes[index].next;
        if record.lost_since.is_some() || record.stalled_since.is_some() {
            replace_lost(cx, group, index, step);
        } else if nodes::is_evacuated(cx, &record.secondary.node) {
            leave_evacuated_node(cx, group, index, step);
        } else if record.is_primary_chosen() {
            let node = record.secondary.node.clone();
            request_copy(cx, group, index, &node, step);
        } else {
            join_first_volume(cx, group, index, step);
        }
    }
}

fn replace_lost<'a>(cx: &Context<'a>, group: &mut Group<'a>, index: usize, step: &mut Step) {
    let volume = &group.volumes[index];
    let record = volume.stored;
    let old_node = record.secondary.node.as_str();
    let is_empty = !record.is_formatted() && record.secondary.size == 0 && volume.next.request.is_none();
    if !(is_empty || volume.can_fill_copy(cx)) || !is_given_up(cx, &volume.next, is_empty, step) {
        return;
    }

    let preferences = preferences(group);
    let inventory = Inventory::of(cx);
    let space = Space::of_copy(volume.cached.object(), record.size);
    let mut candidates = inventory.rank(&space, Some(&record.primary.node), &preferences);
    candidates.retain(|node| *node != old_node);

    if is_empty {
        let Some(node) = candidates.first() else { return };
        let volume = &mut group.volumes[index];
        volume.next.secondary = Replica::new(node, ReplicaState::Unverified);
        volume.next.lost_since = None;
        return volume.report(
            "ReplacingCopy",
            format!("The copy is created on {node} instead of {old_node}"),
            step,
        );
    }

    if volume.next.lost_since.is_none() {
        // The primary may be the cause of a stall. The last complete copy is not emptied on such a guess.
        candidates.retain(|node| record.retired.first().is_none_or(|retired| retired != node));
    } else if candidates.is_empty()
        && nodes::state(cx.cache, old_node) == NodeState::Working
        && !nodes::is_evacuated(cx, old_node)
    {
        candidates.push(old_node);
    }

    // The node that has the pod's other volumes is worth waiting for.
    let is_suitable = |node: &&str| preferences.nodes.contains(node) || !is_receiving(cx, group, index, node);
    let requested = candidates.iter().copied().find(|node| is_requested(record, node));
    match requested.or_else(|| candidates.iter().copied().find(is_suitable)) {
        Some(node) => request_copy(cx, group, index, node, step),
        None => super::check_again(cx, super::RECHECK_INTERVAL, step),
    }
}

/// The old files stay until the new copy is in sync.
fn leave_evacuated_node<'a>(cx: &Context<'a>, group: &mut Group<'a>, index: usize, step: &mut Step) {
    let volume = &group.volumes[index];
    let record = volume.stored;

    // Until all of a pod's volumes have switched, it may need the old node for each of them.
    let is_switching = |other: &Volume<'_>| {
        other.next.destination.is_some() || other.stored.primary.node == record.secondary.node
    };
    if group.volumes.iter().any(is_switching) {
        return;
    }

    let inventory = Inventory::of(cx);
    let space = Space::of_copy(volume.cached.object(), record.size);
    let candidates = inventory.rank(&space, Some(&record.primary.node), &preferences(group));

    let requested = candidates.iter().find(|node| is_requested(record, node));
    match requested.or(candidates.first()) {
        Some(node) => request_copy(cx, group, index, node, step),
        None => super::check_again(cx, super::RECHECK_INTERVAL, step),
    }
}

/// Whether the secondary has been lost for long enough.
fn is_given_up(cx: &Context<'_>, record: &Record, is_empty: bool, step: &mut Step) -> bool {
    let node = &record.secondary.node;
    let is_dead = nodes::is_lost(cx.cache, node);
    let is_worthless = record.secondary.has_deleted_files() || record.is_primary_chosen();
    if is_worthless || nodes::is_evacuated(cx, node) || (is_dead && (is_empty || !nodes::is_member(cx, node)))
    {
        return true;
    }

    let delay = if is_empty { CREATION_DELAY } else { REPLACEMENT_DELAY };
    let since = record.lost_since.into_iter().chain(record.stalled_since).min();
    let Some(due) = since.and_then(|since| since.checked_add(delay).ok()) else { return false };
    if due > cx.now.wall {
        step.wake_at(due);
    }

    due <= cx.now.wall
}

fn preferences<'a>(group: &Group<'a>) -> Preferences<'a> {
    let mut preferences = Preferences::default();
    for volume in &group.volumes {
        match &volume.stored.request {
            Some(Request::Replace(node)) => preferences.nodes.push(node),
            _ if volume.next.lost_since.is_none() => preferences.nodes.push(&volume.stored.secondary.node),
            _ => {}
        }
    }

    let pods = group.scheduled_pods.iter().chain(&group.pending_pods);
    preferences.pods = pods.map(|(_, pod, _)| pod.object()).collect();
    preferences
}

/// A pod can fail over only to a node that has all its volumes. The first volume never follows another, so this ends.
fn join_first_volume<'a>(cx: &Context<'a>, group: &mut Group<'a>, index: usize, step: &mut Step) {
    let first = group.volumes[0].stored;
    let record = group.volumes[index].stored;
    let target = &first.secondary.node;
    if record.secondary.node == *target || record.primary.node != first.primary.node {
        return;
    }

    let is_moving = group.volumes.iter().any(|volume| volume.next.destination.is_some());
    let is_first_settled =
        first.request.is_none() && first.is_redundant() && nodes::has_standby(cx.cache, first);
    if !is_moving
        && is_first_settled
        && record.is_redundant()
        && check_space(cx, &group.volumes[index], target).is_ok()
    {
        request_copy(cx, group, index, target, step);
    }
}

/// Succeeds if the node can hold a new copy of the volume.
pub fn check_space(cx: &Context<'_>, volume: &Volume<'_>, node: &str) -> Result<(), String> {
    Inventory::of(cx).check_node(node, &Space::of_copy(volume.cached.object(), volume.stored.size))
}

/// Has the secondary of a group's volume replaced with a copy on `node`, as soon as both nodes are ready for it.
pub fn request_copy(cx: &Context<'_>, group: &mut Group<'_>, index: usize, node: &str, step: &mut Step) {
    let volume = &group.volumes[index];
    if !volume.can_fill_copy(cx) {
        return;
    }
    if !is_requested(volume.stored, node) && is_receiving(cx, group, index, node) {
        return super::check_again(cx, super::RECHECK_INTERVAL, step);
    }

    let volume = &mut group.volumes[index];
    if volume.request(Request::Replace(node.into())) {
        let message = format!("A new copy on {node} replaces the one on {}", volume.stored.secondary.node);
        volume.report("ReplacingCopy", message, step);
    }
}

fn is_requested(record: &Record, node: &str) -> bool {
    matches!(&record.request, Some(Request::Replace(target)) if target == node)
}

/// Whether the node is busy with the copy of another volume. Filling one at a time restores redundancy sooner, and
/// leaves bandwidth for the pods.
fn is_receiving(cx: &Context<'_>, group: &Group<'_>, index: usize, node: &str) -> bool {
    let is_filling = |record: &Record| {
        let secondary = &record.secondary;
        secondary.node == node
            && secondary.state != ReplicaState::InSync
            && secondary.problem.is_none()
            && record.is_confirmed
            && record.primary.problem.is_none()
            && !record.is_ending()
            && !nodes::is_unreachable(cx.cache, &record.primary.node)
    };

    let mut others = cx.cache.records().iter().filter(|(key, _)| *key != group.volumes[index].key);
    others.any(|(_, record)| is_requested(record, node) || is_filling(record))
        || group.volumes.iter().any(|volume| is_requested(&volume.next, node))
}
