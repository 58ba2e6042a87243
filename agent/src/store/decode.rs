//! Decodes the API objects in store entries.
//!
//! All drivers read a change at about the same time, so a small cache of the latest decoded entries lets them
//! share one decode. An agent is one process, and the cache is global to it.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, LazyLock, OnceLock};

use api::errors::ApiError;
use api::typed::Secret;
use api::{Kind, Object, keys};
use parking_lot::Mutex;
use raft_store::{Entry, Revision, View};

/// The stored size of all cached entries. Their JSON trees are about ten times as large.
const CACHE_BYTES: usize = 256 << 10;

/// Decodes a stored object, with the entry's revision as its resource version.
pub fn decode_object(entry: &Entry) -> Result<Object, ApiError> {
    let object = Object::from_slice(entry.value())
        .map_err(|error| ApiError::Internal(format!("a stored object cannot be read: {error}")))?;
    Ok(object.with_resource_version(entry.mod_revision().0))
}

/// Like [`decode_object`], but shared with the other readers of this entry. `None` if it is not an object.
pub fn shared_object(entry: &Entry) -> Option<Arc<Object>> {
    static CACHE: LazyLock<DecodeCache> = LazyLock::new(DecodeCache::default);
    CACHE.get(entry, || decode_object(entry).ok().map(Arc::new))
}

/// The objects of a kind, in one namespace or in all.
pub fn all(view: &View, kind: &Kind, namespace: Option<&str>) -> Vec<Arc<Object>> {
    view.prefix(keys::prefix(kind, namespace).as_bytes(), None).filter_map(shared_object).collect()
}

type Slot = Arc<OnceLock<Option<Arc<Object>>>>;
type SlotId = (Vec<u8>, Revision);

#[derive(Default)]
struct DecodeCache(Mutex<Slots>);

#[derive(Default)]
struct Slots {
    by_id: HashMap<SlotId, (Entry, Slot)>,
    oldest_first: VecDeque<SlotId>,
    bytes: usize,
}

impl DecodeCache {
    fn get(&self, entry: &Entry, decode: impl FnOnce() -> Option<Arc<Object>>) -> Option<Arc<Object>> {
        static SECRETS: LazyLock<String> = LazyLock::new(|| keys::prefix(Secret::KIND, None));

        if size(entry) > CACHE_BYTES / 2 || entry.key().starts_with(SECRETS.as_bytes()) {
            return decode();
        }

        let slot = self.0.lock().slot(entry);
        // Only readers of the same entry wait for this decode.
        slot.get_or_init(decode).clone()
    }
}

impl Slots {
    fn slot(&mut self, entry: &Entry) -> Slot {
        let id = (entry.key().to_vec(), entry.mod_revision());
        if let Some((cached, slot)) = self.by_id.get(&id) {
            // A transaction can write one key twice at the same revision.
            return if cached.value() == entry.value() { slot.clone() } else { Slot::default() };
        }

        self.bytes += size(entry);
        while self.bytes > CACHE_BYTES
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.bytes -= self.by_id.remove(&oldest).map_or(0, |(entry, _)| size(&entry));
        }

        self.oldest_first.push_back(id.clone());
        self.by_id.entry(id).or_insert((entry.clone(), Slot::default())).1.clone()
    }
}

fn size(entry: &Entry) -> usize {
    entry.key().len() + entry.value().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(key: &str, revision: u64, name: &str) -> Entry {
        let value = serde_json::json!({"metadata": {"name": name}}).to_string();
        Entry::new(key.as_bytes(), value.as_bytes(), Revision(1), Revision(revision))
    }

    /// Reads the entries in order, checks each result, and counts the decodes.
    fn decodes(cache: &DecodeCache, entries: &[&Entry]) -> usize {
        let mut count = 0;
        for entry in entries {
            let object = cache.get(entry, || {
                count += 1;
                decode_object(entry).ok().map(Arc::new)
            });
            assert_eq!(object.as_deref(), decode_object(entry).ok().as_ref());
        }

        count
    }

    #[test]
    fn each_version_of_an_object_is_decoded_once() {
        let old = entry("o/core/pods/a/b", 1, "old");
        let new = entry("o/core/pods/a/b", 2, "new");
        let cache = DecodeCache::default();
        assert_eq!(decodes(&cache, &[&old, &old, &new, &old, &new]), 2);
        assert_eq!(decodes(&cache, &[&entry("o/core/pods/a/b", 2, "same revision")]), 1);
    }

    #[test]
    fn secrets_and_large_objects_are_not_retained() {
        let secret = entry(&keys::object(Secret::KIND, "a", "b"), 1, "b");
        let large = entry("o/core/configmaps/a/b", 1, &"b".repeat(CACHE_BYTES));
        let cache = DecodeCache::default();
        assert_eq!(decodes(&cache, &[&secret, &secret, &large, &large]), 4);
        assert!(cache.0.lock().by_id.is_empty());
    }

    #[test]
    fn the_oldest_entries_are_evicted() {
        let name = "a".repeat(CACHE_BYTES / 10);
        let entries: Vec<Entry> =
            (1..=30).map(|revision| entry("o/core/pods/a/b", revision, &name)).collect();
        let cache = DecodeCache::default();
        assert_eq!(decodes(&cache, &entries.iter().collect::<Vec<_>>()), 30);
        assert_eq!(cache.0.lock().by_id.len(), 9);
        assert_eq!((decodes(&cache, &[&entries[29]]), decodes(&cache, &[&entries[0]])), (0, 1));
    }
}
