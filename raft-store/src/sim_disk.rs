//! A simulated faulty disk for tests, fully determined by its calls and a seed.
//!
//! It can lose unsynced data and file names, tear writes at sector boundaries and leave garbage, lose or
//! misdirect synced writes, flip bits, fail syncs and reads, and fill up. Killing a process loses nothing:
//! its writes stay readable even if they are not durable. After a failed sync they stay that way, because the
//! kernel treats them as written (Rebello et al., USENIX ATC 2020). It must never be more forgiving than a
//! real disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::disk::{Disk, DiskError};

const SECTOR: usize = 512;

/// A disk in memory. Clones are handles to the same disk, so a test keeps one while a replica uses another.
#[derive(Clone, Default)]
pub struct MemDisk(Arc<Mutex<DiskState>>);

#[derive(Default)]
struct DiskState {
    files: BTreeMap<u64, Inode>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// The directory after each name change that has not been synced.
    name_changes: Vec<BTreeMap<String, u64>>,
    next_file: u64,
    syncs: u64,
    syncs_until_failure: Option<u64>,
    steps_until_failure: Option<u64>,
    reads_until_failure: Option<u64>,
    failed_at: Option<String>,
    capacity: Option<u64>,
}

#[derive(Clone, Default)]
struct Inode {
    durable: Vec<u8>,
    current: Vec<u8>,
    pending: Vec<PendingChange>,
}

#[derive(Clone)]
enum PendingChange {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

impl MemDisk {
    /// An empty, healthy disk.
    pub fn new() -> MemDisk {
        MemDisk::default()
    }

    /// Simulates a power loss. Each unsynced sector may or may not survive, and a random prefix of the
    /// unsynced file name changes survives.
    pub fn crash(&self, seed: u64) {
        self.state().crash(&mut SmallRng::seed_from_u64(seed));
    }

    /// Simulates the worst power loss: nothing unsynced survives.
    pub fn lose_unsynced(&self) {
        let mut state = self.state();
        state.names = state.durable_names.clone();
        state.name_changes.clear();
        state.forget_unnamed();
        for inode in state.files.values_mut() {
            inode.lose_unsynced_writes();
        }
    }

    /// Fails all syncs after the next `after`. `None` clears the fault.
    pub fn fail_sync(&self, after: Option<u64>) {
        self.state().syncs_until_failure = after;
    }

    /// Fails all modifications (writes, syncs and name changes) after the next `after`. `None` clears the
    /// fault. Followed by `crash`, this simulates a crash just before that step.
    pub fn fail_step(&self, after: Option<u64>) {
        let mut state = self.state();
        state.steps_until_failure = after;
        state.failed_at = None;
    }

    /// Fails all reads after the next `after`. `None` clears the fault.
    pub fn fail_read(&self, after: Option<u64>) {
        let mut state = self.state();
        state.reads_until_failure = after;
        state.failed_at = None;
    }

    /// The operation and file type at which `fail_step` or `fail_read` first took effect.
    pub fn failed_at(&self) -> Option<String> {
        self.state().failed_at.clone()
    }

    /// Limits the total size of all files. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state().capacity = bytes;
    }

    /// The limit on the total size of all files.
    pub fn capacity(&self) -> Option<u64> {
        self.state().capacity
    }

    /// The sum of all files' lengths.
    pub fn used(&self) -> u64 {
        self.state().used()
    }

    /// Flips bits of one byte at rest. False if there is no such byte.
    pub fn flip(&self, name: &str, offset: usize, mask: u8) -> bool {
        self.modify_bytes(name, offset, 1, |_, byte| byte ^ mask)
    }

    /// Overwrites one stored sector with zeros (a lost write), or with the contents of sector `from` (a
    /// misdirected write). Returns false if nothing changed.
    pub fn misplace(&self, name: &str, sector: usize, from: Option<usize>) -> bool {
        let Ok(bytes) = self.state().inode("reading", name).map(|inode| inode.current.clone()) else {
            return false;
        };
        let source = |at: usize| from.and_then(|from| bytes.get(from * SECTOR + at)).copied().unwrap_or(0);
        self.modify_bytes(name, sector * SECTOR, SECTOR, |at, _| source(at))
    }

    /// Modifies stored bytes, and returns whether any of them changed.
    fn modify_bytes(
        &self,
        name: &str,
        offset: usize,
        count: usize,
        new_byte: impl Fn(usize, u8) -> u8,
    ) -> bool {
        let mut state = self.state();
        let Ok(inode) = state.inode("changing", name) else { return false };

        let mut has_changed = false;
        for (at, byte) in inode.current.iter_mut().skip(offset).take(count).enumerate() {
            let value = new_byte(at, *byte);
            has_changed |= value != *byte;
            *byte = value;
        }

        let durable = inode.durable.iter_mut().skip(offset).take(count).enumerate();
        for (at, byte) in durable {
            *byte = new_byte(at, *byte);
        }

        has_changed
    }

