//! The garbage collector: handles objects whose owners are gone, objects that their controller no longer
//! selects, and deletions that wait for dependents.
//!
//! Owners are matched by UID, not by name. Owners of kinds that the controllers do not watch are never
//! considered gone.

pub mod releases;

use std::collections::BTreeSet;

use api::Object;
use api::kinds::Kind;
use api::typed::{
    DaemonSet, Deployment, Job, List, OwnerReference, PersistentVolumeClaim, ReplicaSet,
    ReplicationController, StatefulSet,
};

use super::cache::Cached;
use super::explanation::DeletionCause;
use super::fencing::policy;
use super::job::tracking;
use super::key::ObjectKey;
use super::step::{Context, Step};
use super::{queue, removal};

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";
/// Limits that keep a step within those of the store, whatever references a user has written.
const MAX_ABSENT_OWNERS: usize = 1_000;
const MAX_NAME_BYTES: usize = 253;

/// Reconciles one object, both as a dependent and as an owner.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(cached) = cx.cached(key) else { return step };

    if cached.pod.is_some() && tracking::has_stale_finalizer(cx, cached) {
        tracking::release(cx, key, cached, &mut step);
    } else if cached.is_deleting() {
        release_dependents(cx, key, cached, &mut step);
    } else if is_collectable(cx, cached.owner_references()) {
        let cached = with_foreground_finalizer(cx, cached);
        removal::remove_because(cx, key, &cached, DeletionCause::OwnerDeleted, &mut step);
    } else if let Some((owner_key, owner)) =
        non_matching_controller(cx, cached).or_else(|| foreground_owner(cx, cached))
    {
        // An object with another live owner is not deleted. It only loses its reference to this one.
        step.read(owner_key.clone());
        step.put(key.clone(), cached.kind, without_owner(cx, cached, owner));
    } else {
        forget_absent_owners(cx, key, cached, &mut step);
    }

    step
}

/// Removes the references to owners that are gone from an object that has another owner.
fn forget_absent_owners(cx: &Context<'_>, key: &ObjectKey, cached: &Cached, step: &mut Step) {
    let absent_owners: Vec<_> =
        cached.owner_references().filter(|owner| !is_live_owner(cx, *owner)).collect();
    if absent_owners.is_empty() {
        return;
    }

    let mut released_object = cached.object().clone();
    for owner in absent_owners.into_iter().take(MAX_ABSENT_OWNERS) {
        released_object.edit_meta().owner_references().retain(|reference| reference.uid() != owner.uid());

        // The owner's deletion may only be planned so far.
        if let Some(kind) = cx.cache.kinds().find(|kind| refers_to_kind(owner, kind))
            && owner.name().len() <= MAX_NAME_BYTES
        {
            step.read(ObjectKey::new(kind, cached.namespace(), owner.name()));
        }
        if owner.is_controller() && policy::stays_fenced(cx, cached) {
            released_object.set_annotation(api::FENCING, "true");
        }
    }

    step.put(key.clone(), cached.kind, released_object);
}

/// An object's controller, if its selector no longer matches the object. The controller releases it and creates a replacement.
fn non_matching_controller<'a>(cx: &Context<'a>, dependent: &Cached) -> Option<(&'a ObjectKey, &'a Cached)> {
    let (key, owner) = cx.cache.by_uid(dependent.controller_uid()?)?;
    // Claims have the selector's labels only so that users can find them.
    if dependent.kind == PersistentVolumeClaim::KIND {
        return None;
    }

    let kinds_with_selector =
        [Deployment::ID, ReplicaSet::ID, ReplicationController::ID, StatefulSet::ID, DaemonSet::ID, Job::ID];
    if !kinds_with_selector.contains(&owner.kind.id()) || owner.is_deleting() {
        return None;
    }

    let selector = queue::selector(owner)?;
    (!selector.matches(dependent.labels())).then_some((key, owner))
}

fn without_owner(cx: &Context<'_>, dependent: &Cached, owner: &Cached) -> Object {
    let uid = owner.uid();
    let mut released_object = dependent.object().clone();
    released_object.edit_meta().owner_references().retain(|reference| reference.uid() != uid).omit_if_empty();

    if policy::inherits_fencing(cx, dependent, owner) {
        released_object.set_annotation(api::FENCING, "true");
    }
    released_object
}

/// Propagates a foreground deletion: a dependent with blocking dependents of its own waits for them too.
fn with_foreground_finalizer(cx: &Context<'_>, cached: &Cached) -> Cached {
    let mut object = cached.object().clone();
    if foreground_owner(cx, cached).is_some() && is_blocked(cx, cached) {
        object.edit_meta().finalizers().push(FOREGROUND);
    }
    cached.with_object(object)
}

