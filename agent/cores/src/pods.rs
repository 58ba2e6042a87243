//! What to do next with a pod of this node.

pub mod fields;
pub mod memory;
pub mod plan;
