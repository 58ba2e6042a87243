//! Source texts that are compiled on first use, and shared by all schemas that contain the same text.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;

pub struct Lazy<T> {
    pub source: Arc<str>,
    compiled: OnceLock<Box<Result<T, String>>>,
}

impl<T> Lazy<T> {
    pub fn get(&self, compile: impl FnOnce(&str) -> Result<T, String>) -> Result<&T, &str> {
        (**self.compiled.get_or_init(|| Box::new(compile(&self.source)))).as_ref().map_err(String::as_str)
    }
}

/// Holds no entry alive: what was compiled is freed with the last schema that uses it.
pub struct Pool<T>(Mutex<Entries<T>>);

struct Entries<T> {
    by_source: BTreeMap<Arc<str>, Weak<Lazy<T>>>,
    /// Bytes of source added since dead entries were last removed.
    added_bytes: usize,
}

impl<T> Pool<T> {
    pub const fn new() -> Pool<T> {
        Pool(Mutex::new(Entries { by_source: BTreeMap::new(), added_bytes: 0 }))
    }

    pub fn share(&self, source: &str) -> Arc<Lazy<T>> {
        let mut entries = self.0.lock();
        if let Some(shared) = entries.by_source.get(source).and_then(Weak::upgrade) {
            return shared;
        }

        // Each entry also counts a fixed overhead. Dead entries are removed after every 256 KiB.
        entries.added_bytes += source.len() + 128;
        if entries.added_bytes > 256 << 10 {
            entries.by_source.retain(|_, entry| entry.strong_count() > 0);
            entries.added_bytes = 0;
        }

        let shared = Arc::new(Lazy { source: source.into(), compiled: OnceLock::new() });
        entries.by_source.insert(shared.source.clone(), Arc::downgrade(&shared));
        shared
    }
}
