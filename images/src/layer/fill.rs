//! Populates an empty volume with the image's files at the mount point: directories, files and symlinks, with
//! owners, modes and times. Symlinks are never followed on either side, because another container may be
//! writing to the volume.
//!
//! A partial copy would make the volume count as populated forever. The files are therefore copied to a directory
//! inside the volume, which is synced and renamed before its entries move up. Any later call finishes an interrupted
//! one. Calls may overlap, also on several nodes, and never remove a file that a container has written.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

use super::meta::Meta;
use crate::durable::{self, Unsynced};
use crate::files;
use crate::inroot::{open_in_root, open_real};

/// Each level holds three file descriptors and a stack frame.
const DEPTH_MAX: usize = 128;
/// The prefix of an incomplete copy.
const PARTIAL: &str = ".skein-fill-";
/// A complete and synced copy.
const COMPLETE: &str = ".skein-filled";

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
    let partial = format!("{PARTIAL}{caller}");

    if is_empty(&volume)? {
        if is_empty(&source)? {
            return finish(&source, &volume);
        }

        let staged = stage(&source, &volume, &partial, sync);
        files::remove_tree(&path_of(&volume).join(&partial))?;
        // Otherwise, a concurrent call has won, and may have removed this one's copy.
        if is_empty(&volume)? {
            return staged;
        }
    }

    match publish(&source, &volume, &partial) {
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
    open_real(parent, name.as_ref(), OFlag::O_DIRECTORY).map(File::from)
}

/// Incomplete copies do not count.
fn is_empty(directory: &File) -> io::Result<bool> {
    for entry in fs::read_dir(path_of(directory))? {
        if !entry?.file_name().as_bytes().starts_with(PARTIAL.as_bytes()) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn stage(
    source: &File,
    volume: &File,
    partial: &str,
    sync: fn(Unsynced) -> io::Result<()>,
) -> io::Result<()> {
    let path = path_of(volume).join(partial);
    files::remove_tree(&path)?;
    fs::create_dir(&path)?;

    let mut unsynced = Unsynced::default();
    copy(source, &open_directory(volume, partial)?, DEPTH_MAX, &mut unsynced)?;
    sync(unsynced)?;

    if is_empty(volume)? {
        fs::rename(path, path_of(volume).join(COMPLETE))?;
    }
    Ok(())
}

/// Moves the entries of the complete copy into the volume.
fn publish(source: &File, volume: &File, partial: &str) -> io::Result<()> {
    let complete = open_directory(volume, COMPLETE)?;
    remove_partial_copies(volume, partial)?;

    let entries: Vec<_> = fs::read_dir(path_of(&complete))?.collect::<io::Result<_>>()?;
    for entry in entries {
        let destination = path_of(volume).join(entry.file_name());
        let moved = if destination.symlink_metadata().is_ok() {
            fs::remove_file(entry.path()).or_else(|_| fs::remove_dir_all(entry.path()))
        } else {
            fs::rename(entry.path(), destination)
        };
        match moved {
            Err(error) if is_gone(&error) => {}
            moved => moved?,
        }
    }

    // No later call sets the owner and mode once the directory is gone.
    Meta::of_file(source)?.apply(volume)?;
    fs::remove_dir(path_of(volume).join(COMPLETE))?;
    finish(source, volume)
}

fn remove_partial_copies(volume: &File, own: &str) -> io::Result<()> {
    let volume = path_of(volume);
    let discarded = volume.join(own);

    for name in files::names(&volume)? {
        // The rename keeps a call that is still running from publishing a half-removed copy.
        if name.starts_with(PARTIAL) && fs::rename(volume.join(name), &discarded).is_ok() {
            // That call can add an entry until it finds its directory removed.
            for _ in 0..DEPTH_MAX {
                if files::remove_tree(&discarded).is_ok() {
                    break;
                }
            }
        }
    }
    Ok(())
}

fn finish(source: &File, volume: &File) -> io::Result<()> {
    Meta::of_file(source)?.apply(volume)?;
    durable::sync(&path_of(volume))
}

fn copy(from: &File, to: &File, levels: usize, unsynced: &mut Unsynced) -> io::Result<()> {
    let levels = levels
        .checked_sub(1)
        .ok_or_else(|| io::Error::other("the image's directories are nested too deeply"))?;

    for entry in fs::read_dir(path_of(from))? {
        let entry = entry?;
        let name = PathBuf::from(entry.file_name());
        let metadata = entry.metadata()?;
        let path = path_of(to).join(&name);

        if metadata.is_dir() {
            fs::create_dir(&path)?;
            copy(&open_directory(from, &name)?, &open_directory(to, &name)?, levels, unsynced)?;
        } else if metadata.is_file() {
            let mut original = File::from(open_real(from, &name, OFlag::O_RDONLY)?);
            let mut file = File::create_new(&path)?;
            io::copy(&mut original, &mut file)?;
            Meta::of_file(&original)?.apply(&file)?;
            unsynced.add(file)?;
        } else if metadata.is_symlink() {
            symlink(fs::read_link(entry.path())?, &path)?;
            lchown(&path, Some(metadata.uid()), Some(metadata.gid()))?;
        }
    }

    Meta::of_file(from)?.apply(to)?;
    unsynced.add(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills a volume that has these files, with the content "old", from an image with `a` and `d/b`. Returns the
    /// volume's top-level names, and the contents of those two files.
    fn filled(case: &str, existing: &[&str]) -> String {
        let base = std::env::temp_dir().join(format!("skein-fill-{case}-{}", std::process::id()));
        let volume = base.join("volume");
        let write = |path: PathBuf, text: &str| {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write(base.join("image/a"), "new");
        write(base.join("image/d/b"), "new");
        fs::create_dir(&volume).unwrap();
        for name in existing {
            write(volume.join(name), "old");
        }

        fill_volume(File::open(&base).unwrap(), Path::new("/image"), &volume, "me", Unsynced::sync).unwrap();

        let names = files::names(&volume).unwrap().join(" ");
        let contents = ["a", "d/b"].map(|name| fs::read_to_string(volume.join(name)).unwrap_or("-".into()));
        fs::remove_dir_all(base).unwrap();
        format!("{names}: {}", contents.join(" "))
    }

    #[test]
    fn only_an_empty_volume_is_filled() {
        assert_eq!(filled("empty", &[]), "a d: new new");
        assert_eq!(filled("used", &["a"]), "a: old -");
    }

    #[test]
    fn an_interrupted_copy_starts_again() {
        assert_eq!(filled("partial", &[".skein-fill-me/a", ".skein-fill-other/a"]), "a d: new new");
    }

    #[test]
    fn a_complete_copy_is_published_without_replacing_anything() {
        assert_eq!(filled("complete", &["a", ".skein-filled/a/x", ".skein-filled/d/b"]), "a d: old old");
    }
}
