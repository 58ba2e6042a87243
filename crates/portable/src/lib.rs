//! What the command line shares with the nodes and `api` cannot hold, because it does I/O or needs further libraries.
//!
//! The client-only build of `skein` depends on it, so everything here must also compile on macOS.

pub mod archive;
pub mod certificates;
pub mod clock;
pub mod codec;
pub mod frames;
pub mod ignore;
pub mod packages;
pub mod splice;
mod sys;
pub mod tls;

pub use sys::terminal_size;

/// Bytes of a large file that are written between two syncs. This bounds the delay of the store's own syncs.
pub const SYNC_INTERVAL_BYTES: usize = 8 << 20;
