//! The layout of `DATA/store`: the active store and those that were moved aside.
//!
//! `DATA/store` may be a separate disk, so it is never renamed or removed, and nothing is moved out of it. A
//! log's metadata (its session, and why it is untrusted) is in the log's directory, so one rename moves both.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::identity::{self, IdentityError};

/// A second store cannot be created next to the active one.
#[derive(Debug, thiserror::Error)]
pub enum SpaceError {
    #[error(
        "{} has {free} bytes free, but the new store may need {needed} in addition to the old one: free up space there, for example by deleting older stores (log.*)", directory.display()
    )]
    Full { directory: PathBuf, free: u64, needed: u64 },
    #[error("cannot check the free space for a new store: {0}")]
    Unknown(#[from] io::Error),
}

/// The directory of a node's stores.
#[derive(Debug, Clone)]
pub struct Stores(PathBuf);

impl Stores {
    pub fn in_data_dir(data: &Path) -> Stores {
        Stores(data.join("store"))
    }

    /// The active store.
    pub fn log_dir(&self) -> PathBuf {
        self.0.join("log")
    }

    /// The store of a new cluster epoch, until it replaces the active one.
    pub fn next_log_dir(&self) -> PathBuf {
        self.0.join("log.new-epoch")
    }

    /// The file with the session ID of the last boot.
    pub fn session_file(&self) -> PathBuf {
        self.log_dir().join("session")
    }

    /// The file with the last boot that opened the store, used to detect a rollback.
    pub fn boot_file(&self) -> PathBuf {
        self.log_dir().join("boot")
    }

    /// The file with the reason why the store must not be opened again.
    pub fn untrusted_file(&self) -> PathBuf {
        self.log_dir().join("untrusted")
    }

    /// The device and inode of the log directory, which change when another disk is mounted.
    pub fn directory_id(&self) -> Option<(u64, u64)> {
        fs::metadata(self.log_dir()).ok().map(|metadata| (metadata.dev(), metadata.ino()))
    }

    /// Creates the directory.
    pub fn create(&self) -> Result<(), IdentityError> {
        identity::create_private_directory(&self.0)
    }

    /// Renames the log to `log.NAME` and returns its new path. `None` if there is no log.
    pub fn move_aside(&self, name: &str) -> Result<Option<PathBuf>, IdentityError> {
        let log = self.log_dir();
        // An empty directory counts as no log.
        match fs::read_dir(&log).map(|mut files| files.next().is_none()) {
            Ok(false) => {}
            Ok(true) => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(cause) => return Err(IdentityError::File { path: log, cause }),
        }

        let new_path = self.unused_path(&format!("log.{name}"));
        self.rename(&log, &new_path)?;
        Ok(Some(new_path))
    }

    /// Fails unless the disk has space for a second store of the same size.
    pub fn check_space_for_another(&self) -> Result<(), SpaceError> {
        let mut needed = 0;
        for file in fs::read_dir(self.log_dir())? {
            let file = file?;
            // The reserve for a full disk is not needed twice.
            if file.file_name() != "reserve" {
                needed += file.metadata()?.len();
            }
        }

        match free_bytes(&self.0)? {
            free if free < needed => Err(SpaceError::Full { directory: self.0.clone(), free, needed }),
            _ => Ok(()),
        }
    }

    /// Activates the new cluster epoch's store, after the old one was moved aside.
    pub fn activate_next(&self) -> Result<(), IdentityError> {
        self.rename(&self.next_log_dir(), &self.log_dir())
    }

    /// Removes the active and the next store. Those that were moved aside are kept.
    pub fn remove_active_and_next(&self) {
        let _ = fs::remove_dir_all(self.next_log_dir());
        let _ = fs::remove_dir_all(self.log_dir());
        // Succeeds only if the directory is empty and not a mount point.
        let _ = fs::remove_dir(&self.0);
    }

    /// A path with this name that does not exist yet.
    fn unused_path(&self, name: &str) -> PathBuf {
        let mut path = self.0.join(name);
        let mut count = 1;
        while path.exists() {
            count += 1;
            path = self.0.join(format!("{name}.{count}"));
        }

        path
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), IdentityError> {
        let error_at = |path: &Path| {
            let path = path.to_path_buf();
            move |cause: io::Error| IdentityError::File { path, cause }
        };
        fs::rename(from, to).map_err(error_at(from))?;
        File::open(&self.0).and_then(|directory| directory.sync_all()).map_err(error_at(&self.0))
    }
}

/// The free space on this directory's disk.
pub fn free_bytes(directory: &Path) -> std::io::Result<u64> {
    let stats = nix::sys::statvfs::statvfs(directory)?;
    Ok(stats.blocks_available() as u64 * stats.fragment_size() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_aside_picks_unique_names_and_keeps_metadata() {
        let data = std::env::temp_dir().join(format!("skein-stores-{}", std::process::id()));
        let _ = fs::remove_dir_all(&data);
        let stores = Stores::in_data_dir(&data);
        assert_eq!(stores.move_aside("epoch-0").unwrap(), None, "there is no store");

        for name in ["log.epoch-0", "log.epoch-0.2"] {
            fs::create_dir_all(stores.log_dir()).unwrap();
            fs::write(stores.untrusted_file(), name).unwrap();
            let moved = stores.move_aside("epoch-0").unwrap().unwrap();
            assert_eq!(moved, data.join("store").join(name));
            assert_eq!(fs::read_to_string(moved.join("untrusted")).unwrap(), name);
            assert!(!stores.log_dir().exists());
        }

        fs::create_dir_all(stores.log_dir()).unwrap();
        stores.remove_active_and_next();
        assert_eq!(
            fs::read_dir(data.join("store")).unwrap().count(),
            2,
            "stores that were moved aside are kept"
        );

        fs::remove_dir_all(&data).unwrap();
    }
}
