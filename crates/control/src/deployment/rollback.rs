//! Automatic rollback, for Deployments that opt in.
//!
//! From the start of a rollout until shortly after its end, an annotation marks the ReplicaSet of the last good
//! revision. A rollout to the marked set is never rolled back, so one failure causes one rollback. The failure is first
//! reported in the status, where `kubectl rollout status` and `helm --wait` see it, and the template is restored later.

use api::Object;
use api::annotations::{ROLLBACK, ROLLED_BACK};
use api::typed::ConditionStatus::{False, True, Unknown};
use api::typed::{ConditionStatus, ContainerStatus, Deployment, ReplicaSet};
use jiff::{SignedDuration, Timestamp};

use super::{REVISION, Rollout, Set, status, template_without_hash};
use crate::cache::PodRef;
use crate::conditions::{self, Condition};
use crate::features;
use crate::nodes;
use crate::pod::container_statuses;
use crate::revision_images::{self, LAST_IMAGES};
use crate::step::Step;
use crate::wrong_clock;

/// The annotation that marks the last good ReplicaSet.
pub const TARGET: &str = "skein.dev/rollback-target";
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
/// The reason of a container that ended with its node or its shim.
const INTERRUPTED: &str = "ShimLost";
/// A container that exits again after this many restarts is in a crash loop.
const CRASH_LOOP_RESTARTS: i64 = 3;
/// How long after a rollout has completed a crash loop still counts as its failure.
const OBSERVATION_SECONDS: i64 = 120;
/// How long the failure is visible before the rollback.
const NOTICE_SECONDS: i64 = 2;

pub fn is_target(set: &Set) -> bool {
    set.object.annotation(TARGET).is_some()
}

/// Marks the last good ReplicaSet, or removes the mark when it is no longer needed.
pub fn mark_target(rollout: &mut Rollout<'_>) {
    let stored_deployment = rollout.cached.object();
    let is_enabled =
        stored_deployment.annotation(ROLLBACK) == Some("true") && rollout.cx.version >= features::HEALING;
    let has_switched = stored_deployment.annotation(REVISION) != rollout.object.annotation(REVISION);

    let marked_index = rollout.sets.iter().position(is_target);
    let old_sets = || (0..rollout.sets.len()).filter(|index| Some(*index) != rollout.current);
    let target = if !is_enabled {
        None
    } else if has_switched {
        let is_previous =
            |set: &Set| set.object.annotation(REVISION) == stored_deployment.annotation(REVISION);
        let previous = old_sets().find(|index| is_previous(&rollout.sets[*index]));
        previous
            .filter(|index| was_good(rollout, &rollout.sets[*index], marked_index.is_some()))
            .or(marked_index)
    } else {
        marked_index.filter(|_| observed_until(rollout).is_none_or(|until| rollout.cx.now.wall < until))
    };

    // The Deployment may have opted in during a rollout.
    let available =
        |index: &usize| rollout.sets[*index].pod_counts.available.min(rollout.sets[*index].replicas());
    let most_available_set =
        || old_sets().filter(|index| is_enabled && available(index) > 0).max_by_key(available);
    let target = target.or_else(|| rollout.current.and_then(|_| most_available_set()));

    for (index, set) in rollout.sets.iter_mut().enumerate() {
        match (Some(index) == target, is_target(set)) {
            (true, false) => set.object.set_annotation(TARGET, "true"),
            (false, true) => {
                set.object.edit_meta().annotations().key(TARGET).remove();
            }
            _ => {}
        }
    }

    // A rollback is reported until the next rollout. A pending one is decided again after any change.
    let is_outdated = match rollback_status(rollout) {
        Some(Unknown) => {
            target.is_none()
                || Deployment::of(stored_deployment).status().observed_generation()
                    != stored_deployment.generation()
        }
        _ => has_switched && target != rollout.current,
    };

    if is_outdated {
        conditions::remove(&mut rollout.object, ROLLED_BACK);
    }
}

/// Whether the revision that a new rollout replaces had succeeded. While it is still observed, any doubt counts against it.
fn was_good(rollout: &Rollout<'_>, previous: &Set, is_observed: bool) -> bool {
    let progressing = conditions::get(&rollout.object, "Progressing").map(|condition| condition.reason());
    let is_complete = progressing == Some(status::COMPLETE)
        || (progressing == Some(status::PAUSED)
            && previous.pod_counts.available >= rollout.replicas().max(1));
    let mut pods = rollout.cx.cache.pods_of(previous.object.uid());

    is_complete && !(is_observed && pods.any(|pod| is_unstable(rollout, pod)))
}

/// What a node's failure does to a pod says nothing about its revision.
fn is_unstable(rollout: &Rollout<'_>, (_, pod, info): PodRef<'_>) -> bool {
    let has_lost_node = !info.node.is_empty() && nodes::is_unreachable(rollout.cx.cache, &info.node);
    if !info.is_active() || has_lost_node {
        return false;
    }

    let was_interrupted = |status: &ContainerStatus<'_>| {
        let exit = status.state().terminated();
        let last_exit = if exit.exists() { exit } else { status.last_state().terminated() };
        last_exit.reason() == INTERRUPTED
    };
    let (interrupted, others): (Vec<_>, Vec<_>) = container_statuses(pod.object()).partition(was_interrupted);

    others.iter().any(|status| status.restart_count() > 0) || (!info.is_ready() && interrupted.is_empty())
}

/// When the observation of a completed rollout ends.
fn observed_until(rollout: &Rollout<'_>) -> Option<Timestamp> {
    let progressing = conditions::get(&rollout.object, "Progressing")?;
    if progressing.reason() != status::COMPLETE {
        return None;
    }

    let until = status::time_after_update(rollout, OBSERVATION_SECONDS)?;
    let now = rollout.cx.now.wall;
    // Otherwise any crash until that date would roll the Deployment back.
    Some(if wrong_clock::is_in_future(until, now) { now } else { until })
}

