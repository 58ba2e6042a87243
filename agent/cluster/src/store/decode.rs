//! Decodes the API objects and other JSON records in store entries. A reader that skips an undecodable entry
//! logs it, once for each revision.
//!
//! All drivers read a change at about the same time, so a small cache of the latest decoded entries lets them
//! share one decode. An agent is one process, and the cache is global to it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, LazyLock, OnceLock};

use api::errors::ApiError;
use api::typed::Secret;
use api::{Kind, Object, keys};
use parking_lot::Mutex;
use raft_store::{Entry, Revision, View};
use serde::de::DeserializeOwned;
use tracing::warn;

/// The stored size of all cached entries. Their JSON trees are about ten times as large.
const CACHE_BYTES: usize = 256 << 10;
/// The number of undecodable keys that one process logs.
const MAX_LOGGED_KEYS: usize = 1_000;

/// Decodes a stored object, with the entry's revision as its resource version.
pub fn decode_object(entry: &Entry) -> Result<Object, ApiError> {
    let object = Object::from_slice(entry.value())
        .map_err(|error| ApiError::Internal(format!("a stored object cannot be read: {error}")))?;
    Ok(object.with_resource_version(entry.mod_revision().0))
}

/// Like [`decode_object`], for a reader that skips an undecodable entry.
pub fn read_object(entry: &Entry) -> Option<Object> {
    Some(read_unversioned(entry)?.with_resource_version(entry.mod_revision().0))
}

/// Like [`read_object`], without a resource version.
pub fn read_unversioned(entry: &Entry) -> Option<Object> {
    Object::from_slice(entry.value()).inspect_err(|error| log_undecodable(entry, error)).ok()
}

/// Decodes a record that is not an API object.
pub fn read_json<T: DeserializeOwned>(entry: &Entry) -> Option<T> {
    serde_json::from_slice(entry.value()).inspect_err(|error| log_undecodable(entry, error)).ok()
}

/// The record at a key. `None` if it is absent or undecodable.
pub fn get_json<T: DeserializeOwned>(view: &View, key: &str) -> Option<T> {
    read_json(view.get(key.as_bytes())?)
}

/// An object by its name. `None` if it is absent or undecodable.
pub fn get(view: &View, kind: &Kind, namespace: &str, name: &str) -> Option<Object> {
    read_object(view.get(keys::object(kind, namespace, name).as_bytes())?)
}

/// The objects of a kind, in one namespace or in all.
pub fn list(view: &View, kind: &Kind, namespace: Option<&str>) -> Vec<Object> {
    view.prefix(keys::prefix(kind, namespace).as_bytes(), None).filter_map(read_object).collect()
}

/// Like [`read_object`], but shared with the other readers of this entry. `None` if it is not an object.
pub fn shared_object(entry: &Entry) -> Option<Arc<Object>> {
    static CACHE: LazyLock<DecodeCache> = LazyLock::new(DecodeCache::default);
    CACHE.get(entry, || read_object(entry).map(Arc::new))
}

/// Like [`get`], but shared with other readers.
pub fn get_shared(view: &View, kind: &Kind, namespace: &str, name: &str) -> Option<Arc<Object>> {
    shared_object(view.get(keys::object(kind, namespace, name).as_bytes())?)
}

/// Like [`list`], but shared with other readers.
pub fn list_shared(view: &View, kind: &Kind, namespace: Option<&str>) -> Vec<Arc<Object>> {
    view.prefix(keys::prefix(kind, namespace).as_bytes(), None).filter_map(shared_object).collect()
}

/// Like [`list_shared`], for the objects whose stored form contains `text`. The others are not decoded.
pub fn list_mentioning(view: &View, kind: &Kind, namespace: Option<&str>, text: &str) -> Vec<Arc<Object>> {
    let finder = memchr::memmem::Finder::new(text);
    let prefix = keys::prefix(kind, namespace);

    let entries = view.prefix(prefix.as_bytes(), None);
    entries.filter(|entry| finder.find(entry.value()).is_some()).filter_map(shared_object).collect()
}

