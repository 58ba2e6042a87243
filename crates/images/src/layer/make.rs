//! Creates single entries in an open directory, replacing an earlier entry of the same name. A symlink in the
//! last path component is never followed.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{FchmodatFlags, Mode, UtimensatFlags, fchmodat, mkdirat, utimensat};
use nix::unistd::{UnlinkatFlags, fchownat, mkfifoat, symlinkat, unlinkat};

use super::meta::Meta;

pub(super) fn directory(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match mkdirat(parent, name, Mode::from_bits_truncate(0o755)) {
        Ok(()) => return Ok(()),
        Err(Errno::EEXIST) => {}
        Err(error) => return Err(error.into()),
    }

    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    if openat(parent, name, flags, Mode::empty()).is_ok() {
        return Ok(());
    }

    remove_existing(parent, name)?;
    Ok(mkdirat(parent, name, Mode::from_bits_truncate(0o755))?)
}

/// Creates a regular file from at most `max_bytes`. Returns the number written.
pub(super) fn file(
    parent: &OwnedFd,
    name: &OsStr,
    meta: &Meta,
    bytes: &mut impl Read,
    max_bytes: u64,
) -> io::Result<u64> {
    remove_existing(parent, name)?;
    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let mut file = File::from(openat(parent, name, flags, Mode::from_bits_truncate(0o600))?);
    let written = write_sparse(&mut file, &mut bytes.take(max_bytes))?;
    meta.apply(&file)?;
    Ok(written)
}

/// Writes runs of zeros as holes, because a sparse file is expanded in an archive and may be far larger than
/// the disk.
pub(super) fn write_sparse(file: &mut File, bytes: &mut impl Read) -> io::Result<u64> {
    let mut buffer = [0; 32 << 10];
    let mut length = 0;
    let mut ends_in_hole = false;
    loop {
        let count = match bytes.read(&mut buffer) {
            Ok(0) => break,
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };

        length += count as u64;
        ends_in_hole = buffer[..count].iter().all(|byte| *byte == 0);

        if ends_in_hole {
            file.seek(SeekFrom::Start(length))?;
        } else {
            file.write_all(&buffer[..count])?;
        }
    }

    if ends_in_hole {
        file.set_len(length)?;
    }

    Ok(length)
}

pub(super) fn symlink(parent: &OwnedFd, name: &OsStr, target: &OsStr, meta: &Meta) -> io::Result<()> {
    remove_existing(parent, name)?;
    symlinkat(target, parent, name)?;
    fchownat(parent, name, Some(meta.owner.0), Some(meta.owner.1), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    Ok(utimensat(parent, name, &meta.modified, &meta.modified, UtimensatFlags::NoFollowSymlink)?)
}

pub(super) fn fifo(parent: &OwnedFd, name: &OsStr, meta: &Meta) -> io::Result<()> {
    remove_existing(parent, name)?;
    mkfifoat(parent, name, meta.mode)?;
    fchownat(parent, name, Some(meta.owner.0), Some(meta.owner.1), AtFlags::AT_SYMLINK_NOFOLLOW)?;

    // `mkfifoat` applied the umask, so set the mode again.
    fchmodat(parent, name, meta.mode, FchmodatFlags::FollowSymlink)?;
    Ok(utimensat(parent, name, &meta.modified, &meta.modified, UtimensatFlags::NoFollowSymlink)?)
}

/// Removes any existing entry of this name, recursively, so that a later entry can replace it.
pub(super) fn remove_existing(parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
    match unlinkat(parent, name, UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => Ok(()),
        Err(Errno::EISDIR) => {
            let parent = format!("/proc/self/fd/{}", parent.as_raw_fd());
            std::fs::remove_dir_all(Path::new(&parent).join(name))
        }
        Err(error) => Err(error.into()),
    }
}
