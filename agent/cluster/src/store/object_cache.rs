//! Keeps what one driver derives from the objects of one kind, and updates it only for changed objects.
//!
//! If the store's history does not reach back far enough, all objects are reread.

use std::collections::{BTreeMap, BTreeSet};

use api::kinds::Kind;
use api::{Object, keys};
use raft_store::{Revision, View};

use super::shared_object;

/// A key in the store.
pub type Key = Vec<u8>;

type Read<T> = dyn Fn(&Object) -> Option<T> + Send + Sync;

/// The objects of one kind, converted by `read`. Those for which it returns `None` are left out.
pub struct ObjectCache<T> {
    prefix: String,
    read: Box<Read<T>>,
    values: BTreeMap<Key, T>,
    last_revision: Option<Revision>,
}

impl<T: PartialEq> ObjectCache<T> {
    pub fn of(kind: &Kind, read: impl Fn(&Object) -> Option<T> + Send + Sync + 'static) -> ObjectCache<T> {
        ObjectCache {
            prefix: keys::prefix(kind, None),
            read: Box::new(read),
            values: BTreeMap::new(),
            last_revision: None,
        }
    }

    pub fn get(&self, key: &Key) -> Option<&T> {
        self.values.get(key)
    }

    /// All of them, in the order of their keys.
    pub fn entries(&self) -> impl Iterator<Item = (&Key, &T)> {
        self.values.iter()
    }

    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.values.values()
    }

    /// Advances to this view. Calls `on_change` with the old and new value of each changed object.
    pub fn advance_to(&mut self, view: &View, mut on_change: impl FnMut(&Key, Option<&T>, Option<&T>)) {
        for key in self.take_changed_keys(view) {
            let current = view.get(&key).and_then(shared_object).as_deref().and_then(&self.read);
            if self.values.get(&key) == current.as_ref() {
                continue;
            }

            let before = match current {
                Some(current) => self.values.insert(key.clone(), current),
                None => self.values.remove(&key),
            };
            on_change(&key, before.as_ref(), self.values.get(&key));
        }
    }

    /// The keys that may have changed since the last view.
    fn take_changed_keys(&mut self, view: &View) -> BTreeSet<Key> {
        let prefix = self.prefix.as_bytes();
        let seen = self.last_revision.replace(view.revision()).filter(|seen| *seen <= view.revision());
        match seen.map(|seen| view.changes(seen)) {
            Some(Ok(changes)) => {
                let matching_keys = changes.map(|change| change.key()).filter(|key| key.starts_with(prefix));
                matching_keys.map(<[u8]>::to_vec).collect()
            }
            _ => {
                let stored_keys = view.prefix(prefix, None).map(|entry| entry.key().to_vec());
                stored_keys.chain(self.values.keys().cloned()).collect()
            }
        }
    }
}
