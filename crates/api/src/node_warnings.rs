//! The conditions with which a node warns of a fault that has no effect yet, or only on some pods or traffic.

/// Less than twice the reserve of its disk is free.
pub const DISK_FILLING: &str = "DiskFilling";
/// Backups are configured, and it has no usable restic.
pub const RESTIC_MISSING: &str = "ResticMissing";
/// It should have the directory of the backups.
pub const BACKUP_REPOSITORY_MISSING: &str = "BackupRepositoryMissing";
/// It could not load the rules that keep connections open when a load balancer address moves.
pub const HANDOVER_FAILED: &str = "HandoverFailed";
/// Only small packets reach the pods of some nodes.
pub const LARGE_PACKETS_DROPPED: &str = "LargePacketsDropped";
/// The kernel's table of tracked connections is full, or nearly so.
pub const CONNECTION_TABLE_FULL: &str = "ConnectionTableFull";
/// Its pods have used more memory than is allocatable, in the last five minutes.
pub const MEMORY_PRESSURE: &str = "MemoryPressure";

pub const ALL: [&str; 7] = [
    DISK_FILLING,
    RESTIC_MISSING,
    BACKUP_REPOSITORY_MISSING,
    HANDOVER_FAILED,
    LARGE_PACKETS_DROPPED,
    MEMORY_PRESSURE,
    CONNECTION_TABLE_FULL,
];
