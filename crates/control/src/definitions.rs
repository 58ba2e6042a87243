//! CustomResourceDefinitions: accepts names that have become free, and deletes a terminating definition after its objects.
//!
//! The cache holds only summaries of definitions and custom objects. [`expand_summaries`] turns a write to one into a write of
//! the whole object.

use api::definitions::{self, CLEANUP_FINALIZER, status, summary};
use api::kinds::Kind;
use api::typed::CustomResourceDefinition;
use api::{Object, keys};
use jiff::SignedDuration;
use raft_store::View;

use super::cache::{Cache, Cached};
use super::key::ObjectKey;
use super::queue::{Queue, Work};
use super::step::{Context, Step};
use super::{garbage, removal};

/// The maximum number of objects deleted at once. Each deletion queues the definition again.
const MAX_DELETIONS: usize = 500;

/// Whether the cache holds summaries of this kind.
pub fn is_summarized(kind: &Kind) -> bool {
    kind.is_custom() || kind == CustomResourceDefinition::KIND
}

/// Reads a stored object as the cache holds it.
pub fn read(kind: &Kind, stored: &[u8]) -> Option<Object> {
    if kind.is_custom() {
        summary::of_custom(stored)
    } else if is_summarized(kind) {
        summary::of_definition(stored)
    } else {
        Object::from_slice(stored).ok()
    }
}

/// Replaces the summaries that a step writes with whole objects. If they outgrow the step, its remaining writes are
/// planned again: a step with several summaries only removes owner references, each independently.
pub fn expand_summaries(step: &mut Step, view: &View) {
    let is_partial = |(kind, object): &(&Kind, Object)| is_summarized(kind) && summary::is_summary(object);
    if !step.writes.iter().any(|(_, write)| write.object.as_ref().is_some_and(is_partial)) {
        return;
    }

    step.write_size = 0;
    for (key, write) in std::mem::take(&mut step.writes) {
        if !step.has_capacity() {
            step.requeue = true;
            return;
        }

        match write.object {
            None => step.delete(key),
            Some(written) if is_partial(&written) => {
                let stored_entry = view.get(key.as_str().as_bytes());
                // It is gone if a deletion is in flight, whose result queues the work again.
                let Some(full_object) =
                    stored_entry.and_then(|entry| summary::complete(&written.1, entry.value()))
                else {
                    return;
                };

                step.put(key, written.0, full_object);
            }
            Some((kind, object)) => step.put(key, kind, object),
        }
    }
}

/// The key and kind of any stored object whose kind is known.
pub fn parse_key(cache: &Cache, bytes: &[u8]) -> Option<(ObjectKey, &'static Kind)> {
    let parse_custom = || {
        let text = std::str::from_utf8(bytes).ok()?;
        let (group, plural) = keys::resource(text)?;
        let kind = cache.custom_kind(&definitions::key(group, plural))?;
        Some((ObjectKey::from_store_key(text), kind))
    };

    match ObjectKey::parse(bytes) {
        // A definition that is older than the built-in kind of its name keeps its objects.
        Some((key, kind)) if status::is_protected(kind.group) => parse_custom().or(Some((key, kind))),
        builtin => builtin.or_else(parse_custom),
    }
}

fn definitions_in_group<'a>(
    cache: &'a Cache,
    definition: &'a Object,
) -> impl Iterator<Item = (&'a ObjectKey, &'a Cached)> {
    let group = |object| CustomResourceDefinition::of(object).spec().group();
    cache
        .of_kind(CustomResourceDefinition::KIND)
        .filter(move |(_, other)| group(other.object()) == group(definition))
}

/// Queues the definitions that a change of this object affects.
pub fn on_change(cache: &Cache, changed: &Cached, queue: &mut Queue) {
    if changed.kind == CustomResourceDefinition::KIND {
        queue.extend(
            definitions_in_group(cache, changed.object()).map(|(key, _)| Work::Definition(key.clone())),
        );
    } else if changed.kind.is_custom() || changed.kind.group == definitions::CERT_MANAGER {
        let key = ObjectKey::from_store_key(&definitions::key(changed.kind.group, changed.kind.plural));
        if cache.get(&key).is_some_and(|definition| definition.is_deleting()) {
            queue.extend([Work::Definition(key)]);
        }
    }
}

pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Vec<Step> {
    let Some(cached) = cx.cached(key) else { return Vec::new() };
    let mut step = Step::default();
    if !cached.is_deleting() {
        let group: Vec<&Object> =
            definitions_in_group(cx.cache, cached.object()).map(|(_, other)| other.object()).collect();
        let mut object = cached.object().clone();
        status::accept_names(&mut object, &group, &cx.time());
        step.put_changed(key, cached, object);
        return vec![step];
    }

    // A definition that was never established has not taken over the built-in kind's objects.
    let is_established = status::is_condition_true(cached.object(), status::ESTABLISHED);
    let kind = cx
        .cache
        .custom_kind(key.as_str())
        .filter(|kind| is_established || kind.group != definitions::CERT_MANAGER);

    let waits_for_finalizers = cached.finalizers().contains(&CLEANUP_FINALIZER);
    let mut objects = kind.into_iter().flat_map(|kind| cx.cache.of_kind(kind)).peekable();
    if objects.peek().is_some() {
        let objects_to_delete =
            objects.filter(|(_, instance)| !waits_for_finalizers || !instance.is_deleting());
        let delete = |(key, instance): (&ObjectKey, &Cached)| {
            let mut step = Step::default();
            if waits_for_finalizers {
                removal::remove(cx, key, instance, &mut step)
            } else {
                removal::delete_now(key, instance, &mut step)
            }

            step
        };

        return objects_to_delete.take(MAX_DELETIONS).map(delete).collect();
    }

    if kind.is_some_and(|kind| has_garbage(cx, kind)) {
        step.wake = cx.now.wall.checked_add(SignedDuration::from_secs(1)).ok();
    } else if cached.finalizers().iter().all(|name| *name == CLEANUP_FINALIZER) {
        step.delete(key.clone());
    } else {
        step.put_changed(key, cached, garbage::without_finalizer(cached.object(), CLEANUP_FINALIZER));
    }

    vec![step]
}

/// Whether dependents of this kind are still to be collected. Without the definition, their owners would not count as gone.
fn has_garbage(cx: &Context<'_>, kind: &Kind) -> bool {
    let names_kind =
        |cached: &Cached| cached.owner_references().any(|owner| garbage::refers_to_kind(owner, kind));
    let mut dependents = cx.cache.all_objects().map(|(_, cached)| cached).filter(|cached| names_kind(cached));
    dependents.any(|cached| !cached.is_deleting() && garbage::is_collectable(cx, cached.owner_references()))
}
