//! The `Disk` trait that the log writes to: a flat directory of named files with explicit syncs.
//!
//! The log assumes that file contents survive a power loss after `sync` returns, and file names after
//! `sync_dir` returns. Any part of an unsynced write may or may not survive. A failed sync is never retried.

use std::io;

/// The smallest unit that a disk writes. Writing one sector does not put other sectors at risk.
pub(crate) const SECTOR: usize = 512;

/// A flat directory of files.
pub trait Disk: Sync {
    /// All file names, in any order.
    fn list(&self) -> Result<Vec<String>, DiskError>;
    /// Creates a file of `zeros` zero bytes, which are really written, so it is not sparse. Fails if the name exists.
    fn create(&mut self, name: &str, zeros: u64) -> Result<(), DiskError>;
    /// Reads the whole file.
    fn read(&self, name: &str) -> Result<Vec<u8>, DiskError>;
    /// Reads the whole file from the disk itself, because the cache may differ after a failed sync. The
    /// result is unspecified for data written since the last sync.
    fn read_back(&self, name: &str) -> Result<Vec<u8>, DiskError>;
    /// The file's length.
    fn length(&self, name: &str) -> Result<u64, DiskError>;
    /// Reads at an offset and returns the number of bytes read, which is less than requested only at the end
    /// of the file.
    fn read_at(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<usize, DiskError>;
    /// Writes at an offset within or at the end of the file. Not durable before `sync`.
    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError>;
    /// Writes whole sectors at an offset within the file and makes them durable, along with all earlier
    /// writes to the file.
    fn write_through(&mut self, name: &str, offset: u64, sectors: &[u8]) -> Result<(), DiskError> {
        self.write_at(name, offset, sectors)?;
        self.sync(name)
    }
    /// Starts a `write_through` in the background, if the disk supports that. A `sync` of this file waits for
    /// it. Either call may report its error.
    fn begin_write_through(&mut self, name: &str, offset: u64, sectors: &[u8]) -> Result<(), DiskError> {
        self.write_at(name, offset, sectors)
    }
    /// Makes the file's bytes and length durable (fdatasync).
    fn sync(&mut self, name: &str) -> Result<(), DiskError>;
    /// Truncates the file. Not durable before `sync`.
    fn truncate(&mut self, name: &str, length: u64) -> Result<(), DiskError>;
    /// Renames a file, replacing any file at `to`. Not durable before `sync_dir`.
    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError>;
    /// Removes a file. Not durable before `sync_dir`.
    fn remove(&mut self, name: &str) -> Result<(), DiskError>;
    /// The free space in bytes. This is an estimate, because other programs write to the disk too.
    fn room(&self) -> Result<u64, DiskError>;
    /// Makes created, renamed and removed file names durable.
    fn sync_dir(&mut self) -> Result<(), DiskError>;
}

/// Reads a file on a `Disk` sequentially, starting at an offset.
pub(crate) struct DiskReader<'a, D> {
    disk: &'a D,
    name: &'a str,
    offset: u64,
}

impl<'a, D: Disk> DiskReader<'a, D> {
    pub(crate) fn new(disk: &'a D, name: &'a str, offset: u64) -> DiskReader<'a, D> {
        DiskReader { disk, name, offset }
    }
}

impl<D: Disk> io::Read for DiskReader<'_, D> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.disk.read_at(self.name, self.offset, into).map_err(|error| error.source)?;
        self.offset += count as u64;
        Ok(count)
    }
}

/// A disk operation that failed.
#[derive(Debug, thiserror::Error)]
#[error("{operation} of {file} failed: {source}{}", hint(source))]
pub struct DiskError {
    /// The failed operation.
    pub operation: &'static str,
    /// The file's name.
    pub file: String,
    /// The operating system's error.
    pub source: io::Error,
}

impl DiskError {
    /// Creates an error for this operation and file.
    pub fn new(operation: &'static str, file: &str, source: io::Error) -> DiskError {
        DiskError { operation, file: file.to_owned(), source }
    }

    /// Whether the disk is full or a quota is exceeded. This is the only failure that freeing space fixes.
    pub fn is_full(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}

fn hint(source: &io::Error) -> &'static str {
    match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free some space and restart the agent"
        }
        io::ErrorKind::PermissionDenied => "; run the agent as the owner of its data directory",
        io::ErrorKind::ReadOnlyFilesystem => "; mount the filesystem read-write and restart the agent",
        _ => "",
    }
}
