//! Populates an empty volume with the image's files at the mount point: directories, files and symlinks, with
//! owners, modes and times. Symlinks are never followed on either side, because another container may be
//! writing to the volume.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use super::meta::Meta;
use crate::inroot::{open_in_root, open_real};

/// Each level holds three file descriptors and a stack frame.
const DEPTH_MAX: usize = 128;

/// Copies the directory `path` of `root` into `volume`, if there is one and the volume is empty.
pub fn fill_volume(root: impl AsFd, path: &Path, volume: &Path) -> io::Result<()> {
    let from = match open_in_root(root, path, OFlag::O_DIRECTORY) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(()),
        from => from?,
    };
    if !volume.is_dir() || fs::read_dir(volume)?.next().is_some() {
        return Ok(());
    }
    match copy(&from.into(), &File::open(volume)?, DEPTH_MAX) {
        // Another container is populating the volume concurrently.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        done => done,
    }
}

fn copy(from: &File, to: &File, levels: usize) -> io::Result<()> {
    let levels = levels
        .checked_sub(1)
        .ok_or_else(|| io::Error::other("the image's directories are nested too deeply"))?;
    let held = |directory: &File| PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    for entry in fs::read_dir(held(from))? {
        let entry = entry?;
        let (name, found) = (PathBuf::from(entry.file_name()), entry.metadata()?);
        let open = |directory, flags| open_real(directory, &name, flags).map(File::from);
        let new = held(to).join(&name);
        if found.is_dir() {
            fs::create_dir(&new)?;
            copy(&open(from, OFlag::O_DIRECTORY)?, &open(to, OFlag::O_DIRECTORY)?, levels)?;
        } else if found.is_file() {
            let (mut file, mut new) = (open(from, OFlag::O_RDONLY)?, File::create_new(&new)?);
            io::copy(&mut file, &mut new)?;
            Meta::of_file(&file)?.apply(&new)?;
        } else if found.is_symlink() {
            symlink(fs::read_link(entry.path())?, &new)?;
            lchown(&new, Some(found.uid()), Some(found.gid()))?;
        }
    }
    Meta::of_file(from)?.apply(to)
}
