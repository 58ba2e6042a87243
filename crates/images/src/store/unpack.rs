//! Unpacks each layer of an image into a directory, once.
//!
//! The directory is renamed into place only after it is complete, matches the configuration's diff ID, and is
//! synced; a correct blob digest is not enough. It is shared by all images that have the layer or, if its
//! contents depend on the lower layers, by those that also have the same lower layers.
//!
//! A tar depends on lower layers for the mode of `/tmp` when it only adds `/tmp/x`, for the target of a link,
//! or for whether a whiteout hides anything. Docker and containerd therefore always key by the whole chain,
//! and unpack a layer again for each base. Here lower layers are read, without a mount, only where the tar
//! leaves something unspecified.
//!
//! Pitfalls of overlayfs: a whiteout that hides nothing is listed as a name that cannot be opened; a lower
//! directory cannot be used twice, so the lower copy of a repeated layer is omitted; and copying up a file
//! breaks its hard links.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest as _, Sha256};

use super::{ImageConfig, ImageStore, ManifestError};
use crate::Digest;
use crate::files;
use crate::layer::{LayerError, decompress, unpack};

#[derive(Debug, thiserror::Error)]
pub enum UnpackError {
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    #[error("the image is missing blob {0}; load it again, or let the agent fetch it from another node")]
    MissingBlob(Digest),
    #[error("layer {0} was corrupted on this node's disk and has been quarantined; load the image again")]
    CorruptedBlob(Digest),
    #[error("layer {blob}: {source}")]
    Layer { blob: Digest, source: LayerError },
    #[error(
        "layer {blob} unpacks to {got}, but the image configuration declares {diff_id}; rebuild the image"
    )]
    WrongDiffId { blob: Digest, diff_id: Digest, got: Digest },
    #[error("layer {blob}: cannot write it to the data directory: {source}; is the disk full?")]
    Store { blob: Digest, source: io::Error },
}

impl UnpackError {
    /// The blob that was found corrupted and is now missing from the store.
    pub fn corrupted_blob(&self) -> Option<Digest> {
        match self {
            Self::CorruptedBlob(digest) | Self::Manifest(ManifestError::Corrupted(digest)) => Some(*digest),
            _ => None,
        }
    }
}

impl ImageStore {
    /// The layer directories, lowest first, and the configuration. Unpacks missing layers.
    pub fn unpacked(&self, manifest: &Digest) -> Result<(Vec<PathBuf>, ImageConfig), UnpackError> {
        let document = self.manifest(manifest)?;
        let config = self.config(&document)?;

        let layers = document.layers.len();
        let diff_ids = config.diff_ids.len();
        if layers != diff_ids {
            return Err(ManifestError::LayerCount { digest: *manifest, layers, diff_ids }.into());
        }

        let _shared = self.layer_access.read();
        let mut directories: Vec<PathBuf> = Vec::new();
        for (layer, ids) in document.layers.iter().zip(layer_ids(&config.diff_ids)) {
            let directory = match self.existing_layer(&ids) {
                Some(directory) => directory,
                None => {
                    let result = self.unpack_layer(&layer.digest, &ids, &directories);
                    result.map_err(|error| self.attribute_to_corruption(error))?
                }
            };

            // The kernel rejects duplicate directories. For a repeated layer, the upper occurrence covers the
            // lower.
            directories.retain(|lower_directory| *lower_directory != directory);
            directories.push(directory);
        }

        Ok((directories, config))
    }

    fn existing_layer(&self, ids: &LayerIds) -> Option<PathBuf> {
        let [independent, dependent, _] = ids.names().map(|name| self.layers.join(name));
        [independent, dependent].into_iter().find(|directory| directory.is_dir())
    }

    /// Attributes an unpack error to disk corruption if the blob no longer matches its digest.
    fn attribute_to_corruption(&self, error: UnpackError) -> UnpackError {
        match error {
            UnpackError::Layer { blob, .. } | UnpackError::WrongDiffId { blob, .. }
                if !self.verify(&blob) =>
            {
                UnpackError::CorruptedBlob(blob)
            }
            other => other,
        }
    }

