//! The target's side of a copy: requests passes, and applies them to a directory that nothing else writes to.
//!
//! Every name is validated, so a message cannot reach outside that directory.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read};
use std::num::NonZeroU64;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, openat};
use nix::sys::stat::{
    FchmodatFlags, FileStat, Mode, SFlag, UtimensatFlags, fchmod, fchmodat, futimens, mkdirat, mknodat,
    utimensat,
};
use nix::sys::statvfs::fstatvfs;
use nix::sys::time::TimeSpec;
use nix::unistd::{UnlinkatFlags, fchown, fchownat, linkat, symlinkat, unlinkat};
use rustix::fs::{Advice, FallocateFlags};
use xattr::FileExt;

use super::local::{FilePair, LargeFiles, STRIPE_BYTES};
use super::{
    CHUNK_BYTES, Channel, CopyError, Message, Meta, Summary, WINDOW_BYTES, block_hashes, check_depth,
    file_type, invalid_message, join_path, link_count, list_names, open_entry, path_in, stat_at, stream_lost,
    survey, xattr_names,
};

/// The bytes after which the free space is checked and writeback is started.
const BATCH_BYTES: u64 = 4 << 20;
/// What an entry is assumed to take on disk.
const ENTRY_BYTES: u64 = 4096;

/// The work of the current pass, for display.
#[derive(Debug, Default)]
pub struct Progress {
    pub bytes: AtomicU64,
    pub total_bytes: AtomicU64,
    pub files: AtomicU64,
    pub total_files: AtomicU64,
}

pub struct Receiver {
    channel: Channel,
    root: File,
    /// The bytes that must stay free on the disk.
    reserve: u64,
    progress: Arc<Progress>,
    unchecked_bytes: u64,
    buffer: Vec<u8>,
}

fn is_valid_name(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.iter().any(|byte| matches!(byte, b'/' | 0))
}

fn remove(parent: &File, name: &[u8]) -> io::Result<()> {
    match unlinkat(parent, name, UnlinkatFlags::NoRemoveDir) {
        Err(Errno::EISDIR) => fs::remove_dir_all(path_in(parent, name)),
        result => Ok(result?),
    }
}

pub fn format_size(bytes: u64) -> String {
    api::tables::bytes(i64::try_from(bytes).unwrap_or(i64::MAX))
}

fn check_space(root: &File, needed: u64, reserve: u64) -> Result<(), CopyError> {
    let disk = fstatvfs(root)?;
    let free = disk.blocks_available() * disk.fragment_size();
    if free >= needed.saturating_add(reserve) {
        return Ok(());
    }

    let needed = format_size(needed);
    let free = format_size(free);
    let reserve = format_size(reserve);

    Err(CopyError::Failed(format!(
        "not enough disk space on the target: {free} is free, and the copy needs at least {needed} more, plus a reserve of {reserve}"
    )))
}

impl Receiver {
    pub fn new(channel: Channel, root: File, reserve: u64, progress: Arc<Progress>) -> Receiver {
        Receiver { channel, root, reserve, progress, unchecked_bytes: 0, buffer: vec![0; CHUNK_BYTES] }
    }

    /// The summaries of the source and of the copy, which are computed at the same time.
    pub fn survey(&mut self) -> Result<(Summary, Summary), CopyError> {
        self.channel.send_now(&Message::Survey)?;
        let copy = survey(&self.root)?;
        let Message::Summary(source) = self.channel.receive()? else { return Err(invalid_message()) };
        Ok((source, copy))
    }

    /// Fails unless this many more bytes fit on the disk.
    pub fn check_space(&self, needed: u64) -> Result<(), CopyError> {
        check_space(&self.root, needed, self.reserve)
    }

    /// Copies what has changed, and syncs it to disk.
    pub fn pass(&mut self, is_final: bool) -> Result<(), CopyError> {
        self.pass_without_sync(is_final)?;
        Ok(nix::unistd::syncfs(&self.root)?)
    }

    /// For a copy that need not survive a crash.
    pub fn pass_without_sync(&mut self, is_final: bool) -> Result<(), CopyError> {
        self.channel.send_now(&Message::Pass { is_final })?;
        let root = self.root.try_clone()?;
        self.receive_directory(&root, b"", 0).map_err(|error| error.with_path(b""))
    }

    fn count_written_bytes(&mut self, bytes: u64) -> Result<(), CopyError> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes < BATCH_BYTES {
            return Ok(());
        }

