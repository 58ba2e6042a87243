//! Tells whether a tree has changed between two walks, from its inodes and change times.

use std::fs::File;

use agent_cluster::mesh::wire;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag, UtimensatFlags, fstat, utimensat};
use nix::sys::time::TimeSpec;
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use super::send::version_stamp;
use super::{CopyError, check_depth, file_type, if_present, list_names, open_entry, stat_at};

/// It misses a write to a mapped page that is dirty already, so write the pages back after taking the first one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint(u128);

impl Fingerprint {
    pub fn of(root: &File) -> Result<Fingerprint, CopyError> {
        let mut digest = version_stamp(&fstat(root)?);
        walk(root, 0, &mut |_, _, stat| {
            digest = XxHash3_128::oneshot(&wire::encode(&(digest, version_stamp(stat))));
        })?;

        Ok(Fingerprint(digest))
    }
}

/// Gives the files that have changed since this Unix time a new change time, by setting their access time to what it is.
pub fn renew_change_times(root: &File, since_s: i64) -> Result<(), CopyError> {
    walk(root, 0, &mut |directory, name, stat| {
        if file_type(stat.st_mode) == SFlag::S_IFREG && stat.st_ctime >= since_s {
            let accessed = TimeSpec::new(stat.st_atime, stat.st_atime_nsec);
            // It may be gone, or immutable.
            let _ =
                utimensat(directory, name, &accessed, &TimeSpec::UTIME_OMIT, UtimensatFlags::NoFollowSymlink);
        }
    })
}

/// Visits each entry with its directory and name, except for the file systems that are mounted in the tree.
fn walk(
    directory: &File,
    depth: usize,
    visit: &mut impl FnMut(&File, &[u8], &FileStat),
) -> Result<(), CopyError> {
    check_depth(depth)?;

    for name in list_names(directory)? {
        let Some(stat) = if_present(stat_at(directory, &name))? else { continue };
        match file_type(stat.st_mode) {
            SFlag::S_IFDIR => match if_present(open_entry(directory, &name, OFlag::O_DIRECTORY)) {
                Ok(Some(child)) => walk(&child, depth + 1, visit)?,
                Ok(None) | Err(Errno::EXDEV) => continue,
                Err(error) => return Err(error.into()),
            },
            SFlag::S_IFREG | SFlag::S_IFLNK => {}
            // Using a FIFO or a device changes its times, but no stored data.
            _ => continue,
        }

        visit(directory, &name, &stat);
    }

    Ok(())
}
