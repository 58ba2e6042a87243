//! Extracts a streamed tar archive into an existing directory, for `cp`.
//!
//! Neither the archive nor the destination is trusted: see [`Confinement`]. A file appears under its name only when
//! it is complete. A directory never replaces a file, nor a file a directory. Devices are skipped.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use nix::errno::Errno;
use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat, openat2, renameat};
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, fchmod, fstat, fstatat, mkdirat, utimensat};
use nix::sys::statfs::{TMPFS_MAGIC, fstatfs};
use nix::unistd::{Gid, Uid, UnlinkatFlags, fchownat, linkat, mkfifoat, symlinkat, unlinkat};
use portable::archive::with_path;
use tar::EntryType;

use super::export::{is_on_kernel_file_system, kernel_error};
use super::meta::Meta;
use super::pax::Records;
use super::{LayerError, MAX_LAYER_BYTES, decompress, for_each_entry, link_target, make, normalize, sparse};
use crate::durable::Unsynced;
use crate::in_root::{make_dirs_in_root, open_in_root, open_no_follow};

/// Where an archive is extracted, and how its entries are kept there.
pub enum Confinement<'a> {
    /// Into `directory` of a container. Symlinks are resolved as the container would resolve them.
    Container { root: &'a OwnedFd, directory: &'a Path, allows_tmpfs: bool },
    /// Into a directory of the client. Every entry must be `name` or below it, and no symlink is followed. The name
    /// `.` stands for the directory itself.
    Local { directory: &'a OwnedFd, name: &'a Path },
}

/// `owner` replaces the owners in the archive, which may be compressed with gzip or zstd. Returns what has changed in
/// a container, for the caller to sync.
pub fn extract(
    archive: impl BufRead,
    confinement: &Confinement<'_>,
    owner: Option<(u32, u32)>,
) -> io::Result<Unsynced> {
    let mut extractor =
        Extractor { confinement, owner, open_directories: Vec::new(), unsynced: Unsynced::default() };
    let read_result = for_each_entry(decompress(archive)?, &mut |path, records, header, target, data| {
        let write_error = |source| LayerError::Write { path: path.into(), source };
        extractor.extract_entry(path, records, header, target, data).map_err(write_error)
    });
    let close_result = extractor.close_directories(None);

    read_result.map_err(|error| match error {
        LayerError::Write { path, source } => with_path(&path)(source),
        LayerError::Corrupted(cause) if cause.kind() == ErrorKind::ConnectionAborted => cause,
        LayerError::Corrupted(cause) => {
            io::Error::other(format!("invalid or incomplete tar archive: {cause}"))
        }
        other => io::Error::other(other.to_string().replace("layer", "archive")),
    })?;

    close_result.map(|()| extractor.unsynced)
}

struct Extractor<'a> {
    confinement: &'a Confinement<'a>,
    owner: Option<(u32, u32)>,
    /// The directories above the current entry. Their modes and times are set when the archive leaves them.
    open_directories: Vec<(PathBuf, File, Meta)>,
    unsynced: Unsynced,
}

