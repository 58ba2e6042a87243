//! Writes a snapshot received from a feed to a temporary file, then syncs and verifies it. A full disk
//! cancels the transfer cleanly. `Log::persist` puts the file in place when it starts the new log.

use super::snapfile::{self, Aside};
use super::{Log, LogError};
use crate::disk::Disk;

pub(super) const TEMPORARY: &str = "fed.new";

/// The file, as far as it is written.
pub(super) struct FedFile {
    /// The last entry in it.
    index: u64,
    whole: bool,
    file: Aside,
}

impl FedFile {
    /// Whether it is all of this state.
    pub(super) fn is_whole(&self, index: u64) -> bool {
        self.whole && self.index == index
    }

    /// Puts the file into place; its length.
    pub(super) fn put<D: Disk>(self, disk: &mut D) -> Result<u64, LogError> {
        self.file.put(disk, self.index)
    }
}

impl<D: Disk> Log<D> {
    /// Begins the file. False if the disk has no room for it, here and below: then nothing is left of it.
    pub(crate) fn begin_fed(&mut self, index: u64) -> Result<bool, LogError> {
        self.drop_fed()?;
        // The last one needed more than there is: the disk is not filled up for nothing again. It may have been a bigger state, so
        // that each time a little less is asked for.
        if self.failed_transfer_bytes > 0 && !self.has_room(self.failed_transfer_bytes + self.segment_bytes) {
            self.failed_transfer_bytes -= self.failed_transfer_bytes / 8;
            return Ok(false);
        }
        let file = match Aside::create(&mut self.disk, TEMPORARY) {
            Err(error) if error.is_full() => return Ok(false),
            made => made?,
        };
        self.fed = Some(FedFile { index, whole: false, file });
        let header = snapfile::header(&self.identity, self.next_sequence - 1);
        self.write_fed(&header, u64::MAX)
    }

    /// Writes the next bytes; syncs and reads back once there are so many.
    pub(crate) fn write_fed(&mut self, bytes: &[u8], step_bytes: u64) -> Result<bool, LogError> {
        let Some(mut fed) = self.fed.take() else { return Ok(false) };
        // The log itself may need another segment meanwhile.
        let has_room = self.has_room(bytes.len() as u64 + self.segment_bytes);
        let written = match has_room {
            true => fed.file.write(&mut self.disk, bytes),
            false => Ok(()),
        };
        let full = matches!(&written, Err(error) if error.is_full());
        if !has_room || full {
            self.failed_transfer_bytes = fed.file.length + bytes.len() as u64;
            self.disk.remove(TEMPORARY)?;
            return Ok(false);
        }
        written?;
        if fed.file.length - fed.file.checked >= step_bytes {
            fed.file.check(&mut self.disk)?;
        }
        self.fed = Some(fed);
        Ok(true)
    }

    /// All of it was written.
    pub(crate) fn end_fed(&mut self) -> Result<(), LogError> {
        if let Some(fed) = &mut self.fed {
            fed.file.check(&mut self.disk)?;
            fed.whole = true;
            self.failed_transfer_bytes = 0;
        }
        Ok(())
    }

    /// Nothing more comes of it.
    pub(crate) fn drop_fed(&mut self) -> Result<(), LogError> {
        match self.fed.take() {
            Some(_) => Ok(self.disk.remove(TEMPORARY)?),
            None => Ok(()),
        }
    }
}
