//! A Deployment's status: replica counts and the conditions that `kubectl rollout status` reads.

use api::typed::ConditionStatus::{False, True, Unknown};
use api::typed::{ConditionStatus, Deployment};
use jiff::{SignedDuration, Timestamp};

use super::rolling::Bounds;
use super::{REVISION, Rollout, rollback};
use crate::conditions::REPLICA_FAILURE;
use crate::conditions::{self, Condition};
use crate::step::Step;
use crate::wrong_clock;

/// Reasons of the `Progressing` condition.
pub const COMPLETE: &str = "NewReplicaSetAvailable";
pub const PAUSED: &str = "DeploymentPaused";
pub const TIMED_OUT: &str = "ProgressDeadlineExceeded";

struct Counts {
    /// Active pods of all sets.
    total: i64,
    updated: i64,
    ready: i64,
    available: i64,
    unavailable: i64,
}

pub fn write(rollout: &mut Rollout<'_>, step: &mut Step) {
    let counts = count(rollout, step);
    set_available(rollout, &counts);

    if !rollback::is_pending(rollout) {
        set_progressing(rollout, &counts, step);
    }

    copy_replica_failure(rollout);

    let mut edit = Deployment::edit(&mut rollout.object);
    let mut status = edit.status();
    status.observed_generation().set(rollout.cached.object().generation());
    status.replicas().set_or_omit(counts.total);
    status.updated_replicas().set_or_omit(counts.updated);
    status.ready_replicas().set_or_omit(counts.ready);
    status.available_replicas().set_or_omit(counts.available);
    status.unavailable_replicas().set_or_omit(counts.unavailable);
}

fn count(rollout: &Rollout<'_>, step: &mut Step) -> Counts {
    let sum = |count_of: fn(&super::Set) -> i64| rollout.sets.iter().map(count_of).sum::<i64>();
    let next_available_at = rollout.sets.iter().filter_map(|set| set.pod_counts.next_available_at).min();
    if let Some(at) = next_available_at {
        step.wake_at(at);
    }

    let available = sum(|set| set.pod_counts.available);
    Counts {
        total: sum(|set| set.pod_counts.active),
        updated: rollout.current.map_or(0, |index| rollout.sets[index].pod_counts.active),
        ready: sum(|set| set.pod_counts.ready),
        available,
        unavailable: (sum(super::Set::replicas) - available).max(0),
    }
}