impl Extractor<'_> {
    fn extract_entry(
        &mut self,
        path: &Path,
        records: &Records<'_>,
        header: &tar::Header,
        target: Option<&[u8]>,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        let kind = super::entry_type(header, path);
        if matches!(kind, EntryType::XGlobalHeader | EntryType::Char | EntryType::Block) {
            return Ok(());
        }

        let path = self.checked_path(path)?;
        self.close_directories(Some(&path))?;

        // The destination keeps its own mode and owner.
        let Some(name) = path.file_name() else { return Ok(()) };

        let parent = self.ensure_parent(&path)?;
        self.mark_unsynced(&parent)?;

        let meta = self.meta(header, records)?;
        let target =
            || link_target(target, records).ok_or_else(|| io::Error::other("the link has no target"));
        match kind {
            EntryType::Directory => self.extract_directory(&parent, name, &path, meta),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                match sparse::size(records) {
                    None if kind != EntryType::GNUSparse => {
                        let size = records.number("size").map_or_else(|| header.entry_size(), Ok)?;
                        self.extract_file(&parent, name, &meta, data, size)
                    }
                    None if header.size()? <= MAX_LAYER_BYTES => {
                        self.extract_file(&parent, name, &meta, data, header.size()?)
                    }
                    Some(Some(size @ ..=MAX_LAYER_BYTES)) => {
                        self.extract_file(&parent, name, &meta, &mut sparse::Expanded::new(data, size)?, size)
                    }
                    _ => Err(io::Error::other("the sparse file is too large or in an unsupported format")),
                }
            }
            EntryType::Symlink => replace(&parent, name, |temporary| {
                symlinkat(target()?.as_os_str(), &parent, temporary)?;
                set_owner_and_time(&parent, temporary, &meta)
            }),
            EntryType::Fifo => replace(&parent, name, |temporary| {
                mkfifoat(&parent, temporary, meta.mode)?;
                set_owner_and_time(&parent, temporary, &meta)
            }),
            EntryType::Link => {
                let original = self.checked_path(Path::new(&target()?))?;
                let original_parent = self.ensure_parent(&original)?;
                let original = original.file_name().unwrap_or_default();
                replace(&parent, name, |temporary| {
                    Ok(linkat(&original_parent, original, &parent, temporary, AtFlags::empty())?)
                })
            }
            _ => Err(io::Error::other("unknown type of archive entry")),
        }
    }

    fn mark_unsynced(&mut self, file: impl AsFd) -> io::Result<()> {
        match self.confinement {
            Confinement::Container { .. } => self.unsynced.add(file),
            Confinement::Local { .. } => Ok(()),
        }
    }

    /// An entry's path relative to the destination.
    fn checked_path(&self, path: &Path) -> io::Result<PathBuf> {
        let is_inside = |path: &PathBuf| match self.confinement {
            Confinement::Local { name, .. } => *name == Path::new(".") || path.starts_with(name),
            Confinement::Container { .. } => true,
        };
        let path = normalize(path).ok().filter(is_inside);
        path.ok_or_else(|| io::Error::other("the path is invalid or leads outside the destination"))
    }

    /// Opens the directory that contains an entry. Archives need not list directories, so it is created if needed.
    fn ensure_parent(&self, path: &Path) -> io::Result<OwnedFd> {
        let parent = path.parent().unwrap_or(Path::new(""));
        match *self.confinement {
            Confinement::Container { root, directory, .. } => {
                let parent = make_dirs_in_root(root, &directory.join(parent))?;
                self.check_file_system(&parent)?;
                Ok(parent)
            }
            Confinement::Local { directory, .. } => {
                parent.iter().try_fold(directory.try_clone()?, |ancestor, name| {
                    let _ = mkdirat(&ancestor, name, Mode::from_bits_truncate(0o755));
                    open_no_follow(&ancestor, Path::new(name), OFlag::O_PATH | OFlag::O_DIRECTORY)
                })
            }
        }
    }

    fn check_file_system(&self, file: &OwnedFd) -> io::Result<()> {
        match self.confinement {
            _ if is_on_kernel_file_system(file)? => Err(kernel_error()),
            Confinement::Container { allows_tmpfs: false, .. }
                if fstatfs(file)?.filesystem_type() == TMPFS_MAGIC =>
            {
                Err(io::Error::other(
                    "a copy to a tmpfs would bypass the container's memory limit: use 'skein exec -i'",
                ))
            }
            _ => Ok(()),
        }
    }

    fn meta(&self, header: &tar::Header, records: &Records<'_>) -> io::Result<Meta> {
        let mut meta = Meta::from_entry(header, records)?;
        if let Some((uid, gid)) = self.owner {
            meta.owner = (Uid::from_raw(uid), Gid::from_raw(gid));

            // A container must not be able to hand out programs that run with the client's privileges.
            if let Confinement::Local { .. } = self.confinement {
                meta.mode -= Mode::S_ISUID | Mode::S_ISGID;
                meta.xattrs.clear();
            }
        }

        Ok(meta)
    }

    fn extract_directory(
        &mut self,
        parent: &OwnedFd,
        name: &OsStr,
        path: &Path,
        meta: Meta,
    ) -> io::Result<()> {
        match mkdirat(parent, name, Mode::S_IRWXU) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(error) => return Err(error.into()),
        }

        let is_link_to_directory = || match *self.confinement {
            Confinement::Container { root, directory, .. } => {
                open_in_root(root, &directory.join(path), OFlag::O_PATH | OFlag::O_DIRECTORY).is_ok()
            }
            Confinement::Local { .. } => false,
        };

        match open_no_follow(parent, Path::new(name), OFlag::O_DIRECTORY) {
            Ok(directory) if is_on_kernel_file_system(&directory)? => {}
            Ok(directory) => self.open_directories.push((path.into(), directory.into(), meta)),
            Err(error) if error.kind() != ErrorKind::NotADirectory => return Err(error),
            // Such as /bin in an image with a merged /usr.
            Err(_) if is_link_to_directory() => {}
            Err(_) => return Err(io::Error::other("cannot overwrite a non-directory with a directory")),
        }

        Ok(())
    }

    fn extract_file(
        &mut self,
        parent: &OwnedFd,
        name: &OsStr,
        meta: &Meta,
        data: &mut dyn Read,
        size: u64,
    ) -> io::Result<()> {
        let mut fill = |mut file: File| {
            if make::write_sparse(&mut file, &mut data.take(size))? < size {
                return Err(io::Error::new(ErrorKind::UnexpectedEof, "the archive ends within this file"));
            }
            Ok(file)
        };

        if !is_mount_point(parent, name) {
            let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_CLOEXEC;
            return replace(parent, name, |temporary| {
                let file = fill(openat(parent, temporary, flags, Mode::S_IRUSR | Mode::S_IWUSR)?.into())?;
                self.mark_unsynced(&file)?;

                match meta.apply(&file) {
                    // File systems such as FAT have no owners and modes, and NFS may map root to another user.
                    Err(error) if error.kind() == ErrorKind::PermissionDenied && self.owner.is_some() => {
                        let _ = fchmod(&file, meta.mode - (Mode::S_ISUID | Mode::S_ISGID));
                        Ok(())
                    }
                    result => result,
                }
            });
        }

        // A mounted file is written in place, and keeps its mode and owner.
        let mount_point = open_no_follow(parent, Path::new(name), OFlag::O_PATH)?;
        self.check_file_system(&mount_point)?;

        if fstat(&mount_point)?.st_mode & libc::S_IFMT != libc::S_IFREG {
            return Err(io::Error::other("cannot overwrite a mount point that is not a regular file"));
        }

        let file = fill(File::create(format!("/proc/self/fd/{}", mount_point.as_raw_fd()))?)?;
        self.mark_unsynced(file)
    }

    /// Finishes the directories that do not contain `next`.
    fn close_directories(&mut self, next: Option<&Path>) -> io::Result<()> {
        let is_finished = |path: &Path| next.is_none_or(|next| next == path || !next.starts_with(path));
        while let Some((path, directory, meta)) = self.open_directories.pop_if(|(path, ..)| is_finished(path))
        {
            self.mark_unsynced(&directory)?;

            match meta.apply(&directory) {
                // The directory existed, and belongs to another user or is mounted read-only.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                    ) => {}
                result => result.map_err(with_path(&path))?,
            }
        }

        Ok(())
    }
}