        self.unchecked_bytes = 0;
        self.check_space(BATCH_BYTES)
    }

    fn receive_directory(&mut self, directory: &File, path: &[u8], depth: usize) -> Result<(), CopyError> {
        check_depth(depth)?;
        let mut existing_names = list_names(directory)?.into_iter().peekable();
        let mut last_name = Vec::new();
        loop {
            let message = self.channel.receive()?;
            let name = match &message {
                Message::Keep(name) | Message::Enter(name) => name,
                Message::File { name, .. } | Message::Special { name, .. } | Message::Link { name, .. } => {
                    name
                }
                Message::Leave(meta) => {
                    existing_names.try_for_each(|name| remove(directory, &name))?;
                    return Ok(meta.apply(directory)?);
                }
                _ => return Err(invalid_message()),
            };

            if !is_valid_name(name) || *name <= last_name {
                return Err(invalid_message());
            }

            last_name.clone_from(name);
            // Both sides list names in order, so the source lacks those that it has skipped.
            while let Some(stale_name) = existing_names.next_if(|existing| **existing < *last_name) {
                remove(directory, &stale_name)?;
            }

            let exists = existing_names.next_if(|existing| **existing == *last_name).is_some();
            let path = join_path(path, name);
            self.receive_entry(directory, message, exists, &path, depth)
                .map_err(|error| error.with_path(&path))?;
        }
    }

    fn receive_entry(
        &mut self,
        parent: &File,
        message: Message,
        exists: bool,
        path: &[u8],
        depth: usize,
    ) -> Result<(), CopyError> {
        let old = |name: &[u8]| exists.then(|| stat_at(parent, name)).transpose();
        let remove_existing = |name: &[u8]| if exists { remove(parent, name) } else { Ok(()) };
        self.count_written_bytes(ENTRY_BYTES)?;

        match message {
            Message::Keep(_) if exists => {}
            Message::Keep(_) => return Err(io::Error::other("it was removed from the copy").into()),
            Message::Enter(name) => {
                if old(&name)?.is_none_or(|old| file_type(old.st_mode) != SFlag::S_IFDIR) {
                    remove_existing(&name)?;
                    mkdirat(parent, &*name, Mode::S_IRWXU)?;
                }
                return self.receive_directory(
                    &open_entry(parent, &name, OFlag::O_DIRECTORY)?,
                    path,
                    depth + 1,
                );
            }
            Message::File { name, size, is_delta } => {
                // The file's other names may no longer share its content at the source.
                let is_unshared_file =
                    |old: FileStat| file_type(old.st_mode) == SFlag::S_IFREG && link_count(&old) == 1;
                let is_new = !is_delta || !old(&name)?.is_some_and(is_unshared_file);
                let file = if is_new {
                    remove_existing(&name)?;
                    let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
                    File::from(openat(parent, &*name, flags, Mode::S_IRUSR | Mode::S_IWUSR)?)
                } else {
                    let file = open_entry(parent, &name, OFlag::O_RDWR)?;
                    file.set_len(size)?;
                    file
                };

                if is_delta {
                    self.take_over_content(&file, size, is_new)?;
                }
                self.receive_content(&file, size, is_new)?;
            }
            Message::Special { name, target, device, meta } => {
                remove_existing(&name)?;
                match file_type(meta.mode) {
                    SFlag::S_IFLNK => symlinkat(&*target, parent, &*name)?,
                    kind => mknodat(parent, &*name, kind, Mode::empty(), device)?,
                }
                meta.apply_at(parent, &name)?;
            }
            Message::Link { name, first } => {
                let (directory, first) = self.parent_of(&first)?;
                let inode = stat_at(&directory, first)?.st_ino;
                if old(&name)?.is_none_or(|old| old.st_ino != inode) {
                    remove_existing(&name)?;
                    linkat(&directory, first, parent, &*name, AtFlags::empty())?;
                }
            }
            _ => return Err(invalid_message()),
        }

        self.progress.files.fetch_add(1, Relaxed);
        Ok(())
    }

    /// The directory of an earlier entry, and its name.
    fn parent_of<'a>(&self, path: &'a [u8]) -> Result<(File, &'a [u8]), CopyError> {
        let mut parts = path.split(|byte| *byte == 0);
        if !parts.clone().all(is_valid_name) {
            return Err(invalid_message());
        }

        let name = parts.next_back().unwrap_or_default();
        let enter = |parent: File, name| open_entry(&parent, name, OFlag::O_DIRECTORY);
        Ok((parts.try_fold(self.root.try_clone()?, enter)?, name))
    }

    /// Copies a large file directly, if the source is in this process. Only its `Close` then follows in the stream.
    fn take_over_content(&self, copy: &File, size: u64, is_new: bool) -> Result<(), CopyError> {
        let LargeFiles::TakeOver(files) = &self.channel.large_files else { return Ok(()) };
        let source = files.recv().map_err(|error| CopyError::Lost(error.to_string()))?;
        let reserve = self.reserve;

        copy.set_len(size)?;
        FilePair { source: &source, copy, size, is_new }.update(|| check_space(copy, STRIPE_BYTES, reserve))
    }

    fn receive_content(&mut self, file: &File, size: u64, is_new: bool) -> Result<(), CopyError> {
        let end_of = |offset: u64, length| offset.checked_add(length).filter(|end| *end <= size);
        let mut written_end = 0;
        let mut flushed_end = 0;
        loop {
            match self.channel.receive()? {
                Message::Data { offset, length } => {
                    written_end = end_of(offset, length.into()).ok_or_else(invalid_message)?;
                    self.count_written_bytes(length.into())?;

                    let bytes = self.buffer.get_mut(..length as usize).ok_or_else(invalid_message)?;
                    self.channel.input.read_exact(bytes).map_err(stream_lost)?;
                    file.write_all_at(bytes, offset)?;
                    self.progress.bytes.fetch_add(length.into(), Relaxed);

                    // This starts the writeback. A large backlog would delay the store's syncs on the same disk.
                    if is_new && written_end >= flushed_end + BATCH_BYTES {
                        let length = NonZeroU64::new(written_end - flushed_end);
                        let _ = rustix::fs::fadvise(file, flushed_end, length, Advice::DontNeed);
                        flushed_end = written_end;
                    }
                }
                Message::Hole { .. } if is_new => {}
                Message::Hole { offset, length } => {
                    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                    rustix::fs::fallocate(file, flags, offset, length).map_err(io::Error::from)?;
                }
                Message::Compare { offset, length } if length <= WINDOW_BYTES => {
                    let end = end_of(offset, length).ok_or_else(invalid_message)?;
                    let local_hashes =
                        if is_new { Vec::new() } else { block_hashes(file, offset, end, &mut self.buffer)? };
                    self.channel.send_now(&Message::Hashes(local_hashes))?;
                }
                Message::Close(meta) => {
                    if is_new && written_end < size {
                        file.set_len(size)?;
                    }
                    return Ok(meta.apply(file)?);
                }
                _ => return Err(invalid_message()),
            }
        }
    }
}

