//! The state hashes of the most recently applied entries, which the two ends of a feed compare.

use std::collections::VecDeque;

/// The number of entries whose hash is kept.
const MAX_HASHES: usize = 1_024;

/// The hashes of consecutive indexes.
#[derive(Default)]
pub(crate) struct RecentHashes {
    last_index: u64,
    hashes: VecDeque<[u8; 32]>,
}

impl RecentHashes {
    /// Records the hash after the entry at `index`. A non-consecutive index clears the earlier hashes.
    pub(crate) fn record(&mut self, index: u64, hash: [u8; 32]) {
        if index != self.last_index + 1 {
            self.hashes.clear();
        }

        self.last_index = index;
        self.hashes.push_back(hash);

        if self.hashes.len() > MAX_HASHES {
            self.hashes.pop_front();
        }
    }

    /// The hash after the entry at `index`, if it is remembered.
    pub(crate) fn hash_at(&self, index: u64) -> Option<[u8; 32]> {
        let distance = usize::try_from(self.last_index.checked_sub(index)?).ok()?;
        let position = self.hashes.len().checked_sub(distance + 1)?;
        self.hashes.get(position).copied()
    }
}
