//! Implements `Disk` on the files of one directory, with modes 0600 and 0700, `fdatasync`, and a lock that
//! keeps out a second agent. Failed operations, especially syncs, are never retried.

mod durable_writer;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::Advice;

use crate::disk::{Disk, DiskError};
use durable_writer::DurableWriter;

const LOCK_FILE: &str = "lock";
static ZEROS: [u8; 1 << 16] = [0; 1 << 16];

/// A directory on a real filesystem, locked for as long as this value lives.
#[derive(Debug)]
pub struct FileDisk {
    directory: PathBuf,
    open: BTreeMap<String, Arc<File>>,
    writer: DurableWriter,
    lock: File,
}

/// A directory that cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FileDiskError {
    /// The directory cannot be found or created, or its lock file cannot be opened.
    #[error("cannot open the store directory {directory}: {source}")]
    Directory {
        /// The directory.
        directory: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Another process holds the directory's lock.
    #[error(
        "the store directory {directory} is in use by another process; stop the other agent, or give this one its own --data"
    )]
    InUse {
        /// The directory.
        directory: PathBuf,
    },
}

impl FileDisk {
    /// Opens and locks a directory, creating it if necessary.
    pub fn open(directory: &Path) -> Result<FileDisk, FileDiskError> {
        let to_error = |source| FileDiskError::Directory { directory: directory.to_owned(), source };
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(to_error)?;

        let lock =
            open_options().create(true).truncate(false).open(directory.join(LOCK_FILE)).map_err(to_error)?;
        match lock.try_lock() {
            Ok(()) => Ok(FileDisk {
                directory: directory.to_owned(),
                open: BTreeMap::new(),
                writer: DurableWriter::default(),
                lock,
            }),
            Err(TryLockError::WouldBlock) => Err(FileDiskError::InUse { directory: directory.to_owned() }),
            Err(TryLockError::Error(source)) => Err(to_error(source)),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn file(&mut self, operation: &'static str, name: &str) -> Result<&Arc<File>, DiskError> {
        if !self.open.contains_key(name) {
            let file =
                open_options().open(self.path(name)).map_err(|e| DiskError::new(operation, name, e))?;
            self.open.insert(name.to_owned(), Arc::new(file));
        }
        Ok(&self.open[name])
    }

    /// Closes the cached descriptors, because the name is about to stop referring to this file.
    fn close(&mut self, name: &str) {
        self.open.remove(name);
        self.writer.close(name);
    }

    fn select_write_target(&mut self, name: &str) -> Result<(), DiskError> {
        if !self.writer.is_target(name) {
            let file = self.file("writing", name)?.clone();
            self.writer.set_target(name, &self.path(name), file);
        }
        Ok(())
    }
}

fn open_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.read(true).write(true).mode(0o600);
    options
}

fn write_zeros(file: &File, mut remaining: u64) -> io::Result<()> {
    let mut offset = 0;
    while remaining > 0 {
        let step = remaining.min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..step as usize], offset)?;
        offset += step;
        remaining -= step;
    }

    Ok(())
}

impl Disk for FileDisk {
    fn list(&self) -> Result<Vec<String>, DiskError> {
        let to_error = |e| DiskError::new("listing", &self.directory.display().to_string(), e);
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.directory).map_err(to_error)? {
            let entry = entry.map_err(to_error)?;
            if let (true, Ok(name)) = (entry.path().is_file(), entry.file_name().into_string()) {
                names.push(name);
            }
        }

        names.retain(|name| name != LOCK_FILE);
        Ok(names)
    }

    fn create(&mut self, name: &str, zeros: u64) -> Result<(), DiskError> {
        let to_error = |e| DiskError::new("creation", name, e);
        let file = open_options().create_new(true).open(self.path(name)).map_err(to_error)?;
        if let Err(error) = write_zeros(&file, zeros) {
            // Best effort: free the space that the partial file takes, because the disk may be full.
            let _ = fs::remove_file(self.path(name));
            return Err(to_error(error));
        }

        self.open.insert(name.to_owned(), Arc::new(file));
        Ok(())
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, DiskError> {
        fs::read(self.path(name)).map_err(|e| DiskError::new("reading", name, e))
    }

    fn read_back(&self, name: &str) -> Result<Vec<u8>, DiskError> {
        let to_error = |e| DiskError::new("reading back", name, e);
        let mut file = File::open(self.path(name)).map_err(to_error)?;

        // Drop the clean pages from the page cache, so that the read goes to the disk. An in-memory
        // filesystem has no other copy.
        rustix::fs::fadvise(&file, 0, None, Advice::DontNeed).map_err(|errno| to_error(errno.into()))?;

        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(to_error)?;
        Ok(bytes)
    }

    fn length(&self, name: &str) -> Result<u64, DiskError> {
        fs::metadata(self.path(name))
            .map(|metadata| metadata.len())
            .map_err(|e| DiskError::new("reading", name, e))
    }

    fn read_at(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<usize, DiskError> {
        let to_error = |e| DiskError::new("reading", name, e);
        let uncached_file;
        let file = match self.open.get(name) {
            Some(file) => file,
            None => {
                uncached_file = Arc::new(File::open(self.path(name)).map_err(to_error)?);
                &uncached_file
            }
        };

        let mut bytes_read = 0;
        while bytes_read < into.len() {
            match file.read_at(&mut into[bytes_read..], offset + bytes_read as u64) {
                Ok(0) => break,
                Ok(count) => bytes_read += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(to_error(error)),
            }
        }

        Ok(bytes_read)
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let file = self.file("writing", name)?;
        file.write_all_at(bytes, offset).map_err(|e| DiskError::new("writing", name, e))
    }

    fn write_through(&mut self, name: &str, offset: u64, sectors: &[u8]) -> Result<(), DiskError> {
        self.select_write_target(name)?;
        self.writer.write(offset, sectors)
    }

    fn sync(&mut self, name: &str) -> Result<(), DiskError> {
        let file = self.file("sync", name)?;
        file.sync_data().map_err(|e| DiskError::new("sync", name, e))
    }

    fn truncate(&mut self, name: &str, length: u64) -> Result<(), DiskError> {
        let file = self.file("truncation", name)?;
        // A shorter length is metadata that `fdatasync` need not write, so do a full sync here.
        file.set_len(length).and_then(|()| file.sync_all()).map_err(|e| DiskError::new("truncation", name, e))
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        self.close(from);
        self.close(to);
        fs::rename(self.path(from), self.path(to)).map_err(|e| DiskError::new("renaming", from, e))
    }

    fn remove(&mut self, name: &str) -> Result<(), DiskError> {
        self.close(name);
        fs::remove_file(self.path(name)).map_err(|e| DiskError::new("removal", name, e))
    }

    fn room(&self) -> Result<u64, DiskError> {
        let stats = rustix::fs::fstatvfs(&self.lock).map_err(|errno| {
            DiskError::new("free space check", &self.directory.display().to_string(), errno.into())
        })?;
        // Agents run as root, so they can use the blocks reserved for root: 5% of the disk by default on ext4.
        Ok(stats.f_bfree.saturating_mul(stats.f_frsize))
    }

    fn sync_dir(&mut self) -> Result<(), DiskError> {
        let name = self.directory.display().to_string();
        let directory = File::open(&self.directory).map_err(|e| DiskError::new("opening", &name, e))?;
        directory.sync_all().map_err(|e| DiskError::new("sync", &name, e))
    }
}
