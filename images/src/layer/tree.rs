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

use super::below::{Below, Lower, OPAQUE, reopen};
use super::make;
use super::meta::Meta;
use crate::inroot::open_real;

/// As the kernel has it.
pub(super) const LINKS_MAX: usize = 40;

pub(super) struct Tree<'a> {
    root: OwnedFd,
    below: Below<'a>,
    /// The last parent directory: entries come in order, so it is nearly always the next one's too.
    last: Option<(PathBuf, Rc<Place>)>,
    /// What is set at the end.
    directories: BTreeMap<PathBuf, Meta>,
    /// Names that lower layers have and this one does not, unless it makes them anew, before or behind.
    hidden: BTreeSet<PathBuf>,
    /// Directories of which only this layer's contents count.
    emptied: BTreeSet<PathBuf>,
    /// Files of lower layers that are here because a link names them.
    copied: BTreeSet<PathBuf>,
    /// Whether what lies below was asked for.
    depends: bool,
}

/// A directory of the layer.
pub(super) struct Place {
    /// Without symlinks.
    pub path: PathBuf,
    pub directory: OwnedFd,
}

impl<'a> Tree<'a> {
    pub fn new(root: &Path, below: &'a [PathBuf]) -> io::Result<Tree<'a>> {
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        Ok(Tree {
            root: openat(AT_FDCWD, root, flags, Mode::empty())?,
            below: Below(below),
            last: None,
            directories: BTreeMap::new(),
            hidden: BTreeSet::new(),
            emptied: BTreeSet::new(),
            copied: BTreeSet::new(),
            depends: false,
        })
    }

    /// The directory at a path; it is made if it lacks.
    pub fn place(&mut self, path: &Path) -> io::Result<Rc<Place>> {
        if let Some((_, place)) = self.last.as_ref().filter(|(known, _)| known == path) {
            return Ok(place.clone());
        }
        let real = self.resolve(path, true)?;
        let place = Rc::new(Place { directory: self.open(&real)?, path: real });
        self.last = Some((path.to_owned(), place.clone()));
        Ok(place)
    }

    /// The directory at a path that had no symlinks when it was resolved.
    fn raise(&mut self, real: &Path) -> io::Result<OwnedFd> {
        let mut here = PathBuf::new();
        for name in real {
            here.push(name);
            if self.enter(&here, true)?.is_some() {
                return Err(Errno::ELOOP.into());
            }
        }
        self.open(real)
    }

    fn open(&self, real: &Path) -> io::Result<OwnedFd> {
        open_real(&self.root, real, OFlag::O_RDONLY | OFlag::O_DIRECTORY)
    }

    /// The path of a directory without symlinks. What lacks is made, if wanted.
    fn resolve(&mut self, path: &Path, makes: bool) -> io::Result<PathBuf> {
        let (mut real, mut links) = (PathBuf::new(), 0);
        let mut rest: Vec<OsString> = path.iter().rev().map(OsStr::to_owned).collect();
        while let Some(name) = rest.pop() {
            match name.as_encoded_bytes() {
                b"/" => real = PathBuf::new(),
                b"." => {}
                b".." => drop(real.pop()),
                _ => {
                    let here = real.join(&name);
                    let Some(target) = self.enter(&here, makes)? else {
                        real = here;
                        continue;
                    };
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::ELOOP.into());
                    }
                    rest.extend(Path::new(&target).iter().rev().map(OsStr::to_owned));
                }
            }
        }
        Ok(real)
    }

    /// Makes sure that there is a directory, if wanted. Of a symlink it tells the target instead.
    fn enter(&mut self, at: &Path, makes: bool) -> io::Result<Option<OsString>> {
        match open_real(&self.root, at, OFlag::O_PATH) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => {
                let found = found?;
                return match kind(&fstat(&found)?) {
                    libc::S_IFDIR => Ok(None),
                    libc::S_IFLNK => Ok(Some(readlinkat(&found, "")?)),
                    _ => Err(Errno::ENOTDIR.into()),
                };
            }
        }
        let meta = match self.lower(at)? {
            Some(Lower::Directory(found)) => Some(Meta::of_file(&found)?),
            Some(Lower::Other(found, stat)) if kind(&stat) == libc::S_IFLNK => {
                return Ok(Some(readlinkat(&found, "")?));
            }
            _ => None,
        };
        if !makes {
            return Ok(None);
        }
        let (parent, name) = self.split(at)?;
        mkdirat(&parent, name, Mode::from_bits_truncate(0o755))?;
        self.directories.extend(meta.map(|meta| (at.to_owned(), meta)));
        Ok(None)
    }

    fn lower(&mut self, at: &Path) -> io::Result<Option<Lower>> {
        self.depends = true;
        if self.is_hidden(at) { Ok(None) } else { self.below.find(at) }
    }

    fn is_hidden(&self, at: &Path) -> bool {
        self.hidden.contains(at) || self.is_in_hidden(at)
    }

    fn is_in_hidden(&self, at: &Path) -> bool {
        at.ancestors().skip(1).any(|path| self.hidden.contains(path) || self.emptied.contains(path))
    }

    fn split<'p>(&self, at: &'p Path) -> io::Result<(OwnedFd, &'p OsStr)> {
        let name = at.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        Ok((self.open(at.parent().unwrap_or(Path::new("")))?, name))
    }

    /// An entry of this layer is here now, with this to be set at the end if it is a directory.
    pub fn made(&mut self, at: PathBuf, directory: Option<Meta>) {
        self.copied.remove(&at);
        self.directories.extend(directory.map(|meta| (at, meta)));
    }

    /// What lower layers have under a name is hidden, whether this one makes it anew or not.
    pub fn hide(&mut self, directory: &Path, name: &OsStr) -> io::Result<()> {
        self.depends = true;
        let directory = self.resolve(directory, false)?;
        self.hidden.insert(directory.join(name));
        Ok(())
    }

    /// What lower layers have in a directory is hidden.
    pub fn empty(&mut self, directory: &Path) -> io::Result<()> {
        self.depends = true;
        let directory = self.resolve(directory, false)?;
        self.emptied.insert(directory);
        Ok(())
    }

    /// The directory and the name of what a hard link names.
    pub fn linked<'p>(&mut self, target: &'p Path) -> io::Result<(OwnedFd, &'p OsStr)> {
        let name = target.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        let at = self.resolve(target.parent().unwrap_or(Path::new("")), true)?.join(name);
        let (parent, _) = self.split(&at)?;
        if let Err(Errno::ENOENT) = fstatat(&parent, name, AtFlags::AT_SYMLINK_NOFOLLOW) {
            self.copy_up(&parent, name, &at)?;
            self.copied.insert(at);
        }
        Ok((parent, name))
    }

    fn copy_up(&mut self, parent: &OwnedFd, name: &OsStr, at: &Path) -> io::Result<()> {
        let Some(Lower::Other(found, stat)) = self.lower(at)? else {
            return Err(io::ErrorKind::NotFound.into());
        };
        match kind(&stat) {
            libc::S_IFREG => {
                let mut file = reopen(&found)?;
                make::file(parent, name, &Meta::of_file(&file)?, &mut file, u64::MAX).map(drop)
            }
            libc::S_IFLNK => make::symlink(parent, name, &readlinkat(&found, "")?, &Meta::of_stat(&stat)),
            _ => make::fifo(parent, name, &Meta::of_stat(&stat)),
        }
    }

    /// What lower layers have and this one has not; then modes and times of directories, deepest first, now that nothing
    /// more is written into them. Returns whether the layers below made a difference; an error names its path.
    pub fn finish(mut self) -> Result<bool, (PathBuf, io::Error)> {
        let each = |paths: Vec<PathBuf>, act: &mut dyn FnMut(&Path) -> io::Result<()>| {
            paths.into_iter().try_for_each(|path| match act(&path) {
                // Replaced by something else later in the archive.
                Err(error) if !is_replaced(&error) => Err((path, error)),
                _ => Ok(()),
            })
        };
        let copied = self.copied.iter().filter(|path| self.is_hidden(path)).cloned().collect();
        each(copied, &mut |path| {
            let (parent, name) = self.split(path)?;
            Ok(unlinkat(&parent, name, UnlinkatFlags::NoRemoveDir)?)
        })?;
        let hidden = self.hidden.iter().filter(|path| !self.is_in_hidden(path)).cloned().collect();
        each(hidden, &mut |path| self.white_out(path))?;
        let emptied = self.emptied.iter().filter(|path| !self.is_hidden(path)).cloned().collect();
        each(emptied, &mut |path| match self.below.find(path)? {
            Some(Lower::Directory(_)) => mark_opaque(self.raise(path)?),
            _ => Ok(()),
        })?;
        for (path, meta) in std::mem::take(&mut self.directories).into_iter().rev() {
            each(vec![path], &mut |path| meta.apply(&File::from(self.open(path)?)))?;
        }
        Ok(self.depends)
    }

    /// Hides a name of lower layers. What this one has there stays, a directory without what they have in it.
    fn white_out(&mut self, path: &Path) -> io::Result<()> {
        if self.below.find(path)?.is_none() {
            // The kernel lists whiteouts that hide nothing.
            return Ok(());
        }
        let parent = self.raise(path.parent().unwrap_or(Path::new("")))?;
        let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
        match mknodat(&parent, name, SFlag::S_IFCHR, Mode::empty(), 0) {
            Err(Errno::EEXIST) => mark_opaque(self.open(path)?),
            done => Ok(done?),
        }
    }
}

fn kind(stat: &FileStat) -> libc::mode_t {
    stat.st_mode & libc::S_IFMT
}

fn mark_opaque(directory: OwnedFd) -> io::Result<()> {
    File::from(directory).set_xattr(OPAQUE, b"y")
}

fn is_replaced(error: &io::Error) -> bool {
    let code = error.raw_os_error().map(Errno::from_raw);
    matches!(code, Some(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP))
}
