//! The content-addressed image store: blobs by digest, and layers that are unpacked once.
//!
//! A blob becomes visible only when it is complete, verified and synced. All calls block, so async callers
//! must use a blocking thread.

pub(crate) mod archive;
mod blob;
mod create;
mod garbage;
mod save;
mod settled;
mod test_image;
mod unpack;
mod upload;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};

use crate::manifest::ManifestError;
use crate::{Digest, ImageConfig, Manifest, files, manifest};
pub use archive::{ArchiveError, Loaded};
pub use blob::{Ingest, PutError};
pub use create::Layer;
pub use garbage::{CollectError, Collected};
pub use save::{ImageToSave, PlannedArchive};
pub use test_image::TestImage;
pub(crate) use unpack::StagedTree;
pub use unpack::UnpackError;
pub use upload::Upload;

#[derive(Debug, thiserror::Error)]
#[error("image store, {action} {path}: {source}")]
pub struct StoreError {
    action: &'static str,
    path: PathBuf,
    source: io::Error,
}

#[derive(Debug)]
pub struct ImageStore {
    blobs: PathBuf,
    layers: PathBuf,
    staging: PathBuf,
    next_staging_id: AtomicU64,
    /// One lock per layer, so that concurrent requests for a layer unpack it once and do not block other
    /// layers.
    unpacking: Mutex<BTreeMap<Digest, Arc<Mutex<()>>>>,
    /// Shared while layers are looked up or unpacked, and exclusive while unused ones are moved away.
    layer_access: RwLock<()>,
    /// Shared while a blob is renewed, and exclusive from checking a blob's age until it is moved away.
    blob_access: RwLock<()>,
    retired_layers: Mutex<Vec<garbage::RetiredLayer>>,
    settled_blobs: Mutex<BTreeMap<Digest, settled::ChangeTime>>,
}

impl ImageStore {
    /// Opens the store under `data` and deletes unfinished work of an earlier process. The runtime's lock
    /// ensures that only one process uses it.
    pub fn open(data: &Path) -> Result<Self, StoreError> {
        let store = Self {
            blobs: data.join("blobs/sha256"),
            layers: data.join("layers"),
            staging: data.join("staging"),
            next_staging_id: AtomicU64::new(0),
            unpacking: Mutex::default(),
            layer_access: RwLock::default(),
            blob_access: RwLock::default(),
            retired_layers: Mutex::default(),
            settled_blobs: Mutex::default(),
        };

        files::remove_tree(&store.staging).map_err(store_error("clear", &store.staging))?;
        for directory in [&data.join("blobs"), &store.blobs, &store.layers, &store.staging] {
            crate::durable::create_directory(directory, 0o700).map_err(store_error("make", directory))?;
        }

        Ok(store)
    }

    pub fn has(&self, digest: &Digest) -> bool {
        self.size(digest).is_some()
    }

    /// Returns whether the blob exists, and resets its age for [`Self::collect_garbage`].
    pub fn renew(&self, digest: &Digest) -> bool {
        let path = self.blob_path(digest);
        let _shared = self.blob_access.read();

        // Setting any attribute updates the file's ctime.
        fs::metadata(&path).and_then(|file| fs::set_permissions(&path, file.permissions())).is_ok()
    }

    pub fn size(&self, digest: &Digest) -> Option<u64> {
        fs::metadata(self.blob_path(digest)).ok().map(|metadata| metadata.len())
    }

    /// Opens a blob for reading.
    pub fn read(&self, digest: &Digest) -> Result<File, StoreError> {
        let path = self.blob_path(digest);
        File::open(&path).map_err(store_error("open blob", &path))
    }

    /// Hard-links a blob to a path on the same file system. The link survives the blob's removal.
    pub fn link(&self, digest: &Digest, to: &Path) -> io::Result<()> {
        fs::hard_link(self.blob_path(digest), to)
    }

    /// Lists all blobs with their sizes.
    pub fn list(&self) -> Result<Vec<(Digest, u64)>, StoreError> {
        let names = files::names(&self.blobs).map_err(store_error("list", &self.blobs))?;
        let digests = names.iter().filter_map(|name| Digest::from_hex(name).ok());
        Ok(digests.filter_map(|digest| Some((digest, self.size(&digest)?))).collect())
    }

    /// Removes a blob, if it exists. Running containers are not affected.
    pub fn remove(&self, digest: &Digest) -> Result<(), StoreError> {
        self.settled_blobs.lock().remove(digest);

        let path = self.blob_path(digest);
        files::remove_file(&path).map_err(store_error("remove", &path))
    }

    /// The digests of all blobs that an image needs: its manifest, configuration and layers.
    pub fn references(&self, manifest: &Digest) -> Result<Vec<Digest>, ManifestError> {
        let document = self.manifest(manifest)?;
        Ok(std::iter::once(*manifest).chain(document.blobs().map(|blob| blob.digest)).collect())
    }

    /// The image's blobs that are not in this store.
    pub fn missing(&self, manifest: &Digest) -> Result<Vec<Digest>, ManifestError> {
        Ok(self.references(manifest)?.into_iter().filter(|digest| !self.has(digest)).collect())
    }

    pub fn manifest(&self, digest: &Digest) -> Result<Manifest, ManifestError> {
        Manifest::parse(digest, &self.document(digest)?)
    }

    /// The manifest, both raw and parsed.
    pub fn raw_and_parsed_manifest(&self, digest: &Digest) -> Result<(Vec<u8>, Manifest), ManifestError> {
        let document = self.document(digest)?;
        let manifest = Manifest::parse(digest, &document)?;
        Ok((document, manifest))
    }

    pub fn config(&self, manifest: &Manifest) -> Result<ImageConfig, ManifestError> {
        let digest = manifest.config.digest;
        ImageConfig::parse(&digest, &self.document(&digest)?)
    }

    /// The bytes of a manifest, an index or a configuration.
    pub fn document(&self, digest: &Digest) -> Result<Vec<u8>, ManifestError> {
        let read = || files::read_bounded(File::open(self.blob_path(digest))?, manifest::MAX_DOCUMENT_BYTES);
        let bytes = read();
        if blob::is_corrupt_read(digest, bytes.as_deref().map(Digest::of)) {
            self.quarantine(digest);
            return Err(ManifestError::Corrupted(*digest));
        }

        bytes.map_err(|source| ManifestError::Unreadable { digest: *digest, source })
    }

    fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    /// A new, unique path in the staging directory.
    fn staging_path(&self) -> PathBuf {
        self.staging.join(self.next_staging_id.fetch_add(1, Ordering::Relaxed).to_string())
    }
}

fn store_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError { action, path, source }
}
