//! The frames of exec, attach, log and copy sessions. To a client, each is a 32-bit big-endian length and its encoding.
//!
//! Nodes exchange them too, so these types may only gain variants, at the end.

use bincode::{Decode, Encode};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::codec;

/// Longest frame of a client's connection.
const MAX_FRAME_BYTES: usize = 1 << 20;
/// Decoding also counts the memory of lengths and tags.
const MAX_DECODED_BYTES: usize = 2 * MAX_FRAME_BYTES;

/// One frame of an exec session.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ExecFrame {
    Stdin(Vec<u8>),
    /// No more input.
    StdinEnd,
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    Exit(i32),
    Failed(String),
    /// The new size of the client's terminal. From cluster version 4 on.
    Resize {
        width: u16,
        height: u16,
    },
    /// Describes the path of `SessionMode::Files`; `None` if it does not exist. From cluster version 5 on.
    Stat(Option<FileStat>),
}

/// The metadata of a file in a container.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct FileStat {
    /// `st_mode`, including the file type.
    pub mode: u32,
    pub size: u64,
    /// Unix seconds and nanoseconds.
    pub modified: (i64, i64),
    /// For a symlink, the absolute path that it finally leads to.
    pub link_target: Option<String>,
}

impl FileStat {
    pub fn is_directory(&self) -> bool {
        // `S_IFMT` and `S_IFDIR` of the node, whatever this system's types are.
        self.mode & 0o170_000 == 0o040_000
    }
}

/// Reads one frame of a client's connection; `None` at its end.
pub async fn read_frame<R: AsyncRead + Unpin>(reader: &mut R) -> Option<ExecFrame> {
    let length = reader.read_u32().await.ok()? as usize;
    if length > MAX_FRAME_BYTES {
        return None;
    }

    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes).await.ok()?;
    codec::decode::<_, MAX_DECODED_BYTES>(&bytes).ok()
}

/// Writes one frame.
pub async fn write_frame<W: AsyncWrite + Unpin>(writer: &mut W, frame: &ExecFrame) -> std::io::Result<()> {
    let bytes = codec::encode(frame);
    writer.write_u32(u32::try_from(bytes.len()).unwrap_or(0)).await?;
    writer.write_all(&bytes).await?;
    writer.flush().await
}
