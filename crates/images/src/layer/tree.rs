//! The directory that a layer is unpacked into. Paths are resolved in this layer first and then in the lower
//! ones, and never lead outside. Implicit parent directories inherit the lower layers' metadata, and hard
//! link targets in lower layers are copied up.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, AtFlags, OFlag, openat, readlinkat};
use nix::sys::stat::{FileStat, Mode, SFlag, fstat, fstatat, mkdirat, mknodat};
use nix::unistd::{UnlinkatFlags, unlinkat};
use xattr::FileExt;

use super::lower::{LowerEntry, LowerLayers, OPAQUE_XATTR, reopen};
use super::make;
use super::meta::Meta;
use crate::in_root::open_no_follow;

/// The limit on symlinks followed in one path, the same as the kernel's.
pub(super) const MAX_SYMLINKS: usize = 40;

pub(super) struct Tree<'a> {
    root: OwnedFd,
    lower_layers: LowerLayers<'a>,
    /// Caches the last parent directory. Entries are ordered, so the next one usually has the same parent.
    last_parent: Option<(PathBuf, Rc<OpenDirectory>)>,
    /// Directory metadata, which `finish` applies.
    directories: BTreeMap<PathBuf, Meta>,
    /// Whited-out paths. An entry of this layer at such a path is kept, whether it precedes or follows the
    /// whiteout.
    hidden: BTreeSet<PathBuf>,
    /// Opaque directories, whose contents in lower layers are hidden.
    opaque: BTreeSet<PathBuf>,
    /// Files copied up from lower layers because they are hard link targets.
    copied_up: BTreeSet<PathBuf>,
    /// Whether the result depends on the lower layers.
    depends_on_lower: bool,
}

/// A directory of the layer.
pub(super) struct OpenDirectory {
    /// The resolved path, without symlinks.
    pub path: PathBuf,
    pub directory: OwnedFd,
}

impl<'a> Tree<'a> {
    pub fn new(root: &Path, lower_layers: &'a [PathBuf]) -> io::Result<Tree<'a>> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        Ok(Tree {
            root: openat(AT_FDCWD, root, flags, Mode::empty())?,
            lower_layers: LowerLayers(lower_layers),
            last_parent: None,
            directories: BTreeMap::new(),
            hidden: BTreeSet::new(),
            opaque: BTreeSet::new(),
            copied_up: BTreeSet::new(),
            depends_on_lower: false,
        })
    }

    /// Opens the directory at a path, creating it if it is missing.
    pub fn ensure_directory(&mut self, path: &Path) -> io::Result<Rc<OpenDirectory>> {
        if let Some((_, directory)) = self.last_parent.as_ref().filter(|(cached_path, _)| cached_path == path)
        {
            return Ok(directory.clone());
        }

        let resolved = self.resolve(path, true)?;
        let directory = Rc::new(OpenDirectory { directory: self.open(&resolved)?, path: resolved });
        self.last_parent = Some((path.to_owned(), directory.clone()));

        Ok(directory)
    }

    /// Opens the directory at an already resolved path, creating it in this layer if needed. A symlink is an error.
    fn ensure_resolved_directory(&mut self, resolved: &Path) -> io::Result<OwnedFd> {
        let mut current = PathBuf::new();
        for name in resolved {
            current.push(name);
            if self.enter(&current, true)?.is_some() {
                return Err(Errno::ELOOP.into());
            }
        }

        self.open(resolved)
    }

    fn open(&self, resolved: &Path) -> io::Result<OwnedFd> {
        open_no_follow(&self.root, resolved, OFlag::O_RDONLY | OFlag::O_DIRECTORY)
    }

    /// Resolves the symlinks in a directory path. Creates missing directories if `creates` is set.
    fn resolve(&mut self, path: &Path, creates: bool) -> io::Result<PathBuf> {
        let mut resolved = PathBuf::new();
        let mut links = 0;
        let mut pending: Vec<OsString> = path.iter().rev().map(OsStr::to_owned).collect();
        while let Some(name) = pending.pop() {
            match name.as_encoded_bytes() {
                b"/" => resolved = PathBuf::new(),
                b"." => {}
                b".." => {
                    resolved.pop();
                }
                _ => {
                    let current = resolved.join(&name);
                    let Some(target) = self.enter(&current, creates)? else {
                        resolved = current;
                        continue;
                    };

                    links += 1;
                    if links > MAX_SYMLINKS {
                        return Err(Errno::ELOOP.into());
                    }

                    pending.extend(Path::new(&target).iter().rev().map(OsStr::to_owned));
                }
            }
        }

        Ok(resolved)
    }

    /// Returns the target if `path` is a symlink. Otherwise creates the directory if it is missing and `creates`
    /// is set.
    fn enter(&mut self, path: &Path, creates: bool) -> io::Result<Option<OsString>> {
        match open_no_follow(&self.root, path, OFlag::O_PATH) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            entry => {
                let entry = entry?;
                return match file_type(&fstat(&entry)?) {
                    libc::S_IFDIR => Ok(None),
                    libc::S_IFLNK => Ok(Some(readlinkat(&entry, "")?)),
                    _ => Err(Errno::ENOTDIR.into()),
                };
            }
        }

        let meta = match self.find_lower(path)? {
            Some(LowerEntry::Directory(entry)) => Some(Meta::from_file(&entry)?),
            Some(LowerEntry::Other(entry, stat)) if file_type(&stat) == libc::S_IFLNK => {
                return Ok(Some(readlinkat(&entry, "")?));
            }
            _ => None,
        };

        if !creates {
            return Ok(None);
        }

        let (parent, name) = self.open_parent(path)?;
        mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?;
        if let Some(meta) = meta {
            self.directories.insert(path.to_owned(), meta);
        }

