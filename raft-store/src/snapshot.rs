//! Snapshot encoding, for both disk and network: version, body and checksum. Encoding and decoding are
//! incremental, so a large state needs no second copy in memory.

mod decoder;

use std::io::{self, Read};
use std::ops::Bound;
use std::panic::resume_unwind;
use std::sync::mpsc::sync_channel;
use std::thread;

use bincode::{Decode, Encode};

use crate::codec::{self, CodecError};
use crate::command::Key;
use crate::ids::{Epoch, Revision, SessionId};
use crate::members::Members;
use crate::state::sessions::SessionRecord;
use crate::state::{Entry, State};

pub(crate) use decoder::Decoder;
use decoder::{ObjectsBuilder, TrailingChecksum};

/// The snapshot format version.
const FORMAT_VERSION: u8 = 3;
const CHECKSUM_BYTES: usize = 4;
/// Bytes that are read at once.
const READ_BYTES: usize = 256 << 10;
/// A snapshot of at least this size uses three threads: one reads, the caller's decodes (so that the objects
/// are allocated on its heap), and one builds the tree.
pub(crate) const PARALLEL_READ_BYTES: u64 = if cfg!(test) { 1 << 10 } else { 16 << 20 };
/// The number of chunks that can be queued between two of these threads.
const QUEUE_DEPTH: usize = 4;

/// A snapshot that cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Shorter than a checksum, or the checksum is wrong.
    #[error("snapshot checksum mismatch")]
    Checksum,
    /// The body cannot be decoded.
    #[error("invalid snapshot body: {0}")]
    Codec(#[from] CodecError),
    /// The membership is invalid.
    #[error("invalid snapshot membership")]
    Members,
    /// Reading the snapshot failed.
    #[error("cannot read the snapshot: {0}")]
    Read(String),
}

/// The fields that precede the lists.
#[derive(Encode, Decode)]
struct Head {
    applied_index: u64,
    applied_term: u64,
    members: Members,
    revision: Revision,
    floor: Revision,
    epoch: Epoch,
    hash: [u8; 32],
}

/// The encoder's position.
enum Position {
    Head,
    /// After this entry.
    Objects(Option<Entry>),
    /// After this many changes.
    History(usize),
    /// After this session.
    Sessions(Option<SessionId>),
    /// After this key.
    Ttls(Option<Key>),
    End,
}

/// Encodes a state incrementally: version, body, and a CRC32C of both.
pub(crate) struct Encoder {
    state: State,
    position: Position,
    has_ended: bool,
    checksum: u32,
}

impl Encoder {
    pub(crate) fn new(state: State) -> Encoder {
        Encoder { state, position: Position::Head, has_ended: false, checksum: 0 }
    }

    /// The next chunk, of roughly `target_bytes` bytes. An empty chunk marks the end.
    pub(crate) fn next_chunk(&mut self, target_bytes: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        while bytes.len() < target_bytes {
            self.position = match std::mem::replace(&mut self.position, Position::End) {
                Position::Head => self.encode_head(&mut bytes),
                Position::Objects(after) => self.encode_objects(after, target_bytes, &mut bytes),
                Position::History(after) => self.encode_history(after, target_bytes, &mut bytes),
                Position::Sessions(after) => self.encode_sessions(after, target_bytes, &mut bytes),
                Position::Ttls(after) => self.encode_ttls(after, target_bytes, &mut bytes),
                Position::End if self.has_ended => return bytes,
                Position::End => {
                    self.has_ended = true;
                    self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
                    bytes.extend_from_slice(&self.checksum.to_le_bytes());
                    return bytes;
                }
            };
        }

        self.checksum = crc32c::crc32c_append(self.checksum, &bytes);
        bytes
    }

    fn encode_head(&self, bytes: &mut Vec<u8>) -> Position {
        let state = &self.state;
        bytes.push(FORMAT_VERSION);
        codec::encode_into(&state.version, bytes);

        let head = Head {
            applied_index: state.applied_index,
            applied_term: state.applied_term,
            members: state.members.as_ref().clone(),
            revision: state.revision,
            floor: state.history.floor(),
            epoch: state.epoch,
            hash: state.hash,
        };

        codec::encode_into(&head, bytes);
        codec::encode_into(&state.objects.len(), bytes);
        Position::Objects(None)
    }

