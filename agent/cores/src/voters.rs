//! Which nodes vote.

pub mod planner;
pub mod witness;

use std::collections::BTreeMap;

use raft_store::NodeId;

/// Nodes, each with its public sealing key.
pub type SealKeys = BTreeMap<NodeId, [u8; 32]>;