    /// `lower_layers` lists the lower layers' directories, lowest first.
    fn unpack_layer(
        &self,
        blob: &Digest,
        ids: &LayerIds,
        lower_layers: &[PathBuf],
    ) -> Result<PathBuf, UnpackError> {
        let blob = *blob;
        let diff_id = ids.diff;
        let lock = self.unpacking().entry(diff_id).or_default().clone();
        let _guard = lock.lock();
        let _cleanup = LockCleanup { store: self, diff_id: &diff_id, lock: &lock };

        if let Some(directory) = self.existing_layer(ids) {
            return Ok(directory);
        }

        let staged = StagedTree(self.staging_path());
        let store_error = |source| UnpackError::Store { blob, source };
        files::create_public_dir(&staged.0).map_err(store_error)?;

        let file = fs::File::open(self.blob_path(&blob)).map_err(|_| UnpackError::MissingBlob(blob))?;
        let corrupted = |error| UnpackError::Layer { blob, source: LayerError::Corrupted(error) };
        let reader = decompress(io::BufReader::with_capacity(128 << 10, file)).map_err(corrupted)?;
        let mut hashing_reader = HashingReader { reader, hasher: Sha256::new() };
        let depends_on_lower = unpack(&mut hashing_reader, &staged.0, lower_layers);
        let depends_on_lower = depends_on_lower.map_err(|source| UnpackError::Layer { blob, source })?;

        // The digest also covers any data after the archive's end marker.
        io::copy(&mut hashing_reader, &mut io::sink()).map_err(corrupted)?;

        let got = Digest::from_bytes(hashing_reader.hasher.finalize().into());
        if got != diff_id {
            return Err(UnpackError::WrongDiffId { blob, diff_id, got });
        }

        self.publish_layer(&staged, ids, depends_on_lower).map_err(store_error)
    }

    fn unpacking(&self) -> MutexGuard<'_, BTreeMap<Digest, Arc<Mutex<()>>>> {
        self.unpacking.lock()
    }

    fn publish_layer(
        &self,
        staged: &StagedTree,
        ids: &LayerIds,
        depends_on_lower: bool,
    ) -> io::Result<PathBuf> {
        let [independent, dependent, legacy] = ids.names().map(|name| self.layers.join(name));
        let directory = if depends_on_lower { dependent } else { independent };
        let layers = fs::File::open(&self.layers)?;

        // A directory with the legacy name may be in use by a running container. Its contents are the same,
        // so rename it instead of storing the layer twice.
        if !depends_on_lower && legacy.is_dir() {
            fs::rename(&legacy, &directory)?;
        } else {
            nix::unistd::syncfs(&layers)?;
            fs::rename(&staged.0, &directory)?;
        }

        layers.sync_all()?;
        Ok(directory)
    }
}

/// The digests that identify a layer.
pub(super) struct LayerIds {
    /// The diff ID: the digest of the uncompressed archive.
    pub diff: Digest,
    /// The chain ID of the OCI image specification, which also covers all lower layers.
    pub chain: Digest,
}

impl LayerIds {
    /// The possible directory names: for a layer that is independent of its lower layers, for one that
    /// depends on them, and the legacy name, which made no such distinction.
    pub fn names(&self) -> [String; 3] {
        let diff = self.diff.hex();
        let chain = self.chain.hex();
        [format!("diff-{diff}"), format!("chain-{chain}"), diff]
    }
}

/// Lowest first.
pub(super) fn layer_ids(diff_ids: &[Digest]) -> impl Iterator<Item = LayerIds> {
    diff_ids.iter().scan(None, |below: &mut Option<Digest>, diff| {
        let chain = below.map_or(*diff, |below| Digest::of(format!("{below} {diff}").as_bytes()));
        *below = Some(chain);
        Some(LayerIds { diff: *diff, chain })
    })
}

/// Removes a layer's lock from the map when its last holder is dropped.
struct LockCleanup<'a> {
    store: &'a ImageStore,
    diff_id: &'a Digest,
    lock: &'a Arc<Mutex<()>>,
}

impl Drop for LockCleanup<'_> {
    fn drop(&mut self) {
        let mut locks = self.store.unpacking();
        // One reference is this holder's, and one is the map's.
        if Arc::strong_count(self.lock) <= 2 {
            locks.remove(self.diff_id);
        }
    }
}

/// A directory that is deleted on drop.
pub(crate) struct StagedTree(pub PathBuf);

impl Drop for StagedTree {
    fn drop(&mut self) {
        let _ = files::remove_tree(&self.0);
    }
}

struct HashingReader<R> {
    reader: R,
    hasher: Sha256,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}
