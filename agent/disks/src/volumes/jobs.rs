//! Creates, measures and removes the directories of volumes. Everything here runs in a helper process, and a change
//! is durable when its job returns.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use images::{durable, files};
use nix::sys::statvfs::statvfs;
use runtime::helper::{Job, child};
use serde::{Deserialize, Serialize};

use super::ownership::{self, Scope};
use super::privacy;

/// Makes a directory ready for a pod. It fails with `NotFound` if the directory is lost.
#[derive(Serialize, Deserialize)]
pub struct Prepare {
    pub path: PathBuf,
    /// A new directory is created, and is writable by all, like an emptyDir.
    pub is_new: bool,
    /// The pod's `fsGroup`.
    pub group: Option<(u32, Scope)>,
}

impl Job for Prepare {
    const NAME: &'static str = "prepare-volume";
    type Output = ();

    fn subject(&self) -> String {
        self.path.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        if self.is_new {
            create_private(&self.path)?;
            fs::set_permissions(&self.path, Permissions::from_mode(0o777))?;

            // An interrupted job may have created it, or its parent, without syncing.
            for directory in self.path.ancestors().take(3) {
                durable::sync(directory)?;
            }
        }

        match self.group {
            Some((group, scope)) => ownership::assign_to_group(&self.path, group, scope),
            None => fs::metadata(&self.path).map(drop),
        }
    }
}

/// Creates a directory and its parent, which only root can enter. Existing ones keep their mode.
pub fn create_private(path: &Path) -> io::Result<()> {
    durable::create_directory(path.parent().unwrap_or(path), 0o700)?;
    durable::create_directory(path, 0o700)
}

/// Removes a directory with its files. It fails if a file system is mounted inside.
#[derive(Serialize, Deserialize)]
pub struct Remove(pub PathBuf);

impl Job for Remove {
    const NAME: &'static str = "remove-volume";
    type Output = ();

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        // In this order, a concurrent relocation leaves nothing behind.
        let paths = [self.0.clone(), privacy::jobs::relocated_path(&self.0)];

        for path in &paths {
            if let Some(mount_point) = runtime::mount_points_below(path)?.first() {
                let mount_point = mount_point.display();
                return Err(io::Error::other(format!(
                    "a file system is mounted at {mount_point}: unmount it"
                )));
            }
        }

        for path in &paths {
            files::remove_tree(path)?;
            match durable::sync_parent(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                result => result?,
            }
        }
        Ok(())
    }
}

/// Removes a directory, and fails unless it is empty.
#[derive(Serialize, Deserialize)]
pub struct RemoveEmpty(pub PathBuf);

impl Job for RemoveEmpty {
    const NAME: &'static str = "remove-empty-volume";
    type Output = ();

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        fs::remove_dir(&self.0)?;
        durable::sync_parent(&self.0)
    }
}

/// Syncs the whole file system of a directory.
#[derive(Serialize, Deserialize)]
pub struct SyncFileSystem(pub PathBuf);

impl Job for SyncFileSystem {
    const NAME: &'static str = "sync-file-system";
    type Output = ();

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        let directory = File::open(self.0)?;
        Ok(child::with_long_timeout(|| nix::unistd::syncfs(directory))?)
    }
}

/// Resolves the symlinks in a path, which must exist.
#[derive(Serialize, Deserialize)]
pub struct Resolve(pub PathBuf);

impl Job for Resolve {
    const NAME: &'static str = "resolve";
    type Output = PathBuf;

    fn subject(&self) -> String {
        self.0.display().to_string()
    }

    fn run(self) -> io::Result<PathBuf> {
        fs::canonicalize(self.0)
    }
}

/// The space on a file system, in bytes and in inodes.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Space {
    pub capacity: u64,
    pub available: u64,
    pub used: u64,
    pub inodes: u64,
    pub free_inodes: u64,
}

impl Space {
    pub fn of(path: &Path) -> Option<Space> {
        let disk = statvfs(path).ok()?;
        let bytes = |blocks: u64| blocks * disk.fragment_size();

        Some(Space {
            capacity: bytes(disk.blocks()),
            available: bytes(disk.blocks_available()),
            used: bytes(disk.blocks() - disk.blocks_free()),
            inodes: disk.files(),
            free_inodes: disk.files_free(),
        })
    }
}

/// Measures the file systems of those volumes in `parent` that exist.
#[derive(Serialize, Deserialize)]
pub struct MeasureSpace {
    pub parent: PathBuf,
    pub volumes: Vec<PathBuf>,
}

impl Job for MeasureSpace {
    const NAME: &'static str = "measure-space";
    type Output = BTreeMap<PathBuf, Space>;

    fn subject(&self) -> String {
        self.parent.display().to_string()
    }

    fn run(self) -> io::Result<BTreeMap<PathBuf, Space>> {
        Ok(self.volumes.into_iter().filter_map(|path| Space::of(&path).map(|space| (path, space))).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn lost_directory_is_not_recreated() {
        let base = std::env::temp_dir().join(format!("skein-volumes-{}", std::process::id()));
        let path = base.join("pvc-1_default_data");
        let prepare = |is_new, group| Prepare { path: path.clone(), is_new, group }.run();

        assert_eq!(prepare(false, None).unwrap_err().kind(), io::ErrorKind::NotFound);
        prepare(true, None).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o777);
        assert_eq!(fs::metadata(&base).unwrap().mode() & 0o7777, 0o700);

        let group_id = fs::metadata(&path).unwrap().gid();
        prepare(false, Some((group_id, Scope::Nothing))).unwrap();
        assert_eq!(
            fs::metadata(&path).unwrap().mode() & 0o7777,
            0o2777,
            "new files have the directory's group"
        );
        fs::write(path.join("file"), "x").unwrap();
        Remove(path.clone()).run().unwrap();
        Remove(path.clone()).run().unwrap();
        assert!(!path.exists());
        fs::remove_dir_all(base).unwrap();
    }
}
