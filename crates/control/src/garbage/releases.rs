//! Tracks the dependents that have left their owner in the cache, but not yet in the store.
//!
//! Such a write can still be rejected, for example because a node has just updated the pod. If the owner's deletion
//! went ahead, a blocking dependent would outlive it, and one that was to be orphaned would be collected.

use std::collections::{BTreeMap, BTreeSet};

use crate::cache::Cached;
use crate::draft::InFlight;
use crate::key::{ObjectKey, Uid};
use crate::step::Step;

/// The dependents by the UID of their former owner.
#[derive(Default)]
pub struct Releases(BTreeMap<Uid, BTreeSet<ObjectKey>>);

impl Releases {
    /// Records a planned write.
    pub fn record(&mut self, key: &ObjectKey, before: &Cached, after: Option<&Cached>) {
        let remains =
            |uid: &str| after.is_some_and(|after| after.owner_references().any(|owner| owner.uid() == uid));

        for owner in before.owner_references() {
            if !remains(owner.uid()) {
                self.0.entry(Uid::new(owner.uid())).or_default().insert(key.clone());
            }
        }
    }

    /// Forgets the writes whose result the cache shows.
    pub fn prune(&mut self, in_flight: &InFlight) {
        self.0.retain(|_, dependents| {
            dependents.retain(|key| in_flight.contains(key));
            !dependents.is_empty()
        });
    }

    /// Makes a step that writes a terminating owner share a transaction with these writes, or wait for their result.
    pub fn guard_owner_write(&self, key: &ObjectKey, owner: &Cached, step: &mut Step) {
        if owner.is_deleting()
            && step.writes.iter().any(|(written, _)| written == key)
            && let Some(dependents) = self.0.get(owner.uid())
        {
            step.reads.extend(dependents.iter().cloned());
        }
    }
}
