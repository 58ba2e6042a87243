//! Looks up a path in the lower layers, as overlayfs would. The caller must have resolved symlinks.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::{FileStat, Mode, fstat};
use xattr::FileExt;

/// The overlayfs attribute that makes a directory hide its contents in lower layers.
pub(super) const OPAQUE_XATTR: &str = "trusted.overlay.opaque";

/// Directories of layers, lowest first.
pub(super) struct LowerLayers<'a>(pub &'a [PathBuf]);

/// An entry found in the lower layers.
pub(super) enum LowerEntry {
    Directory(File),
    /// A non-directory, opened with `O_PATH`.
    Other(OwnedFd, FileStat),
}

impl LowerLayers<'_> {
    pub fn find(&self, path: &Path) -> io::Result<Option<LowerEntry>> {
        // The directories that are merged at the path so far, topmost first.
        let mut directories = Vec::new();
        for layer in self.0.iter().rev() {
            directories.push(File::open(layer)?);
        }

        let mut names = path.iter().peekable();
        while let Some(name) = names.next() {
            let parents = std::mem::take(&mut directories);
            for parent in &parents {
                if let Some(entry) = open_directory(parent, name)? {
                    let is_opaque = entry.get_xattr(OPAQUE_XATTR)?.is_some();
                    directories.push(entry);
                    if is_opaque {
                        break;
                    }
                } else if let Some((entry, stat)) = open_non_directory(parent, name)? {
                    // A non-directory hides lower layers. A device is a whiteout, as layers store no other devices.
                    let is_whiteout = stat.st_mode & libc::S_IFMT == libc::S_IFCHR;
                    if directories.is_empty() && names.peek().is_none() && !is_whiteout {
                        return Ok(Some(LowerEntry::Other(entry, stat)));
                    }
                    break;
                }
            }
        }

        Ok(directories.into_iter().next().map(LowerEntry::Directory))
    }
}

/// Reopens an `O_PATH` descriptor for reading.
pub(super) fn reopen(descriptor: &OwnedFd) -> io::Result<File> {
    File::open(format!("/proc/self/fd/{}", descriptor.as_raw_fd()))
}

fn open_directory(parent: &File, name: &OsStr) -> io::Result<Option<File>> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    match openat(parent, name, flags, Mode::empty()) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        opened => Ok(Some(File::from(opened?))),
    }
}

fn open_non_directory(parent: &File, name: &OsStr) -> io::Result<Option<(OwnedFd, FileStat)>> {
    match openat(parent, name, OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC, Mode::empty()) {
        Err(Errno::ENOENT) => Ok(None),
        opened => {
            let opened = opened?;
            let stat = fstat(&opened)?;
            Ok(Some((opened, stat)))
        }
    }
}