    /// How many syncs succeeded so far.
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }

    /// An independent copy: another machine with the same disk, or an old image to roll back to.
    pub fn image(&self) -> MemDisk {
        let state = self.state();
        let image = DiskState {
            files: state.files.clone(),
            names: state.names.clone(),
            durable_names: state.durable_names.clone(),
            name_changes: state.name_changes.clone(),
            next_file: state.next_file,
            ..DiskState::default()
        };

        MemDisk(Arc::new(Mutex::new(image)))
    }

    fn state(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock()
    }
}

impl DiskState {
    fn crash(&mut self, rng: &mut SmallRng) {
        for inode in self.files.values_mut() {
            inode.crash(rng);
        }

        let surviving_count = rng.random_range(0..=self.name_changes.len());
        if let Some(names) = surviving_count.checked_sub(1).and_then(|last| self.name_changes.get(last)) {
            self.durable_names = names.clone();
        }

        self.names = self.durable_names.clone();
        self.name_changes.clear();
        self.forget_unnamed();
    }

    fn sync_names(&mut self) {
        self.durable_names = self.names.clone();
        self.name_changes.clear();
        self.forget_unnamed();
    }

    fn forget_unnamed(&mut self) {
        let names = &self.names;
        self.files.retain(|id, _| names.values().any(|named| named == id));
    }

    fn inode(&mut self, operation: &'static str, name: &str) -> Result<&mut Inode, DiskError> {
        let not_found = || DiskError::new(operation, name, io::ErrorKind::NotFound.into());
        let id = self.names.get(name).copied().ok_or_else(not_found)?;
        self.files.get_mut(&id).ok_or_else(not_found)
    }

    fn used(&self) -> u64 {
        self.names.values().filter_map(|id| self.files.get(id)).map(|i| i.current.len() as u64).sum()
    }

    fn has_space_for(&self, extra_bytes: u64) -> bool {
        self.capacity.is_none_or(|capacity| self.used() + extra_bytes <= capacity)
    }

