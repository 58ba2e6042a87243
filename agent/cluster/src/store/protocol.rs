//! The messages of a store stream and their size limits. A frame is a 32-bit big-endian length followed by a
//! `bincode` 2 value.
//!
//! For compatibility, these types may only gain variants.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use raft_store::{Entry, Key, Revision, Transaction, Value};

use crate::mesh::wire::{self, FrameError};

/// The protocol's name in the TLS handshake.
pub const ALPN: &[u8] = b"skein-store/1";
/// The prefix of the keys that a stream may use.
pub const KEY_PREFIX: &[u8] = crate::store::STREAM_KEYS;
/// The maximum number of entries in one response.
pub const MAX_ENTRIES: usize = 10_000;

/// A request with an ID chosen by the client. Responses carry the ID and arrive in any order.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StoreRequest {
    pub id: u64,
    pub operation: Operation,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Operation {
    /// Commits a transaction exactly once.
    Transact(Transaction),
    /// Reads one key.
    Get { key: Key, read: Read },
    /// Reads at most `limit` entries with `start <= key < end`.
    Range { start: Key, end: Key, limit: u32, read: Read },
}

/// The required freshness of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum Read {
    /// Includes every write that was acknowledged before the request.
    Linearizable,
    /// This node's state, which may be stale.
    Local,
    /// This revision or a later one.
    AtLeast(Revision),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Reply {
    pub id: u64,
    pub answer: Answer,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Answer {
    Done {
        revision: Revision,
    },
    /// A compare did not hold; nothing was written.
    CompareFailed {
        index: u32,
        key: Key,
        actual: Option<Revision>,
    },
    Entry {
        revision: Revision,
        entry: Option<KeylessEntry>,
    },
    Entries {
        revision: Revision,
        entries: Vec<Entry>,
        more: bool,
    },
    /// No leader confirmed it in time; nothing was written.
    NoLeader(String),
    /// It may or may not have happened.
    Unknown(String),
    Refused(String),
}

/// An entry without its key, which the client already knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeylessEntry(pub Entry);

/// Value, create_revision, mod_revision.
impl Encode for KeylessEntry {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.value().encode(encoder)?;
        self.0.create_revision().encode(encoder)?;
        self.0.mod_revision().encode(encoder)
    }
}

impl<C> Decode<C> for KeylessEntry {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<KeylessEntry, DecodeError> {
        let value = Value::decode(decoder)?;
        let create_revision = Revision::decode(decoder)?;
        let mod_revision = Revision::decode(decoder)?;
        Ok(KeylessEntry(Entry::new(&[], &value.0, create_revision, mod_revision)))
    }
}

bincode::impl_borrow_decode!(KeylessEntry);

/// Appends a message with its length.
pub fn put_frame<T: Encode>(message: &T, bytes: &mut Vec<u8>) {
    let body = wire::encode(message);
    bytes.extend_from_slice(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_be_bytes());
    bytes.extend_from_slice(&body);
}

/// The first message in `bytes` and its length; `None` if it is incomplete.
pub fn take_frame<T: wire::Fuzzed>(bytes: &[u8]) -> Result<Option<(T, usize)>, FrameError> {
    let Some(length) = bytes.first_chunk::<4>() else { return Ok(None) };
    let length = u32::from_be_bytes(*length) as usize;
    if length > wire::MAX_FRAME_BYTES {
        return Err(FrameError::TooLong(length));
    }

    match bytes.get(4..4 + length) {
        Some(body) => Ok(Some((wire::decode(body)?, 4 + length))),
        None => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_taken_whole_and_garbage_is_refused() {
        let operation = Operation::Get { key: Key::from("stream/a"), read: Read::Linearizable };
        let request = StoreRequest { id: 7, operation };
        let mut bytes = Vec::new();
        put_frame(&request, &mut bytes);

        let frame_length = bytes.len();
        bytes.extend_from_slice(&[0, 0]);
        assert_eq!(take_frame::<StoreRequest>(&bytes).unwrap(), Some((request, frame_length)));

        for prefix_length in 0..frame_length {
            assert_eq!(take_frame::<StoreRequest>(&bytes[..prefix_length]).unwrap(), None);
        }

        assert!(take_frame::<StoreRequest>(&[0, 0, 0, 2, 0xff, 0xff]).is_err());
        assert!(take_frame::<StoreRequest>(&[0xff; 8]).is_err());
    }
}
