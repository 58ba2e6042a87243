//! Reads the log at startup and distinguishes a torn write from corruption.
//!
//! An incomplete last batch is a torn write and is discarded, whatever it contains. Any other damage is
//! reported as corruption and never repaired. Recovery writes only to remove leftovers of interrupted
//! operations; `Log::start` then makes what was read durable.
//!
//! Readable data need not be durable: a killed process leaves its last batch in the page cache, and after a
//! failed fsync the kernel marks the pages clean (Rebello et al., "Can Applications Recover from fsync
//! Failures?", USENIX ATC 2020). So before the replica sends anything, the last segment is copied, synced and
//! renamed. A directory's fsync that fails and later appears to succeed is trusted. On a full disk the
//! segment is repaired in place, which assumes that overwriting a sector with identical bytes cannot damage
//! it.
//!
//! Starting with a large state is bound by page faults, not by the disk or by decoding. Loading uses four
//! threads from 16 MB on, and one below, which keeps the simulator single-threaded. Replaying an object costs
//! three times as much as loading it from the snapshot.

use std::io;
use std::panic::resume_unwind;
use std::thread;

use raft::eraftpb::HardState;

use super::batch::{self, Batch, Chain};
use super::feed_snapshot;
use super::identity::{FileKind, HeaderCheck, Identity};
use super::segment::{self, Segment};
use super::snapfile;
use crate::disk::{Disk, DiskError, SECTOR};
use crate::ids::{ClusterId, NodeId};
use crate::snapshot;
use crate::state::State;
use crate::storage::Tail;
use crate::version::{Supported, Version};

/// Why a store cannot be opened. Nothing was changed, unless the variant says otherwise.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A disk operation failed.
    #[error("cannot read the store: {0}")]
    Disk(#[from] DiskError),
    /// The log was read but could not be opened for writing.
    #[error("cannot write the store: {0}")]
    Write(#[from] super::LogError),
    /// The directory contains no store.
    #[error(
        "this directory contains no store; run `skein init` to create a cluster or `skein join` to join one"
    )]
    Empty,
    /// The directory already contains a store.
    #[error(
        "this directory already contains a store ({file}); start the agent with it, or run `skein node reset` first"
    )]
    NotEmpty {
        /// One of the store's files.
        file: String,
    },
    /// The files belong to another cluster.
    #[error(
        "{file} belongs to cluster {found}, not to {expected}; point --data at this cluster's data, or reset this node and join again"
    )]
    OtherCluster {
        /// The file's name.
        file: String,
        /// The cluster in the file's header.
        found: ClusterId,
        /// The cluster this replica was opened for.
        expected: ClusterId,
    },
    /// The files belong to another node, so the disk may have been cloned.
    #[error(
        "{file} belongs to node {found}, not to {expected}; two nodes cannot use copies of one disk: reset this node and join again"
    )]
    OtherNode {
        /// The file's name.
        file: String,
        /// The node in the file's header.
        found: NodeId,
        /// The node this replica was opened as.
        expected: NodeId,
    },
    /// A newer version wrote the files.
    #[error(
        "{file} has format version {version}, which this binary does not support; run the skein version that wrote it, or a newer one"
    )]
    OtherVersion {
        /// The file's name.
        file: String,
        /// The file's format version.
        version: u32,
    },
    /// This binary does not support the cluster's version.
    #[error(
        "this store belongs to a cluster at version {cluster}, but this binary supports {} to {}; nothing was changed. Run a \
         binary that supports version {cluster}", supported.oldest, supported.newest
    )]
    ClusterVersion {
        /// The cluster's version.
        cluster: Version,
        /// The versions that this binary supports.
        supported: Supported,
    },
    /// Synced data is corrupted or missing.
    #[error(
        "{file} is corrupted at byte {offset}: {what}. Nothing was changed. If the other nodes have a leader, the agent rejoins \
         automatically under a new identity; to do so manually, run `skein node rm` for this node on another node, run `skein \
         node reset` here, and join again. If this was the only voter, run `skein cluster recover` on another node to continue \
         from its state, then reset this node and join again. If there are no other nodes, run `skein node reset`, start the \
         agent, and run `skein snapshot restore` with the newest snapshot; a reset keeps the snapshots in /var/lib/skein/backups"
    )]
    Corrupt {
        /// The file's name.
        file: String,
        /// The byte offset in the file.
        offset: u64,
        /// What is wrong.
        what: &'static str,
    },
    /// Raft rejected the configuration or the state.
    #[error("cannot start Raft from the stored state: {0}")]
    Consensus(String),
    /// The configured node ID is zero.
    #[error("the node ID must not be zero; this is a bug in the code that built the configuration")]
    ZeroId,
}

