//! Replicates, moves and backs up volumes.

pub mod backups;
#[doc(hidden)]
pub mod fuzzing;
pub mod replication;
pub mod volume_moves;