    fn encode_objects(&self, after: Option<Entry>, target_bytes: usize, bytes: &mut Vec<u8>) -> Position {
        let objects = &self.state.objects;
        let remaining = after.as_ref().map_or(objects.iter(), |entry| objects.after(entry.key()));
        for entry in remaining {
            codec::encode_into(entry, bytes);
            if bytes.len() >= target_bytes {
                return Position::Objects(Some(entry.clone()));
            }
        }

        codec::encode_into(&self.change_count(), bytes);
        Position::History(0)
    }

    fn change_count(&self) -> usize {
        if planted!(SnapshotWithoutHistory) { 0 } else { self.state.history.len() }
    }

    fn encode_history(&self, after: usize, target_bytes: usize, bytes: &mut Vec<u8>) -> Position {
        let remaining = self.state.history.all_from(after).take(self.change_count() - after);
        for (encoded_count, change) in (after + 1..).zip(remaining) {
            codec::encode_into(change, bytes);
            if bytes.len() >= target_bytes {
                return Position::History(encoded_count);
            }
        }

        codec::encode_into(&self.session_count(), bytes);
        Position::Sessions(None)
    }

    fn session_count(&self) -> usize {
        if planted!(SnapshotWithoutSessions) { 0 } else { self.state.sessions.len() }
    }

    fn encode_sessions(
        &self,
        after: Option<SessionId>,
        target_bytes: usize,
        bytes: &mut Vec<u8>,
    ) -> Position {
        let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let remaining = self.state.sessions.range::<_, SessionId>((start, Bound::Unbounded));
        for (id, session) in remaining.take(self.session_count()) {
            let record: (SessionId, SessionRecord) = (*id, session.to_record());
            codec::encode_into(&record, bytes);
            if bytes.len() >= target_bytes {
                return Position::Sessions(Some(*id));
            }
        }

        codec::encode_into(&self.ttl_count(), bytes);
        Position::Ttls(None)
    }

    fn ttl_count(&self) -> usize {
        if planted!(SnapshotWithoutTtls) { 0 } else { self.state.ttls.len() }
    }

    fn encode_ttls(&self, after: Option<Key>, target_bytes: usize, bytes: &mut Vec<u8>) -> Position {
        let start = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let remaining = self.state.ttls.range::<_, Key>((start, Bound::Unbounded));
        for (key, seconds) in remaining.take(self.ttl_count()) {
            codec::encode_into(key, bytes);
            codec::encode_into(seconds, bytes);
            if bytes.len() >= target_bytes {
                return Position::Ttls(Some(key.clone()));
            }
        }

        Position::End
    }
}

/// Encodes a whole snapshot in memory.
pub(crate) fn encode(state: &State) -> Vec<u8> {
    let mut encoder = Encoder::new(state.clone());
    let mut bytes = Vec::new();
    loop {
        let chunk = encoder.next_chunk(4 << 20);
        if chunk.is_empty() {
            return bytes;
        }
        bytes.extend_from_slice(&chunk);
    }
}

/// Decodes a snapshot. No input can cause a panic.
pub(crate) fn decode(bytes: &[u8]) -> Result<State, SnapshotError> {
    read(bytes, bytes.len() as u64)
}

/// Reads a state whose bytes, checksum included, are `length` long.
pub(crate) fn read(reader: impl Read + Send, length: u64) -> Result<State, SnapshotError> {
    if length >= PARALLEL_READ_BYTES {
        return read_parallel(ChunkReader { reader, remaining: length });
    }

    let mut decoder = Decoder::new();
    let mut chunks = ChunkReader { reader, remaining: length };
    let mut chunk = Vec::new();
    while chunks.read(&mut chunk)? {
        decoder.push(&chunk);
    }

    decoder.finish()
}