/// The recovered log, ready to be continued.
#[derive(Default)]
pub(crate) struct RecoveredLog {
    pub(crate) segments: Vec<Segment>,
    pub(crate) next_sequence: u64,
    pub(crate) chain: Chain,
    pub(crate) boot: u64,
    /// The index and term of the last entry.
    pub(crate) last: (u64, u64),
    /// The index and term of the entry that precedes `entries`.
    pub(crate) base: (u64, u64),
    pub(crate) entries: Tail,
    pub(crate) hard_state: HardState,
    pub(crate) snapshot_index: u64,
    pub(crate) snapshot_bytes: u64,
    /// Obsolete files that are too large to delete in one step.
    pub(crate) obsolete_files: Vec<String>,
    pub(crate) log_bytes: u64,
    /// The valid part of the last segment, as it was read.
    pub(crate) last_segment: Vec<u8>,
    pub(crate) state: Option<State>,
    /// The file and offset where a torn write starts. Everything after it is discarded.
    pub(crate) torn_write: Option<(String, u64)>,
}

impl RecoveredLog {
    /// The start of a new, empty log.
    pub(crate) fn empty() -> RecoveredLog {
        RecoveredLog { next_sequence: 1, ..RecoveredLog::default() }
    }
}

/// Fails if the disk contains a store.
pub(crate) fn expect_empty<D: Disk>(disk: &D) -> Result<(), OpenError> {
    let is_store_file = |name: &String| segment::ordinal(name).is_some() || snapfile::index(name).is_some();
    match disk.list()?.into_iter().find(is_store_file) {
        Some(file) => Err(OpenError::NotEmpty { file }),
        None => Ok(()),
    }
}

/// Reads the whole store and removes leftover files.
pub(crate) fn recover<D: Disk>(disk: &mut D, identity: &Identity) -> Result<RecoveredLog, OpenError> {
    let names = disk.list()?;
    let mut ordinals: Vec<u64> = names.iter().filter_map(|name| segment::ordinal(name)).collect();
    ordinals.sort_unstable();

    let (snapshot, replay) = read_snapshot_and_log(disk, identity, &names, &ordinals)?;
    let mut replay = replay?;
    let mut stale_files = std::mem::take(&mut replay.stale_files);
    let mut recovered = if replay.log.segments.is_empty() {
        Err(missing_log_error(&snapshot))
    } else {
        replay.finish(snapshot)
    };

    // A damaged store is left unchanged.
    if matches!(&recovered, Err(error) if !matches!(error, OpenError::Empty)) {
        return recovered;
    }

    let index = recovered.as_ref().map_or(0, |recovered| recovered.snapshot_index);
    stale_files.extend(names.iter().filter(|name| is_leftover(name, index)).cloned());

    if let Ok(recovered) = &mut recovered {
        recovered.obsolete_files = defer_large_deletions(disk, &mut stale_files)?;
        recovered.snapshot_bytes = if index == 0 { 0 } else { disk.length(&snapfile::name(index))? };
    }

    remove_leftovers(disk, stale_files)?;
    recovered
}

/// The file name, batch sequence number and state of the newest snapshot, if there is one.
type Snapshot = Option<(String, u64, State)>;

