//! Removes the blobs and unpacked layers that are no longer needed.
//!
//! Removing a mounted layer would empty its containers' file systems. So a container must be among the images "in use"
//! before it calls [`ImageStore::unpacked`], and those are listed while no such call runs. Either its layers are then
//! kept, or they are gone before it looks for them, and are unpacked again.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{ImageStore, StoreError, blob, store_error, unpack};
use crate::manifest::ManifestError;
use crate::{Digest, durable, files};

/// How long a collection waits for layers that are being unpacked. No container starts meanwhile.
const UNPACK_TIMEOUT: Duration = Duration::from_millis(500);

/// What garbage collection removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Collected {
    pub blobs: Vec<Digest>,
    /// The names of the layers' directories.
    pub layers: Vec<String>,
    /// The size of the blobs.
    pub bytes: u64,
}

/// Why a collection left garbage behind. It has still removed what it could.
#[derive(Debug, thiserror::Error)]
pub enum CollectError {
    #[error("layers are being unpacked")]
    Unpacking,
    #[error(
        "all unpacked layers are kept, because the image {manifest} of a container is unreadable: {source}"
    )]
    UnreadableImage { manifest: Digest, source: ManifestError },
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl ImageStore {
    /// Removes the blobs and layers that are neither `live`, nor needed by a manifest that is live or `in_use`. Anything
    /// younger than `min_age` is kept, because it may belong to a load or pull in progress. `now` is Unix time in seconds.
    pub fn collect_garbage(
        &self,
        live: &BTreeSet<Digest>,
        in_use: impl Fn() -> BTreeSet<Digest>,
        min_age: Duration,
        now: i64,
    ) -> Result<Collected, CollectError> {
        let is_old = |path: &Path| is_older(path, min_age, now);
        self.collect(live, in_use, |blob| is_old(&self.blob_path(blob)), is_old)
    }

    /// Like [`Self::collect_garbage`], but removes only the [settled](Self::settle) blobs, whatever their age. A layer
    /// can be unpacked again, so its age does not count either.
    pub fn collect_removed_images(
        &self,
        live: &BTreeSet<Digest>,
        in_use: impl Fn() -> BTreeSet<Digest>,
    ) -> Result<Collected, CollectError> {
        self.collect(live, in_use, |blob| self.is_settled(blob), |_| true)
    }

    fn collect(
        &self,
        live: &BTreeSet<Digest>,
        in_use: impl Fn() -> BTreeSet<Digest>,
        is_blob_due: impl Fn(&Digest) -> bool,
        is_layer_due: impl Fn(&Path) -> bool,
    ) -> Result<Collected, CollectError> {
        let roots = live | &in_use();
        let mut live_blobs = roots.clone();
        let mut live_layers = BTreeSet::new();

        // An unreadable manifest protects only itself. The error is reported when the image is used.
        for manifest in roots.iter().filter(|digest| self.may_be_json(digest)) {
            live_blobs.extend(self.references(manifest).unwrap_or_default());
            live_layers.extend(self.layer_names(manifest).unwrap_or_default());
        }

        let mut collected = Collected::default();
        let mut result = self.remove_quarantined_except(&live_blobs);

        for (digest, size) in self.list()?.into_iter().filter(|(digest, _)| !live_blobs.contains(digest)) {
            match self.remove_blob_if(&digest, &is_blob_due) {
                Ok(true) => {
                    collected.blobs.push(digest);
                    collected.bytes += size;
                }
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }

        let is_garbage = |name: &String| !live_layers.contains(name) && is_layer_due(&self.layers.join(name));
        let removed_layers = self.remove_layers(is_garbage, in_use);

        result?;
        collected.layers = removed_layers?;

        Ok(collected)
    }

    /// Removes the unpacked layers of all images that are not `in_use`, and returns their names. Their blobs stay.
    pub fn remove_unused_layers(
        &self,
        in_use: impl Fn() -> BTreeSet<Digest>,
    ) -> Result<Vec<String>, CollectError> {
        self.remove_layers(|_| true, in_use)
    }

    /// Most blobs are layers, which are too large to read in every collection.
    fn may_be_json(&self, digest: &Digest) -> bool {
        let mut start = [0];
        let is_read = self.read(digest).is_ok_and(|mut file| file.read_exact(&mut start).is_ok());

        is_read && (start[0] == b'{' || start[0].is_ascii_whitespace())
    }

    fn layer_names(&self, manifest: &Digest) -> Result<Vec<String>, ManifestError> {
        let config = self.config(&self.manifest(manifest)?)?;
        Ok(unpack::layer_ids(&config.diff_ids).flat_map(|ids| ids.names()).collect())
    }

    fn remove_blob_if(&self, digest: &Digest, is_due: impl Fn(&Digest) -> bool) -> Result<bool, StoreError> {
        // Freeing a large file takes long. While it is open, that is deferred until after the lock is released.
        let _open_file = self.read(digest);
        let _exclusive = self.blob_access.write();

        if !is_due(digest) {
            return Ok(false);
        }

        self.remove(digest)?;
        Ok(true)
    }

    fn remove_quarantined_except(&self, live_blobs: &BTreeSet<Digest>) -> Result<(), StoreError> {
        for name in files::names(&self.blobs).map_err(store_error("list", &self.blobs))? {
            let quarantined =
                name.strip_suffix(blob::QUARANTINE_SUFFIX).and_then(|hex| Digest::from_hex(hex).ok());

            if quarantined.is_some_and(|digest| !live_blobs.contains(&digest)) {
                let path = self.blobs.join(name);
                files::remove_file(&path).map_err(store_error("remove", &path))?;
            }
        }

        Ok(())
    }

    fn remove_layers(
        &self,
        is_garbage: impl Fn(&String) -> bool,
        in_use: impl Fn() -> BTreeSet<Digest>,
    ) -> Result<Vec<String>, CollectError> {
        let mut names = files::names(&self.layers).map_err(store_error("list", &self.layers))?;
        names.retain(is_garbage);

        let retirement = if names.is_empty() { Ok(()) } else { self.retire_layers(&mut names, in_use) };
        self.delete_retired_layers()?;

        retirement.map(|()| names)
    }

    /// Renames the layers that are not in use, so that a crash cannot leave a partial layer under its name.
    fn retire_layers(
        &self,
        names: &mut Vec<String>,
        in_use: impl Fn() -> BTreeSet<Digest>,
    ) -> Result<(), CollectError> {
        let _exclusive = self.layer_access.try_write_for(UNPACK_TIMEOUT).ok_or(CollectError::Unpacking)?;

        for manifest in in_use() {
            // Any layer may belong to a container whose image has become unreadable.
            let used_names = self
                .layer_names(&manifest)
                .map_err(|source| CollectError::UnreadableImage { manifest, source })?;
            names.retain(|name| !used_names.contains(name));
        }

        let mut result = Ok(());
        for name in names.iter() {
            let layer = self.layers.join(name);
            let staged = self.staging_path();

            match fs::rename(&layer, &staged) {
                Ok(()) => self.retired_layers.lock().push(RetiredLayer { layer, staged }),
                Err(error) => result = Err(store_error("remove layer", &layer)(error).into()),
            }
        }

        result
    }

    /// One that cannot be deleted is tried again by the next collection.
    fn delete_retired_layers(&self) -> Result<(), StoreError> {
        let retired_layers = std::mem::take(&mut *self.retired_layers.lock());

        let mut result = Ok(());
        for retired in retired_layers {
            if let Err(error) = retired.delete() {
                self.retired_layers.lock().push(retired);
                result = Err(error);
            }
        }

        result
    }
}

/// A layer that was moved to the staging directory.
#[derive(Debug)]
pub(super) struct RetiredLayer {
    layer: PathBuf,
    staged: PathBuf,
}

impl RetiredLayer {
    fn delete(&self) -> Result<(), StoreError> {
        durable::sync_parent(&self.layer).map_err(store_error("remove layer", &self.layer))?;
        files::remove_tree(&self.staged).map_err(store_error("remove", &self.staged))
    }
}

fn is_older(path: &Path, min_age: Duration, now: i64) -> bool {
    let Ok(metadata) = fs::symlink_metadata(path) else { return false };
    let age = now - metadata.ctime();
    age >= i64::try_from(min_age.as_secs()).unwrap_or(i64::MAX)
}
