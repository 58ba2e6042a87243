//! The storage that Raft reads: the in-memory log tail, the hard state, and snapshots built on demand from
//! the applied state. It does no I/O, and its last entries may not be durable yet.
//!
//! A snapshot is withheld if it does not list its recipient as a member, because Raft would ignore it. It is
//! also withheld if building it would block the replica for long; the recipient then gets it in chunks
//! (`crate::feed`).

mod tail;

use std::cell::RefCell;
use std::collections::BTreeSet;

use raft::eraftpb::{ConfState, Entry, HardState, Snapshot, SnapshotMetadata};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};

use crate::ids::NodeId;
use crate::state::State;
use crate::view::View;
use crate::{limits, snapshot};

pub(crate) use tail::Tail;

/// The log as Raft sees it.
pub(crate) struct MemoryStorage {
    /// The index and term of the entry that precedes `entries`.
    base: (u64, u64),
    entries: Tail,
    hard_state: HardState,
    /// The latest applied state. It is empty while entries are being applied.
    view: View,
    /// The last encoded snapshot, with its index.
    snapshot_cache: RefCell<Option<(u64, Vec<u8>)>>,
    /// The largest state that is sent in a single snapshot message.
    max_snapshot_bytes: u64,
    /// The peers for which Raft requested a snapshot that is too large for a message.
    snapshot_requests: RefCell<BTreeSet<NodeId>>,
}

impl MemoryStorage {
    pub(crate) fn new(base: (u64, u64), entries: Tail, hard_state: HardState, state: State) -> MemoryStorage {
        MemoryStorage {
            base,
            entries,
            hard_state,
            view: state.into(),
            snapshot_cache: RefCell::default(),
            max_snapshot_bytes: u64::MAX,
            snapshot_requests: RefCell::default(),
        }
    }

    /// Sets the largest state that is sent in a single snapshot message.
    pub(crate) fn with_max_snapshot_bytes(self, max_snapshot_bytes: u64) -> MemoryStorage {
        MemoryStorage { max_snapshot_bytes, ..self }
    }

    /// Returns the peers for which Raft has requested an oversized snapshot since the last call.
    pub(crate) fn take_snapshot_requests(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(self.snapshot_requests.get_mut())
    }

    /// Adds entries, replacing those from their first index on.
    pub(crate) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        // Entries are stored by position, so there must be no gap. Compacted entries were applied and cannot
        // be replaced.
        let allowed = self.base.0 + 1..=self.last() + 1;
        assert!(
            allowed.contains(&first.index),
            "entry {} is outside the allowed range {allowed:?}",
            first.index
        );

        if !planted!(ReplacedTailKept) {
            self.entries.truncate(first.index.saturating_sub(self.base.0 + 1) as usize);
        }