/// Reads the snapshot and the log after it. If the snapshot is large, the log is read on another thread.
fn read_snapshot_and_log<'a, D: Disk>(
    disk: &D,
    identity: &'a Identity,
    names: &[String],
    ordinals: &[u64],
) -> Result<(Snapshot, Result<Replay<'a>, OpenError>), OpenError> {
    let index = names.iter().filter_map(|name| snapfile::index(name)).max();
    let read_log = || {
        let covered = index.map(|index| covered_segments(disk, identity, ordinals, index)).transpose()?;
        replay(disk, identity, ordinals, covered.unwrap_or_default())
    };

    let length = index.map(|index| disk.length(&snapfile::name(index))).transpose()?.unwrap_or(0);
    if length < snapshot::PARALLEL_READ_BYTES {
        return Ok((read_snapshot(disk, identity, index)?, read_log()));
    }

    #[expect(clippy::disallowed_methods, reason = "runs only at startup; the thread is joined here")]
    thread::scope(|scope| {
        let log = thread::Builder::new().name("log".into()).spawn_scoped(scope, read_log);
        let log = log.map_err(|error| DiskError::new("reading", "log reader", error))?;
        let snapshot = read_snapshot(disk, identity, index);
        let log = log.join().unwrap_or_else(|panic| resume_unwind(panic));
        Ok((snapshot?, log))
    })
}

/// The oldest segments that the snapshot at `index` makes obsolete, which a running log would drop one by
/// one. A segment whose own or next header is invalid is left for `Replay` to check.
fn covered_segments<D: Disk>(
    disk: &D,
    identity: &Identity,
    ordinals: &[u64],
    index: u64,
) -> Result<Vec<Segment>, OpenError> {
    let header = |ordinal: u64| -> Result<Option<Segment>, DiskError> {
        let name = segment::name(ordinal);
        let mut bytes = [0; segment::HEADER_BYTES];
        let count = disk.read_at(&name, 0, &mut bytes)?;
        let is_ours = check_owner(identity, segment::KIND, &name, &bytes[..count]).is_ok();
        let valid_header =
            Segment::decode_header(&bytes[..count]).filter(|header| is_ours && header.ordinal == ordinal);

        valid_header.map(|header| Ok(Segment { length: disk.length(&name)?, ..header })).transpose()
    };

    let mut segments = Vec::new();
    for ordinal in ordinals {
        let Some(segment) = header(*ordinal)? else { break };
        segments.push(segment);
    }

    let is_consecutive = |pair: &&[Segment]| {
        let oldest = &pair[0];
        let next = &pair[1];
        next.ordinal == oldest.ordinal + 1 && next.first_sequence >= oldest.first_sequence
    };

    let covered_count =
        segments.windows(2).take_while(|pair| is_consecutive(pair) && pair[1].begins_within(index)).count();
    segments.truncate(covered_count);

    Ok(segments)
}

/// Replays all uncovered segments, and as many covered ones as it takes to find a batch, because the term and
/// vote are stored only in batches.
fn replay<'a, D: Disk>(
    disk: &D,
    identity: &'a Identity,
    ordinals: &[u64],
    mut covered: Vec<Segment>,
) -> Result<Replay<'a>, OpenError> {
    loop {
        let mut replay = Replay { log: RecoveredLog::empty(), identity, stale_files: Vec::new() };
        let last = ordinals.last().copied();
        for ordinal in ordinals.iter().skip(covered.len()) {
            replay.replay_segment(disk, *ordinal, Some(*ordinal) == last)?;
        }

        let log = &mut replay.log;
        let has_batch = log.segments.first().is_some_and(|first| first.first_sequence < log.next_sequence);
        if has_batch || covered.is_empty() {
            covered.append(&mut log.segments);
            log.segments = covered;
            return Ok(replay);
        }

        covered.pop();
    }
}

/// Moves files that are too large to delete during startup out of `stale_files`, and returns them for incremental deletion.
fn defer_large_deletions<D: Disk>(
    disk: &mut D,
    stale_files: &mut Vec<String>,
) -> Result<Vec<String>, DiskError> {
    let is_big = |disk: &D, name: &str| disk.length(name).map(|length| length > snapfile::DELETE_STEP_BYTES);
    let mut obsolete_files = Vec::new();

    // The temporary name will be reused. The rename replaces any existing file of the other name.
    if stale_files.iter().any(|name| name == snapfile::TEMPORARY) && is_big(disk, snapfile::TEMPORARY)? {
        disk.rename(snapfile::TEMPORARY, snapfile::OLD)?;
        stale_files.retain(|name| name != snapfile::TEMPORARY && name != snapfile::OLD);
        obsolete_files.push(snapfile::OLD.to_owned());
    }

    for name in std::mem::take(stale_files) {
        // Segments and partial snapshots from a feed are deleted immediately, because their names will be reused.
        let may_wait = name == snapfile::OLD || snapfile::index(&name).is_some();
        if may_wait && is_big(disk, &name)? { obsolete_files.push(name) } else { stale_files.push(name) }
    }

    obsolete_files.sort();
    obsolete_files.dedup();
    Ok(obsolete_files)
}

