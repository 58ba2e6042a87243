//! The initial status of a DaemonSet, and the annotation in which Kubernetes counts the changes of its template.

use api::Object;
use api::typed::{AnyObject, DaemonSet};
use serde_json::Value;

/// No controller reads it here, but clients that compare annotations expect it.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

pub fn prepare(object: &mut Object) {
    let counts = ["currentNumberScheduled", "desiredNumberScheduled", "numberMisscheduled", "numberReady"];
    let status: Value = counts.into_iter().map(|count| (count, 0)).collect();
    AnyObject::edit(object).status().set_json(status);

    start_counting(object);
}

/// In Kubernetes, whoever writes a manifest owns the annotation.
pub fn as_requested(requested: &Object, defaulted: &mut Object) {
    if requested.uid().is_empty() {
        start_counting(defaulted);
    }
}

/// Sets the annotation unless the object brings one, as a restored object does.
fn start_counting(object: &mut Object) {
    if template_generation(object).is_none() {
        object.set_annotation(TEMPLATE_GENERATION, "1");
    }
}

/// Clients cannot change the count. A DaemonSet from an earlier release has none until its template changes.
pub fn count_template_change(old: &Object, new: &mut Object) {
    let is_changed =
        DaemonSet::of(old).spec().template().json() != DaemonSet::of(new).spec().template().json();

    let generation = match template_generation(old) {
        Some(generation) => generation.saturating_add(is_changed.into()),
        None if is_changed => new.generation(),
        None => return,
    };
    new.set_annotation(TEMPLATE_GENERATION, &generation.to_string());
}

fn template_generation(object: &Object) -> Option<i64> {
    object.annotation(TEMPLATE_GENERATION)?.parse().ok().filter(|generation| *generation > 0)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn daemon_set(label: &str) -> Object {
        let template = json!({"metadata": {"labels": {"a": label}}});
        Object(json!({"metadata": {"generation": 7}, "spec": {"template": template}}))
    }

    fn count_after_update(old: &Object, label: &str) -> Option<i64> {
        let mut new = daemon_set(label);
        count_template_change(old, &mut new);
        template_generation(&new)
    }

    #[test]
    fn only_a_changed_template_is_counted() {
        let mut old = daemon_set("a");
        prepare(&mut old);

        assert_eq!(count_after_update(&old, "a"), Some(1));
        assert_eq!(count_after_update(&old, "b"), Some(2));
    }

    #[test]
    fn an_unchanged_daemon_set_of_an_earlier_release_stays_unchanged() {
        assert_eq!(count_after_update(&daemon_set("a"), "a"), None);
        assert_eq!(count_after_update(&daemon_set("a"), "b"), Some(7));
    }
}
