//! Accepts a tar stream that ends right after its last file, without padding, as Go's reader does and old umoci wrote.

use std::cell::Cell;
use std::io::{self, Read};

const BLOCK: u64 = 512;

/// Supplies the missing padding after complete data. Truncated data or headers remain truncated.
pub(super) struct Padded<'a, R> {
    inner: R,
    /// `None` while an entry's data is being read, and `Some` otherwise.
    between_entries: &'a Cell<Option<u64>>,
    position: u64,
    /// The end of the block that the last entry's data ends in; 0 if that data was truncated.
    block_end: u64,
}

impl<'a, R> Padded<'a, R> {
    pub fn new(inner: R, between_entries: &'a Cell<Option<u64>>) -> Self {
        Padded { inner, between_entries, position: 0, block_end: 0 }
    }
}

impl<R: Read> Read for Padded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = self.inner.read(buffer)?;
        let is_data = self.between_entries.get().is_none();
        if count == 0 && !is_data {
            count = buffer.len().min(self.block_end.saturating_sub(self.position) as usize);
            buffer[..count].fill(0);
        }

        self.position += count as u64;
        if is_data && !buffer.is_empty() {
            self.block_end = if count == 0 { 0 } else { self.position.next_multiple_of(BLOCK) };
        }

        Ok(count)
    }
}