impl Meta {
    /// The owner comes first, because changing it clears setuid bits and capabilities.
    fn apply(&self, file: &File) -> io::Result<()> {
        fchown(file, Some(self.owner.0.into()), Some(self.owner.1.into()))?;
        for name in self.stale_xattrs(xattr_names(file.list_xattr())?) {
            file.remove_xattr(name)?;
        }
        for (name, value) in &self.xattrs {
            file.set_xattr(OsStr::from_bytes(name), value)?;
        }

        fchmod(file, Mode::from_bits_truncate(self.mode))?;
        let [accessed, modified] = self.times();
        Ok(futimens(file, &accessed, &modified)?)
    }

    /// For an entry that was just created with this type, and cannot be opened.
    fn apply_at(&self, parent: &File, name: &[u8]) -> io::Result<()> {
        let (user, group) = self.owner;
        let path = path_in(parent, name);
        fchownat(parent, name, Some(user.into()), Some(group.into()), AtFlags::AT_SYMLINK_NOFOLLOW)?;

        for name in self.stale_xattrs(xattr_names(xattr::list(&path))?) {
            xattr::remove(&path, name)?;
        }
        for (name, value) in &self.xattrs {
            xattr::set(&path, OsStr::from_bytes(name), value)?;
        }

        if file_type(self.mode) != SFlag::S_IFLNK {
            fchmodat(parent, name, Mode::from_bits_truncate(self.mode), FchmodatFlags::FollowSymlink)?;
        }

        let [accessed, modified] = self.times();
        Ok(utimensat(parent, name, &accessed, &modified, UtimensatFlags::NoFollowSymlink)?)
    }

    /// The attributes that the source does not have, such as an inherited ACL.
    fn stale_xattrs(&self, existing_names: Vec<OsString>) -> impl Iterator<Item = OsString> {
        existing_names
            .into_iter()
            .filter(|name| !self.xattrs.iter().any(|(source_name, _)| source_name == name.as_bytes()))
    }

    fn times(&self) -> [TimeSpec; 2] {
        [self.accessed, self.modified].map(|(seconds, nanoseconds)| TimeSpec::new(seconds, nanoseconds))
    }
}
