//! The most recent log entries, stored contiguously in blocks of memory. Entries live here for seconds, while
//! the objects created from them live for years. Allocating both from one heap would waste a sixth of a
//! voter's memory on fragmentation.

use std::collections::VecDeque;

use raft::eraftpb::Entry;

/// The size of a block. A larger entry gets its own block.
const BLOCK_BYTES: usize = 256 << 10;

/// The capacity up to which `slots` is never shrunk.
const MIN_SLOT_CAPACITY: usize = 4_096;

/// An entry's location and metadata.
#[derive(Clone)]
struct Slot {
    term: u64,
    kind: i32,
    block: u64,
    offset: usize,
    data_len: usize,
    context_len: usize,
}

impl Slot {
    fn weight(&self) -> u64 {
        (self.data_len + self.context_len) as u64 + 64
    }
}

/// Entries of consecutive indexes.
#[derive(Clone, Default)]
pub(crate) struct Tail {
    /// The first entry's index.
    first_index: u64,
    slots: VecDeque<Slot>,
    blocks: VecDeque<Vec<u8>>,
    /// The first block's number.
    first_block: u64,
    bytes: u64,
}

impl Tail {
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// The total size of the entries, including a fixed overhead for each.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The size of the entries from `position` on.
    pub(crate) fn bytes_from(&self, position: usize) -> u64 {
        self.slots.range(position.min(self.slots.len())..).map(Slot::weight).sum()
    }

    /// Appends an entry. Its index follows from its position, except for the first entry.
    pub(crate) fn push(&mut self, entry: &Entry) {
        if self.slots.is_empty() {
            self.first_index = entry.index;
        }

        let length = entry.data.len() + entry.context.len();
        let has_room = |block: &Vec<u8>| block.capacity() - block.len() >= length;
        if !self.blocks.back().is_some_and(has_room) {
            self.blocks.push_back(Vec::with_capacity(BLOCK_BYTES.max(length)));
        }

        let block = self.first_block + self.blocks.len() as u64 - 1;
        let Some(bytes) = self.blocks.back_mut() else { return };

        let slot = Slot {
            term: entry.term,
            kind: entry.entry_type,
            block,
            offset: bytes.len(),
            data_len: entry.data.len(),
            context_len: entry.context.len(),
        };

        bytes.extend_from_slice(&entry.data);
        bytes.extend_from_slice(&entry.context);
        self.bytes += slot.weight();
        self.slots.push_back(slot);
    }

    /// Removes the first entry, and returns its index and term.
    pub(crate) fn pop_front(&mut self) -> Option<(u64, u64)> {
        let slot = self.slots.pop_front()?;
        self.bytes -= slot.weight();

        let first_needed_block =
            self.slots.front().map_or(self.first_block + self.blocks.len() as u64, |slot| slot.block);
        while self.first_block < first_needed_block && self.blocks.pop_front().is_some() {
            self.first_block += 1;
        }

        self.first_index += 1;
        if self.slots.capacity() > MIN_SLOT_CAPACITY && self.slots.len() < self.slots.capacity() / 4 {
            self.slots.shrink_to(self.slots.len() * 2);
        }

        Some((self.first_index - 1, slot.term))
    }

    /// Keeps the first `length` entries.
    pub(crate) fn truncate(&mut self, length: usize) {
        while self.slots.len() > length
            && let Some(slot) = self.slots.pop_back()
        {
            self.bytes -= slot.weight();

            // If this entry starts a block, drop the block too, because the next entry may not fit in it.
            self.blocks.truncate((slot.block - self.first_block) as usize + usize::from(slot.offset > 0));

            if slot.offset > 0
                && let Some(block) = self.blocks.back_mut()
            {
                block.truncate(slot.offset);
            }
        }

        if self.slots.is_empty() {
            self.first_block += self.blocks.len() as u64;
            self.blocks.clear();
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Tail::default();
    }

    /// The term of the entry at `position`.
    pub(crate) fn term(&self, position: usize) -> Option<u64> {
        self.slots.get(position).map(|slot| slot.term)
    }

    /// The entries from `position` on.
    pub(crate) fn from(&self, position: usize) -> impl Iterator<Item = Entry> + '_ {
        let slots = self.slots.range(position.min(self.slots.len())..);
        slots.zip(self.first_index + position as u64..).map(|(slot, index)| self.entry(slot, index))
    }

    /// How many of the entries in `position..end` fit in `limit` bytes. At least one, unless the range is empty.
    pub(crate) fn count_within(&self, position: usize, end: usize, limit: u64) -> usize {
        let mut size = 0u64;
        let fits = |slot: &&Slot| {
            let is_first = size == 0;
            size = size.saturating_add(slot.weight());
            is_first || size <= limit
        };

        self.slots.range(position..end).take_while(fits).count()
    }

