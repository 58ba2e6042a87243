//! Populates an empty volume with the image's files at the mount point: directories, files and links, with
//! owners, modes and times. Symlinks are never followed on either side, because another container may be
//! writing to the volume.
//!
//! A partial copy would make the volume count as populated forever. The files are therefore copied to a directory
//! inside the volume, which is synced and renamed before its entries move up. Any later call finishes an interrupted
//! one. Calls may overlap, also on several nodes, and never remove a file that a container has written.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::stat::{UtimensatFlags, utimensat};
use nix::sys::time::TimeSpec;

use super::meta::Meta;
use crate::durable::{self, Unsynced};
use crate::files;
use crate::in_root::{open_in_root, open_no_follow};

/// Each level holds three file descriptors and a stack frame.
const MAX_DEPTH: usize = 128;
const REMOVAL_ATTEMPTS: usize = 100;
/// The prefix of an incomplete copy.
const PARTIAL_PREFIX: &str = ".skein-fill-";
/// A complete and synced copy.
const COMPLETE_NAME: &str = ".skein-filled";

/// Copies the directory `path` of `root` into `volume`, if there is one and the volume is empty. Concurrent calls
/// need different values of `caller`. `sync` performs the one step that may wait long for a healthy disk.
pub fn fill_volume(
    root: impl AsFd,
    path: &Path,
    volume: &Path,
    caller: &str,
    sync: fn(Unsynced) -> io::Result<()>,
) -> io::Result<()> {
    let source = match open_in_root(root, path, OFlag::O_DIRECTORY) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => return Ok(()),
        source => File::from(source?),
    };
    if !volume.is_dir() {
        return Ok(());
    }

    let volume = File::open(volume)?;
    let partial_name = format!("{PARTIAL_PREFIX}{caller}");

    if is_empty(&volume)? {
        if is_empty(&source)? {
            return finish(&source, &volume);
        }

        let stage_result = stage(&source, &volume, &partial_name, sync);
        files::remove_tree(&path_of(&volume).join(&partial_name))?;
        // Otherwise, a concurrent call has won, and may have removed this one's copy.
        if is_empty(&volume)? {
            return stage_result;
        }
    }

    match publish(&source, &volume, &partial_name) {
        // There is no complete copy, or a concurrent call has finished it.
        Err(error) if is_gone(&error) => Ok(()),
        result => result,
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
}

fn path_of(directory: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()))
}

fn open_directory(parent: &File, name: impl AsRef<Path>) -> io::Result<File> {
    open_no_follow(parent, name.as_ref(), OFlag::O_DIRECTORY).map(File::from)
}

