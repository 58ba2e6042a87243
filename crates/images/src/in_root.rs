//! Opens paths inside a directory that an image or a container controls, so that symlinks and `..` cannot
//! escape it. Every path in a root filesystem must be opened through this module.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, mkdirat};

use crate::files;

/// Opens a path, resolving symlinks as if `root` were `/`.
pub fn open_in_root(root: impl AsFd, path: &Path, flags: OFlag) -> io::Result<OwnedFd> {
    let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC).resolve(resolve);
    loop {
        match openat2(root.as_fd(), relative(path), how) {
            // A concurrent rename affected the path, and the kernel asks for a retry.
            Err(Errno::EAGAIN) => {}
            result => return Ok(result?),
        }
    }
}

/// Opens a path without following symlinks. The last component may be one; an earlier one is an error
/// (ELOOP).
pub(crate) fn open_no_follow(root: impl AsFd, path: &Path, flags: OFlag) -> io::Result<OwnedFd> {
    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let flags = flags | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    Ok(openat2(root.as_fd(), relative(path), OpenHow::new().flags(flags).resolve(resolve))?)
}

/// Reads a small file, or returns `None` if it does not exist. Only regular files are read, so a device or
/// FIFO cannot block the caller.
pub fn read_in_root(root: impl AsFd, path: &Path, max: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match open_in_root(root, path, OFlag::O_RDONLY | OFlag::O_NONBLOCK) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => std::fs::File::from(opened?),
    };
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "not a regular file"));
    }

    files::read_bounded(file, max).map(Some)
}

/// Opens `path` under `root`, creating missing directories. Symlinks are resolved inside the root.
pub fn make_dirs_in_root(root: impl AsFd, path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY;
    match open_in_root(root.as_fd(), path, flags) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => return result,
    }

    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return open_in_root(root, Path::new(""), flags);
    };

    let parent = make_dirs_in_root(root.as_fd(), parent)?;
    match mkdirat(&parent, name, Mode::from_bits_truncate(0o755)) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }

    open_in_root(root, path, flags)
}

/// Ensures that `name`, directly under `root`, is a directory and not a symlink, because the runtime writes
/// and mounts there by path (CVE-2026-41579).
pub fn ensure_real_directory(root: impl AsFd, name: &str) -> io::Result<()> {
    match mkdirat(root.as_fd(), name, Mode::from_bits_truncate(0o755)) {
        Ok(()) => return Ok(()),
        Err(Errno::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }

    let resolve = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    openat2(root.as_fd(), name, OpenHow::new().flags(flags).resolve(resolve))?;

    Ok(())
}

fn relative(path: &Path) -> &Path {
    let path = path.strip_prefix("/").unwrap_or(path);
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}
