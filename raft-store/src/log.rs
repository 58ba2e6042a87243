//! The write-ahead log: batches in segment files, plus snapshot files.
//!
//! One batch holds what Raft has produced since the previous one. Batch n+1 is not written until batch n is
//! synced. The file format is in docs/formats/raft-store.md.

pub(crate) mod batch;
mod feed_snapshot;
pub(crate) mod identity;
pub(crate) mod job;
pub(crate) mod outbound;
pub(crate) mod recover;
pub(crate) mod segment;
pub(crate) mod snapfile;

use raft::eraftpb::{Entry, HardState};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::disk::{Disk, DiskError, SECTOR};
use crate::state::State;
use batch::{Batch, Chain};
use identity::Identity;
use segment::Segment;

/// A failed write to the log. The replica stops, because the disk's contents are unknown until they are read again.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// A disk operation failed.
    #[error("{0}")]
    Disk(#[from] DiskError),
    /// A snapshot failed verification after it was written.
    #[error("snapshot {file} failed verification after it was written; replace this node's disk")]
    ReadBack {
        /// The file's name.
        file: String,
    },
}

/// The minimum size of a segment on a full disk: enough for the term and vote of several elections.
const MIN_SEGMENT_BYTES: u64 = 16 << 10;

/// The open log. All writes go through it. It is read only once, in `recover`.
pub(crate) struct Log<D> {
    disk: D,
    identity: Identity,
    segment_bytes: u64,
    segments: Vec<Segment>,
    /// The file name of the last segment.
    current_name: String,
    /// The offset of the next batch in the last segment.
    write_offset: u64,
    next_sequence: u64,
    chain: Chain,
    boot: u64,
    /// The index and term of the last entry.
    last_entry: (u64, u64),
    hard_state: HardState,
    snapshot_index: u64,
    /// The size of the latest snapshot on disk.
    snapshot_bytes: u64,
    bytes_since_snapshot: u64,
    snapshot_writer: Option<snapfile::SnapshotWriter>,
    /// Obsolete snapshots, which are deleted incrementally.
    obsolete_files: Vec<String>,
    feed_snapshot: Option<feed_snapshot::FeedSnapshotFile>,
    /// The size that the last snapshot from a feed had reached when the disk filled up.
    failed_transfer_bytes: u64,
    /// After a snapshot failed for lack of space, the next attempt waits for this many bytes of log.
    snapshot_retry_bytes: u64,
    /// The disk is full: the reserve was released or could not be created.
    disk_full: bool,
    rng: SmallRng,
}

/// A file that reserves one segment of space, so that votes and commit indexes can still be written on a full disk.
const RESERVE_FILE: &str = "reserve";

impl<D: Disk> Log<D> {
    /// Makes the recovered log durable and continues it in a new segment, so that existing data is never overwritten.
    pub(crate) fn start(
        disk: D,
        identity: Identity,
        segment_bytes: u64,
        seed: u64,
        recovered: recover::RecoveredLog,
    ) -> Result<Log<D>, LogError> {
        let mut log = Log {
            disk,
            identity,
            segment_bytes,
            current_name: String::new(),
            write_offset: 0,
            next_sequence: recovered.next_sequence,
            chain: recovered.chain,
            boot: recovered.boot + 1,
            last_entry: recovered.last,
            hard_state: recovered.hard_state,
            snapshot_index: recovered.snapshot_index,
            snapshot_bytes: recovered.snapshot_bytes,
            bytes_since_snapshot: recovered.log_bytes,
            snapshot_writer: None,
            obsolete_files: recovered.obsolete_files,
            feed_snapshot: None,
            failed_transfer_bytes: 0,
            snapshot_retry_bytes: 0,
            segments: recovered.segments,
            disk_full: false,
            rng: SmallRng::seed_from_u64(seed ^ recovered.next_sequence),
        };

        log.rewrite_last_segment(&recovered.last_segment)?;
        log.new_segment(0)?;
        log.restore_reserve()?;

        Ok(log)
    }