fn rollback_status<'a>(rollout: &'a Rollout<'_>) -> Option<ConditionStatus<'a>> {
    conditions::get(&rollout.object, ROLLED_BACK).map(|condition| condition.status())
}

/// Whether a failure has been reported, and the rollback is still to come.
pub fn is_pending(rollout: &Rollout<'_>) -> bool {
    rollback_status(rollout) == Some(Unknown)
}

/// Reports a failed rollout, and later rolls it back. Runs after the status has been computed.
pub fn roll_back_if_failed(rollout: &mut Rollout<'_>, step: &mut Step) {
    let (Some(target), Some(current)) = (rollout.sets.iter().position(is_target), rollout.current) else {
        return;
    };

    if let Some(until) = observed_until(rollout) {
        step.wake_at(until);
    }
    if target == current || rollout.spec().paused() || rollout.object.is_deleting() {
        return;
    }
    if !is_pending(rollout) {
        report_failure(rollout, current, target);
    }

    let Some(pending) =
        conditions::get(&rollout.object, ROLLED_BACK).filter(|condition| condition.status() == Unknown)
    else {
        return;
    };

    let reason = pending.reason().to_string();
    let message = pending.message().to_string();
    let since = pending.last_transition_time().timestamp().unwrap_or_default();
    match wrong_clock::pending_until(since, SignedDuration::from_secs(NOTICE_SECONDS), rollout.cx.now.wall) {
        Some(due) => step.wake_at(due),
        None => {
            status::set_condition(
                rollout,
                &Condition { name: ROLLED_BACK, status: True, reason: &reason, message: &message },
            );
            step.warn((rollout.cached.kind, rollout.cached.object()), ROLLED_BACK, message);
            restore_template(rollout, target);
        }
    }
}

fn report_failure(rollout: &mut Rollout<'_>, current: usize, target: usize) {
    let progressing = conditions::get(&rollout.object, "Progressing").map(|condition| condition.reason());
    let (reason, why) = match crash_loop(rollout, &rollout.sets[current]) {
        Some(why) => ("CrashLoopBackOff", why),
        None if progressing == Some(status::TIMED_OUT) => {
            let seconds = rollout.spec().progress_deadline_seconds().unwrap_or(0);
            let obstacle = unready_reason(rollout, &rollout.sets[current]).unwrap_or_default();
            (status::TIMED_OUT, format!("it made no progress for {seconds} s{obstacle}"))
        }
        None => return,
    };

    let failed_revision = rollout.sets[current].revision();
    let good_revision = rollout.sets[target].revision();
    let mut message =
        format!("Rolling back to revision {good_revision}, because revision {failed_revision} failed: {why}");
    for change in image_changes(rollout, &rollout.sets[target].object) {
        message.push_str(&format!(". After the rollback, {change}"));
    }
    let message = &message;

    // Clients recognize a failed rollout only by this reason.
    status::set_condition(
        rollout,
        &Condition { name: "Progressing", status: False, reason: status::TIMED_OUT, message },
    );
    conditions::remove(&mut rollout.object, ROLLED_BACK);
    status::set_condition(rollout, &Condition { name: ROLLED_BACK, status: Unknown, reason, message });
}

fn image_changes(rollout: &Rollout<'_>, set: &Object) -> Vec<String> {
    let template = ReplicaSet::of(set).spec().template();
    revision_images::changes(rollout.cx.view, set.namespace(), template, set.annotation(LAST_IMAGES))
}

/// Describes a container of the set that keeps crashing.
fn crash_loop(rollout: &Rollout<'_>, set: &Set) -> Option<String> {
    let mut pods = rollout.cx.cache.pods_of(set.object.uid()).filter(|(_, _, pod)| pod.is_active());
    pods.find_map(|(_, pod, _)| {
        let crashed_container = container_statuses(pod.object()).find(|status| {
            status.restart_count() >= CRASH_LOOP_RESTARTS
                && status.state().waiting().reason() == "CrashLoopBackOff"
        })?;
        let name = crashed_container.name();
        let code = crashed_container.last_state().terminated().exit_code();

        Some(format!("container {name} of pod {} keeps crashing (exit code {code})", pod.name()))
    })
}

/// Why a pod of the set is not ready, in parentheses. The pod is deleted by the rollback, and its status with it.
fn unready_reason(rollout: &Rollout<'_>, set: &Set) -> Option<String> {
    let mut pods = rollout.cx.cache.pods_of(set.object.uid());
    let (_, pod, info) = pods.find(|(_, _, pod)| pod.is_active() && !pod.is_ready())?;
    let waiting = container_statuses(pod.object()).map(|status| status.state().waiting().reason());
    let state = match waiting.filter(|reason| !matches!(*reason, "" | "PodInitializing")).min() {
        Some(reason) => reason,
        None if info.node.is_empty() => "not scheduled",
        None => "not ready",
    };

    Some(format!(" (pod {}: {state})", pod.name()))
}

fn restore_template(rollout: &mut Rollout<'_>, target: usize) {
    let good_set = &rollout.sets[target].object;
    let generation = rollout.object.generation();
    Deployment::edit(&mut rollout.object).spec().template().set_json(template_without_hash(good_set));

    let mut metadata = rollout.object.edit_meta();
    metadata.generation().set(generation + 1);

    match good_set.annotation(CHANGE_CAUSE) {
        Some(cause) => metadata.annotations().key(CHANGE_CAUSE).set(cause),
        None => {
            metadata.annotations().key(CHANGE_CAUSE).remove();
        }
    }
}