        Ok(None)
    }

    fn find_lower(&mut self, path: &Path) -> io::Result<Option<LowerEntry>> {
        self.depends_on_lower = true;
        if self.is_hidden(path) { Ok(None) } else { self.lower_layers.find(path) }
    }

    fn is_hidden(&self, path: &Path) -> bool {
        self.hidden.contains(path) || self.has_hidden_ancestor(path)
    }

    fn has_hidden_ancestor(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|path| self.hidden.contains(path) || self.opaque.contains(path))
    }

    fn open_parent<'p>(&self, path: &'p Path) -> io::Result<(OwnedFd, &'p OsStr)> {
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        Ok((self.open(path.parent().unwrap_or(Path::new("")))?, name))
    }

    /// Records that an entry was created. For a directory, `directory` is the metadata that `finish` applies.
    pub fn record_created(&mut self, path: PathBuf, directory: Option<Meta>) {
        self.copied_up.remove(&path);
        if let Some(meta) = directory {
            self.directories.insert(path, meta);
        }
    }

    /// Hides the lower layers' entry of this name, whether or not this layer recreates it.
    pub fn hide(&mut self, directory: &Path, name: &OsStr) -> io::Result<()> {
        self.depends_on_lower = true;
        let directory = self.resolve(directory, false)?;
        self.hidden.insert(directory.join(name));
        Ok(())
    }

    /// Hides the lower layers' contents of a directory.
    pub fn make_opaque(&mut self, directory: &Path) -> io::Result<()> {
        self.depends_on_lower = true;
        let directory = self.resolve(directory, false)?;
        self.opaque.insert(directory);
        Ok(())
    }

    /// The parent directory and name of a hard link's target, which is copied up if necessary.
    pub fn link_source<'p>(&mut self, target: &'p Path) -> io::Result<(OwnedFd, &'p OsStr)> {
        let name = target.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let path = self.resolve(target.parent().unwrap_or(Path::new("")), true)?.join(name);
        let (parent, _) = self.open_parent(&path)?;
        if let Err(Errno::ENOENT) = fstatat(&parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            self.copy_up(&parent, name, &path)?;
            self.copied_up.insert(path);
        }

        Ok((parent, name))
    }

    fn copy_up(&mut self, parent: &OwnedFd, name: &OsStr, path: &Path) -> io::Result<()> {
        let Some(LowerEntry::Other(entry, stat)) = self.find_lower(path)? else {
            return Err(io::ErrorKind::NotFound.into());
        };

        match file_type(&stat) {
            libc::S_IFREG => {
                let mut file = reopen(&entry)?;
                make::file(parent, name, &Meta::from_file(&file)?, &mut file, u64::MAX).map(drop)
            }
            libc::S_IFLNK => make::symlink(parent, name, &readlinkat(&entry, "")?, &Meta::from_stat(&stat)),
            _ => make::fifo(parent, name, &Meta::from_stat(&stat)),
        }
    }

    /// Writes the whiteouts, then sets directory modes and times, deepest first, now that nothing more is
    /// written to them. Returns whether the result depends on the lower layers. An error includes the failing
    /// path.
    pub fn finish(mut self) -> Result<bool, (PathBuf, io::Error)> {
        let for_each_path = |paths: Vec<PathBuf>, act: &mut dyn FnMut(&Path) -> io::Result<()>| {
            paths.into_iter().try_for_each(|path| match act(&path) {
                // Ignore paths that a later entry of the archive replaced.
                Err(error) if !is_replaced(&error) => Err((path, error)),
                _ => Ok(()),
            })
        };

        let hidden_copies = self.copied_up.iter().filter(|path| self.is_hidden(path)).cloned().collect();
        for_each_path(hidden_copies, &mut |path| {
            let (parent, name) = self.open_parent(path)?;
            Ok(unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir)?)
        })?;

        let whiteouts = self.hidden.iter().filter(|path| !self.has_hidden_ancestor(path)).cloned().collect();
        for_each_path(whiteouts, &mut |path| self.white_out(path))?;

        let opaque_directories = self.opaque.iter().filter(|path| !self.is_hidden(path)).cloned().collect();
        for_each_path(opaque_directories, &mut |path| match self.lower_layers.find(path)? {
            Some(LowerEntry::Directory(_)) => mark_opaque(self.ensure_resolved_directory(path)?),
            _ => Ok(()),
        })?;

        for (path, meta) in std::mem::take(&mut self.directories).into_iter().rev() {
            for_each_path(vec![path], &mut |path| meta.apply(&File::from(self.open(path)?)))?;
        }

        Ok(self.depends_on_lower)
    }

    /// Hides a path of the lower layers. An entry of this layer at that path is kept; a directory is made opaque.
    fn white_out(&mut self, path: &Path) -> io::Result<()> {
        if self.lower_layers.find(path)?.is_none() {
            // A whiteout that hides nothing would show up in directory listings.
            return Ok(());
        }

        let parent = self.ensure_resolved_directory(path.parent().unwrap_or(Path::new("")))?;
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        match mknodat(&parent, name, SFlag::S_IFCHR, Mode::empty(), 0) {
            Err(Errno::EEXIST) => mark_opaque(self.open(path)?),
            result => Ok(result?),
        }
    }
}

fn file_type(stat: &FileStat) -> libc::mode_t {
    stat.st_mode & libc::S_IFMT
}

fn mark_opaque(directory: OwnedFd) -> io::Result<()> {
    File::from(directory).set_xattr(OPAQUE_XATTR, b"y")
}

fn is_replaced(error: &io::Error) -> bool {
    let code = error.raw_os_error().map(Errno::from_raw);
    matches!(code, Some(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP))
}
