//! Creates the store of a new cluster epoch from a surviving node's log or from a backup.
//!
//! Objects are kept. Membership, sessions and history are dropped, and no revision that a client may have
//! seen is reused. The source disk is never modified.
//!
//! A backup consists of the magic `SKNBAK01`, the cluster ID (16 bytes), the snapshot's length (8 bytes,
//! little-endian), the snapshot (docs/formats/raft-store.md), and a CRC32C of all preceding bytes (4 bytes,
//! little-endian).

use std::io::{self, Read};
use std::sync::Arc;

use raft::eraftpb::EntryType;
use sha2::{Digest, Sha256};

use crate::codec;
use crate::command::{Outcome, Transaction};
use crate::config::Config;
use crate::disk::Disk;
use crate::ids::{ClusterId, Revision};
use crate::log::identity::{Identity, to_array};
use crate::log::recover::{self, OpenError};
use crate::members::Members;
use crate::replica::Replica;
use crate::snapshot::{self, Encoder};
use crate::state::State;
use crate::view::View;

#[cfg(test)]
mod tests;

/// How far recovery advances the revision, so that no client has seen the new ones. A cluster creates fewer in a day.
pub const REVISION_JUMP: u64 = 1 << 30;

const MAGIC: &[u8; 8] = b"SKNBAK01";
/// The magic, the cluster ID and the snapshot's length.
const HEADER_BYTES: usize = 8 + 16 + 8;
const CHECKSUM_BYTES: usize = 4;
/// The approximate size of a backup chunk.
const CHUNK_BYTES: usize = 1 << 20;

/// Why a store cannot be recovered. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RescueError {
    /// The surviving node's files cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The surviving node never received the cluster state.
    #[error(
        "this node's store is empty: it joined but never received the cluster state. Use another surviving node"
    )]
    Nothing,
    /// An entry cannot be applied.
    #[error("cannot apply log entry {index}: {source}")]
    Entry {
        /// The entry.
        index: u64,
        /// The decoding error.
        source: codec::CodecError,
    },
    /// Not a backup.
    #[error("this file is not a skein backup: its header is invalid")]
    NotABackup,
    /// The backup is truncated or corrupted.
    #[error("the backup is truncated or corrupted ({0}); use another backup")]
    Damaged(String),
    /// The recovered cluster's first transaction failed.
    #[error("cannot prepare the state for the new cluster: {0}")]
    Changes(String),
}

/// A state read from a surviving node's disk or from a backup.
pub struct Rescued {
    state: State,
    committed: u64,
}

impl Rescued {
    /// Reads a stopped replica's disk: the snapshot and the whole log after it, including uncommitted
    /// entries. The only change to the disk is that leftovers of interrupted operations are removed.
    pub fn read<D: Disk>(disk: &mut D, config: &Config) -> Result<Rescued, RescueError> {
        let identity = Identity { cluster: config.cluster, node: config.id };
        let mut recovered = recover::recover(disk, &identity)?;
        let mut state = recovered.state.take().ok_or(RescueError::Nothing)?;
        for entry in recovered.entries.from(0) {
            let is_command = entry.entry_type == EntryType::EntryNormal as i32 && !entry.data.is_empty();
            if is_command {
                let command = codec::decode_command(&entry.data)
                    .map_err(|source| RescueError::Entry { index: entry.index, source })?;
                state.apply(entry.index, entry.term, command, &entry.data);
            } else {
                state.mark_applied(entry.index, entry.term, &entry.data);
            }
        }

        Ok(Rescued { state, committed: recovered.hard_state.commit })
    }

    /// Decodes a backup, and returns it with its cluster's ID.
    pub fn from_backup(bytes: &[u8]) -> Result<(Rescued, ClusterId), RescueError> {
        Rescued::read_backup(bytes, bytes.len() as u64)
    }

    /// Like `from_backup`, but streams `length` bytes from a reader, so the file is never fully in memory.
    pub fn read_backup(reader: impl Read + Send, length: u64) -> Result<(Rescued, ClusterId), RescueError> {
        let damage_error = |what: &str| RescueError::Damaged(what.to_owned());
        let mut reader = ChecksumReader { inner: reader, checksum: 0 };
        let mut header = [0; HEADER_BYTES];
        let (magic, rest) = header.split_at_mut(MAGIC.len());
        reader.read_exact(magic).map_err(|_| RescueError::NotABackup)?;
        if magic != MAGIC {
            return Err(RescueError::NotABackup);
        }

        reader.read_exact(rest).map_err(|_| damage_error("no header"))?;
        let snapshot_bytes = u64::from_le_bytes(to_array(&header[24..]));
        if snapshot_bytes.checked_add((HEADER_BYTES + CHECKSUM_BYTES) as u64) != Some(length) {
            return Err(damage_error("wrong length"));
        }

        let state =
            snapshot::read(&mut reader, snapshot_bytes).map_err(|error| damage_error(&error.to_string()))?;
        let computed_checksum = reader.checksum;
        let mut checksum = [0; CHECKSUM_BYTES];
        reader.read_exact(&mut checksum).map_err(|error| damage_error(&error.to_string()))?;
        if computed_checksum.to_le_bytes() != checksum {
            return Err(damage_error("checksum mismatch"));
        }

        let committed = state.applied_index;
        Ok((Rescued { state, committed }, ClusterId(to_array(&header[8..24]))))
    }

    /// A view of the state.
    pub fn view(&self) -> View {
        View::new(&self.state)
    }

