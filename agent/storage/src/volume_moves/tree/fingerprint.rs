//! Tells whether a tree has changed between two walks, from its inodes and change times.

use std::fs::File;

use agent_cluster::mesh::wire;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::{FileStat, SFlag, fstat};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_128;

use super::send::version_stamp;
use super::{CopyError, check_depth, file_type, if_present, list_names, open_entry, stat_at};

/// It misses a write to a mapped page that is dirty already, so write the pages back before taking the first one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint(u128);

impl Fingerprint {
    /// File systems that are mounted in the tree do not count.
    pub fn of(root: &File) -> Result<Fingerprint, CopyError> {
        let mut fingerprint = Fingerprint(0);
        fingerprint.add_directory(root, 0)?;
        Ok(fingerprint)
    }

    fn add(&mut self, stat: &FileStat) {
        self.0 = XxHash3_128::oneshot(&wire::encode(&(self.0, version_stamp(stat))));
    }

    fn add_directory(&mut self, directory: &File, depth: usize) -> Result<(), CopyError> {
        check_depth(depth)?;
        self.add(&fstat(directory)?);

        for name in list_names(directory)? {
            let Some(stat) = if_present(stat_at(directory, &name))? else { continue };
            match file_type(stat.st_mode) {
                SFlag::S_IFDIR => match if_present(open_entry(directory, &name, OFlag::O_DIRECTORY)) {
                    Ok(Some(child)) => self.add_directory(&child, depth + 1)?,
                    Ok(None) | Err(Errno::EXDEV) => {}
                    Err(error) => return Err(error.into()),
                },
                SFlag::S_IFREG | SFlag::S_IFLNK => self.add(&stat),
                // Using a FIFO or a device changes its times, but no stored data.
                _ => {}
            }
        }

        Ok(())
    }
}