/// Lets `create` make an entry under a temporary name, and renames it to `name`.
fn replace(parent: &OwnedFd, name: &OsStr, create: impl FnOnce(&str) -> io::Result<()>) -> io::Result<()> {
    static COUNT: AtomicU64 = AtomicU64::new(0);

    let existing = fstatat(parent, name, AtFlags::AT_SYMLINK_NOFOLLOW);
    if existing.is_ok_and(|stat| SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT == SFlag::S_IFDIR) {
        return Err(io::Error::other("cannot overwrite a directory with a non-directory"));
    }

    // From another mount namespace, the rename would succeed and unmount it in the container.
    if is_mount_point(parent, name) {
        return Err(io::Error::other("cannot replace a mount point"));
    }

    let temporary = format!(".skein-cp-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let remove = || unlinkat(parent, temporary.as_str(), UnlinkatFlags::NoRemoveDir).unwrap_or_default();

    // A process with the same ID may have been killed during a copy.
    remove();

    let result = create(&temporary).and_then(|()| Ok(renameat(parent, temporary.as_str(), parent, name)?));
    // Renaming also leaves it in place if both names are links to one file.
    remove();

    result
}

fn is_mount_point(parent: &OwnedFd, name: &OsStr) -> bool {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC);
    matches!(openat2(parent, name, how.resolve(ResolveFlag::RESOLVE_NO_XDEV)), Err(Errno::EXDEV))
}

