//! Writes that survive a power cut. All calls block until the disk has the data.
//!
//! A few changed files are synced one by one, which does not wait for other programs' writes. Many take one
//! `syncfs`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use serde::Serialize;

use crate::files;

/// Up to this many files are synced one by one, which does not wait for the writes of other programs.
const MAX_SEPARATE_SYNCS: usize = 64;

/// Like [`files::write_json`]. After a power cut during the call, an existing record is either the old or the new
/// one, and a first record may be missing or empty.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> io::Result<()> {
    let (file, temporary) = files::write_beside(path, &serde_json::to_vec(value)?, 0o600)?;

    if path.exists() {
        file.sync_all()?;
        fs::rename(temporary, path)?;
    } else {
        // In this order, one commit of the journal covers both syncs.
        fs::rename(temporary, path)?;
        file.sync_all()?;
    }
    sync_parent(path)
}

/// Creates a directory unless it exists. Missing parents get the mode 0755.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    if let Some(parent) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        create_directory(parent, 0o755)?;
    }

    fs::DirBuilder::new().recursive(true).mode(mode).create(path)?;
    sync_parent(path)
}

/// Syncs a file's data or a directory's entries, and its owner and mode.
pub fn sync(path: &Path) -> io::Result<()> {
    sync_file(&File::open(path)?)
}

/// Makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    std::path::absolute(path)?.parent().map_or(Ok(()), sync)
}

fn sync_file(file: &File) -> io::Result<()> {
    match file.sync_all() {
        // Some network and FUSE file systems cannot sync directories.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        result => result,
    }
}

/// Files and directories that have been changed, and are synced together at the end.
#[derive(Default)]
pub struct Unsynced {
    /// By device and inode.
    files: BTreeMap<(u64, u64), File>,
    /// A file on each device that has too many changes to sync separately.
    file_systems: BTreeMap<u64, File>,
}

impl Unsynced {
    pub fn add(&mut self, file: impl AsFd) -> io::Result<()> {
        let file = File::from(file.as_fd().try_clone_to_owned()?);
        let metadata = file.metadata()?;

        if self.files.len() < MAX_SEPARATE_SYNCS {
            self.files.insert((metadata.dev(), metadata.ino()), file);
        } else {
            self.file_systems.entry(metadata.dev()).or_insert(file);
        }
        Ok(())
    }

    pub fn sync(self) -> io::Result<()> {
        for file in self.file_systems.values() {
            nix::unistd::syncfs(file)?;
        }

        for ((device, _), file) in &self.files {
            if !self.file_systems.contains_key(device) {
                sync_file(file)?;
            }
        }

        Ok(())
    }
}