    /// The last index known to be committed, and the index and term of the last entry included.
    pub fn extent(&self) -> (u64, (u64, u64)) {
        (self.committed, (self.state.applied_index, self.state.applied_term))
    }

    /// Creates a store from this state, with one voter, no sessions, no history and a much higher revision. `changes`
    /// is its first transaction. The disk must not contain a store, and `config` must have the new cluster epoch's ID.
    pub fn bootstrap_new_epoch<D: Disk>(
        mut self,
        disk: D,
        config: Config,
        changes: &Transaction,
    ) -> Result<Replica<D>, RescueError> {
        let cluster_version = self.state.version;
        let supported = config.supported;
        if !supported.contains(cluster_version) {
            return Err(OpenError::ClusterVersion { cluster: cluster_version, supported }.into());
        }

        let state = &mut self.state;
        state.members = Arc::new(Members::only(config.id));
        state.sessions = imbl::OrdMap::new();
        state.revision = Revision(state.revision.0.saturating_add(REVISION_JUMP));
        state.history.reset_to(state.revision);

        let outcome = state.transact(changes);
        if !matches!(outcome, Outcome::Applied { .. }) {
            return Err(RescueError::Changes(format!("{outcome:?}")));
        }

        state.history.reset_to(state.revision);
        state.applied_term = state.applied_term.max(1);
        state.applied_index += 1;

        let mut hasher = Sha256::new();
        hasher.update(state.hash);
        hasher.update(config.cluster.0);
        hasher.update(state.revision.0.to_le_bytes());
        state.hash = hasher.finalize().into();

        Ok(Replica::create_from(disk, config, self.state)?)
    }
}

/// Encodes a backup of a view in chunks, so that the state is not in memory twice. The store keeps running meanwhile.
pub struct Backup {
    encoder: Encoder,
    header_bytes: Vec<u8>,
    length: u64,
    checksum: u32,
    next: Part,
}

/// The next part of a backup to produce.
enum Part {
    Header,
    State,
    Checksum,
    Nothing,
}

impl Backup {
    /// Starts a backup. This encodes the whole state once to determine its length.
    pub fn new(view: &View, cluster: ClusterId) -> Backup {
        // The history holds deleted and overwritten values, and a restore discards it.
        let mut state = view.state().clone();
        state.history.reset_to(state.revision);

        let mut counting_encoder = Encoder::new(state.clone());
        let chunk_lengths = std::iter::from_fn(|| {
            Some(counting_encoder.next_chunk(CHUNK_BYTES).len() as u64).filter(|length| *length > 0)
        });
        let snapshot_bytes: u64 = chunk_lengths.sum();
        let header = [&MAGIC[..], &cluster.0, &snapshot_bytes.to_le_bytes()].concat();
        let length = snapshot_bytes + (HEADER_BYTES + CHECKSUM_BYTES) as u64;

        Backup { encoder: Encoder::new(state), header_bytes: header, length, checksum: 0, next: Part::Header }
    }

    /// The total size in bytes.
    pub fn length(&self) -> u64 {
        self.length
    }
}

impl Iterator for Backup {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        let chunk = match self.next {
            Part::Header => {
                self.next = Part::State;
                std::mem::take(&mut self.header_bytes)
            }
            Part::State => {
                let chunk = self.encoder.next_chunk(CHUNK_BYTES);
                if chunk.is_empty() {
                    self.next = Part::Checksum;
                    return self.next();
                }
                chunk
            }
            Part::Checksum => {
                self.next = Part::Nothing;
                return Some(self.checksum.to_le_bytes().to_vec());
            }
            Part::Nothing => return None,
        };

        self.checksum = crc32c::crc32c_append(self.checksum, &chunk);
        Some(chunk)
    }
}

/// Encodes a whole backup in memory. Only for small states.
pub fn backup(view: &View, cluster: ClusterId) -> Vec<u8> {
    Backup::new(view, cluster).flatten().collect()
}

/// A reader that computes the checksum of the data read.
struct ChecksumReader<R> {
    inner: R,
    checksum: u32,
}

impl<R: Read> Read for ChecksumReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(into)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &into[..count]);
        Ok(count)
    }
}

/// Corrects the length and checksums in a backup, for `crate::fuzzing`.
pub(crate) fn fix_checksums(bytes: &mut [u8]) {
    let Some(length) = bytes.len().checked_sub(HEADER_BYTES + CHECKSUM_BYTES) else { return };
    bytes[24..HEADER_BYTES].copy_from_slice(&(length as u64).to_le_bytes());

    if let Some(snapshot_bytes) = length.checked_sub(CHECKSUM_BYTES) {
        let end = HEADER_BYTES + snapshot_bytes;
        let checksum = crc32c::crc32c(&bytes[HEADER_BYTES..end]);
        bytes[end..end + CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
    }

    let end = bytes.len() - CHECKSUM_BYTES;
    let checksum = crc32c::crc32c(&bytes[..end]);
    bytes[end..].copy_from_slice(&checksum.to_le_bytes());
}

/// The ID that the store uses in files and messages during a cluster's `epoch`. The first epoch uses the cluster's own
/// ID. Nodes in different epochs reject each other's messages and files, as if they were from another cluster.
pub fn epoch_id(cluster: ClusterId, epoch: u64) -> ClusterId {
    if epoch == 0 {
        return cluster;
    }

    let mut hasher = Sha256::new();
    hasher.update(b"skein cluster epoch");
    hasher.update(cluster.0);
    hasher.update(epoch.to_le_bytes());

    ClusterId(to_array(&hasher.finalize()))
}
