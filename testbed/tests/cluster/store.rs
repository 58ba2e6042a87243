//! The replicated store: its disks, its voters and its recovery.

pub mod disk;
pub mod failing_disk;
pub mod full_node;
pub mod nearly_full;
pub mod observers;
pub mod rebuild;
pub mod recovery;
pub mod restart_without_quorum;
pub mod slow_disks;
pub mod voters;