    /// Whether the disk is full.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk_full
    }

    /// Recreates the reserve file if it is missing and there is enough space.
    pub(crate) fn restore_reserve(&mut self) -> Result<(), LogError> {
        let exists = self.disk.list()?.iter().any(|name| name == RESERVE_FILE);
        if exists && self.disk.length(RESERVE_FILE)? < self.segment_bytes {
            // A power loss or a kill truncated the file, so it reserves nothing.
            self.disk.remove(RESERVE_FILE)?;
        } else if exists {
            self.disk_full = false;
            return Ok(());
        }

        // Check first, because a failed attempt would briefly take the remaining space from other programs.
        self.disk_full = self.disk.room().is_ok_and(|free_bytes| free_bytes < self.segment_bytes);

        if !self.disk_full {
            let result = self
                .disk
                .create(RESERVE_FILE, self.segment_bytes)
                .and_then(|()| self.disk.sync(RESERVE_FILE));
            match result.and_then(|()| self.disk.sync_dir()) {
                Err(error) if error.is_full() => {
                    self.disk_full = true;
                    // Some filesystems report a full disk only on write, and the file then reserves nothing.
                    if self.disk.list()?.iter().any(|name| name == RESERVE_FILE) {
                        self.disk.remove(RESERVE_FILE)?;
                    }
                }
                result => result?,
            }
        }

        Ok(())
    }

    /// Runs an operation that needs disk space. If the disk is full, it releases the reserve and retries.
    fn with_reserve(&mut self, operation: impl Fn(&mut D) -> Result<(), DiskError>) -> Result<(), LogError> {
        match operation(&mut self.disk) {
            Err(error) if error.is_full() && self.disk.list()?.iter().any(|name| name == RESERVE_FILE) => {
                tracing::error!("the disk is full: the store rejects writes until space is freed");
                self.disk_full = true;
                self.disk.remove(RESERVE_FILE)?;
                self.disk.sync_dir()?;
                Ok(operation(&mut self.disk)?)
            }
            result => Ok(result?),
        }
    }

    /// Makes the recovered last segment durable by rewriting its valid part and replacing the original.
    ///
    /// Data read at startup may never have reached the disk. A process killed between write and sync leaves
    /// its last batch in the page cache, and after a failed sync it stays there as if it were durable
    /// (see `recover`). Only the last segment can contain such data. `contents` holds the bytes that
    /// recovery validated; reading again might return the disk's version instead of the cache's.
    fn rewrite_last_segment(&mut self, contents: &[u8]) -> Result<(), LogError> {
        let Some(last) = self.segments.last() else { return Ok(()) };
        let name = last.name();
        let length = last.length;

        if planted!(ReadCountsAsDurable) {
            self.disk.truncate(&name, length)?;
            return Ok(self.disk.sync(&name)?);
        }

        match self.write_temporary(contents) {
            Err(LogError::Disk(error)) if error.is_full() => {
                self.disk_full = true;
                if self.disk.list()?.iter().any(|file| file == segment::TEMPORARY) {
                    self.disk.remove(segment::TEMPORARY)?;
                }
                return self.rewrite_in_place(&name, contents);
            }
            result => result?,
        }

        self.disk.rename(segment::TEMPORARY, &name)?;
        Ok(self.disk.sync_dir()?)
    }

    /// The fallback for a full disk: rewriting in place needs no space, and truncating the tail frees some.
    /// Only sectors that differ on disk are written. A power loss could damage them, but a batch that is
    /// missing from the disk was never acknowledged.
    fn rewrite_in_place(&mut self, name: &str, contents: &[u8]) -> Result<(), LogError> {
        self.disk.truncate(name, contents.len() as u64)?;
        self.disk.sync(name)?;

        match self.disk.read_back(name) {
            Ok(on_disk) => {
                let sectors = contents.chunks(SECTOR).zip(on_disk.chunks(SECTOR));
                for (sector_index, (sector, _)) in
                    sectors.enumerate().filter(|(_, (sector, on_disk))| sector != on_disk)
                {
                    self.disk.write_at(name, (sector_index * SECTOR) as u64, sector)?;
                }
            }
            // The disk cannot read what the cache had. Bypass the cache, which would first try to read the
            // rest of the last block.
            Err(_) => self.disk.write_through(name, 0, contents)?,
        }

        Ok(self.disk.sync(name)?)
    }

    fn write_temporary(&mut self, bytes: &[u8]) -> Result<(), LogError> {
        self.with_reserve(|disk| disk.create(segment::TEMPORARY, 0))?;
        self.with_reserve(|disk| disk.write_at(segment::TEMPORARY, 0, bytes))?;
        Ok(self.disk.sync(segment::TEMPORARY)?)
    }

    /// Creates the log of a new store, with the hard state in its first batch. An initial state is written
    /// before that, so that an interrupted creation can be detected.
    pub(crate) fn create(
        mut disk: D,
        identity: Identity,
        segment_bytes: u64,
        seed: u64,
        initial_state: Option<&State>,
    ) -> Result<Log<D>, LogError> {
        let mut recovered = recover::RecoveredLog::empty();
        if let Some(state) = initial_state {
            write_snapshot(&mut disk, &identity, state, 0)?;
            recovered.begin_at(state);
        }

        let hard_state = recovered.hard_state.clone();
        let mut log = Log::start(disk, identity, segment_bytes, seed, recovered)?;
        log.append(Batch { hard_state, entries: Vec::new() })?;

        Ok(log)
    }

    /// The number of times this log has been started. It never repeats on one disk.
    pub(crate) fn boot(&self) -> u64 {
        self.boot
    }

    /// The total number of batches written.
    pub(crate) fn batch_count(&self) -> u64 {
        self.next_sequence
    }

    /// The durable term, vote and commit index.
    pub(crate) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Whether the log has grown enough to justify another snapshot. The threshold grows with the snapshot's size.
    pub(crate) fn wants_snapshot(&self, every_bytes: u64, applied: u64) -> bool {
        let threshold_bytes = every_bytes.max(self.snapshot_bytes / 8).max(self.snapshot_retry_bytes);
        // A node that has received no entries has only terms and votes, and nothing to snapshot.
        self.snapshot_writer.is_none()
            && applied > self.snapshot_index
            && self.bytes_since_snapshot >= threshold_bytes
    }

    /// The size of the latest snapshot on disk.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshot_bytes
    }

    /// Whether a snapshot is being written.
    #[cfg(test)]
    pub(crate) fn is_writing_snapshot(&self) -> bool {
        self.snapshot_writer.is_some()
    }

    /// Whether [`Log::continue_snapshot`] has anything to write or delete.
    pub(crate) fn has_snapshot_work(&self) -> bool {
        self.snapshot_writer.is_some() || !self.obsolete_files.is_empty() || self.has_covered_segment()
    }

    /// Makes the hard state and the entries durable, as one batch.
    pub(crate) fn persist(&mut self, hard_state: HardState, entries: Vec<Entry>) -> Result<(), LogError> {
        if planted!(VoteNotWritten) && entries.is_empty() {
            self.hard_state = hard_state;
            return Ok(());
        }
        self.append(Batch { hard_state, entries })
    }

    /// Persists the commit index if the one on disk is older.
    pub(crate) fn persist_commit(&mut self, commit: u64) -> Result<(), LogError> {
        if planted!(CommitNotPersisted) {
            self.hard_state.commit = self.hard_state.commit.max(commit);
        }
        if commit <= self.hard_state.commit {
            return Ok(());
        }

        let hard_state = HardState { commit, ..self.hard_state.clone() };
        self.append(Batch { hard_state, entries: Vec::new() })
    }

    /// Starts a snapshot of the state. `continue_snapshot` writes it.
    pub(crate) fn begin_snapshot(&mut self, state: &State, commit: u64) -> Result<(), LogError> {
        self.persist_commit(commit)?;
        if planted!(SegmentsDroppedEarly) {
            self.snapshot_index = state.applied_index;
            self.drop_covered_segments()?;
        }

        let sequence = self.next_sequence - 1;
        let log_bytes = self.bytes_since_snapshot;
        match snapfile::SnapshotWriter::begin(&mut self.disk, &self.identity, state, sequence, log_bytes) {
            Ok(writer) => {
                self.snapshot_writer = Some(writer);
                Ok(())
            }
            Err(error) => self.abandon_snapshot(error.into()),
        }
    }

    /// Writes the next `bytes` of the snapshot in progress, or more if `long_steps` is set. Once it is
    /// complete, later calls delete the previous snapshot and the segments that the new one covers.
    pub(crate) fn continue_snapshot(&mut self, bytes: usize, long_steps: bool) -> Result<(), LogError> {
        if self.delete_obsolete_step()? {
            return Ok(());
        }

        let Some(mut writer) = self.snapshot_writer.take() else {
            // One per call, because each costs a sync.
            self.drop_oldest_covered()?;
            return Ok(());
        };

        let paced_bytes = writer.next_step_bytes(bytes, self.bytes_since_snapshot);
        let bytes = if long_steps { paced_bytes } else { bytes };
        match writer.step(&mut self.disk, bytes) {
            Ok(None) => {
                self.snapshot_writer = Some(writer);
                Ok(())
            }
            Ok(Some(length)) => {
                self.replace_snapshot(writer.index, length);
                self.bytes_since_snapshot -= writer.log_bytes.min(self.bytes_since_snapshot);
                self.snapshot_retry_bytes = 0;
                Ok(())
            }
            Err(error) => self.abandon_snapshot(error),
        }
    }

    /// Whether the disk has space for a leader's snapshot of this size. Check this before accepting the
    /// snapshot, which cannot be undone.
    pub(crate) fn has_free_space(&self, bytes: u64) -> bool {
        // If the query fails, the disk error surfaces in a later operation that reports it.
        self.disk.room().is_ok_and(|free_bytes| free_bytes >= bytes + segment::HEADER_BYTES as u64)
    }

    /// Abandons the snapshot in progress. It was a temporary file, so nothing is lost. Without space for a
    /// snapshot, the log keeps growing.
    fn abandon_snapshot(&mut self, error: LogError) -> Result<(), LogError> {
        match error {
            LogError::Disk(error) if error.is_full() => {
                let _ = self.disk.remove(snapfile::TEMPORARY);
                // Log writes need less space and continue. Each attempt briefly fills the disk for everyone,
                // so larger snapshots wait longer.
                self.snapshot_retry_bytes =
                    self.bytes_since_snapshot + self.segment_bytes.max(self.snapshot_bytes / 8);
                Ok(())
            }
            error => Err(error),
        }
    }

    /// Records the new snapshot and schedules the old one for deletion.
    fn replace_snapshot(&mut self, index: u64, length: u64) {
        let old_index = std::mem::replace(&mut self.snapshot_index, index);
        self.snapshot_bytes = length;
        if old_index != 0 && old_index != index {
            self.obsolete_files.push(snapfile::name(old_index));
        }
    }

    /// Deletes the next part of an obsolete snapshot. Returns false if there is none.
    fn delete_obsolete_step(&mut self) -> Result<bool, LogError> {
        let Some(name) = self.obsolete_files.last() else { return Ok(false) };
        match self.disk.length(name)? {
            length if length > snapfile::DELETE_STEP_BYTES => {
                self.disk.truncate(name, length - snapfile::DELETE_STEP_BYTES)?
            }
            _ => {
                self.disk.remove(name)?;
                self.obsolete_files.pop();
            }
        }

        Ok(true)
    }

    /// Replaces the state and the log with a snapshot from the leader or a feed.
    ///
    /// The snapshot file is written first, because `recover` prefers it to a log that ends earlier. The hard state and
    /// the following entries are then written as one batch, so that a commit index never precedes its entries.
    pub(crate) fn install(
        &mut self,
        state: &State,
        hard_state: HardState,
        entries: Vec<Entry>,
    ) -> Result<(), LogError> {
        self.snapshot_writer = None;
        let length = match self.feed_snapshot.take_if(|file| file.is_complete_at(state.applied_index)) {
            Some(file) => file.rename_into_place(&mut self.disk)?,
            None => write_snapshot(&mut self.disk, &self.identity, state, self.next_sequence - 1)?,
        };

        self.replace_snapshot(state.applied_index, length);
        self.last_entry = (state.applied_index, state.applied_term);
        self.new_segment(0)?;

        self.append(Batch { hard_state, entries })?;
        self.bytes_since_snapshot = 0;
        self.drop_covered_segments()
    }

    fn has_covered_segment(&self) -> bool {
        self.segments.get(1).is_some_and(|next| next.begins_within(self.snapshot_index))
    }

    /// Removes the segments that precede one whose base the snapshot covers. They are removed oldest first,
    /// with a directory sync after each, so the remaining log never has a gap.
    fn drop_covered_segments(&mut self) -> Result<(), LogError> {
        while self.drop_oldest_covered()? {}
        Ok(())
    }

    /// Removes the oldest covered segment. Returns false if there is none.
    fn drop_oldest_covered(&mut self) -> Result<bool, LogError> {
        if !self.has_covered_segment() {
            return Ok(false);
        }

        if self.next_sequence == self.current_segment().first_sequence {
            // The term and vote are stored only in batches, so one batch must remain.
            self.append(Batch { hard_state: self.hard_state.clone(), entries: Vec::new() })?;
        }

        let oldest_segment = self.segments.remove(0);
        self.disk.remove(&oldest_segment.name())?;
        self.disk.sync_dir()?;

        Ok(true)
    }

    fn append(&mut self, batch: Batch) -> Result<(), LogError> {
        if !self.fits(&batch) {
            self.new_segment(batch.encoded_length() as u64)?;
        }

        let (bytes, chain) = batch.encode(self.next_sequence, &self.chain, self.current_segment().salt);
        let result = if planted!(BatchNotSynced) {
            self.disk.write_at(&self.current_name, self.write_offset, &bytes)
        } else {
            self.disk.write_through(&self.current_name, self.write_offset, &bytes)
        };
        if !planted!(SyncErrorIgnored) {
            result?;
        }

        self.write_offset += bytes.len() as u64;
        self.bytes_since_snapshot += bytes.len() as u64;
        self.next_sequence += 1;
        self.chain = chain;
        self.last_entry = batch.last().unwrap_or(self.last_entry);
        self.hard_state = batch.hard_state;
        Ok(())
    }

    /// Whether the current segment, which is preallocated, has space for twice this many bytes.
    pub(crate) fn has_headroom(&self, bytes: usize) -> bool {
        self.write_offset + 2 * bytes as u64 <= self.current_segment().length
    }

    fn fits(&self, batch: &Batch) -> bool {
        self.write_offset + batch.encoded_length() as u64 <= self.current_segment().length
    }

    fn current_segment(&self) -> &Segment {
        self.segments.last().expect("start creates a segment, and the last one is never dropped")
    }

    /// Seals the current segment, if any, at its exact length and starts a new one.
    fn new_segment(&mut self, min_batch_bytes: u64) -> Result<(), LogError> {
        if self.write_offset > 0 {
            self.disk.truncate(&self.current_name, self.write_offset)?;
            self.disk.sync(&self.current_name)?;
        }

        let min_length = segment::HEADER_BYTES as u64
            + min_batch_bytes.max(MIN_SEGMENT_BYTES.min(self.segment_bytes / 16));

        let mut segment = Segment {
            ordinal: self.segments.last().map_or(0, |last| last.ordinal + 1),
            first_sequence: self.next_sequence,
            boot: self.boot,
            base: self.last_entry,
            chain: self.chain,
            salt: self.rng.random(),
            length: self.segment_bytes.max(segment::HEADER_BYTES as u64 + min_batch_bytes),
        };

        let name = segment.name();
        loop {
            match self.with_reserve(|disk| disk.create(&name, segment.length)) {
                // The term and vote must still be stored, even though client writes are rejected.
                Err(LogError::Disk(error)) if error.is_full() && segment.length > min_length => {
                    self.disk_full = true;
                    // Leave some of the remaining space to other programs.
                    let max_length = self.disk.room().unwrap_or(0).min(self.segment_bytes / 4);
                    segment.length = max_length.min(segment.length - segment.length / 8).max(min_length);
                }
                result => break result?,
            }
        }

        self.disk.write_at(&name, 0, &segment.encode_header(&self.identity))?;
        self.disk.sync(&name)?;
        if !planted!(SegmentNameNotSynced) {
            self.disk.sync_dir()?;
        }

        self.segments.push(segment);
        self.current_name = name;
        self.write_offset = segment::HEADER_BYTES as u64;

        Ok(())
    }
}

/// Writes a whole snapshot in one call, and returns its size.
fn write_snapshot<D: Disk>(
    disk: &mut D,
    identity: &Identity,
    state: &State,
    sequence: u64,
) -> Result<u64, LogError> {
    let mut writer = snapfile::SnapshotWriter::begin(disk, identity, state, sequence, 0)?;
    loop {
        if let Some(length) = writer.step(disk, 4 << 20)? {
            return Ok(length);
        }
    }
}

/// The index and term of the last entry.
fn last_index_and_term(entries: &[Entry]) -> Option<(u64, u64)> {
    entries.last().map(|entry| (entry.index, entry.term))
}

#[cfg(test)]
mod tests;