        for entry in entries {
            self.entries.push(entry);
        }
    }

    /// Resets the log to start at an installed snapshot.
    pub(crate) fn restart(&mut self, state: State) {
        self.base = (state.applied_index, state.applied_term);
        self.entries.clear();
        self.set_state(state);
    }

    /// Sets the latest applied state, from which snapshots and views are made.
    pub(crate) fn set_state(&mut self, state: State) {
        self.view = state.into();
    }

    /// Drops this reference to the state, so that applying entries does not copy shared data. No snapshot is
    /// available until `set_state` is called again.
    pub(crate) fn release_state(&mut self) {
        self.view = State::default().into();
    }

    /// A view of the latest applied state.
    pub(crate) fn view(&self) -> &View {
        &self.view
    }

    /// A copy of the latest applied state, which stays unchanged while it is sent over a feed.
    pub(crate) fn state_to_feed(&self) -> State {
        let mut state = self.view.state().clone();
        let last = state.history.len().saturating_sub(1);
        if planted!(SnapshotFromOldBytes)
            && let Some(change) = state.history.all_from(last).next().cloned()
        {
            match change.before.clone() {
                Some(before) => state.objects.insert(before),
                None => state.objects.remove(change.key()),
            };
        }

        state
    }

    /// Whether the entries up to `index` exceed `trailing` bytes by enough to be worth compacting.
    pub(crate) fn needs_compaction(&self, index: u64, trailing: u64) -> bool {
        let threshold = trailing + trailing / 4;
        self.entries.bytes() > threshold && self.entries.bytes() - self.bytes_after(index) > threshold
    }

    /// Drops the entries at and below the applied `index`, except for the last `trailing` bytes of them. Entries from
    /// `needed` on, which must still be in the log, are kept too, up to `limits::LOG_RETENTION_BYTES`.
    pub(crate) fn compact(&mut self, index: u64, trailing: u64, needed: Option<u64>) {
        let old_base = self.base;
        let unapplied_bytes = self.bytes_after(index);

        let needed = needed.filter(|needed| *needed <= index);
        if let Some(needed) = needed {
            self.drop_oldest(needed - 1, unapplied_bytes + trailing);
        }

        let retained_bytes =
            if needed.is_some() { trailing.max(limits::LOG_RETENTION_BYTES) } else { trailing };
        self.drop_oldest(index, unapplied_bytes + retained_bytes);

        if self.base != old_base {
            self.snapshot_cache.replace(None);
        }
    }

    /// The size of the entries after `index`.
    fn bytes_after(&self, index: u64) -> u64 {
        self.entries.bytes_from(index.saturating_sub(self.base.0) as usize)
    }

    /// The index just before the first entry in memory.
    pub(crate) fn base(&self) -> u64 {
        self.base.0
    }

    fn drop_oldest(&mut self, index: u64, trailing: u64) {
        while self.entries.bytes() > trailing && self.base.0 < index {
            let Some(base) = self.entries.pop_front() else { return };
            self.base = base;
        }
    }

    /// The term of an entry, if it is still known.
    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        self.term(index).ok()
    }

    /// The entries from `low` to `high` inclusive, up to `bytes` in size. `None` if they have been compacted away.
    pub(crate) fn entries_in(&self, low: u64, high: u64, bytes: u64) -> Option<Vec<Entry>> {
        let high = high.min(self.last());
        self.entries(low, high + 1, Some(bytes), GetEntriesContext::empty(false)).ok()
    }

    /// The last index in the log, committed or not.
    pub(crate) fn last_stored_index(&self) -> u64 {
        self.last()
    }

    fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    fn snapshot_data(&self, state: &State) -> Vec<u8> {
        let mut cached = self.snapshot_cache.borrow_mut();
        match &*cached {
            Some((index, data)) if *index == state.applied_index || planted!(SnapshotFromOldBytes) => {
                data.clone()
            }
            _ => {
                let data = snapshot::encode(state);
                *cached = Some((state.applied_index, data.clone()));
                data
            }
        }
    }
}

