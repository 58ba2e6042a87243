//! Versioned serialization of commands and state. All `bincode` calls in the crate go through this module, so
//! decoding always has a size limit.

use std::sync::Arc;

use bincode::de::Decoder;
use bincode::de::read::Reader;
use bincode::error::DecodeError;
use bincode::{BorrowDecode, Decode, Encode};

use crate::command::Command;
use crate::limits;
use crate::version::{Supported, Version};

/// Data that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// Written by a newer version.
    #[error("format version {0} is newer than this binary supports; upgrade skein on this node")]
    Version(u8),
    /// A command that was introduced by a newer cluster version.
    #[error(
        "the data requires cluster version {needed}, but this binary supports up to {newest}; upgrade skein on this node"
    )]
    ClusterVersion {
        /// The version that introduced the command.
        needed: Version,
        /// The newest version that this binary supports.
        newest: Version,
    },
    /// Not decodable, or longer than the limit.
    #[error("cannot decode the data: {0}")]
    Malformed(String),
    /// Extra bytes follow the value.
    #[error("{0} unexpected trailing bytes")]
    Trailing(usize),
}

/// Encodes a command for the log. The first byte is the cluster version that introduced the command, so that
/// an older binary can report which version it needs.
pub(crate) fn encode_command(command: &Command) -> Vec<u8> {
    let mut bytes = vec![u8::try_from(command.required_version().0).unwrap_or(u8::MAX)];
    encode_into(command, &mut bytes);
    bytes
}

/// Decodes the command in a log entry.
pub fn decode_command(bytes: &[u8]) -> Result<Command, CodecError> {
    decode_command_for(bytes, Supported::OURS.newest)
}

/// Decodes the command in a log entry, for a binary that supports cluster versions up to `newest`.
pub(crate) fn decode_command_for(bytes: &[u8], newest: Version) -> Result<Command, CodecError> {
    let (&needed, rest) = bytes.split_first().ok_or_else(|| CodecError::Malformed("empty".to_owned()))?;
    let needed = Version(u32::from(needed));
    if needed > newest {
        return Err(CodecError::ClusterVersion { needed, newest });
    }

    let command = decode::<Command, { limits::COMMAND_DECODE_BYTES }>(rest)?;
    if command.required_version() == needed {
        Ok(command)
    } else {
        Err(CodecError::Malformed(format!("not a valid command in cluster version {needed}")))
    }
}

/// Appends a value's encoding. Our own types hold nothing that can fail to encode.
pub(crate) fn encode_into<T: Encode>(value: &T, bytes: &mut Vec<u8>) {
    bincode::encode_into_std_write(value, bytes, bincode::config::standard())
        .expect("encoding plain data into a vector cannot fail");
}

/// The result of decoding a value from input that may be incomplete.
pub(crate) enum Decoded<T> {
    /// The value and its encoded length.
    Complete(T, usize),
    /// At least this many bytes are missing.
    Incomplete(usize),
}

impl<T> Decoded<T> {
    pub(crate) fn map<U>(self, make: impl FnOnce(T) -> U) -> Decoded<U> {
        match self {
            Decoded::Complete(value, length) => Decoded::Complete(make(value), length),
            Decoded::Incomplete(missing) => Decoded::Incomplete(missing),
        }
    }

    pub(crate) fn try_map<U, E>(self, make: impl FnOnce(T) -> Result<U, E>) -> Result<Decoded<U>, E> {
        Ok(match self {
            Decoded::Complete(value, length) => Decoded::Complete(make(value)?, length),
            Decoded::Incomplete(missing) => Decoded::Incomplete(missing),
        })
    }
}

/// Decodes one item of a snapshot from the start of `bytes`. No item is larger than the parts of a command,
/// except a change, which holds two entries.
pub(crate) fn next_item<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<Decoded<T>, CodecError> {
    let config = bincode::config::standard().with_limit::<{ limits::COMMAND_DECODE_BYTES }>();
    match bincode::borrow_decode_from_slice(bytes, config) {
        Ok((value, length)) => Ok(Decoded::Complete(value, length)),
        Err(DecodeError::UnexpectedEnd { additional }) => Ok(Decoded::Incomplete(additional.max(1))),
        Err(error) => Err(CodecError::Malformed(error.to_string())),
    }
}

/// Decodes length-prefixed bytes directly into their final allocation, because a state has millions of them.
pub(crate) fn shared_bytes<D: Decoder>(decoder: &mut D) -> Result<Arc<[u8]>, DecodeError> {
    let length = u64::decode(decoder)?;
    let length = usize::try_from(length).map_err(|_| DecodeError::OutsideUsizeRange(length))?;
    decoder.claim_container_read::<u8>(length)?;

    let mut bytes = zeroed(length);
    if let Some(bytes) = Arc::get_mut(&mut bytes) {
        decoder.reader().read(bytes)?;
    }

    Ok(bytes)
}

/// Not generic, so that it is compiled with this crate's optimization. Otherwise a debug build makes two calls per byte.
#[inline(never)]
fn zeroed(length: usize) -> Arc<[u8]> {
    std::iter::repeat_n(0, length).collect()
}

/// Decodes all of `bytes`, allocating at most `LIMIT` bytes for the lengths that the input declares.
pub(crate) fn decode<T: Decode<()>, const LIMIT: usize>(bytes: &[u8]) -> Result<T, CodecError> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, length) = bincode::decode_from_slice(bytes, config)
        .map_err(|error| CodecError::Malformed(error.to_string()))?;
    match bytes.len() - length {
        0 => Ok(value),
        trailing_bytes => Err(CodecError::Trailing(trailing_bytes)),
    }
}