fn set_available(rollout: &mut Rollout<'_>, counts: &Counts) {
    let required = rollout.replicas() - Bounds::of(rollout.spec()).unavailable;
    let (status, reason, message) = if counts.available >= required {
        (True, "MinimumReplicasAvailable", "Deployment has minimum availability.")
    } else {
        (False, "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
    };
    set_condition(rollout, &Condition { name: "Available", status, reason, message });
}

/// Shows why the newest set that lacks pods cannot create them.
fn copy_replica_failure(rollout: &mut Rollout<'_>) {
    let mut sets = rollout.sets.iter().rev().filter(|set| set.replicas() > 0);
    let Some(failure) = sets.find_map(|set| conditions::get(&set.object, REPLICA_FAILURE)) else {
        return conditions::remove(&mut rollout.object, REPLICA_FAILURE);
    };

    let reason = failure.reason().to_string();
    let message = failure.message().to_string();
    set_condition(
        rollout,
        &Condition { name: REPLICA_FAILURE, status: True, reason: &reason, message: &message },
    );
}

pub fn set_condition(rollout: &mut Rollout<'_>, condition: &Condition<'_>) {
    if conditions::set(&mut rollout.object, condition, &rollout.cx.time()) {
        set_update_time(rollout, condition.name);
    }
}

fn set_progressing(rollout: &mut Rollout<'_>, counts: &Counts, step: &mut Step) {
    let Some(deadline) = rollout.spec().progress_deadline_seconds() else { return };
    let Some(current) = rollout.current else { return };

    let name = rollout.sets[current].object.name().to_string();
    let condition = |status: ConditionStatus<'static>, reason: &'static str, verb: &str| {
        (status, reason, format!("ReplicaSet \"{name}\" {verb}."))
    };
    let (status, reason, message) = if rollout.spec().paused() {
        (Unknown, PAUSED, "Deployment is paused".to_string())
    } else if is_complete(rollout, counts) {
        condition(True, COMPLETE, "has successfully progressed")
    } else if was_complete(rollout, counts) {
        return;
    } else if has_progressed(rollout, counts) || has_wrong_update_time(rollout) {
        // The progress deadline counts from this time, which is written together with the new counts.
        set_update_time(rollout, "Progressing");
        condition(True, "ReplicaSetUpdated", "is progressing")
    } else {
        match time_after_update(rollout, deadline) {
            Some(at) if at > rollout.cx.now.wall => return step.wake_at(at),
            _ => condition(False, TIMED_OUT, "has timed out progressing"),
        }
    };

    set_condition(rollout, &Condition { name: "Progressing", status, reason, message: &message });
    if reason == "ReplicaSetUpdated"
        && let Some(at) = time_after_update(rollout, deadline)
    {
        step.wake_at(at);
    }
}

fn is_complete(rollout: &Rollout<'_>, counts: &Counts) -> bool {
    let desired = rollout.replicas();
    !rollout.has_created_set
        && counts.updated == desired
        && counts.total == desired
        && counts.available == desired
}

/// A rollout stays complete until the template changes: a lost pod does not start a new one.
fn was_complete(rollout: &Rollout<'_>, counts: &Counts) -> bool {
    let reason = conditions::get(&rollout.object, "Progressing").map(|condition| condition.reason());

    // The set of an earlier template gets a new revision when it becomes the current one again.
    let is_same_revision = rollout.current.is_some_and(|index| {
        let set = &rollout.sets[index];
        set.stored_object
            .as_ref()
            .is_some_and(|before| before.annotation(REVISION) == set.object.annotation(REVISION))
    });
    is_same_revision && reason == Some(COMPLETE) && counts.updated == counts.total
}

fn has_progressed(rollout: &Rollout<'_>, counts: &Counts) -> bool {
    let old_status = Deployment::of(&rollout.object).status();
    let old_condition = conditions::get(&rollout.object, "Progressing");
    rollout.has_created_set
        || old_condition.is_none_or(|condition| condition.reason() == PAUSED)
        || old_status.observed_generation() != rollout.object.generation()
        || counts.updated > old_status.updated_replicas()
        || counts.total - counts.updated < old_status.replicas() - old_status.updated_replicas()
        || counts.ready > old_status.ready_replicas()
        || counts.available > old_status.available_replicas()
}

/// A deadline that counts from a wrong time would fail the rollout at once, or never.
fn has_wrong_update_time(rollout: &Rollout<'_>) -> bool {
    let is_implausible = |updated| wrong_clock::is_implausible(updated, rollout.cx.now.wall);
    rollout.cx.is_clock_trusted && time_after_update(rollout, 0).is_some_and(is_implausible)
}

fn set_update_time(rollout: &mut Rollout<'_>, name: &str) {
    for mut condition in Deployment::edit(&mut rollout.object).status().conditions().items() {
        if condition.view().type_() == name {
            condition.last_update_time().set(&rollout.cx.time());
        }
    }
}

/// The time that many seconds after the last update of the `Progressing` condition.
pub fn time_after_update(rollout: &Rollout<'_>, seconds: i64) -> Option<Timestamp> {
    let condition = Deployment::of(&rollout.object)
        .status()
        .conditions()
        .find(|condition| condition.type_() == "Progressing")?;
    condition.last_update_time().timestamp()?.checked_add(SignedDuration::from_secs(seconds)).ok()
}