    fn count_step(&mut self, operation: &'static str, name: &str) -> Result<(), DiskError> {
        match &mut self.steps_until_failure {
            Some(0) => return Err(self.fail(operation, name)),
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        Ok(())
    }

    fn fail(&mut self, operation: &'static str, name: &str) -> DiskError {
        let kind: String = name.chars().take_while(|c| !c.is_ascii_digit()).collect();
        self.failed_at.get_or_insert(format!("{operation} {}", kind.trim_end_matches('-')));
        DiskError::new(operation, name, io::Error::other("input/output error"))
    }

    /// The file's contents as a read sees them, unless a read fault is due.
    fn read_contents(&mut self, name: &str) -> Result<&[u8], DiskError> {
        match &mut self.reads_until_failure {
            Some(0) => return Err(self.fail("reading", name)),
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        self.inode("reading", name).map(|inode| inode.current.as_slice())
    }

    fn count_sync(&mut self, name: &str) -> Result<(), DiskError> {
        match &mut self.syncs_until_failure {
            Some(0) => return Err(DiskError::new("sync", name, io::Error::other("input/output error"))),
            Some(remaining) => *remaining -= 1,
            None => {}
        }

        self.syncs += 1;
        Ok(())
    }
}

impl Inode {
    /// After a failed sync, pending writes stay readable but never become durable.
    fn forget_pending(&mut self) {
        self.pending.clear();
    }

    fn sync(&mut self) {
        for pending in std::mem::take(&mut self.pending) {
            pending.apply(&mut self.durable, |_| true);
        }
    }

    fn lose_unsynced_writes(&mut self) {
        self.pending.clear();
        self.current = self.durable.clone();
    }

    fn crash(&mut self, rng: &mut SmallRng) {
        for pending in std::mem::take(&mut self.pending) {
            // 0: lost. 1: fully written. 2: random sectors are written. 3: torn.
            let mode = rng.random_range(0..4);
            let pending = if mode == 3 { pending.torn(rng) } else { pending };
            pending.apply(&mut self.durable, |_| match mode {
                0 => false,
                1 | 3 => true,
                _ => rng.random_bool(0.5),
            });
        }

        self.current = self.durable.clone();
    }
}

impl PendingChange {
    /// Tears a write at a random sector: earlier sectors are intact, its part of that sector is garbage, and
    /// the rest is dropped. Bytes outside the write are unaffected.
    fn torn(mut self, rng: &mut SmallRng) -> PendingChange {
        if let PendingChange::Write { offset, bytes } = &mut self
            && !bytes.is_empty()
        {
            let at = rng.random_range(0..bytes.len());
            let begin = at.saturating_sub((*offset + at) % SECTOR);
            bytes.truncate(bytes.len().min(begin + SECTOR - (*offset + begin) % SECTOR));
            bytes[begin..].fill_with(|| rng.random());
        }

        self
    }

    /// Applies the change to `target`, in the sectors for which `keep` returns true.
    fn apply(&self, target: &mut Vec<u8>, mut keep: impl FnMut(usize) -> bool) {
        match self {
            PendingChange::Length(length) if keep(0) => target.resize(*length, 0),
            PendingChange::Length(_) => {}
            PendingChange::Write { offset, bytes } => {
                let mut at = 0;
                while at < bytes.len() {
                    let end = bytes.len().min(at + SECTOR - (offset + at) % SECTOR);
                    if keep(offset + at) {
                        write_extending(target, offset + at, &bytes[at..end]);
                    }
                    at = end;
                }
            }
        }
    }
}

fn write_extending(target: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if target.len() < end {
        target.resize(end, 0);
    }
    target[offset..end].copy_from_slice(bytes);
}

impl Disk for MemDisk {
    fn list(&self) -> Result<Vec<String>, DiskError> {
        Ok(self.state().names.keys().cloned().collect())
    }

    fn create(&mut self, name: &str, zeros: u64) -> Result<(), DiskError> {
        let mut state = self.state();
        state.count_step("creation", name)?;

        if state.names.contains_key(name) {
            return Err(DiskError::new("creation", name, io::ErrorKind::AlreadyExists.into()));
        }
        if !state.has_space_for(zeros) {
            return Err(DiskError::new("creation", name, io::ErrorKind::StorageFull.into()));
        }

        let id = state.next_file;
        state.next_file += 1;

        let inode = Inode {
            durable: Vec::new(),
            current: vec![0; zeros as usize],
            pending: vec![PendingChange::Length(zeros as usize)],
        };

        state.files.insert(id, inode);
        state.names.insert(name.to_owned(), id);

        let names = state.names.clone();
        state.name_changes.push(names);
        Ok(())
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, DiskError> {
        self.state().read_contents(name).map(<[u8]>::to_vec)
    }

    fn read_back(&self, name: &str) -> Result<Vec<u8>, DiskError> {
        let mut state = self.state();
        state.read_contents(name)?;
        state.inode("reading back", name).map(|inode| inode.durable.clone())
    }

    fn length(&self, name: &str) -> Result<u64, DiskError> {
        self.state().inode("reading", name).map(|inode| inode.current.len() as u64)
    }

    fn read_at(&self, name: &str, offset: u64, into: &mut [u8]) -> Result<usize, DiskError> {
        let mut state = self.state();
        let bytes = state.read_contents(name)?;
        let from = usize::try_from(offset).map_or(bytes.len(), |offset| offset.min(bytes.len()));
        let count = into.len().min(bytes.len() - from);
        into[..count].copy_from_slice(&bytes[from..from + count]);
        Ok(count)
    }

    fn write_at(&mut self, name: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let mut state = self.state();
        state.count_step("writing", name)?;

        if state.capacity.is_some() {
            let length = state.inode("writing", name)?.current.len() as u64;
            if !state.has_space_for((offset + bytes.len() as u64).saturating_sub(length)) {
                return Err(DiskError::new("writing", name, io::ErrorKind::StorageFull.into()));
            }
        }

        let inode = state.inode("writing", name)?;
        write_extending(&mut inode.current, offset as usize, bytes);
        inode.pending.push(PendingChange::Write { offset: offset as usize, bytes: bytes.to_vec() });

        Ok(())
    }

    fn sync(&mut self, name: &str) -> Result<(), DiskError> {
        let mut state = self.state();
        let result = state.count_step("sync", name).and_then(|()| state.count_sync(name));

        let inode = state.inode("sync", name)?;
        match &result {
            Ok(()) => inode.sync(),
            Err(_) => inode.forget_pending(),
        }

        result
    }

    fn truncate(&mut self, name: &str, length: u64) -> Result<(), DiskError> {
        let mut state = self.state();
        state.count_step("truncation", name)?;
        let inode = state.inode("truncation", name)?;
        inode.current.resize(length as usize, 0);
        inode.pending.push(PendingChange::Length(length as usize));
        Ok(())
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        let mut state = self.state();
        state.count_step("renaming", from)?;

        let not_found = || DiskError::new("renaming", from, io::ErrorKind::NotFound.into());
        let id = state.names.remove(from).ok_or_else(not_found)?;
        state.names.insert(to.to_owned(), id);

        let names = state.names.clone();
        state.name_changes.push(names);
        Ok(())
    }

    fn remove(&mut self, name: &str) -> Result<(), DiskError> {
        let mut state = self.state();
        state.count_step("removal", name)?;

        let not_found = || DiskError::new("removal", name, io::ErrorKind::NotFound.into());
        state.names.remove(name).ok_or_else(not_found)?;

        let names = state.names.clone();
        state.name_changes.push(names);
        Ok(())
    }

    fn room(&self) -> Result<u64, DiskError> {
        let state = self.state();
        Ok(state.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(state.used())))
    }

    fn sync_dir(&mut self) -> Result<(), DiskError> {
        let mut state = self.state();
        state.count_step("sync", "directory")?;
        state.count_sync("the directory")?;
        state.sync_names();
        Ok(())
    }
}
