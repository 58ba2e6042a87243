//! Finds out which of the objects that routes were planned from have changed.

use std::collections::BTreeSet;

use agent_cluster::store::object_cache::Key;
use raft_store::{Revision, View};

/// Which readers depend on which keys. A key is a store key, or stands for a set of objects.
pub struct Readers<R>(BTreeSet<(Key, R)>);

impl<R> Default for Readers<R> {
    fn default() -> Readers<R> {
        Readers(BTreeSet::new())
    }
}

impl<R: Ord + Clone + Default> Readers<R> {
    pub fn add<'a>(&mut self, reader: &R, keys: impl IntoIterator<Item = &'a Key>) {
        self.0.extend(keys.into_iter().map(|key| (key.clone(), reader.clone())));
    }

    pub fn remove(&mut self, reader: &R, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            self.0.remove(&(key, reader.clone()));
        }
    }

    /// The default value must be the smallest reader.
    pub fn of(&self, key: &[u8]) -> Vec<R> {
        let entries = self.0.range((key.to_vec(), R::default())..).take_while(|(other, _)| other == key);
        entries.map(|(_, reader)| reader.clone()).collect()
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.0.len()
    }
}

/// A position in the store's history.
#[derive(Default)]
pub struct Cursor(Option<Revision>);

impl Cursor {
    /// The keys that have changed since the last view. `None` if any may have.
    pub fn advance<'a>(&mut self, view: &'a View) -> Option<impl Iterator<Item = &'a [u8]> + use<'a>> {
        let previous = self.0.replace(view.revision()).filter(|previous| *previous <= view.revision())?;
        Some(view.changes(previous).ok()?.map(|change| change.key()))
    }
}
