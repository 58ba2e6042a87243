//! Updates the managed fields of the objects that controllers write, so that no controller has to do it itself.

use api::managed::{self, system};
use api::typed::Deployment;
use jiff::Timestamp;

use super::cache::Cache;
use super::definitions;
use super::step::Step;

/// Updates the writes of a step, before it is applied to the cache.
pub fn update_managed_fields(step: &mut Step, cache: &Cache, now: Timestamp) {
    for (key, mut write) in std::mem::take(&mut step.writes) {
        let old = cache.get(&key).map(|cached| cached.object());
        let is_outdated = write.object.as_mut().is_some_and(|(kind, new)| match old {
            // A new object drops any managed fields that were copied from another object or a template.
            None => managed::replace(&mut new.0, None).is_some(),
            // The cache holds no managed fields of these, and the step has kept the stored ones.
            Some(_) if definitions::is_summarized(kind) => false,
            // Only a rollback changes a Deployment's template.
            Some(old) if *kind == Deployment::KIND && template(old) != template(new) => {
                system::record_rollback(kind, old, new, now)
            }
            Some(old) => system::record(kind, old, new, now),
        });

        match write.object {
            Some((kind, new)) if is_outdated => {
                step.write_size -= write.size;
                // A controller that builds its object from scratch sees the managed fields as a difference.
                if old != Some(&new) {
                    step.put(key, kind, new);
                }
            }
            _ => step.writes.push((key, write)),
        }
    }
}

fn template(deployment: &api::Object) -> &serde_json::Value {
    Deployment::of(deployment).spec().template().json()
}
