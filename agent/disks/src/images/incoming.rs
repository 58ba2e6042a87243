//! The blobs of pulls in flight. No record names them yet, and on a slow link they become old enough to be collected.

use std::sync::{Arc, Weak};

use images::Digest;
use parking_lot::Mutex;

#[derive(Default)]
pub(crate) struct IncomingBlobs(Mutex<Vec<Weak<[Digest]>>>);

impl IncomingBlobs {
    /// They are listed until the result is dropped.
    #[must_use]
    pub fn protect(&self, blobs: impl IntoIterator<Item = Digest>) -> Arc<[Digest]> {
        let protection = blobs.into_iter().collect();

        let mut pulls = self.0.lock();
        pulls.retain(|pull| pull.strong_count() > 0);
        pulls.push(Arc::downgrade(&protection));

        protection
    }

    pub fn digests(&self) -> Vec<Digest> {
        self.0.lock().iter().filter_map(Weak::upgrade).flat_map(|blobs| blobs.to_vec()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_blob_is_listed_until_its_last_pull_ends() {
        let incoming = IncomingBlobs::default();
        let shared = Digest::of(b"base");
        let first = incoming.protect([shared, Digest::of(b"app")]);
        let second = incoming.protect([shared]);

        drop(first);
        assert_eq!(incoming.digests(), [shared]);

        drop(second);
        assert!(incoming.digests().is_empty());
    }
}