fn set_owner_and_time(parent: &OwnedFd, name: &str, meta: &Meta) -> io::Result<()> {
    fchownat(parent, name, Some(meta.owner.0), Some(meta.owner.1), AtFlags::AT_SYMLINK_NOFOLLOW)?;
    Ok(utimensat(parent, name, &meta.modified, &meta.modified, UtimensatFlags::NoFollowSymlink)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt};

    use super::*;

    /// An archive of entries with a type, a literal name, and their contents or link target.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for (kind, name, text) in entries {
            let mut header = super::super::pack::header(*kind, 0o4755, (7, 7), 0);
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());

            let data = if kind.is_file() { text.as_bytes() } else { &[] };
            header.as_old_mut().linkname[..text.len() - data.len()]
                .copy_from_slice(&text.as_bytes()[data.len()..]);
            header.set_size(data.len() as u64);
            header.set_cksum();
            tar.append(&header, data).unwrap();
        }

        tar.into_inner().unwrap()
    }

    fn download(archive: &[u8], directory: &Path) -> io::Result<()> {
        let owner = directory.metadata().map(|stat| (stat.uid(), stat.gid())).ok();
        let directory = File::open(directory).unwrap().into();
        extract(archive, &Confinement::Local { directory: &directory, name: Path::new("top") }, owner)
            .map(drop)
    }

    #[test]
    fn a_download_writes_nothing_outside_its_destination() {
        use EntryType::{Directory, Link, Regular, Symlink};

        for entries in [
            &[(Regular, "top/../other", "x")][..],
            &[(Regular, "other", "x")],
            &[(Regular, "/other", "x")],
            &[(Symlink, "top", "."), (Regular, "top/other", "x")],
            &[(Symlink, "top/up", ".."), (Directory, "top/up", ""), (Regular, "top/up/other", "x")],
            &[(Link, "top/same", "other")],
            &[(Symlink, "top/up", ".."), (Link, "top/same", "top/up/other")],
        ] {
            let directory = tempfile::tempdir().unwrap();
            let other = directory.path().join("other");
            fs::write(&other, "kept").unwrap();
            assert!(download(&archive(entries), directory.path()).is_err(), "{entries:?}");
            assert_eq!((fs::read(&other).unwrap(), other.metadata().unwrap().nlink()), (b"kept".into(), 1));
        }
    }

    #[test]
    fn an_incomplete_file_replaces_nothing_and_a_complete_one_is_not_setuid() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().join("top");
        let whole = archive(&[(EntryType::Regular, "top", "new")]);

        fs::write(&top, "old").unwrap();
        // Cut after the header and two bytes of data.
        assert!(download(&whole[..514], directory.path()).is_err());
        assert_eq!(
            (fs::read(&top).unwrap(), fs::read_dir(directory.path()).unwrap().count()),
            (b"old".into(), 1)
        );

        download(&whole, directory.path()).unwrap();
        assert_eq!(
            (fs::read(&top).unwrap(), top.metadata().unwrap().permissions().mode()),
            (b"new".into(), 0o100_755)
        );
    }
}