    fn entry(&self, slot: &Slot, index: u64) -> Entry {
        let block = self.blocks.get((slot.block - self.first_block) as usize).map_or(&[][..], Vec::as_slice);
        let (data, context) =
            block[slot.offset..][..slot.data_len + slot.context_len].split_at(slot.data_len);
        Entry {
            entry_type: slot.kind,
            term: slot.term,
            index,
            data: data.to_vec(),
            context: context.to_vec(),
            ..Entry::default()
        }
    }
}

#[cfg(test)]
impl FromIterator<Entry> for Tail {
    fn from_iter<I: IntoIterator<Item = Entry>>(entries: I) -> Tail {
        let mut tail = Tail::default();
        for entry in entries {
            tail.push(&entry);
        }
        tail
    }
}

impl PartialEq for Tail {
    fn eq(&self, other: &Tail) -> bool {
        self.from(0).eq(other.from(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(index: u64, term: u64, length: usize) -> Entry {
        let context = vec![8; length % 3];
        Entry { index, term, data: vec![term as u8; length], context, ..Entry::default() }
    }

    proptest! {
        /// A `Tail` behaves like a plain list under any changes at both ends, and keeps no more blocks than it needs.
        #[test]
        fn tail_behaves_like_a_list(steps in proptest::collection::vec((0..4u8, 0..6usize, 0..400_000usize), 1..60)) {
            let mut tail = Tail::default();
            let mut list: VecDeque<Entry> = VecDeque::new();
            let mut next = 7;
            for (step, count, length) in steps {
                match step {
                    0 => for _ in 0..count {
                        tail.pop_front();
                        list.pop_front();
                    },
                    1 => {
                        let kept = list.len().saturating_sub(count);
                        tail.truncate(kept);
                        list.truncate(kept);
                        next = list.back().map_or(next, |last| last.index + 1);
                    }
                    _ => for n in 0..count {
                        // Most entries are short.
                        let entry = entry(next, n as u64 + 1, if n == 0 { length } else { length % 700 });
                        tail.push(&entry);
                        list.push_back(entry);
                        next += 1;
                    },
                }
                prop_assert!(tail.from(0).eq(list.iter().cloned()));
                prop_assert_eq!(tail.bytes(), list.iter().map(|entry| (entry.data.len() + entry.context.len()) as u64 + 64).sum::<u64>());
                let held: usize = tail.blocks.iter().map(Vec::capacity).sum();
                let needed: usize = list.iter().map(|entry| entry.data.len() + entry.context.len()).sum();
                let spare = tail.slots.capacity();
                prop_assert!(spare <= MIN_SLOT_CAPACITY.max(8 * list.len()), "room for {} slots of {}", spare, list.len());
                prop_assert!(held <= 2 * needed + 3 * BLOCK_BYTES + 400_000, "{} for {}", held, needed);
            }
        }
    }

    #[test]
    fn truncation_frees_blocks() {
        let mut tail = Tail::default();
        for length in [0, 300_193, 307_810, 316_283, 5] {
            tail.push(&entry(7, 1, length));
            tail.truncate(0);
            assert!(tail.blocks.is_empty(), "after {length} bytes");
        }

        // The earlier entry in the block has already been removed.
        for length in [300_000, 0] {
            tail.push(&entry(7, 1, length));
        }

        tail.pop_front();
        tail.truncate(0);
        assert!(tail.blocks.is_empty());

        // An empty entry has the same offset as the next one.
        for (term, length) in [(1, 0), (2, 10)] {
            tail.push(&entry(7, term, length));
        }

        tail.truncate(1);
        tail.push(&entry(8, 3, 10));
        tail.pop_front();
        assert_eq!((tail.len(), tail.from(0).next().map(|entry| entry.data)), (1, Some(vec![3; 10])));

        tail.clear();
        for index in [3, 4] {
            tail.push(&entry(index, 1, 10));
        }

        tail.truncate(1);
        tail.push(&entry(4, 2, 10));
        assert_eq!((tail.blocks.len(), tail.term(1)), (1, Some(2)));
    }

    #[test]
    fn capacity_shrinks_with_the_entries() {
        let mut tail: Tail = (1..=100_000).map(|index| entry(index, 1, 3)).collect();
        while tail.len() > 10 {
            tail.pop_front();
        }

        assert!(tail.slots.capacity() <= MIN_SLOT_CAPACITY, "{}", tail.slots.capacity());
        assert_eq!(tail.from(0).next().map(|entry| entry.index), Some(99_991));
    }

    #[test]
    fn size_limit_admits_at_least_one_entry() {
        let tail: Tail = (1..=5).map(|index| entry(index, 1, 36)).collect();
        assert_eq!(tail.bytes_from(3), 200);
        assert_eq!(tail.count_within(0, 5, 300), 3);
        assert_eq!(tail.count_within(0, 2, 300), 2);
        assert_eq!(tail.count_within(1, 5, 0), 1);
        assert_eq!(tail.count_within(5, 5, 300), 0);
    }
}
