//! The format of snapshot files and how they are created: written to a temporary file, synced, verified and
//! renamed. The work is split into short steps, so a large state does not block the replica.
//! `crate::snapshot` encodes the state itself.
//!
//! The state is a persistent tree, so an old version is cheap to retain. There is no snapshot thread, so
//! nothing competes for the disk, and the simulator can crash in the middle of a snapshot. The old file is
//! also deleted in steps, because ext4 needs almost a second per gigabyte. The log grows meanwhile, and is
//! replayed in full after a power loss.
//!
//! A snapshot above 2 GiB cannot be read. The leader therefore rejects new keys at 1.5 GiB of objects, which
//! leaves space for history, sessions and writes in flight. Applying an entry never checks this.

use super::LogError;
use super::identity::{FileKind, Identity, PREFIX_BYTES, to_array};
use crate::disk::{Disk, DiskError, DiskReader};
use crate::snapshot::{self, Encoder, SnapshotError};
use crate::state::State;

pub(crate) const KIND: FileKind = FileKind { magic: b"skeinsnp", version: 1 };
pub(crate) const TEMPORARY: &str = "snap.new";
/// The name of an unfinished snapshot that is being deleted.
pub(crate) const OLD: &str = "snap.old";
/// The bytes deleted in one step. Deleting a gigabyte at once would block the replica for most of a second.
pub(crate) const DELETE_STEP_BYTES: u64 = 16 << 20;
/// The bytes of snapshot to write for each byte of log written meanwhile.
const SNAPSHOT_BYTES_PER_LOG_BYTE: usize = 16;
/// The maximum size of a step, as a multiple of the normal size.
const MAX_STEP_FACTOR: usize = 16;
/// The maximum buffer size. Memory allocated for a whole long step would never be returned to the system.
const MAX_BUFFER_BYTES: usize = 1 << 20;
/// The identity prefix, the batch sequence number and a checksum.
pub(super) const HEADER_BYTES: usize = PREFIX_BYTES + 8 + 4;

pub(crate) fn name(index: u64) -> String {
    format!("snap-{index:016x}")
}

/// The applied index in a snapshot's file name.
pub(crate) fn index(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix("snap-")?, 16).ok()
}

/// A temporary file that is written in chunks and then renamed into place.
pub(super) struct TemporaryFile {
    name: &'static str,
    pub(super) length: u64,
    /// Synced and read back up to here.
    pub(super) verified_bytes: u64,
    /// The checksum of the data written after `verified_bytes`.
    checksum: u32,
}

impl TemporaryFile {
    /// Creates the file, replacing any existing one.
    pub(super) fn create<D: Disk>(disk: &mut D, name: &'static str) -> Result<TemporaryFile, DiskError> {
        if disk.list()?.iter().any(|existing| existing == name) {
            disk.remove(name)?;
        }

        disk.create(name, 0)?;
        Ok(TemporaryFile { name, length: 0, verified_bytes: 0, checksum: 0 })
    }

    pub(super) fn write<D: Disk>(&mut self, disk: &mut D, bytes: &[u8]) -> Result<(), DiskError> {
        disk.write_at(self.name, self.length, bytes)?;
        self.length += bytes.len() as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, bytes);
        Ok(())
    }

    /// Syncs the data written since the last check, and verifies it by reading it back.
    pub(super) fn sync_and_verify<D: Disk>(&mut self, disk: &mut D) -> Result<(), LogError> {
        if !planted!(SnapshotNotSynced) {
            disk.sync(self.name)?;
        }

        let mut checksum = 0;
        let mut chunk = Vec::new();
        while self.verified_bytes < self.length {
            let remaining = usize::try_from(self.length - self.verified_bytes).unwrap_or(usize::MAX);
            chunk.resize(remaining.min(MAX_BUFFER_BYTES), 0);

            let count = disk.read_at(self.name, self.verified_bytes, &mut chunk)?;
            if count < chunk.len() {
                break;
            }

            checksum = crc32c::crc32c_append(checksum, &chunk);
            self.verified_bytes += count as u64;
        }

        if self.verified_bytes < self.length || checksum != self.checksum {
            return Err(LogError::ReadBack { file: self.name.to_owned() });
        }

        self.checksum = 0;
        Ok(())
    }

    /// Renames the fully verified file to the snapshot at `index`, and returns its length.
    pub(super) fn rename_into_place<D: Disk>(&self, disk: &mut D, index: u64) -> Result<u64, LogError> {
        disk.rename(self.name, &name(index))?;
        disk.sync_dir()?;
        Ok(self.length)
    }
}