/// Incomplete copies do not count.
fn is_empty(directory: &File) -> io::Result<bool> {
    for entry in fs::read_dir(path_of(directory))? {
        if !entry?.file_name().as_bytes().starts_with(PARTIAL_PREFIX.as_bytes()) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn stage(
    source: &File,
    volume: &File,
    partial_name: &str,
    sync: fn(Unsynced) -> io::Result<()>,
) -> io::Result<()> {
    let path = path_of(volume).join(partial_name);
    files::remove_tree(&path)?;
    fs::create_dir(&path)?;

    let root = open_directory(volume, partial_name)?;
    let mut copy = TreeCopy { root: &root, first_copies: BTreeMap::new(), unsynced: Unsynced::default() };
    copy.copy_directory(source, &root, Path::new(""))?;
    sync(copy.unsynced)?;

    if is_empty(volume)? {
        fs::rename(path, path_of(volume).join(COMPLETE_NAME))?;
    }
    Ok(())
}

/// Moves the entries of the complete copy into the volume.
fn publish(source: &File, volume: &File, partial_name: &str) -> io::Result<()> {
    let complete_copy = open_directory(volume, COMPLETE_NAME)?;
    remove_partial_copies(volume, partial_name)?;

    let entries: Vec<_> = fs::read_dir(path_of(&complete_copy))?.collect::<io::Result<_>>()?;
    for entry in entries {
        let destination = path_of(volume).join(entry.file_name());
        let result = if destination.symlink_metadata().is_ok() {
            fs::remove_file(entry.path()).or_else(|_| fs::remove_dir_all(entry.path()))
        } else {
            fs::rename(entry.path(), destination)
        };

        match result {
            Err(error) if is_gone(&error) => {}
            result => result?,
        }
    }

    // No later call sets the owner and mode once the directory is gone.
    Meta::from_file(source)?.apply(volume)?;
    fs::remove_dir(path_of(volume).join(COMPLETE_NAME))?;
    finish(source, volume)
}

fn remove_partial_copies(volume: &File, own_name: &str) -> io::Result<()> {
    let volume = path_of(volume);
    let trash = volume.join(own_name);

    for name in files::names(&volume)? {
        // The rename keeps a call that is still running from publishing a half-removed copy.
        if name.starts_with(PARTIAL_PREFIX) && fs::rename(volume.join(name), &trash).is_ok() {
            // That call can add an entry until it finds its directory removed.
            for _ in 0..REMOVAL_ATTEMPTS {
                if files::remove_tree(&trash).is_ok() {
                    break;
                }
            }
        }
    }
    Ok(())
}

fn finish(source: &File, volume: &File) -> io::Result<()> {
    Meta::from_file(source)?.apply(volume)?;
    durable::sync(&path_of(volume))
}

/// A copy in progress.
struct TreeCopy<'a> {
    root: &'a File,
    /// The directory and name of the first copy of each file with several names, by device and inode.
    first_copies: BTreeMap<(u64, u64), (PathBuf, PathBuf)>,
    unsynced: Unsynced,
}

impl TreeCopy<'_> {
    /// `path` is that of `to`, relative to the root.
    fn copy_directory(&mut self, from: &File, to: &File, path: &Path) -> io::Result<()> {
        if path.iter().count() >= MAX_DEPTH {
            return Err(io::Error::other("the image's directories are nested too deeply"));
        }

        for entry in fs::read_dir(path_of(from))? {
            let entry = entry?;
            let name = PathBuf::from(entry.file_name());
            let metadata = entry.metadata()?;
            let inode = (metadata.dev(), metadata.ino());
            let destination = path_of(to).join(&name);

            if metadata.is_dir() {
                fs::create_dir(&destination)?;
                self.copy_directory(
                    &open_directory(from, &name)?,
                    &open_directory(to, &name)?,
                    &path.join(&name),
                )?;
            } else if metadata.is_symlink() {
                symlink(fs::read_link(entry.path())?, &destination)?;
                lchown(&destination, Some(metadata.uid()), Some(metadata.gid()))?;
                let time = TimeSpec::new(metadata.mtime(), metadata.mtime_nsec());
                utimensat(to, &name, &time, &time, UtimensatFlags::NoFollowSymlink)?;
            } else if metadata.is_file() && !self.try_link(inode, &destination) {
                let mut original = File::from(open_no_follow(from, &name, OFlag::O_RDONLY)?);
                let mut file = File::create_new(&destination)?;
                io::copy(&mut original, &mut file)?;
                Meta::from_file(&original)?.apply(&file)?;
                self.unsynced.add(file)?;

                if metadata.nlink() > 1 {
                    self.first_copies.insert(inode, (path.into(), name));
                }
            }
        }

        Meta::from_file(from)?.apply(to)?;
        self.unsynced.add(to)
    }

    /// Returns whether `new` was linked to an earlier copy. Not every file system has hard links.
    fn try_link(&self, inode: (u64, u64), new: &Path) -> bool {
        let Some((directory, name)) = self.first_copies.get(&inode) else { return false };
        let Ok(directory) = open_directory(self.root, directory) else { return false };
        fs::hard_link(path_of(&directory).join(name), new).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills a volume that has these files, with the content "old", from an image with `a` and `d/b`. Returns the
    /// volume's top-level names, and the contents of those two files.
    fn fill_and_describe(case: &str, existing: &[&str]) -> String {
        let base = std::env::temp_dir().join(format!("skein-fill-{case}-{}", std::process::id()));
        let volume = base.join("volume");
        let write = |path: PathBuf, text: &str| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write(base.join("image/d/b"), "new");
        fs::hard_link(base.join("image/d/b"), base.join("image/a")).unwrap();
        fs::create_dir(&volume).unwrap();
        for name in existing {
            write(volume.join(name), "old");
        }

        fill_volume(File::open(&base).unwrap(), Path::new("/image"), &volume, "me", Unsynced::sync).unwrap();

        let names = files::names(&volume).unwrap().join(" ");
        let contents = ["a", "d/b"].map(|name| fs::read_to_string(volume.join(name)).unwrap_or("-".into()));
        let links = fs::metadata(volume.join("a")).unwrap().nlink();
        assert_eq!(links, if contents[0] == "new" { 2 } else { 1 });

        fs::remove_dir_all(base).unwrap();
        format!("{names}: {}", contents.join(" "))
    }

    #[test]
    fn only_an_empty_volume_is_filled() {
        assert_eq!(fill_and_describe("empty", &[]), "a d: new new");
        assert_eq!(fill_and_describe("used", &["a"]), "a: old -");
    }

    #[test]
    fn an_interrupted_copy_starts_again() {
        assert_eq!(
            fill_and_describe("partial", &[".skein-fill-me/a", ".skein-fill-other/a"]),
            "a d: new new"
        );
    }

    #[test]
    fn a_complete_copy_is_published_without_replacing_anything() {
        assert_eq!(
            fill_and_describe("complete", &["a", ".skein-filled/a/x", ".skein-filled/d/b"]),
            "a d: old old"
        );
    }
}
