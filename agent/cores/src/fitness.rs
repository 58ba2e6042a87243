//! Whether a node that is alive is fit to do its work.

pub mod pod_starts;
pub mod verdict;

use bincode::{Decode, Encode};

/// How much of the log a node has stored and applied. The mesh sends it, so its fields must not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Progress {
    pub applied: u64,
    /// It is starting or is receiving a snapshot, so `applied` may not advance for a while.
    pub is_loading: bool,
}