/// A snapshot that is being written to disk.
pub(super) struct SnapshotWriter {
    encoder: Encoder,
    file: TemporaryFile,
    /// The index of the snapshot's last entry.
    pub(super) index: u64,
    /// The log's size when the snapshot was started.
    pub(super) log_bytes: u64,
    /// The log's size at the last step.
    last_log_bytes: u64,
}

impl SnapshotWriter {
    /// Starts a snapshot. `sequence` is the last durable batch: a log that ends before it has lost data.
    pub(super) fn begin<D: Disk>(
        disk: &mut D,
        identity: &Identity,
        state: &State,
        sequence: u64,
        log_bytes: u64,
    ) -> Result<SnapshotWriter, DiskError> {
        let mut file = TemporaryFile::create(disk, TEMPORARY)?;
        file.write(disk, &header(identity, sequence))?;
        let encoder = Encoder::new(state.clone());
        Ok(SnapshotWriter { encoder, file, index: state.applied_index, log_bytes, last_log_bytes: log_bytes })
    }

    /// The size of the next step, at least `min_bytes` bytes. It scales with the log's growth, so that the log
    /// that startup must read stays small relative to the snapshot.
    pub(super) fn next_step_bytes(&mut self, min_bytes: usize, log_bytes: u64) -> usize {
        let log_growth = log_bytes.saturating_sub(std::mem::replace(&mut self.last_log_bytes, log_bytes));
        let step_bytes =
            usize::try_from(log_growth).unwrap_or(usize::MAX).saturating_mul(SNAPSHOT_BYTES_PER_LOG_BYTE);
        step_bytes.clamp(min_bytes, min_bytes.saturating_mul(MAX_STEP_FACTOR))
    }

    /// Writes, syncs and verifies about `bytes` bytes. Returns the snapshot's length once it is complete and in place.
    pub(super) fn step<D: Disk>(&mut self, disk: &mut D, bytes: usize) -> Result<Option<u64>, LogError> {
        let mut remaining = bytes;
        let mut is_complete = false;
        while remaining > 0 && !is_complete {
            let chunk_bytes = remaining.min(MAX_BUFFER_BYTES);
            let chunk = self.encoder.next_chunk(chunk_bytes);
            self.file.write(disk, &chunk)?;
            remaining = remaining.saturating_sub(chunk.len());
            is_complete = chunk.len() < chunk_bytes;
        }

        self.file.sync_and_verify(disk)?;
        if is_complete { self.file.rename_into_place(disk, self.index).map(Some) } else { Ok(None) }
    }
}

pub(super) fn header(identity: &Identity, sequence: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    identity.write_prefix(KIND, &mut bytes);
    bytes.extend_from_slice(&sequence.to_le_bytes());
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    bytes
}

/// A snapshot file's bytes.
pub(crate) fn encode(identity: &Identity, state: &State, sequence: u64) -> Vec<u8> {
    let mut bytes = header(identity, sequence);
    bytes.extend_from_slice(&snapshot::encode(state));
    bytes
}

/// The batch sequence number in a snapshot file's header. `None` if the header is truncated or invalid.
pub(super) fn sequence(header: &[u8]) -> Option<u64> {
    let (fields, checksum) = header.get(..HEADER_BYTES)?.split_at(HEADER_BYTES - 4);
    (crc32c::crc32c(fields) == u32::from_le_bytes(to_array(checksum)))
        .then(|| u64::from_le_bytes(to_array(&fields[PREFIX_BYTES..])))
}

/// The state in a snapshot file.
pub(super) fn read<D: Disk>(disk: &D, name: &str) -> Result<Result<State, SnapshotError>, DiskError> {
    let length = disk.length(name)?.saturating_sub(HEADER_BYTES as u64);
    Ok(snapshot::read(DiskReader::new(disk, name, HEADER_BYTES as u64), length))
}