fn log_undecodable(entry: &Entry, error: &serde_json::Error) {
    static LOGGED: Mutex<LoggedKeys> = Mutex::new(LoggedKeys(BTreeMap::new()));

    let is_new = LOGGED.lock().insert(entry);
    if is_new {
        let key = String::from_utf8_lossy(entry.key());
        warn!(%key, revision = entry.mod_revision().0, error = %redact(error), "skipping a stored value that cannot be decoded");
    }
}

/// Describes an error without quoting the value, which may be secret.
fn redact(error: &serde_json::Error) -> String {
    if error.is_data() {
        format!("unexpected or missing data at line {} column {}", error.line(), error.column())
    } else {
        error.to_string()
    }
}

/// The revision at which each undecodable key was last logged.
#[derive(Default)]
struct LoggedKeys(BTreeMap<Vec<u8>, Revision>);

impl LoggedKeys {
    /// Returns whether the entry is to be logged.
    fn insert(&mut self, entry: &Entry) -> bool {
        let is_new = match self.0.get(entry.key()) {
            Some(logged) => *logged < entry.mod_revision(),
            None => self.0.len() < MAX_LOGGED_KEYS,
        };

        if is_new {
            self.0.insert(entry.key().to_vec(), entry.mod_revision());
        }
        is_new
    }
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

        if entry_size(entry) > CACHE_BYTES / 2 || entry.key().starts_with(SECRETS.as_bytes()) {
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

        self.bytes += entry_size(entry);
        while self.bytes > CACHE_BYTES
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.bytes -= self.by_id.remove(&oldest).map_or(0, |(entry, _)| entry_size(&entry));
        }

        self.oldest_first.push_back(id.clone());
        self.by_id.entry(id).or_insert((entry.clone(), Slot::default())).1.clone()
    }
}

fn entry_size(entry: &Entry) -> usize {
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
    fn count_decodes(cache: &DecodeCache, entries: &[&Entry]) -> usize {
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
    fn undecodable_entry_is_logged_once_per_revision() {
        let mut logged = LoggedKeys::default();
        let is_logged = [1, 1, 2, 1, 2].map(|revision| logged.insert(&entry("c/a", revision, "")));
        assert_eq!(is_logged, [true, false, true, false, false]);
    }

    #[test]
    fn logged_error_does_not_quote_the_value() {
        for value in [r#""hunter2""#, r#"{"data": hunter2}"#, r#"{"data": "hunter2"#] {
            let error = Object::from_slice(value.as_bytes()).unwrap_err();
            assert!(!redact(&error).contains("hunter2"), "{value}");
        }
    }

    #[test]
    fn each_version_of_an_object_is_decoded_once() {
        let old = entry("o/core/pods/a/b", 1, "old");
        let new = entry("o/core/pods/a/b", 2, "new");
        let cache = DecodeCache::default();
        assert_eq!(count_decodes(&cache, &[&old, &old, &new, &old, &new]), 2);
        assert_eq!(count_decodes(&cache, &[&entry("o/core/pods/a/b", 2, "same revision")]), 1);
    }

    #[test]
    fn secrets_and_large_objects_are_not_retained() {
        let secret = entry(&keys::object(Secret::KIND, "a", "b"), 1, "b");
        let large = entry("o/core/configmaps/a/b", 1, &"b".repeat(CACHE_BYTES));
        let cache = DecodeCache::default();
        assert_eq!(count_decodes(&cache, &[&secret, &secret, &large, &large]), 4);
        assert!(cache.0.lock().by_id.is_empty());
    }

    #[test]
    fn the_oldest_entries_are_evicted() {
        let name = "a".repeat(CACHE_BYTES / 10);
        let entries: Vec<Entry> =
            (1..=30).map(|revision| entry("o/core/pods/a/b", revision, &name)).collect();
        let cache = DecodeCache::default();
        assert_eq!(count_decodes(&cache, &entries.iter().collect::<Vec<_>>()), 30);
        assert_eq!(cache.0.lock().by_id.len(), 9);
        assert_eq!((count_decodes(&cache, &[&entries[29]]), count_decodes(&cache, &[&entries[0]])), (0, 1));
    }
}
