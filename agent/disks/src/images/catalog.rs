//! The storage backend of the cluster's registry ([`images::distribution`]): the image records, and the
//! pushes in progress on this node.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use agent_cluster::store::object_cache::{Key, ObjectCache};
use agent_cluster::store::read_object;
use api::Object;
use api::typed::Image;
use images::ImageStore;
use images::distribution::{Entry, RepositoryIndex, Uploads};
use parking_lot::Mutex;
use raft_store::{Revision, View};

pub struct Catalog {
    pub uploads: Arc<Uploads>,
    /// Whether the last linearizable read failed.
    pub has_no_quorum: AtomicBool,
    state: Mutex<CatalogState>,
}

struct CatalogState {
    records: ObjectCache<Entry>,
    index: RepositoryIndex<Key>,
    revision: Revision,
}

impl Catalog {
    pub fn new(store: Arc<ImageStore>) -> Catalog {
        let records = ObjectCache::of(Image::KIND, Entry::from_image);
        let state = CatalogState { records, index: RepositoryIndex::default(), revision: Revision(0) };
        Catalog {
            uploads: Arc::new(Uploads::new(store)),
            has_no_quorum: AtomicBool::new(false),
            state: Mutex::new(state),
        }
    }

    /// Queries the catalog at this view, or at a later one that it has already seen.
    pub fn query<T>(&self, view: &View, query: impl FnOnce(&RepositoryIndex<Key>) -> T) -> T {
        let mut state = self.state.lock();
        let CatalogState { records, index, revision } = &mut *state;
        if view.revision() > *revision {
            *revision = view.revision();
            records.advance_to(view, |key, before, after| index.change(key, before, after));
        }

        query(index)
    }
}

/// The image record with this key.
pub fn record(view: &View, key: &Key) -> Option<Object> {
    read_object(view.get(key)?)
}