/// The error for a store without segments: it never existed, its creation was interrupted, or only the
/// snapshot is left.
fn missing_log_error(snapshot: &Snapshot) -> OpenError {
    match snapshot {
        // A restored or recovered cluster starts with a snapshot.
        Some((file, sequence, state)) if *sequence > 0 || !state.objects.is_empty() => {
            corrupt(file, 0, "the snapshot exists but all log segments are missing")
        }
        _ => OpenError::Empty,
    }
}

/// Syncs the directory before deleting: a process may have died between a rename and its sync, and the file
/// that the new one supersedes is about to be removed.
fn remove_leftovers<D: Disk>(disk: &mut D, stale_files: Vec<String>) -> Result<(), OpenError> {
    disk.sync_dir()?;
    if stale_files.is_empty() {
        return Ok(());
    }

    for name in &stale_files {
        disk.remove(name)?;
    }
    Ok(disk.sync_dir()?)
}

fn is_leftover(name: &str, snapshot_index: u64) -> bool {
    [snapfile::TEMPORARY, snapfile::OLD, feed_snapshot::TEMPORARY, segment::TEMPORARY].contains(&name)
        || snapfile::index(name).is_some_and(|index| index != snapshot_index)
}

struct Replay<'a> {
    log: RecoveredLog,
    identity: &'a Identity,
    stale_files: Vec<String>,
}