/// Like `read`, with the same result, but on three threads.
fn read_parallel(mut chunks: ChunkReader<impl Read + Send>) -> Result<State, SnapshotError> {
    // Chunks go to the decoder, their buffers return for reuse, and entries go to the tree.
    let (chunk_sender, chunk_receiver) = sync_channel(QUEUE_DEPTH);
    let (buffer_sender, buffer_receiver) = sync_channel(QUEUE_DEPTH);
    let (entry_sender, entry_receiver) = sync_channel::<Vec<Entry>>(QUEUE_DEPTH);

    #[expect(clippy::disallowed_methods, reason = "runs only at startup; the thread is joined here")]
    thread::scope(|scope| {
        let reader_thread = thread::Builder::new().name("read".into()).spawn_scoped(scope, move || {
            let mut checksum = TrailingChecksum::default();
            loop {
                let mut chunk = buffer_receiver.try_recv().unwrap_or_default();
                let is_last = !chunks.read(&mut chunk)?;
                checksum.add(&chunk);

                if is_last || chunk_sender.send(chunk).is_err() {
                    return Ok::<TrailingChecksum, SnapshotError>(checksum);
                }
            }
        });

        let tree_thread = thread::Builder::new().name("order".into()).spawn_scoped(scope, move || {
            let mut objects = ObjectsBuilder::default();
            for entries in entry_receiver {
                objects.add(entries);
            }
            objects
        });

        let spawn_error =
            |error: io::Error| SnapshotError::Read(format!("cannot start a snapshot reader thread: {error}"));
        let reader_thread = reader_thread.map_err(spawn_error)?;
        let tree_thread = tree_thread.map_err(spawn_error)?;

        let mut decoder = Decoder::new();
        for chunk in chunk_receiver {
            // If the thread has exited, joining it reports why.
            let _ = entry_sender.send(decoder.push_for_entries(&chunk));
            let _ = buffer_sender.try_send(chunk);
        }

        drop(entry_sender);
        let objects = tree_thread.join().unwrap_or_else(|panic| resume_unwind(panic));
        let checksum = reader_thread.join().unwrap_or_else(|panic| resume_unwind(panic))?;

        decoder.finish_with(objects, checksum)
    })
}

/// Reads the remaining bytes of a snapshot in chunks.
struct ChunkReader<R> {
    reader: R,
    remaining: u64,
}

