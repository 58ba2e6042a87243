//! The `bincode` 2 encoding of messages between nodes, and of the frames of a client's streams.

use bincode::{Decode, Encode};

/// Why bytes are not a message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Malformed(String);

pub fn encode<T: Encode>(message: &T) -> Vec<u8> {
    // Encoding into a vector fails only if a type's own encoder does, and none of ours do.
    bincode::encode_to_vec(message, bincode::config::standard()).unwrap_or_default()
}

/// Decodes a message that spans all of `bytes`, and allocates at most `LIMIT` bytes for it.
pub fn decode<T: Decode<()>, const LIMIT: usize>(bytes: &[u8]) -> Result<T, Malformed> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (message, consumed) =
        bincode::decode_from_slice(bytes, config).map_err(|error| Malformed(error.to_string()))?;
    if consumed == bytes.len() { Ok(message) } else { Err(Malformed("trailing bytes".into())) }
}