impl Storage for MemoryStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let members = self.view.members();
        let conf_state = if members.is_empty() { ConfState::default() } else { members.to_raft() };
        Ok(RaftState::new(self.hard_state.clone(), conf_state))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.base.0 {
            return Err(Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(Error::Store(StorageError::Unavailable));
        }

        let limit = max_size.into().unwrap_or(u64::MAX);
        let from = (low - self.base.0 - 1) as usize;
        let to = (high - self.base.0 - 1) as usize;

        Ok(self.entries.from(from).take(self.entries.count_within(from, to, limit)).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match index.checked_sub(self.base.0) {
            None => Err(Error::Store(StorageError::Compacted)),
            Some(0) => Ok(self.base.1),
            Some(distance) => {
                self.entries.term(distance as usize - 1).ok_or(Error::Store(StorageError::Unavailable))
            }
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base.0 + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let state = self.view.state();
        if state.applied_index == 0
            || state.applied_index < request_index
            || !state.members.contains(NodeId(to))
        {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }

        if state.bytes() > self.max_snapshot_bytes {
            self.snapshot_requests.borrow_mut().insert(NodeId(to));
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }

        let metadata = SnapshotMetadata {
            conf_state: Some(state.members.to_raft()),
            index: state.applied_index,
            term: state.applied_term,
        };

        Ok(Snapshot { data: self.snapshot_data(state), metadata: Some(metadata) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Revision;

    const MIB: u64 = 1 << 20;

    fn entry(index: u64, length: u64) -> Entry {
        Entry { index, term: 1, data: vec![7; length as usize], ..Entry::default() }
    }

    /// A log of `count` entries of `length` bytes each, starting at index 2.
    fn memory(count: u64, length: u64) -> MemoryStorage {
        let entries: Tail = (2..count + 2).map(|index| entry(index, length)).collect();
        MemoryStorage::new((1, 1), entries, HardState::default(), State::first(NodeId(1)))
    }

    #[test]
    fn entries_for_lagging_peers_are_kept_up_to_a_limit() {
        let needed = Some(2);
        let mut memory = memory(20, MIB);
        memory.compact(21, MIB, needed);
        assert_eq!(memory.base(), 1, "all that it lacks is there");

        let count = limits::LOG_RETENTION_BYTES / MIB + 10;
        memory.append(&(22..count + 2).map(|index| entry(index, MIB)).collect::<Vec<_>>());
        memory.compact(count + 1, MIB, needed);
        assert!(memory.base() > 1, "it lacks more than is kept for it");
        assert!(memory.entries.bytes() <= limits::LOG_RETENTION_BYTES);
        assert!(memory.entries.bytes() > limits::LOG_RETENTION_BYTES - 2 * MIB, "and not much less");

        memory.compact(count + 1, MIB, None);
        assert!(memory.entries.bytes() <= MIB, "nobody lacks anything");
        assert_eq!(memory.last(), count + 1);
    }

    #[test]
    fn snapshot_is_for_members_only() {
        let memory = memory(3, 9);
        let snapshot_index_for =
            |to| memory.snapshot(0, to).map(|snapshot| snapshot.metadata.map(|metadata| metadata.index));
        assert_eq!(snapshot_index_for(1), Ok(Some(1)));

        let withheld = Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        assert_eq!(snapshot_index_for(2), withheld, "raft would ignore it, and be sent it again and again");
        assert_eq!(memory.snapshot(2, 1).map(drop), withheld.map(drop), "it is asked for a later state");
    }

    #[test]
    fn oversized_snapshot_is_withheld_and_reported_once() {
        let mut memory = memory(3, 9).with_max_snapshot_bytes(30);
        assert!(memory.snapshot(0, 1).is_ok(), "it is empty");

        let mut state = State::first(NodeId(1));
        state.objects.insert(crate::Entry::new(b"k", b"v", Revision(1), Revision(1)));
        memory.set_state(state);
        assert!(memory.snapshot(0, 1).is_err() && memory.snapshot(0, 1).is_err());
        assert!(memory.snapshot(0, 2).is_err(), "no member");
        assert_eq!(memory.take_snapshot_requests(), BTreeSet::from([NodeId(1)]));
        assert_eq!(memory.take_snapshot_requests(), BTreeSet::new());
    }

    #[test]
    fn append_replaces_the_conflicting_tail() {
        let mut memory = memory(10, 9);
        memory.append(&[Entry { term: 2, ..entry(8, 1) }]);
        assert_eq!((memory.last(), memory.term_of(8), memory.term_of(7)), (8, Some(2), Some(1)));
        memory.append(&[entry(9, 1)]);
        assert_eq!(memory.last(), 9);
    }

    #[test]
    #[should_panic(expected = "entry 5 is outside the allowed range 6..=12")]
    fn append_panics_on_a_compacted_index() {
        let mut memory = memory(10, 9);
        memory.compact(5, 0, None);
        memory.append(&[entry(5, 9)]);
    }

    #[test]
    #[should_panic(expected = "entry 13 is outside the allowed range 2..=12")]
    fn append_panics_on_an_index_gap() {
        memory(10, 9).append(&[entry(13, 9)]);
    }
}
