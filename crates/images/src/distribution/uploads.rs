//! Tracks the uploads in progress on this node, their owners, and uploaded blobs whose manifest has not
//! arrived yet. A repository may reference the blobs that were uploaded to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use super::DistributionError;
use crate::{Digest, ImageStore, Upload};

/// Idle time after which an upload is cancelled and a blob without a manifest is forgotten.
const IDLE_TIMEOUT_MS: u64 = 3_600_000;
/// The limit on concurrent uploads. Each holds a file open.
const MAX_UPLOADS: usize = 512;
/// The limit on concurrent uploads per user.
const MAX_UPLOADS_PER_USER: usize = 128;

/// All uploads on this node.
#[derive(Debug)]
pub struct Uploads {
    store: Arc<ImageStore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Uploads in progress, by ID.
    sessions: BTreeMap<String, Session>,
    /// Uploaded blobs by repository and digest.
    linked_blobs: BTreeMap<(String, Digest), LinkedBlob>,
}

#[derive(Debug)]
struct LinkedBlob {
    size: u64,
    last_used_ms: u64,
}

#[derive(Debug)]
struct Session {
    user: Option<String>,
    repository: String,
    /// None while a request writes to it.
    upload: Option<Upload>,
    last_active_ms: u64,
}

/// An upload that one request holds exclusively. Dropping it discards the data; `put_back` keeps it for the
/// next request.
#[derive(Debug)]
pub struct ActiveUpload {
    pub id: String,
    pub upload: Upload,
}

