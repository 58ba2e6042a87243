//! Resolves the priority of the pods that controllers create, and of stored pods that have none.
//!
//! A pod is never rejected for its class, so that a workload always gets its replacements. While the class is
//! missing, the pod has no `spec.priority` and ranks like a pod without a class.

use api::typed::{Pod, PriorityClass};
use api::{Object, priority};

use super::cache::{Cache, Cached};
use super::key::ObjectKey;
use super::step::{Context, Step};
use crate::features;

fn default_class(cache: &Cache) -> Option<&Object> {
    priority::default_class(cache.of_kind(PriorityClass::KIND).map(|(_, class)| class.object()))
}

/// The class that a pod names, or the default class if it names none.
fn class_of<'a>(cache: &'a Cache, pod: &Object) -> Option<&'a Object> {
    match Pod::of(pod).spec().priority_class_name() {
        "" => default_class(cache),
        name => cache.get(&ObjectKey::new(PriorityClass::KIND, "", name)).map(|class| class.object()),
    }
}

/// The priority by which a pod is scheduled and preempted.
pub fn of_pod(cx: &Context<'_>, pod: &Cached) -> i64 {
    let priority_from_class =
        || priority::value(class_of(cx.cache, pod.object()).or_else(|| default_class(cx.cache)));
    let stored_priority = pod.pod.as_ref().and_then(|pod| pod.priority);
    if cx.version < features::HEALING { 0 } else { stored_priority.unwrap_or_else(priority_from_class) }
}

/// Whether any pod on a node has a lower priority. If none has, the scheduler does not look for victims.
pub fn exceeds_any(cx: &Context<'_>, value: i64) -> bool {
    let is_lower = |stored_priority: Option<i64>| {
        stored_priority.unwrap_or_else(|| priority::value(default_class(cx.cache))) < value
    };
    cx.version >= features::HEALING && cx.cache.priorities().any(is_lower)
}

/// Sets the priority of a new pod. A value in its template is ignored, because any user can write it.
pub fn admit(cx: &Context<'_>, pod: &mut Object) {
    if cx.version < features::HEALING {
        return;
    }

    match class_of(cx.cache, pod) {
        None if !Pod::of(pod).spec().priority_class_name().is_empty() => {
            Pod::edit(pod).spec().priority().remove();
        }
        class => priority::admit(pod, class),
    }
}

/// Resolves the priority of a pod that an earlier release stored, or whose class was missing.
pub fn reconcile(cx: &Context<'_>, key: &ObjectKey) -> Step {
    let mut step = Step::default();
    if let Some(pod) = cx.cached(key).filter(|pod| cx.version >= features::HEALING && is_unresolved(pod))
        && let Some(class) = class_of(cx.cache, pod.object())
    {
        let mut object = pod.object().clone();
        priority::resolve(&mut object, Some(class));
        step.put(key.clone(), pod.kind, object);
    }

    step
}

pub fn is_unresolved(pod: &Cached) -> bool {
    pod.pod.as_ref().is_some_and(|pod| pod.priority.is_none() && pod.is_active())
}