fn is_deleting_dependents(object: &Cached) -> bool {
    object.is_deleting() && object.finalizers().contains(&FOREGROUND)
}

fn foreground_owner<'a>(cx: &Context<'a>, dependent: &Cached) -> Option<(&'a ObjectKey, &'a Cached)> {
    let mut owners = dependent.owner_references().filter_map(|owner| cx.cache.by_uid(owner.uid()));
    owners.find(|(_, owner)| is_deleting_dependents(owner))
}

/// Whether the object is part of an ownership cycle, and all its blocking dependents are in foreground deletion too.
fn is_deadlocked(cx: &Context<'_>, start: &Cached) -> bool {
    let mut visited_uids = BTreeSet::new();
    let mut stack = vec![start.uid()];
    while let Some(uid) = stack.pop() {
        for (_, dependent) in cx.cache.dependents(uid).filter(|(_, cached)| blocks_deletion_of(cached, uid)) {
            if !is_deleting_dependents(dependent) {
                return false;
            }
            if visited_uids.insert(dependent.uid()) {
                stack.push(dependent.uid());
            }
        }
    }

    visited_uids.contains(start.uid())
}

fn is_blocked(cx: &Context<'_>, owner: &Cached) -> bool {
    let uid = owner.uid();
    cx.cache.dependents(uid).any(|(_, dependent)| blocks_deletion_of(dependent, uid))
}

/// Whether every owner is gone or is being deleted in the foreground.
pub fn is_collectable<'a>(cx: &Context<'_>, mut owners: List<'a, OwnerReference<'a>>) -> bool {
    !owners.is_empty() && !owners.any(|owner| is_live_owner(cx, owner))
}

fn is_live_owner(cx: &Context<'_>, owner: OwnerReference<'_>) -> bool {
    match cx.cache.by_uid(owner.uid()) {
        Some((_, cached)) => !is_deleting_dependents(cached),
        None => !cx.cache.kinds().any(|kind| refers_to_kind(owner, kind) && queue::is_cached(kind)),
    }
}

/// Whether a reference names this kind, in any version.
pub fn refers_to_kind(owner: OwnerReference<'_>, kind: &Kind) -> bool {
    owner.is(kind) && !owner.api_version().is_empty()
}

/// Processes the `orphan` or foreground finalizer, and removes it when that is done.
fn release_dependents(cx: &Context<'_>, key: &ObjectKey, cached: &Cached, step: &mut Step) {
    let finalizers = cached.finalizers();
    if finalizers.contains(&ORPHAN) {
        if orphan(cx, cached, step) {
            remove_finalizer(cx, key, cached, ORPHAN, step);
        }
        return;
    }

    if finalizers.contains(&FOREGROUND) && (!is_blocked(cx, cached) || is_deadlocked(cx, cached)) {
        remove_finalizer(cx, key, cached, FOREGROUND, step);
    }
}

fn blocks_deletion_of(dependent: &Cached, owner: &str) -> bool {
    dependent
        .owner_references()
        .any(|reference| reference.uid() == owner && reference.block_owner_deletion() == Some(true))
}

/// Orphans the dependents and returns whether all of them fit into the step. Each change queues the owner again.
fn orphan(cx: &Context<'_>, owner: &Cached, step: &mut Step) -> bool {
    for (key, dependent) in cx.cache.dependents(owner.uid()) {
        if !step.has_capacity() {
            return false;
        }
        step.put(key.clone(), dependent.kind, without_owner(cx, dependent, owner));
    }

    true
}

/// Removes a finalizer, and deletes the object with the last one. A scheduled pod is deleted by its node instead, and a namespace
/// or definition once it is empty.
pub fn remove_finalizer(
    cx: &Context<'_>,
    key: &ObjectKey,
    cached: &Cached,
    finalizer: &str,
    step: &mut Step,
) {
    let object = without_finalizer(cached.object(), finalizer);
    let is_deleted_elsewhere =
        removal::has_content(cached.kind) || cached.pod.as_ref().is_some_and(|pod| !pod.node.is_empty());
    if object.finalizers().is_empty() && !is_deleted_elsewhere {
        removal::release_health_check_port(cx.view, cached, step);
        return removal::delete_now(key, cached, step);
    }

    step.put(key.clone(), cached.kind, object);
}

pub fn without_finalizer(object: &Object, finalizer: &str) -> Object {
    let mut object = object.clone();
    object.edit_meta().finalizers().retain(|name| name != finalizer).omit_if_empty();
    object
}
