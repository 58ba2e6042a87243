//! Streams a file or directory as a tar archive, for `cp`.
//!
//! The tree may change meanwhile, so every entry is opened by name in its open parent and symlinks are never
//! followed. Sockets, devices and the contents of kernel file systems are left out.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, readlinkat};
use nix::sys::statfs::{self, fstatfs};
use portable::archive::with_path;
use tar::{Builder, EntryType};

use super::MAX_DEPTH;
use super::lower::reopen;
use super::meta::Meta;
use super::pack::header;
use crate::in_root::open_no_follow;

/// A directory's names are sorted in batches of this size, which bounds the memory.
const SORT_BATCH: usize = 4096;
/// How many hard-linked files are tracked. Further ones are written in full once per name.
const MAX_TRACKED_LINKS: usize = 65_536;
const MQUEUE_MAGIC: statfs::FsType = statfs::FsType(0x1980_0202);

/// Writes `file`, which may be opened with `O_PATH`, under `name`. After an error, `to` may have received the
/// archive's end marker, so the caller must report the error separately.
pub fn export(file: OwnedFd, name: &Path, to: impl Write) -> io::Result<()> {
    let mut exporter = Exporter { tar: Builder::new(to), links: BTreeMap::new() };
    exporter.write_tree(file, name, 0)?;
    exporter.tar.into_inner()?.flush()
}

/// Whether a file is on a file system such as /proc, where the agent may do more than the container.
pub(super) fn is_on_kernel_file_system(file: impl AsFd) -> io::Result<bool> {
    let kinds = [
        statfs::PROC_SUPER_MAGIC,
        statfs::SYSFS_MAGIC,
        statfs::CGROUP_SUPER_MAGIC,
        statfs::CGROUP2_SUPER_MAGIC,
        statfs::DEBUGFS_MAGIC,
        statfs::TRACEFS_MAGIC,
        statfs::SECURITYFS_MAGIC,
        statfs::BPF_FS_MAGIC,
        statfs::NSFS_MAGIC,
        MQUEUE_MAGIC,
    ];

    Ok(kinds.contains(&fstatfs(file)?.filesystem_type()))
}

pub(super) fn kernel_error() -> io::Error {
    io::Error::other("files in /proc and /sys cannot be copied: use 'skein exec'")
}

struct Exporter<W: Write> {
    tar: Builder<W>,
    /// The first path of each hard-linked file, by device and inode.
    links: BTreeMap<(u64, u64), PathBuf>,
}

impl<W: Write> Exporter<W> {
    fn write_tree(&mut self, file: OwnedFd, path: &Path, depth: usize) -> io::Result<()> {
        let is_kernel_file = is_on_kernel_file_system(&file)?;
        let file = File::from(file);
        let stat = file.metadata().map_err(with_path(path))?;
        let file = OwnedFd::from(file);

        if is_kernel_file && depth == 0 {
            return Err(kernel_error());
        }
        if is_kernel_file && !stat.is_dir() {
            return Ok(());
        }
        if depth > MAX_DEPTH {
            return Err(with_path(path)(io::Error::other("it is nested too deeply")));
        }

        self.write_entry(&file, &stat, path).map_err(with_path(path))?;
        if !stat.is_dir() || is_kernel_file {
            return Ok(());
        }

        let mut entries =
            fs::read_dir(format!("/proc/self/fd/{}", file.as_raw_fd())).map_err(with_path(path))?;
        loop {
            let batch = entries.by_ref().take(SORT_BATCH).map(|entry| Ok(entry?.file_name()));
            let mut names = batch.collect::<io::Result<Vec<OsString>>>().map_err(with_path(path))?;
            if names.is_empty() {
                return Ok(());
            }

            names.sort();
            for name in names {
                let path = path.join(&name);
                match open_no_follow(&file, Path::new(&name), OFlag::O_PATH) {
                    Err(error) if error.kind() == ErrorKind::NotFound => {}
                    child => self.write_tree(child.map_err(with_path(&path))?, &path, depth + 1)?,
                }
            }
        }
    }

    fn write_entry(&mut self, file: &OwnedFd, stat: &fs::Metadata, path: &Path) -> io::Result<()> {
        let header = |kind| {
            header(kind, stat.mode() & 0o7777, (stat.uid(), stat.gid()), stat.mtime().max(0).cast_unsigned())
        };
        let tar = &mut self.tar;
        let inode = (stat.dev(), stat.ino());

        match stat.file_type() {
            kind if kind.is_dir() => {
                tar.append_data(&mut header(EntryType::Directory), path.join(""), io::empty())
            }
            kind if kind.is_fifo() => tar.append_data(&mut header(EntryType::Fifo), path, io::empty()),
            kind if kind.is_symlink() => {
                let mut header = header(EntryType::Symlink);
                let target = readlinkat(file, "")?;

                // Unlike `append_link`, this does not normalize the target.
                match header.set_link_name_literal(target.as_encoded_bytes()) {
                    Ok(()) => tar.append_data(&mut header, path, io::empty()),
                    Err(_) => tar.append_link(&mut header, path, target),
                }
            }
            kind if !kind.is_file() => Ok(()),
            _ if let Some(first_path) = self.links.get(&inode) => {
                tar.append_link(&mut header(EntryType::Link), path, first_path)
            }
            _ => {
                if stat.nlink() > 1 && self.links.len() < MAX_TRACKED_LINKS {
                    self.links.insert(inode, path.into());
                }

                let readable_file = reopen(file)?;
                let xattrs = Meta::from_file(&readable_file).map(|meta| meta.xattrs).unwrap_or_default();
                let keys: Vec<_> =
                    xattrs.iter().map(|(name, _)| format!("SCHILY.xattr.{}", name.display())).collect();
                tar.append_pax_extensions(
                    keys.iter().zip(&xattrs).map(|(key, (_, value))| (key.as_str(), &value[..])),
                )?;

                let mut header = header(EntryType::Regular);
                let mut bytes = readable_file.take(stat.len());
                header.set_size(stat.len());
                tar.append_data(&mut header, path, &mut bytes)?;

                match bytes.limit() {
                    0 => Ok(()),
                    _ => Err(io::Error::other("the file shrank while it was being read: try again")),
                }
            }
        }
    }
}