impl Uploads {
    pub fn new(store: Arc<ImageStore>) -> Uploads {
        Uploads { store, state: Mutex::default() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Expires idle uploads, and the uploaded blobs of repositories with no recent upload activity.
    pub fn expire_idle(&self, now_ms: u64) {
        let State { sessions: open, linked_blobs: linked } = &mut *self.state();
        let is_fresh = |last_active_ms: u64| now_ms.saturating_sub(last_active_ms) < IDLE_TIMEOUT_MS;

        // An upload does not expire while a request is writing to it.
        open.retain(|_, open| open.upload.is_none() || is_fresh(open.last_active_ms));

        let busy: BTreeSet<&String> = open.values().map(|open| &open.repository).collect();
        linked.retain(|(repository, _), blob| {
            if busy.contains(repository) {
                blob.last_used_ms = now_ms;
            }
            is_fresh(blob.last_used_ms)
        });
    }

    /// Starts an upload, which counts against the limit of `user` if one is given.
    pub fn begin(
        &self,
        id: String,
        repository: &str,
        user: Option<&str>,
        now_ms: u64,
    ) -> Result<(), DistributionError> {
        let mut state = self.state();
        if let Some(name) = user
            && state.sessions.values().filter(|session| session.user.as_deref() == user).count()
                >= MAX_UPLOADS_PER_USER
        {
            return Err(DistributionError::Unavailable(format!(
                "{name} already has {MAX_UPLOADS_PER_USER} uploads in progress on this node: finish or cancel some, or try again later"
            )));
        }

        if state.sessions.len() >= MAX_UPLOADS {
            return Err(DistributionError::Unavailable(format!(
                "{MAX_UPLOADS} uploads are already in progress on this node: try again later"
            )));
        }

        let upload = self
            .store
            .upload()
            .map_err(|error| DistributionError::Unavailable(disk_error_message(&error)))?;
        let session = Session {
            user: user.map(String::from),
            repository: repository.into(),
            upload: Some(upload),
            last_active_ms: now_ms,
        };

        state.sessions.insert(id, session);
        Ok(())
    }

    /// The number of bytes uploaded so far.
    pub fn size(&self, repository: &str, id: &str) -> Result<u64, DistributionError> {
        let state = self.state();
        let session = state
            .sessions
            .get(id)
            .filter(|session| session.repository == repository)
            .ok_or(DistributionError::NoUpload)?;
        session.upload.as_ref().map(Upload::size).ok_or_else(busy_error)
    }

    pub fn take(&self, repository: &str, id: &str) -> Result<ActiveUpload, DistributionError> {
        let mut state = self.state();
        let session = state.sessions.get_mut(id).filter(|session| session.repository == repository);
        let upload = session.ok_or(DistributionError::NoUpload)?.upload.take().ok_or_else(busy_error)?;
        Ok(ActiveUpload { id: id.into(), upload })
    }

    pub fn put_back(&self, active_upload: ActiveUpload, now_ms: u64) {
        if let Some(session) = self.state().sessions.get_mut(&active_upload.id) {
            session.upload = Some(active_upload.upload);
            session.last_active_ms = now_ms;
        }
    }

    pub fn forget(&self, id: &str) {
        self.state().sessions.remove(id);
    }

    /// Records an uploaded blob, so that a manifest in this repository may reference it.
    pub fn link_blob(&self, repository: &str, digest: Digest, size: u64, now_ms: u64) {
        self.state()
            .linked_blobs
            .insert((repository.into(), digest), LinkedBlob { size, last_used_ms: now_ms });
    }

    /// The size of a blob that was uploaded to this repository. Resets its idle timer.
    pub fn linked_blob_size(&self, repository: &str, digest: &Digest, now_ms: u64) -> Option<u64> {
        let mut state = self.state();
        let blob = state.linked_blobs.get_mut(&(repository.into(), *digest))?;
        blob.last_used_ms = now_ms;
        Some(blob.size)
    }

    /// The size of a blob, if it was uploaded to any repository that the caller may read.
    pub fn readable_blob_size(&self, digest: &Digest, may_read: impl Fn(&str) -> bool) -> Option<u64> {
        let state = self.state();
        let mut links = state.linked_blobs.iter().filter(|((_, linked), _)| linked == digest);
        links.find_map(|((repository, _), blob)| may_read(repository).then_some(blob.size))
    }

    /// Forgets an uploaded blob, so that manifests can no longer reference it. Returns `false` if it was unknown.
    pub fn unlink_blob(&self, repository: &str, digest: &Digest) -> bool {
        self.state().linked_blobs.remove(&(repository.into(), *digest)).is_some()
    }

    /// Blobs that must be kept although no image references them yet.
    pub fn linked_blobs(&self) -> Vec<Digest> {
        self.state().linked_blobs.keys().map(|(_, digest)| *digest).collect()
    }
}

fn busy_error() -> DistributionError {
    DistributionError::Unavailable("another request is writing to this upload".into())
}

/// The client-facing message for a disk error.
pub fn disk_error_message(error: &std::io::Error) -> String {
    format!("this node cannot store the upload: {error}; free some space with 'skein image rm'")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_all_uploads() {
        let data = tempfile::tempdir().unwrap();
        let uploads = Uploads::new(Arc::new(ImageStore::open(data.path()).unwrap()));
        let begin = |id: usize, user| uploads.begin(id.to_string(), "a", Some(user), 0).is_ok();
        assert_eq!((0..MAX_UPLOADS).filter(|id| begin(*id, "ann")).count(), MAX_UPLOADS_PER_USER);
        assert!(begin(MAX_UPLOADS, "bob"));
    }

    #[test]
    fn upload_is_scoped_to_its_repository_and_expires() {
        let data = tempfile::tempdir().unwrap();
        let uploads = Uploads::new(Arc::new(ImageStore::open(data.path()).unwrap()));
        uploads.begin("1".into(), "a", None, 0).unwrap();
        assert_eq!(uploads.size("b", "1"), Err(DistributionError::NoUpload));

        let mut active_upload = uploads.take("a", "1").unwrap();
        assert!(matches!(uploads.take("a", "1"), Err(DistributionError::Unavailable(_))));

        active_upload.upload.write(b"text").unwrap();
        uploads.put_back(active_upload, 1);
        assert_eq!(uploads.size("a", "1"), Ok(4));

        uploads.link_blob("a", Digest::of(b"before"), 6, 0);
        uploads.expire_idle(IDLE_TIMEOUT_MS);

        let active_upload = uploads.take("a", "1").unwrap();
        uploads.expire_idle(2 * IDLE_TIMEOUT_MS);
        uploads.put_back(active_upload, 2 * IDLE_TIMEOUT_MS);
        assert_eq!(uploads.size("a", "1"), Ok(4), "an upload does not expire during a write");
        assert_eq!(uploads.linked_blobs(), [Digest::of(b"before")], "its manifest is still to come");

        uploads.expire_idle(3 * IDLE_TIMEOUT_MS);
        assert_eq!(uploads.size("a", "1"), Err(DistributionError::NoUpload));

        uploads.expire_idle(4 * IDLE_TIMEOUT_MS);
        assert_eq!(uploads.linked_blobs(), []);
        assert_eq!(std::fs::read_dir(data.path().join("staging")).unwrap().count(), 0);
    }

    #[test]
    fn blob_is_linked_only_to_its_repository() {
        let data = tempfile::tempdir().unwrap();
        let uploads = Uploads::new(Arc::new(ImageStore::open(data.path()).unwrap()));
        let digest = Digest::of(b"text");
        uploads.link_blob("a", digest, 4, 0);
        assert_eq!(
            (uploads.linked_blob_size("a", &digest, 0), uploads.linked_blob_size("b", &digest, 0)),
            (Some(4), None)
        );
        assert!(uploads.unlink_blob("a", &digest) && !uploads.unlink_blob("a", &digest));
    }
}
