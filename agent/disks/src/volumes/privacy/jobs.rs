//! Finds and protects the directories that other accounts can reach. The jobs run in a helper process.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use control::directory::PRIVATE_DIRECTORY;
use images::durable;
use nix::unistd::geteuid;
use runtime::helper::Job;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde::{Deserialize, Serialize};

/// Whether any account can enter a directory. Access that an administrator has given to a group does not count.
pub fn is_exposed(directory: &Path) -> bool {
    let Ok(directory) = fs::canonicalize(directory) else { return false };
    let is_barrier = |path: &Path| fs::metadata(path).is_ok_and(|metadata| metadata.mode() & 0o001 == 0);

    !directory.ancestors().any(is_barrier)
}

/// A volume's own mode is no protection, because its pods can change it.
fn is_volume_exposed(volume: &Path) -> bool {
    fs::canonicalize(volume).is_ok_and(|volume| volume.parent().is_some_and(is_exposed))
}

/// Whether a directory with one of skein's names is skein's, and not an administrator's mount point or link.
fn is_owned_by_skein(directory: &Path) -> bool {
    let Ok(metadata) = fs::symlink_metadata(directory) else { return false };
    let is_mount_point = runtime::mount_points_below(directory)
        .is_ok_and(|points| fs::canonicalize(directory).is_ok_and(|path| points.contains(&path)));

    metadata.is_dir() && metadata.uid() == geteuid().as_raw() && !is_mount_point
}

/// Closes one of skein's directories to other accounts.
pub fn restrict(directory: &Path) -> io::Result<()> {
    if is_exposed(directory) && is_owned_by_skein(directory) {
        fs::set_permissions(directory, Permissions::from_mode(0o700))?;
    }
    Ok(())
}

/// Where the files of a volume are once it has been relocated.
pub fn relocated_path(volume: &Path) -> PathBuf {
    volume.with_file_name(PRIVATE_DIRECTORY).join(volume.file_name().unwrap_or_default())
}

/// Moves a volume into a private directory next to it, and leaves a symlink. Mounts of it follow the move.
fn relocate(volume: &Path) -> io::Result<()> {
    let private_directory = volume.with_file_name(PRIVATE_DIRECTORY);
    durable::create_directory(&private_directory, 0o700)?;
    if !is_owned_by_skein(&private_directory) {
        return Err(io::Error::other(format!(
            "{} is not skein's own directory",
            private_directory.display()
        )));
    }
    restrict(&private_directory)?;

    // It is relocated already, or an administrator has put its files elsewhere.
    if !fs::symlink_metadata(volume)?.is_dir() {
        return Ok(());
    }

    let destination = relocated_path(volume);
    let link = Path::new(PRIVATE_DIRECTORY).join(volume.file_name().unwrap_or_default());
    if fs::read_link(&destination).ok().as_ref() != Some(&link) {
        symlink(&link, &destination)?;
    }
    durable::sync(&private_directory)?;

    // With an exchange, the volume's path is valid at every moment, and after a crash.
    if let Err(error) = renameat_with(CWD, volume, CWD, &destination, RenameFlags::EXCHANGE) {
        fs::remove_file(destination)?;
        return Err(error.into());
    }
    durable::sync(&private_directory)?;
    durable::sync_parent(volume)
}

/// Protects the volumes in one directory.
#[derive(Serialize, Deserialize)]
pub struct Protect {
    pub parent: PathBuf,
    /// The parent has one of skein's names, rather than being the path of a StorageClass.
    pub may_restrict_parent: bool,
    /// Those that are relocated if the parent stays open.
    pub volumes: Vec<PathBuf>,
}

impl Job for Protect {
    const NAME: &'static str = "protect-volumes";
    type Output = ();

    fn subject(&self) -> String {
        self.parent.display().to_string()
    }

    fn run(self) -> io::Result<()> {
        if self.may_restrict_parent {
            restrict(&self.parent)?;
        }

        let mut result = Ok(());
        for volume in &self.volumes {
            if !volume.exists() {
                // Its disk may be mounted later.
                result = result.and(Err(io::Error::from(nix::errno::Errno::ENOENT)));
            } else if is_volume_exposed(volume)
                && let Err(error) = relocate(volume)
            {
                result = Err(io::Error::other(format!("{}: {error}", volume.display())));
            }
        }
        result
    }
}

/// Counts the volumes in one directory that other accounts can reach.
#[derive(Serialize, Deserialize)]
pub struct CountExposed {
    pub parent: PathBuf,
    pub volumes: Vec<PathBuf>,
}

impl Job for CountExposed {
    const NAME: &'static str = "count-exposed";
    type Output = usize;

    fn subject(&self) -> String {
        self.parent.display().to_string()
    }

    fn run(self) -> io::Result<usize> {
        Ok(self.volumes.iter().filter(|volume| is_volume_exposed(volume)).count())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::jobs::Remove;

    #[test]
    fn relocated_volume_keeps_its_path() {
        let disk = tempfile::tempdir().unwrap();
        let volume = disk.path().join("pvc-1_a_b");
        fs::create_dir(&volume).unwrap();
        fs::write(volume.join("file"), "data").unwrap();

        // As an interrupted relocation leaves it.
        images::files::create_private_dir(&disk.path().join(PRIVATE_DIRECTORY)).unwrap();
        symlink("skein-volumes/pvc-1_a_b", relocated_path(&volume)).unwrap();

        for _ in 0..2 {
            relocate(&volume).unwrap();
            assert!(volume.is_symlink() && !is_volume_exposed(&volume));
            assert_eq!(fs::read_to_string(volume.join("file")).unwrap(), "data");
        }

        Remove(volume.clone()).run().unwrap();
        assert!(!volume.is_symlink() && !relocated_path(&volume).exists());
    }

    #[test]
    fn relocation_refuses_links_and_existing_files() {
        let disk = tempfile::tempdir().unwrap();
        let volume = disk.path().join("pvc-1_a_b");
        let private_directory = disk.path().join(PRIVATE_DIRECTORY);
        fs::create_dir(&volume).unwrap();

        symlink(".", &private_directory).unwrap();
        assert!(relocate(&volume).unwrap_err().to_string().contains("not skein's own"));

        fs::remove_file(private_directory).unwrap();
        fs::create_dir_all(relocated_path(&volume)).unwrap();
        assert_eq!(relocate(&volume).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert!(!volume.is_symlink());
    }
}
