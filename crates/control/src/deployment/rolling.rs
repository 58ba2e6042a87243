//! Computes the replica count of each ReplicaSet during a rolling update.
//!
//! The total never exceeds `replicas + maxSurge`, and scaling down never leaves fewer than `replicas -
//! maxUnavailable` pods available.

use api::typed::{DeploymentSpec, StrategyType};
use api::validate::workload::share;

use super::{Rollout, Set};

/// Annotation of a ReplicaSet: the Deployment's replicas when the set was last scaled. A difference means that the Deployment was scaled.
const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";

/// `maxSurge` and `maxUnavailable` as pod counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub surge: i64,
    pub unavailable: i64,
}

impl Bounds {
    pub fn of(spec: DeploymentSpec<'_>) -> Bounds {
        if spec.strategy().type_() == StrategyType::Recreate {
            return Bounds { surge: 0, unavailable: 0 };
        }

        let replicas = spec.replicas().unwrap_or(0);
        let rolling = spec.strategy().rolling_update();
        // As a percentage, the surge is rounded up and the unavailable pods are rounded down.
        let surge = share(rolling.max_surge().json(), replicas, true).unwrap_or(1);
        let unavailable = share(rolling.max_unavailable().json(), replicas, false).unwrap_or(0).min(replicas);

        // If both round to zero, the update could never progress.
        Bounds { surge, unavailable: if surge == 0 { unavailable.max(1) } else { unavailable } }
    }
}

/// Sets the replicas of all sets.
pub fn scale(rollout: &mut Rollout<'_>) {
    let desired = rollout.replicas().to_string();
    match (rollout.current, rollout.spec().strategy().type_()) {
        _ if rollout.spec().paused() => scale_paused(rollout),
        (None, _) => {}
        (Some(current), StrategyType::Recreate) => recreate(rollout, current),
        (Some(current), _) => {
            let active = active_sets(rollout);
            let is_scaled = |index: &usize| {
                rollout.sets[*index].object.annotation(DESIRED_REPLICAS).is_some_and(|old| old != desired)
            };
            if active.len() > 1 && active.iter().any(is_scaled) {
                scale_proportionally(rollout, active);
            }

            scale_up(rollout, current);
            scale_down(rollout, current);
        }
    }

    for index in active_sets(rollout) {
        rollout.sets[index].object.set_annotation(DESIRED_REPLICAS, &desired);
    }
}

/// The sets that have replicas.
fn active_sets(rollout: &Rollout<'_>) -> Vec<usize> {
    (0..rollout.sets.len()).filter(|index| rollout.sets[*index].replicas() > 0).collect()
}

fn min_available(rollout: &Rollout<'_>) -> i64 {
    rollout.replicas() - Bounds::of(rollout.spec()).unavailable
}

/// A paused Deployment still scales. A single active set takes all replicas, and several share them.
fn scale_paused(rollout: &mut Rollout<'_>) {
    let mut active = active_sets(rollout);
    if active.is_empty() {
        active.extend(rollout.current.or(rollout.sets.len().checked_sub(1)));
    }

    let replicas = rollout.replicas();
    match active[..] {
        [only] => rollout.sets[only].scale(replicas),
        _ if rollout.spec().strategy().type_() == StrategyType::Recreate => {}
        _ => scale_proportionally(rollout, active),
    }
}

/// Scales several sets in proportion to their sizes, to the replicas plus the surge. The largest set takes the rounding
/// remainder. Among equal sizes, newer sets grow first and older ones shrink first.
fn scale_proportionally(rollout: &mut Rollout<'_>, mut active: Vec<usize>) {
    let replicas = rollout.replicas();
    let max_total = if replicas > 0 { replicas + Bounds::of(rollout.spec()).surge } else { 0 };
    let total: i64 = active.iter().map(|index| rollout.sets[*index].replicas()).sum();

    let mut remainder = max_total - total;
    if remainder == 0 || total == 0 {
        return;
    }
    if remainder > 0 {
        active.reverse();
    }

    active.sort_by_key(|index| std::cmp::Reverse(rollout.sets[*index].replicas()));
    for index in &active {
        let size = rollout.sets[*index].replicas();
        // The set's share of the new total, rounded to the nearest integer, minus its size.
        let change = (2 * size * max_total + total) / (2 * total) - size;
        let change = if remainder > 0 { change.clamp(0, remainder) } else { change.clamp(remainder, 0) };
        rollout.sets[*index].scale(size + change);
        remainder -= change;
    }

    if let Some(largest) = active.first() {
        let size = rollout.sets[*largest].replicas();
        rollout.sets[*largest].scale((size + remainder).max(0));
    }

    preserve_working_pods(rollout, &active, |set| set.pod_counts.available);
    preserve_working_pods(rollout, &active, |set| set.pod_counts.ready);
}