impl Replay<'_> {
    fn replay_segment<D: Disk>(&mut self, disk: &D, ordinal: u64, is_last: bool) -> Result<(), OpenError> {
        let name = segment::name(ordinal);
        let mut bytes = disk.read(&name)?;
        let Some(header) = Segment::decode_header(&bytes) else {
            return self.handle_invalid_header(&name, &bytes, is_last);
        };

        check_owner(self.identity, segment::KIND, &name, &bytes)?;
        self.enter_segment(&name, &header)?;

        let end = self.replay_batches(&name, &header, &bytes, is_last)?;
        self.log.log_bytes += end as u64;
        self.log.segments.push(Segment { length: end as u64, ..header });
        bytes.truncate(end);
        self.log.last_segment = bytes;

        Ok(())
    }

    /// Batches are written only after the header is durable, so an invalid header followed by nothing but
    /// zeros means an interrupted creation.
    fn handle_invalid_header(&mut self, name: &str, bytes: &[u8], is_last: bool) -> Result<(), OpenError> {
        let body = bytes.get(segment::HEADER_BYTES..).unwrap_or_default();
        if !is_last || body.iter().any(|byte| *byte != 0) {
            return Err(corrupt(name, 0, "the segment's header is unreadable"));
        }

        self.stale_files.push(name.to_owned());
        Ok(())
    }

    /// Checks that a segment continues the previous one.
    fn enter_segment(&mut self, name: &str, header: &Segment) -> Result<(), OpenError> {
        let log = &mut self.log;
        if log.segments.is_empty() {
            log.next_sequence = header.first_sequence;
            log.chain = header.chain;
            log.base = header.base;
        } else {
            let is_consecutive = log.segments.last().is_some_and(|last| last.ordinal + 1 == header.ordinal);
            if !is_consecutive || header.first_sequence != log.next_sequence || header.chain != log.chain {
                return Err(corrupt(
                    name,
                    0,
                    "the segment does not follow the previous one; some segments are missing",
                ));
            }

            if header.base != log.last {
                // A snapshot from the leader replaced the log here.
                log.entries.clear();
                log.base = header.base;
            }
        }

        log.last = header.base;
        log.boot = log.boot.max(header.boot);
        Ok(())
    }

    /// Reads all batches of a segment, and returns the offset where they end.
    fn replay_batches(
        &mut self,
        name: &str,
        header: &Segment,
        bytes: &[u8],
        is_last: bool,
    ) -> Result<usize, OpenError> {
        let mut offset = segment::HEADER_BYTES;
        while offset < bytes.len() {
            let rest = &bytes[offset..];
            if let Some((span, batch, chain)) = self.next_batch(rest, header) {
                self.apply_batch(name, offset, batch, chain)?;
                offset += span;
                continue;
            }

            if is_last && rest.iter().all(|byte| *byte == 0) {
                return Ok(offset);
            }
            if !is_last && !planted!(CorruptionTreatedAsTornWrite) {
                return Err(corrupt(name, offset, "a batch is corrupted and later segments follow it"));
            }
            if !planted!(CorruptionTreatedAsTornWrite) {
                classify_tail(name, offset, rest, header, self.log.next_sequence)?;
            }

            self.log.torn_write = Some((name.to_owned(), offset as u64));
            return Ok(offset);
        }

        Ok(offset)
    }

    fn next_batch(&self, rest: &[u8], segment: &Segment) -> Option<(usize, Batch, Chain)> {
        let salt = segment.salt;
        let header = batch::decode_header(rest, salt)?;
        if header.sequence != self.log.next_sequence || header.chain_before != self.log.chain {
            return None;
        }

        let (batch, chain) = batch::decode(&header, rest, salt)?;
        Some((header.span(), batch, chain))
    }

    fn apply_batch(&mut self, name: &str, at: usize, batch: Batch, chain: Chain) -> Result<(), OpenError> {
        let log = &mut self.log;
        for entry in batch.entries {
            if (1..=log.base.0).contains(&entry.index) {
                // A new leader replaced the entries that precede this segment. The snapshot covers them, or
                // the earlier segments would still exist.
                log.entries.clear();
                log.base = (entry.index - 1, 0);
                log.last = log.base;
            }

            let continues_log = entry.index > log.base.0 && entry.index <= log.last.0 + 1;
            if !continues_log || entry.term < log.base.1 || entry.index <= log.hard_state.commit {
                return Err(corrupt(name, at, "an entry does not follow the previous entries"));
            }

            log.entries.truncate((entry.index - log.base.0 - 1) as usize);
            log.last = (entry.index, entry.term);
            log.entries.push(&entry);
        }

        log.hard_state = batch.hard_state;
        log.next_sequence += 1;
        log.chain = chain;

        Ok(())
    }

    /// Combines the log with the snapshot.
    fn finish(self, snapshot: Snapshot) -> Result<RecoveredLog, OpenError> {
        let mut log = self.log;
        let last_segment_name = log.segments.last().map(Segment::name).unwrap_or_default();

        let Some((file, sequence, state)) = snapshot else {
            return if log.base == (0, 0) && log.entries.is_empty() {
                Ok(log)
            } else {
                Err(corrupt(&last_segment_name, 0, "the snapshot that this log continues is missing"))
            };
        };

        if log.next_sequence <= sequence {
            return Err(corrupt(
                &last_segment_name,
                0,
                "batches that were synced before the snapshot are missing",
            ));
        }

        let index = state.applied_index;
        let term = state.applied_term;

        if log.base.0 > index {
            return Err(corrupt(
                &file,
                0,
                "the snapshot is older than the start of the log; a newer one is missing",
            ));
        }

        if log.term_at(index) == Some(term) {
            log.compact_to(index, term);
        } else {
            // The crash happened after the leader's snapshot was installed, but before the new log was started.
            log.restart_at(index, term);
        }

        log.hard_state.commit = log.hard_state.commit.max(index);
        if log.hard_state.term < log.last.1 {
            // This happens only after an interrupted snapshot install, so this node cannot have voted in that term.
            log.hard_state.term = log.last.1;
            log.hard_state.vote = 0;
        }

        if log.hard_state.commit > log.last.0 {
            return Err(corrupt(&last_segment_name, 0, "committed entries are missing"));
        }

        log.snapshot_index = index;
        log.state = Some(state);
        Ok(log)
    }
}

