//! Moves a group's primaries and pods to another node: at a user's request, or away from a disk that has failed.

use api::replication::{ReplicaState, Request};

use super::group::Group;
use super::{copies, pods};
use crate::nodes;
use crate::step::admission::Obstacle;
use crate::step::{Context, Step};

/// Returns whether the group has a destination, in which case nothing else moves its primaries.
pub fn plan<'a>(cx: &Context<'a>, group: &mut Group<'a>, step: &mut Step) -> bool {
    clear_reached(group, step);

    let Some(target) = group.volumes.iter().find_map(|volume| volume.next.destination.clone()) else {
        // If the pods cannot follow, they keep using the secondary's disk over the network.
        return escape_from_failed_disk(cx, group)
            .is_some_and(|target| advance(cx, group, target, step) == Ok(Progress::Switching));
    };

    if let Err(reason) = advance(cx, group, &target, step) {
        for volume in &mut group.volumes {
            if volume.next.destination.take().is_some() {
                volume.warn("MoveFailed", format!("The volume is not moved to {target}: {reason}"), step);
            }
        }
        return false;
    }

    set_destination(group, &target);
    true
}

/// A destination that all the volumes have reached also ends a move to another node.
fn clear_reached(group: &mut Group<'_>, step: &mut Step) {
    let is_reached = |node: &String| group.volumes.iter().all(|volume| volume.stored.primary.node == *node);
    let is_group_there =
        group.volumes.iter().filter_map(|volume| volume.stored.destination.as_ref()).any(is_reached);

    for volume in &mut group.volumes {
        let primary = &volume.stored.primary.node;
        if volume.stored.destination.as_ref() == Some(primary) {
            volume.next.destination = None;
            volume.report("VolumeMoved", format!("The volume is on {primary}"), step);
        } else if is_group_there {
            volume.next.destination = None;
        }
    }
}

/// The group falls apart when its pods are deleted, so each volume has to know where it goes.
fn set_destination(group: &mut Group<'_>, target: &str) {
    for volume in &mut group.volumes {
        volume.next.destination = (volume.stored.primary.node != target).then(|| target.into());
    }
}

/// The secondary's node, if a pod works on a primary that has no current data of its own, or if the primary's
/// files were deleted.
fn escape_from_failed_disk<'a>(cx: &Context<'_>, group: &Group<'a>) -> Option<&'a str> {
    // That copy is replaced first.
    if group.volumes.iter().any(|volume| volume.stored.secondary.has_deleted_files()) {
        return None;
    }

    let mut records = group.volumes.iter().map(|volume| volume.stored);
    let record = records
        .find(|record| record.primary.state != ReplicaState::InSync || record.primary.has_deleted_files())?;
    let target = record.secondary.node.as_str();

    // A primary that has only restarted is not in sync either, but no pod is ready on it.
    let is_serving =
        group.scheduled_pods.iter().any(|(_, _, pod)| pod.node == record.primary.node && pod.is_ready());
    let must_leave = is_serving || record.primary.has_deleted_files();

    (must_leave && group.can_switch_to(cx, target)).then_some(target)
}

#[derive(PartialEq, Eq)]
enum Progress {
    Waiting,
    Switching,
}

/// Takes the next step towards `target`, or fails with the reason why the group cannot get there.
fn advance<'a>(
    cx: &Context<'a>,
    group: &mut Group<'a>,
    target: &str,
    step: &mut Step,
) -> Result<Progress, String> {
    if nodes::is_lost(cx.cache, target) {
        return Err("the node is unreachable or not in the cluster".into());
    }

    let moving_pods = group.pods_to_move(target);
    let is_reachable = |node: &str| !nodes::is_unreachable(cx.cache, node);
    if !is_reachable(target)
        || !group.volumes.iter().all(|volume| is_reachable(&volume.stored.primary.node))
        || !moving_pods.iter().all(|(_, _, pod)| is_reachable(&pod.node))
    {
        return Ok(Progress::Waiting);
    }

    let loss = moving_pods.iter().find_map(|pod| pods::loss(cx, *pod));
    if let Some(reason) = pods::obstacle(cx, &moving_pods, target).or(loss) {
        return Err(reason);
    }

    if !group.can_switch_to(cx, target) {
        create_copies(cx, group, target, step)?;
        return Ok(Progress::Waiting);
    }

    for pod in &moving_pods {
        let Err(obstacle) = pods::check_replacement(cx, *pod, step) else { continue };

        super::check_again(cx, super::RECHECK_INTERVAL, step);
        return match obstacle {
            Obstacle::Undecided | Obstacle::Starting(_) => Ok(Progress::Waiting),
            Obstacle::Refused(reason) | Obstacle::Blocked(reason) => {
                Err(format!("pod {} could not be recreated: {reason}", pod.1.name()))
            }
        };
    }

    set_destination(group, target);
    for volume in group.volumes.iter_mut().filter(|volume| volume.stored.primary.node != target) {
        if volume.request(Request::Handover) {
            let message = format!("The volume moves from {} to {target}", volume.stored.primary.node);
            volume.report("VolumeHandover", message, step);
        }
    }
    for pod in moving_pods {
        pods::replace(cx, pod, format!("The pod's replicated volumes move to {target}: replacing it"), step);
    }

    Ok(Progress::Switching)
}

fn create_copies(
    cx: &Context<'_>,
    group: &mut Group<'_>,
    target: &str,
    step: &mut Step,
) -> Result<(), String> {
    let cannot_hold = |reason: &str| format!("the node cannot hold a copy: {reason}");

    // No copy is given up unless all the volumes can move.
    let mut absent_volumes = Vec::new();
    for (index, volume) in group.volumes.iter().enumerate() {
        match volume.stored.replica_on(target) {
            Some(replica) if let Some(problem) = &replica.problem => return Err(cannot_hold(problem)),
            Some(_) => {}
            None if volume.awaits_choice(cx) => {
                return Err("its copies differ: choose one with 'skein volume verify --keep NODE'".into());
            }
            None => {
                copies::check_space(cx, volume, target).map_err(|reason| cannot_hold(&reason))?;
                absent_volumes.push(index);
            }
        }
    }

    for index in absent_volumes {
        copies::request_copy(cx, group, index, target, step);
    }

    Ok(())
}