/// Moves replicas from sets with non-working pods to sets that would lose working pods, until enough of those remain.
fn preserve_working_pods(rollout: &mut Rollout<'_>, active: &[usize], working: fn(&Set) -> i64) {
    let retained: i64 = rollout.sets.iter().map(|set| working(set).min(set.replicas())).sum();
    let mut shortfall = min_available(rollout) - retained;
    for (to, from) in active.iter().flat_map(|to| active.iter().map(move |from| (*to, *from))) {
        let non_working = |index: usize| rollout.sets[index].replicas() - working(&rollout.sets[index]);
        let moved = shortfall.min(-non_working(to)).min(non_working(from)).max(0);
        for (index, change) in [(to, moved), (from, -moved)] {
            let set = &mut rollout.sets[index];
            set.scale(set.replicas() + change);
        }

        shortfall -= moved;
    }
}

fn recreate(rollout: &mut Rollout<'_>, current: usize) {
    let replicas = rollout.replicas();
    let mut old_pods_deleted = true;
    for (index, set) in rollout.sets.iter_mut().enumerate() {
        if index != current {
            set.scale(0);
            old_pods_deleted &= set.pod_counts.active + set.pod_counts.terminating == 0;
        }
    }

    if old_pods_deleted || rollout.sets[current].replicas() > replicas {
        rollout.sets[current].scale(replicas);
    }
}

fn total(rollout: &Rollout<'_>) -> i64 {
    // A set with more pods than its spec requests is counted by its actual number.
    rollout.sets.iter().map(|set| set.replicas().max(set.pod_counts.active)).sum()
}

fn scale_up(rollout: &mut Rollout<'_>, current: usize) {
    let replicas = rollout.replicas();
    let bounds = Bounds::of(rollout.spec());
    let headroom = replicas + bounds.surge - total(rollout);
    let set = &mut rollout.sets[current];
    let size = set.replicas();
    let target = if size > replicas { replicas } else { size + (replicas - size).min(headroom.max(0)) };
    set.scale(target);
}

/// The ready pods that a set retains at its replica count. It deletes unready pods first.
fn retained_ready(set: &Set) -> i64 {
    set.pod_counts.ready.min(set.replicas())
}

/// The available pods that a set is guaranteed to retain at its replica count: any ready pod that it deletes may be an available one.
fn retained_available(set: &Set) -> i64 {
    (set.pod_counts.available - (set.pod_counts.ready - retained_ready(set))).max(0)
}

/// Scales down the old sets: first all unready replicas, then ready ones while enough others are available.
fn scale_down(rollout: &mut Rollout<'_>, current: usize) {
    let required_available = min_available(rollout);
    let sets = &mut rollout.sets;
    let new_available = retained_available(&sets[current]);

    let mut old_sets: Vec<usize> = (0..sets.len()).filter(|index| *index != current).collect();
    let mut removable = (old_sets.iter().map(|index| sets[*index].replicas()).sum::<i64>() + new_available
        - required_available)
        .max(0);
    for index in &old_sets {
        let set = &mut sets[*index];
        let unready = (set.replicas() - retained_ready(set)).min(removable);
        set.scale(set.replicas() - unready);
        removable -= unready;
    }

    // `removable` is now the number of ready pods above the minimum. Sets without available pods are scaled down first.
    old_sets.sort_by_key(|index| retained_available(&sets[*index]) > 0);

    let mut spare = (sets.iter().map(retained_available).sum::<i64>() - required_available).max(0);
    for index in old_sets {
        let set = &mut sets[index];
        let available_before = retained_available(set);
        let reduction = if available_before <= spare { set.replicas() } else { spare }.min(removable);
        set.scale(set.replicas() - reduction);
        spare -= available_before - retained_available(set);
        removable -= reduction;
    }
}
