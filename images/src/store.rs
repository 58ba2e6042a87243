//! The content-addressed store: blobs by digest, layers unpacked once.
//!
//! Decides what a complete image is and when bytes count as present: a blob is visible only under its own digest, whole, verified and
//! synced. All calls block; async callers use a blocking thread.

pub(crate) mod archive;
mod blob;
mod made;
mod save;
mod unpack;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::manifest::ManifestError;
use crate::{Digest, ImageConfig, Manifest, files, manifest};
pub use archive::{ArchiveError, Loaded};
pub use blob::{Ingest, PutError};
pub use made::Layer;
pub use save::{Saved, Saving};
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

/// What garbage collection took away.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    pub blobs: Vec<Digest>,
    /// Names of their directories.
    pub layers: Vec<String>,
    pub bytes: u64,
}

#[derive(Debug)]
pub struct ImageStore {
    blobs: PathBuf,
    layers: PathBuf,
    staging: PathBuf,
    next: AtomicU64,
    /// Who asks for a layer that is being unpacked waits, and finds it there. Others do not wait for it.
    unpacking: Mutex<BTreeMap<Digest, Arc<Mutex<()>>>>,
}

impl ImageStore {
    /// Opens the store below `data` and throws away what an earlier process left half done. One process
    /// at a time: the runtime's lock sees to that.
    pub fn open(data: &Path) -> Result<Self, StoreError> {
        let store = Self {
            blobs: data.join("blobs/sha256"),
            layers: data.join("layers"),
            staging: data.join("staging"),
            next: AtomicU64::new(0),
            unpacking: Mutex::default(),
        };
        files::remove_tree(&store.staging).map_err(at("clear", &store.staging))?;
        for directory in [&store.blobs, &store.layers, &store.staging] {
            files::private_dir(directory).map_err(at("make", directory))?;
        }
        Ok(store)
    }

    pub fn has(&self, digest: &Digest) -> bool {
        self.size(digest).is_some()
    }

    /// Whether it is there; if so, it is as young as one that just came, for [`Self::collect_garbage`].
    pub fn renew(&self, digest: &Digest) -> bool {
        let path = self.blob(digest);
        // Any change of its attributes sets the time of that.
        fs::metadata(&path).and_then(|file| fs::set_permissions(&path, file.permissions())).is_ok()
    }

    pub fn size(&self, digest: &Digest) -> Option<u64> {
        fs::metadata(self.blob(digest)).ok().map(|metadata| metadata.len())
    }

    /// The blob's bytes, for reading.
    pub fn read(&self, digest: &Digest) -> Result<File, StoreError> {
        let path = self.blob(digest);
        File::open(&path).map_err(at("open blob", &path))
    }

    /// Every blob and its size.
    pub fn list(&self) -> Result<Vec<(Digest, u64)>, StoreError> {
        let names = files::names(&self.blobs).map_err(at("list", &self.blobs))?;
        let digests = names.iter().filter_map(|name| Digest::from_hex(name).ok());
        Ok(digests.filter_map(|digest| Some((digest, self.size(&digest)?))).collect())
    }

    /// Removes one blob; absence is success. Containers already started do not need it.
    pub fn remove(&self, digest: &Digest) -> Result<(), StoreError> {
        let path = self.blob(digest);
        files::remove_file(&path).map_err(at("remove", &path))
    }

    /// The manifest's own digest, its configuration's and its layers': all an image needs.
    pub fn references(&self, manifest: &Digest) -> Result<Vec<Digest>, ManifestError> {
        let document = self.manifest(manifest)?;
        Ok(std::iter::once(*manifest).chain(document.blobs().map(|blob| blob.digest)).collect())
    }

    /// The blobs that the image still lacks here.
    pub fn missing(&self, manifest: &Digest) -> Result<Vec<Digest>, ManifestError> {
        Ok(self.references(manifest)?.into_iter().filter(|digest| !self.has(digest)).collect())
    }

    pub fn manifest(&self, digest: &Digest) -> Result<Manifest, ManifestError> {
        Manifest::parse(digest, &self.document(digest)?)
    }

    /// The manifest as it is written, and what it means.
    pub fn with_manifest(&self, digest: &Digest) -> Result<(Vec<u8>, Manifest), ManifestError> {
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
        let read = || files::read_bounded(File::open(self.blob(digest))?, manifest::DOCUMENT_MAX);
        let bytes = read();
        if blob::reads_damaged(digest, bytes.as_deref().map(Digest::of)) {
            self.put_aside(digest);
            return Err(ManifestError::Damaged(*digest));
        }
        bytes.map_err(|source| ManifestError::Unreadable { digest: *digest, source })
    }

    /// Removes blobs and layers that no live manifest needs. What is younger than `min_age` stays: it may
    /// belong to a load or a fetch whose manifest is not live yet. `now` is in seconds since 1970.
    pub fn collect_garbage(
        &self,
        live: &BTreeSet<Digest>,
        min_age: Duration,
        now: i64,
    ) -> Result<Collected, StoreError> {
        let (blobs, layers) = self.needed(live);
        let mut collected = Collected::default();
        for (digest, size) in self.list()? {
            if !blobs.contains(&digest) && is_older(&self.blob(&digest), min_age, now) {
                self.remove(&digest)?;
                collected.blobs.push(digest);
                collected.bytes += size;
            }
        }
        for name in files::names(&self.blobs).map_err(at("list", &self.blobs))? {
            let damaged = name.strip_suffix(blob::DAMAGED).and_then(|hex| Digest::from_hex(hex).ok());
            if damaged.is_some_and(|digest| !blobs.contains(&digest)) {
                let path = self.blobs.join(name);
                files::remove_file(&path).map_err(at("remove", &path))?;
            }
        }
        for name in files::names(&self.layers).map_err(at("list", &self.layers))? {
            let layer = self.layers.join(&name);
            if !layers.contains(&name) && is_older(&layer, min_age, now) {
                self.remove_layer(&layer)?;
                collected.layers.push(name);
            }
        }
        Ok(collected)
    }

    /// A manifest that cannot be read protects itself only; the caller will notice when it is used.
    fn needed(&self, live: &BTreeSet<Digest>) -> (BTreeSet<Digest>, BTreeSet<String>) {
        let (mut blobs, mut layers) = (live.clone(), BTreeSet::new());
        for digest in live {
            let Ok(manifest) = self.manifest(digest) else { continue };
            blobs.extend(manifest.blobs().map(|blob| blob.digest));
            if let Ok(config) = self.config(&manifest) {
                layers.extend(unpack::layer_ids(&config.diff_ids).flat_map(|ids| ids.names()));
            }
        }
        (blobs, layers)
    }

    /// By rename first, so that a crash in the middle leaves no half layer under its name.
    fn remove_layer(&self, layer: &Path) -> Result<(), StoreError> {
        let staging = self.stage();
        fs::rename(layer, &staging).map_err(at("remove layer", layer))?;
        files::remove_tree(&staging).map_err(at("remove", &staging))
    }

    fn blob(&self, digest: &Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    /// A fresh name in the staging directory.
    fn stage(&self) -> PathBuf {
        self.staging.join(self.next.fetch_add(1, Ordering::Relaxed).to_string())
    }
}

fn at(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |source| StoreError { action, path, source }
}

fn is_older(path: &Path, min_age: Duration, now: i64) -> bool {
    use std::os::unix::fs::MetadataExt;
    let Ok(metadata) = fs::symlink_metadata(path) else { return false };
    let age = now - metadata.ctime();
    age >= i64::try_from(min_age.as_secs()).unwrap_or(i64::MAX)
}
