//! The garbage collector: handles objects whose owners are gone, objects that their controller no longer
//! selects, and deletions that wait for dependents.
//!
//! Owners are matched by UID, not by name. Owners of kinds that the controllers do not watch are never
//! considered gone.

use std::collections::BTreeSet;

use api::Object;
use api::kinds::Kind;
use serde_json::{Value, json};

use super::index::{Known, owner_uids};
use super::job::tracking;
use super::key::{ObjectKey, Uid};
use super::step::{Context, Step};
use super::{queue, removal};

const FOREGROUND: &str = "foregroundDeletion";
const ORPHAN: &str = "orphan";

/// Looks at one object as a dependent and as an owner.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    let Some(known) = cx.known(key) else { return step };
    if known.pod.is_some() && tracking::is_stray(cx, &known.object) {
        tracking::release(cx, key, known, &mut step);
    } else if known.object.is_deleting() {
        release_dependents(cx, key, known, &mut step);
    } else if is_abandoned(cx, &known.object) {
        removal::remove(cx, key, &marked(cx, known), &mut step);
    } else if let Some((owner_key, owner)) =
        unselecting(cx, &known.object).or_else(|| waiting_owner(cx, &known.object))
    {
        // With another owner that keeps it, an object only stops blocking the one that waits.
        step.read(owner_key.clone());
        step.put(key.clone(), known.kind, without_owner(&known.object, owner.object.uid()));
    }
    step
}

/// The controller of an object whose labels it does not select any more. It lets go, and makes another one.
fn unselecting<'a>(cx: &Context<'a>, object: &Object) -> Option<(&'a ObjectKey, &'a Known)> {
    let (key, owner) = cx.world.by_uid(&Uid::new(object.controller_uid()?))?;
    // Claims carry the labels only so that people find them.
    if object.kind() == "PersistentVolumeClaim" {
        return None;
    }
    let selecting = ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet", "Job"];
    let selects = selecting.contains(&owner.kind.kind) && !owner.object.is_deleting();
    let selector = selects.then(|| queue::selector(owner)).flatten()?;
    (!selector.matches(object.labels())).then_some((key, owner))
}

fn without_owner(object: &Object, uid: &str) -> Object {
    let mut freed = object.clone();
    let mut owners = freed.list("/metadata/ownerReferences").to_vec();
    owners.retain(|reference| reference["uid"] != uid);
    if owners.is_empty() {
        freed.metadata_mut().remove("ownerReferences");
    } else {
        freed.set(&["metadata", "ownerReferences"], json!(owners));
    }
    freed
}

/// What goes because its owner waits for it waits in turn for its own dependents.
fn marked(cx: &Context<'_>, known: &Known) -> Known {
    let mut marked = known.clone();
    if waiting_owner(cx, &known.object).is_some() && is_blocked(cx, known) {
        let mut finalizers = known.object.list("/metadata/finalizers").to_vec();
        finalizers.push(json!(FOREGROUND));
        marked.object.set(&["metadata", "finalizers"], json!(finalizers));
    }
    marked
}

/// Whether it is being deleted in the foreground.
fn waits(object: &Object) -> bool {
    object.is_deleting() && object.finalizers().contains(&FOREGROUND)
}

fn waiting_owner<'a>(cx: &Context<'a>, object: &Object) -> Option<(&'a ObjectKey, &'a Known)> {
    owner_uids(object).iter().filter_map(|uid| cx.world.by_uid(uid)).find(|(_, owner)| waits(&owner.object))
}

/// Whether it is part of an ownership cycle, and everything that it waits for is itself waiting.
fn is_deadlocked(cx: &Context<'_>, start: &Known) -> bool {
    let (mut seen, mut open) = (BTreeSet::new(), vec![start.object.uid()]);
    while let Some(uid) = open.pop() {
        for (_, dependent) in cx.world.dependents(uid).filter(|(_, known)| blocks(&known.object, uid)) {
            if !waits(&dependent.object) {
                return false;
            }
            if seen.insert(dependent.object.uid()) {
                open.push(dependent.object.uid());
            }
        }
    }
    seen.contains(start.object.uid())
}

fn is_blocked(cx: &Context<'_>, owner: &Known) -> bool {
    let uid = owner.object.uid();
    cx.world.dependents(uid).any(|(_, dependent)| blocks(&dependent.object, uid))
}

/// Whether no owner keeps it: all are gone, or wait for their dependents to go.
pub fn is_abandoned(cx: &Context<'_>, object: &Object) -> bool {
    let owners = object.list("/metadata/ownerReferences");
    !owners.is_empty() && !owners.iter().any(|owner| keeps(cx, owner))
}

fn keeps(cx: &Context<'_>, owner: &Value) -> bool {
    let text = |field: &str| owner[field].as_str().unwrap_or("");
    let is_followed = Kind::of(text("apiVersion"), text("kind")).is_some_and(queue::is_followed);
    match cx.world.by_uid(&Uid::new(text("uid"))) {
        Some((_, known)) => !waits(&known.object),
        None => !is_followed,
    }
}

/// Does what the finalizers of a deletion ask for, and takes them off when it is done.
fn release_dependents(cx: &Context<'_>, key: &ObjectKey, known: &Known, step: &mut Step) {
    let finalizers = known.object.finalizers();
    if finalizers.contains(&ORPHAN) {
        if orphan(cx, known, step) {
            take_off(key, known, ORPHAN, step);
        }
        return;
    }
    if finalizers.contains(&FOREGROUND) && (!is_blocked(cx, known) || is_deadlocked(cx, known)) {
        take_off(key, known, FOREGROUND, step);
    }
}

fn blocks(dependent: &Object, owner: &str) -> bool {
    let owners = dependent.list("/metadata/ownerReferences");
    owners.iter().any(|reference| reference["uid"] == owner && reference["blockOwnerDeletion"] == true)
}

/// Frees the dependents; answers whether all are free. Each that changed brings the owner here again.
fn orphan(cx: &Context<'_>, owner: &Known, step: &mut Step) -> bool {
    for (key, dependent) in cx.world.dependents(owner.object.uid()) {
        if !step.has_room() {
            return false;
        }
        step.put(key.clone(), dependent.kind, without_owner(&dependent.object, owner.object.uid()));
    }
    true
}

/// Removes a finalizer, and with the last one the object. A pod with a node goes when that says so, a namespace when it is empty.
pub fn take_off(key: &ObjectKey, known: &Known, finalizer: &str, step: &mut Step) {
    let object = without_finalizer(&known.object, finalizer);
    let stays = known.kind.kind == "Namespace" || known.pod.as_ref().is_some_and(|pod| !pod.node.is_empty());
    if object.finalizers().is_empty() && !stays {
        return removal::finish(key, known, step);
    }
    step.put(key.clone(), known.kind, object);
}

pub fn without_finalizer(object: &Object, finalizer: &str) -> Object {
    let rest: Vec<&str> = object.finalizers().into_iter().filter(|name| *name != finalizer).collect();
    let mut object = object.clone();
    if rest.is_empty() {
        object.metadata_mut().remove("finalizers");
    } else {
        object.set(&["metadata", "finalizers"], json!(rest));
    }
    object
}
