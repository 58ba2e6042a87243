//! Reads the files of the Container Device Interface (CDI), in which vendors describe what a container needs to use
//! a device. This module does the I/O; [`Catalog`] decides what the files mean.

mod catalog;
mod edits;
mod file;

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use images::files;

pub use catalog::{Catalog, Footprint, Grant, SpecText};
pub use edits::{DeviceMount, DeviceNode, DeviceNumber, Edits, Hook, HookStage};
pub use file::HostFile;

/// A device in the second overrides one of the same name in the first.
pub const DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

const MAX_FILES_PER_DIRECTORY: usize = 64;
const MAX_FILE_BYTES: u64 = 1 << 20;

/// A file in the form of `nvidia-ctk cdi generate`, for tests.
#[doc(hidden)]
pub const SAMPLE: &str = include_str!("cdi/sample.yaml");

/// Reads the files in these directories, and looks up the paths that they name. Blocks.
pub fn scan(directories: &[impl AsRef<Path>]) -> Catalog {
    let mut texts = Vec::new();
    for (priority, directory) in directories.iter().map(AsRef::as_ref).enumerate() {
        let mut add = |path: &Path, text: io::Result<String>| {
            texts.push(SpecText {
                path: path.into(),
                priority,
                text: text.map_err(|error| error.to_string()),
            });
        };

        match list_files(directory) {
            Ok(paths) => {
                for path in paths.iter().take(MAX_FILES_PER_DIRECTORY) {
                    add(path, read_file(path));
                }
                if paths.len() > MAX_FILES_PER_DIRECTORY {
                    let message = format!("only its first {MAX_FILES_PER_DIRECTORY} files are read");
                    add(directory, Err(io::Error::other(message)));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => add(directory, Err(error)),
        }
    }

    Catalog::new(texts, &look_up)
}

fn list_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "json" || extension == "yaml" || extension == "yml")
        {
            paths.push(path);
        }
    }

    paths.sort();
    Ok(paths)
}

fn read_file(path: &Path) -> io::Result<String> {
    // Other runtimes skip such a file, so using it would give other devices than they do.
    if path.extension() == Some("yml".as_ref()) {
        return Err(io::Error::other("its name must end in .yaml or .json"));
    }

    // Opening a FIFO would block.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }

    let bytes = files::read_bounded(File::open(path)?, MAX_FILE_BYTES)?;
    String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8 text"))
}

fn look_up(path: &Path) -> Option<HostFile> {
    let metadata = fs::metadata(path).ok()?;
    let is_block = metadata.file_type().is_block_device();

    Some(if is_block || metadata.file_type().is_char_device() {
        let major = libc::major(metadata.rdev());
        let minor = libc::minor(metadata.rdev());
        HostFile::Device { number: DeviceNumber { is_block, major, minor }, mode: metadata.mode() }
    } else if metadata.is_dir() {
        HostFile::Directory
    } else {
        HostFile::Other
    })
}

#[cfg(test)]
mod tests;
