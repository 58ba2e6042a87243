//! Finalizes a terminating namespace: deletes its pods, then its other objects, then the namespace.
//! Conditions report what remains.

use std::collections::BTreeMap;

use api::keys;
use api::typed::ConditionStatus::{False, True};
use api::typed::Event;
use raft_store::View;

use super::cache::Cached;
use super::conditions::{self, Condition};
use super::explanation::DeletionCause;
use super::key::ObjectKey;
use super::removal;
use super::step::{Context, Step, namespace_key};

/// The maximum number of objects deleted at once. Each deletion queues the namespace again.
const MAX_DELETIONS: usize = 500;
/// The maximum number of events deleted in one step. They are not cached, so they are read from the store.
const MAX_EVENTS: usize = 400;

/// Deletes the namespace's objects, one step for each, or the namespace itself once it is empty.
pub fn reconcile(cx: &Context<'_>, view: &View, name: &str) -> Vec<Step> {
    let key = namespace_key(name);
    let Some(cached) = cx.cached(&key).filter(|cached| cached.is_deleting()) else {
        return Vec::new();
    };

    let content: Vec<(&ObjectKey, &Cached)> = content(cx, name);
    // A terminating pod may still need its configuration, credentials and network policies.
    let has_pods = content.iter().any(|(_, cached)| cached.pod.is_some());
    let deletable_objects = content.iter().filter(|(_, cached)| cached.pod.is_some() || !has_pods);
    let objects_to_delete = deletable_objects.filter(|(_, cached)| !cached.is_deleting());
    let mut steps: Vec<Step> =
        objects_to_delete.take(MAX_DELETIONS).map(|(key, cached)| delete_object(cx, key, cached)).collect();

    if content.is_empty() && cached.finalizers().is_empty() {
        steps.push(delete_namespace(&key, view, name));
    } else if steps.iter().all(|step| step.writes.is_empty()) {
        steps.push(report_remaining(cx, &key, cached, &content));
    }

    steps
}

/// Writes the conditions that Kubernetes sets on a terminating namespace.
fn report_remaining(
    cx: &Context<'_>,
    key: &ObjectKey,
    cached: &Cached,
    content: &[(&ObjectKey, &Cached)],
) -> Step {
    let kinds = format_counts(content.iter().map(|(_, cached)| cached.kind.plural));
    let finalizers = format_counts(content.iter().flat_map(|(_, cached)| cached.finalizers()));
    let resource_message = format!("Remaining resources: {kinds}");
    let finalizer_message = format!("Remaining finalizers: {finalizers}");

    let mut object = cached.object().clone();
    let mut set_condition = |name, (status, reason, message)| {
        conditions::set(&mut object, &Condition { name, status, reason, message }, &cx.time());
    };
    set_condition(
        "NamespaceDeletionDiscoveryFailure",
        (False, "ResourcesDiscovered", "All resource types are known"),
    );
    set_condition(
        "NamespaceDeletionGroupVersionParsingFailure",
        (False, "ParsedGroupVersions", "All API versions are valid"),
    );
    set_condition("NamespaceDeletionContentFailure", (False, "ContentDeleted", "No deletion has failed"));

    set_condition(
        "NamespaceContentRemaining",
        if kinds.is_empty() {
            (False, "ContentRemoved", "No resources remain")
        } else {
            (True, "SomeResourcesRemain", resource_message.as_str())
        },
    );

    set_condition(
        "NamespaceFinalizersRemaining",
        if finalizers.is_empty() {
            (False, "ContentHasNoFinalizers", "No resource has a finalizer")
        } else {
            (True, "SomeFinalizersRemain", finalizer_message.as_str())
        },
    );

    let mut step = Step::default();
    step.put_changed(key, cached, object);
    step
}

/// Such as `configmaps (2), pods (1)`.
fn format_counts<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for name in names {
        *counts.entry(name).or_default() += 1;
    }
    counts.iter().map(|(name, count)| format!("{name} ({count})")).collect::<Vec<_>>().join(", ")
}

fn content<'a>(cx: &Context<'a>, name: &str) -> Vec<(&'a ObjectKey, &'a Cached)> {
    let kinds = cx.cache.kinds().filter(|kind| kind.namespaced);
    kinds.flat_map(|kind| cx.cache.in_namespace(kind, name)).collect()
}

fn delete_object(cx: &Context<'_>, key: &ObjectKey, cached: &Cached) -> Step {
    let mut step = Step::default();
    removal::remove_because(cx, key, cached, DeletionCause::NamespaceDeleted, &mut step);
    step
}

/// Deletes an empty namespace together with its events.
fn delete_namespace(key: &ObjectKey, view: &View, name: &str) -> Step {
    let mut step = Step::default();
    let prefix = keys::prefix(Event::KIND, Some(name));
    let events = view.prefix(prefix.as_bytes(), None).take(MAX_EVENTS);
    step.raw_deletes.extend(events.filter_map(|entry| String::from_utf8(entry.key().to_vec()).ok()));
    step.delete(key.clone());
    step
}