impl<R: Read> ChunkReader<R> {
    /// Reads the next chunk. Returns false at the end.
    fn read(&mut self, chunk: &mut Vec<u8>) -> Result<bool, SnapshotError> {
        let count = usize::try_from(self.remaining).map_or(READ_BYTES, |remaining| remaining.min(READ_BYTES));
        chunk.resize(count, 0);
        self.reader.read_exact(chunk).map_err(|error| SnapshotError::Read(error.to_string()))?;
        self.remaining -= count as u64;
        Ok(count > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Command, Op, Transaction};
    use crate::ids::NodeId;
    use crate::state::content::ContentChecksum;

    fn state() -> State {
        let mut state = State::first(NodeId(3));
        state.apply(2, 2, Command::OpenSession { session: SessionId(1) }, b"o");

        for n in 0..20u64 {
            let ops = vec![Op::Put { key: format!("k{}", n % 7).into(), value: n.to_string().into() }];
            let transaction = Transaction { compares: vec![], ops };
            let command =
                Command::Transact { session: SessionId(1), sequence: n + 1, epoch: None, transaction };
            state.apply(3 + n, 2, command, b"t");
        }

        state
    }

    #[test]
    fn state_round_trips() {
        let state = state();
        let decoded = decode(&encode(&state)).unwrap();
        assert_eq!(encode(&decoded), encode(&state));
        assert_eq!(decoded.hash, state.hash);
        assert_eq!(decoded.history.len(), state.history.len());
    }

    #[test]
    fn chunk_size_does_not_affect_the_encoding() {
        let state = state();
        let whole = encode(&state);

        for target_bytes in [1, 7, 100, 1 << 20] {
            let mut encoder = Encoder::new(state.clone());
            let chunks = std::iter::from_fn(|| {
                Some(encoder.next_chunk(target_bytes)).filter(|chunk| !chunk.is_empty())
            });
            assert_eq!(chunks.collect::<Vec<_>>().concat(), whole, "chunks of {target_bytes}");
        }

        let decoded = decode(&whole).unwrap();
        assert_eq!(decoded.content_checksum, state.content_checksum);
        assert_eq!(decoded.content_checksum, ContentChecksum::of(state.objects.iter()));
    }

    #[test]
    fn equal_entries_share_memory() {
        let (state, bytes) = (state(), encode(&state()));
        let mut other_objects = state.objects.clone();
        let changed = Entry::new(b"k0", b"another", Revision(1), Revision(2));
        other_objects.insert(changed);

        let mut decoder = Decoder::sharing_with(other_objects);
        for chunk in bytes.chunks(50) {
            decoder.push(chunk);
        }

        let decoded = decoder.finish().unwrap();
        assert_eq!(encode(&decoded), bytes);

        let shared = decoded.objects.iter().filter(|entry| {
            let before = state.objects.get(entry.key()).unwrap();
            std::ptr::eq(before.value(), entry.value())
        });
        assert_eq!(shared.count(), state.objects.len() - 1);
    }

    /// Checks the encoding against docs/formats/raft-store.md, byte for byte.
    #[test]
    fn encoding_matches_the_documented_format() {
        let mut state = State::first(NodeId(3));
        for op in [Op::Put { key: "k".into(), value: "v".into() }, Op::Delete { key: "k".into() }] {
            state.transact(&Transaction { compares: vec![], ops: vec![op] });
        }

        state.transact(&Transaction {
            compares: vec![],
            ops: vec![Op::Put { key: "a".into(), value: "bc".into() }],
        });

        let object = [1, b'a', 2, b'b', b'c', 3, 3];
        let created = [1, 1, b'k', 0, 1, 1, b'v', 1, 1];
        let deleted = [2, 1, b'k', 1, 1, b'v', 1, 1, 0];
        let second = [3, 1, b'a', 0, 1, 2, b'b', b'c', 3, 3];
        let lists = [&[1], &object[..], &[3], &created, &deleted, &second, &[0, 0]].concat();

        let bytes = encode(&state);
        let before_checksum = &bytes[..bytes.len() - CHECKSUM_BYTES];
        assert_eq!(&before_checksum[before_checksum.len() - lists.len()..], lists);
        assert_eq!(encode(&decode(&bytes).unwrap()), bytes);
    }

    #[test]
    fn declared_length_allocates_no_memory() {
        let bytes = encode(&State::first(NodeId(3)));
        // Before the checksum: no objects, no history, no sessions, no times to live.
        let (fields, rest) = bytes.split_at(bytes.len() - CHECKSUM_BYTES - 4);
        assert_eq!(rest[..4], [0; 4]);

        // In bincode's variable-length integers, 252 announces four bytes.
        let mut bytes = [fields, &[252], &20_000_000u32.to_le_bytes(), &[1; 40]].concat();
        bytes.extend_from_slice(&crc32c::crc32c(&bytes).to_le_bytes());
        let error = decode(&bytes).err().map(|error| error.to_string()).unwrap_or_default();
        assert!(error.contains("UnexpectedEnd") || error.contains("Io"), "{error}");
    }

    #[test]
    fn parallel_read_gives_the_same_state() {
        let mut state = state();
        for n in 0..40u64 {
            let ops = (0..500)
                .map(|op| Op::Put { key: format!("{op}/{n}").into(), value: vec![n as u8; 1000].into() });
            let transaction = Transaction { compares: vec![], ops: ops.collect() };
            let command =
                Command::Transact { session: SessionId(1), sequence: 100 + n, epoch: None, transaction };
            state.apply(100 + n, 2, command, b"t");
        }

        let mut bytes = encode(&state);
        let length = bytes.len() as u64;
        assert!(length > PARALLEL_READ_BYTES);

        let parallel = decode(&bytes).unwrap();
        let mut decoder = Decoder::new();
        for chunk in bytes.chunks(100_000) {
            decoder.push(chunk);
        }

        let sequential = decoder.finish().unwrap();
        assert_eq!(parallel.objects.len(), 20_007);
        assert_eq!(parallel.content_checksum, sequential.content_checksum);
        assert_eq!(encode(&parallel), bytes);

        let short = read(&bytes[..bytes.len() - 9], length);
        assert!(matches!(short, Err(SnapshotError::Read(_))), "the file ends early");

        bytes[9_000_000] ^= 1;
        assert_eq!(decode(&bytes).err(), Some(SnapshotError::Checksum));
    }

    #[test]
    fn truncations_and_bit_flips_are_rejected() {
        let bytes = encode(&state());
        for length in 0..bytes.len() {
            assert!(decode(&bytes[..length]).is_err(), "truncated to {length}");
        }

        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x10;
            assert!(decode(&flipped).is_err(), "flipped at {at}");
        }
    }
}
