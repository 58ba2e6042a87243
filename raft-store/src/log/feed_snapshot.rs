//! Writes a snapshot received from a feed to a temporary file, then syncs and verifies it. A full disk
//! cancels the transfer cleanly. `Log::install` puts the file in place when it starts the new log.

use super::snapfile::{self, TemporaryFile};
use super::{Log, LogError};
use crate::disk::Disk;

pub(super) const TEMPORARY: &str = "fed.new";

/// A snapshot file being received from a feed.
pub(super) struct FeedSnapshotFile {
    /// The index of the snapshot's last entry.
    index: u64,
    is_complete: bool,
    file: TemporaryFile,
}

impl FeedSnapshotFile {
    /// Whether this is the complete snapshot at `index`.
    pub(super) fn is_complete_at(&self, index: u64) -> bool {
        self.is_complete && self.index == index
    }

    /// Renames the file into place, and returns its length.
    pub(super) fn rename_into_place<D: Disk>(self, disk: &mut D) -> Result<u64, LogError> {
        self.file.rename_into_place(disk, self.index)
    }
}

impl<D: Disk> Log<D> {
    /// Creates the file. Like `write_feed_snapshot`, it returns false and leaves no file if the disk has no space.
    pub(crate) fn begin_feed_snapshot(&mut self, index: u64) -> Result<bool, LogError> {
        self.discard_feed_snapshot()?;

        // The last transfer needed more space than is free, so avoid filling the disk again. The state may
        // have shrunk since, so each attempt lowers the requirement a little.
        if self.failed_transfer_bytes > 0
            && !self.has_free_space(self.failed_transfer_bytes + self.segment_bytes)
        {
            self.failed_transfer_bytes -= self.failed_transfer_bytes / 8;
            return Ok(false);
        }

        let file = match TemporaryFile::create(&mut self.disk, TEMPORARY) {
            Err(error) if error.is_full() => return Ok(false),
            result => result?,
        };
        self.feed_snapshot = Some(FeedSnapshotFile { index, is_complete: false, file });

        let header = snapfile::header(&self.identity, self.next_sequence - 1);
        self.write_feed_snapshot(&header, u64::MAX)
    }

    /// Appends bytes, and syncs and verifies them once `step_bytes` have accumulated.
    pub(crate) fn write_feed_snapshot(&mut self, bytes: &[u8], step_bytes: u64) -> Result<bool, LogError> {
        let Some(mut snapshot) = self.feed_snapshot.take() else { return Ok(false) };
        // Leave space for another log segment, which may be needed during the transfer.
        let has_space = self.has_free_space(bytes.len() as u64 + self.segment_bytes);
        let write_result = if has_space { snapshot.file.write(&mut self.disk, bytes) } else { Ok(()) };

        let is_full = matches!(&write_result, Err(error) if error.is_full());
        if !has_space || is_full {
            self.failed_transfer_bytes = snapshot.file.length + bytes.len() as u64;
            self.disk.remove(TEMPORARY)?;
            return Ok(false);
        }

        write_result?;
        if snapshot.file.length - snapshot.file.verified_bytes >= step_bytes {
            snapshot.file.sync_and_verify(&mut self.disk)?;
        }

        self.feed_snapshot = Some(snapshot);
        Ok(true)
    }

    /// Syncs and verifies the rest of the file, and marks it complete.
    pub(crate) fn finish_feed_snapshot(&mut self) -> Result<(), LogError> {
        if let Some(snapshot) = &mut self.feed_snapshot {
            snapshot.file.sync_and_verify(&mut self.disk)?;
            snapshot.is_complete = true;
            self.failed_transfer_bytes = 0;
        }
        Ok(())
    }

    /// Cancels the transfer and removes its file.
    pub(crate) fn discard_feed_snapshot(&mut self) -> Result<(), LogError> {
        match self.feed_snapshot.take() {
            Some(_) => Ok(self.disk.remove(TEMPORARY)?),
            None => Ok(()),
        }
    }
}