impl RecoveredLog {
    /// Starts a new log from a given state, with no earlier entries.
    pub(crate) fn begin_at(&mut self, state: &State) {
        self.restart_at(state.applied_index, state.applied_term);
        self.snapshot_index = state.applied_index;
        self.hard_state = HardState { term: state.applied_term, vote: 0, commit: state.applied_index };
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        match index.checked_sub(self.base.0)? {
            0 => Some(self.base.1),
            distance => self.entries.term(distance as usize - 1),
        }
    }

    fn compact_to(&mut self, index: u64, term: u64) {
        for _ in self.base.0..index {
            self.entries.pop_front();
        }
        self.base = (index, term);
    }

    fn restart_at(&mut self, index: u64, term: u64) {
        self.entries.clear();
        self.base = (index, term);
        self.last = (index, term);
    }
}

/// Classifies an incomplete tail as a torn write (`Ok`) or as corruption. The segment's salt ensures that
/// other data cannot be mistaken for a batch.
fn classify_tail(
    name: &str,
    at: usize,
    rest: &[u8],
    segment: &Segment,
    expected_sequence: u64,
) -> Result<(), OpenError> {
    let salt = segment.salt;
    if let Some(header) = batch::decode_header(rest, salt) {
        let trailing_bytes = rest.get(header.span()..).unwrap_or_default();
        return if header.sequence != expected_sequence {
            Err(corrupt(name, at, "a batch has the wrong sequence number"))
        } else if batch::decode(&header, rest, salt).is_some() {
            Err(corrupt(name, at, "a batch does not continue the checksum chain"))
        } else if trailing_bytes.iter().any(|byte| *byte != 0) {
            Err(corrupt(name, at, "a batch is corrupted and later batches follow it"))
        } else {
            Ok(())
        };
    }

    let has_later_batch = (SECTOR..rest.len()).step_by(SECTOR).any(|offset| {
        let tail = &rest[offset..];
        batch::decode_header(tail, salt).is_some_and(|header| header.sequence > expected_sequence)
    });
    if has_later_batch {
        Err(corrupt(name, at, "a batch is corrupted and later batches follow it"))
    } else {
        Ok(())
    }
}

fn read_snapshot<D: Disk>(disk: &D, identity: &Identity, index: Option<u64>) -> Result<Snapshot, OpenError> {
    let Some(index) = index else {
        return Ok(None);
    };

    let file = snapfile::name(index);
    let mut header = [0; snapfile::HEADER_BYTES];
    let count = disk.read_at(&file, 0, &mut header)?;
    let Some(sequence) = snapfile::sequence(&header[..count]) else {
        return Err(corrupt(&file, 0, "the snapshot's header is unreadable"));
    };

    check_owner(identity, snapfile::KIND, &file, &header)?;

    match snapfile::read(disk, &file)? {
        Ok(state) if state.applied_index == index => Ok(Some((file, sequence, state))),
        Ok(_) => Err(corrupt(&file, 0, "the snapshot does not match its file name")),
        Err(snapshot::SnapshotError::Codec(crate::codec::CodecError::Version(version))) => {
            Err(OpenError::OtherVersion { file, version: u32::from(version) })
        }
        // A read error does not mean that the file is corrupted.
        Err(snapshot::SnapshotError::Read(reason)) => {
            Err(DiskError::new("reading", &file, io::Error::other(reason)).into())
        }
        Err(_) => Err(corrupt(&file, snapfile::HEADER_BYTES, "the snapshot's checksum or body is invalid")),
    }
}

fn check_owner(identity: &Identity, kind: FileKind, name: &str, bytes: &[u8]) -> Result<(), OpenError> {
    let file = name.to_owned();
    match identity.check_prefix(kind, bytes) {
        HeaderCheck::Ours => Ok(()),
        HeaderCheck::NotAStoreFile => Err(corrupt(name, 0, "the file does not have a skein store header")),
        HeaderCheck::OtherVersion(version) => Err(OpenError::OtherVersion { file, version }),
        HeaderCheck::OtherCluster(found) => {
            Err(OpenError::OtherCluster { file, found, expected: identity.cluster })
        }
        HeaderCheck::OtherNode(found) => Err(OpenError::OtherNode { file, found, expected: identity.node }),
    }
}

fn corrupt(file: &str, offset: usize, what: &'static str) -> OpenError {
    OpenError::Corrupt { file: file.to_owned(), offset: offset as u64, what }
}
