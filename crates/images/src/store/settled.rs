//! Tells the blobs of removed images from those of an image that is still being stored.
//!
//! A blob is settled once an image's record has it. Whatever needs it for another image writes, renews or links its
//! file, which unsettles it. So nothing is about to use a settled blob that no record has any more.

use std::fs;
use std::os::unix::fs::MetadataExt;

use super::ImageStore;
use crate::Digest;

/// A file's ctime, in seconds and nanoseconds.
pub(super) type ChangeTime = (i64, i64);

impl ImageStore {
    /// Notes that a record has these blobs. Missing ones are ignored.
    pub fn settle(&self, blobs: impl IntoIterator<Item = Digest>) {
        for blob in blobs {
            if let Some(time) = self.change_time(&blob) {
                self.settled_blobs.lock().insert(blob, time);
            }
        }
    }

    pub(super) fn is_settled(&self, blob: &Digest) -> bool {
        let settled_time = self.settled_blobs.lock().get(blob).copied();
        settled_time.is_some() && settled_time == self.change_time(blob)
    }

    fn change_time(&self, blob: &Digest) -> Option<ChangeTime> {
        let file = fs::metadata(self.blob_path(blob)).ok()?;
        Some((file.ctime(), file.ctime_nsec()))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_blobs_that_nothing_has_touched_since_their_record_are_removed_early() {
        let directory = tempfile::tempdir().unwrap();
        let store = ImageStore::open(directory.path()).unwrap();
        let put =
            |name: &str| store.put(&Digest::of(name.as_bytes()), name.len() as u64, name.as_bytes()).unwrap();

        let names = ["removed", "live", "renewed", "loaded", "linked", "unrecorded"];
        names.into_iter().for_each(put);
        let [removed, live, renewed, loaded, linked, _] = names.map(|name| Digest::of(name.as_bytes()));
        store.settle([removed, live, renewed, loaded, linked]);

        // The kernel's clock for files is coarse.
        while [renewed, loaded, linked].iter().any(|blob| store.is_settled(blob)) {
            store.renew(&renewed);
            put("loaded");

            let link = directory.path().join("link");
            store.link(&linked, &link).and_then(|()| fs::remove_file(link)).unwrap();
        }

        let collected = store.collect_removed_images(&[live].into(), BTreeSet::new).unwrap();
        assert_eq!(collected.blobs, [removed]);
        assert!(!store.settled_blobs.lock().contains_key(&removed));
    }
}
