//! The leader's side of replicated volumes: creates their records, and decides what to request from their nodes.
//!
//! The nodes carry out a request only when that is safe ([`crate::replication`]), so a wrong decision here costs
//! availability but no data. Requests are derived from the current state in every reconciliation, for all the volumes
//! that a pod mounts at once ([`group`]). In order of precedence: [`takeover`], [`destination`], [`following`] and
//! [`copies`].

mod copies;
mod destination;
mod following;
mod group;
pub mod inventory;
pub mod lifecycle;
mod pods;
mod promotion;
pub mod provisioning;
mod takeover;
pub mod users;

use jiff::{SignedDuration, Timestamp};

use super::directory;
use crate::key::ObjectKey;
use crate::step::{Context, Step};
use group::Group;

/// The interval between checks of a volume that waits for something that does not queue it.
pub(super) const RECHECK_INTERVAL: SignedDuration = SignedDuration::from_secs(5);

/// Updates the records of a volume and of those that are mounted together with it.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(cached) = cx.cached(key) else { return step };
    let Some(record) = cx.cache.records().get(key) else {
        lifecycle::create_record(cx, key, cached, &mut step);
        return step;
    };
    if record.is_ending() {
        return step;
    }

    let mut group = Group::of(cx, key);
    for volume in &mut group.volumes {
        promotion::withdraw_if_obsolete(cx, volume, &mut step);
        copies::track(cx, volume, &mut step);
    }

    takeover::plan(cx, &mut group, &mut step);

    // A conversion or a restore stops the pods itself, and needs the primary to stay where it is.
    let is_converting = group.volumes.iter().any(|volume| directory::is_moving(volume.cached.object()));
    if !is_converting && !destination::plan(cx, &mut group, &mut step) {
        following::plan(cx, &mut group, &mut step);
    }

    // New copies make no difference to a forecast.
    if !cx.is_simulation {
        copies::plan(cx, &mut group, &mut step);
    }

    group.write(&mut step);
    step
}

/// Reconciles again at the next multiple of the interval, so that repeated calls share one timer.
pub(super) fn check_again(cx: &Context<'_>, interval: SignedDuration, step: &mut Step) {
    let seconds = interval.as_secs();
    if let Ok(at) = Timestamp::from_second((cx.now.wall.as_second() / seconds + 1) * seconds) {
        step.wake_at(at);
    }
}
