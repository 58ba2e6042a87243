//! Plans the work of one node on the files and the file system of one volume. Each action may block for as long as
//! the volume's I/O is suspended.

use api::replication::{Record, ReplicaState, Request};

use super::{Disk, Facts, Role};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Commit(Box<Record>),
    /// Extend the files to the record's size.
    GrowFiles,
    /// Create a file system, unless the device has one: a restored record may not know of it.
    Format,
    Mount,
    Unmount,
    /// Kill the volume's pods, unmount and check it, and record the outcome of the repair with this ID.
    Repair(u64),
    /// Extend the device and its file system to the size of the files.
    GrowFileSystem,
}

/// The next actions. `record` is `None` if the volume no longer exists.
pub fn plan(record: Option<&Record>, facts: &Facts<'_>) -> Vec<Action> {
    let record = record.filter(|record| record.store == facts.store || facts.is_mounted);
    let is_served = record.is_some_and(|record| is_served(record, facts));
    if facts.is_mounted && !is_served {
        return vec![Action::Unmount];
    }

    let Some(record) = record.filter(|record| !record.is_ending()) else { return Vec::new() };
    let repair = if record.store == facts.store { record.pending_repair().map(Action::Repair) } else { None };
    if is_served && record.is_formatted() && (repair.is_some() || !facts.is_mounted) {
        // A promotion that was requested while the device became the primary must be settled before the first write.
        if record.pending_promotion().is_some() {
            return Vec::new();
        }
        return vec![repair.unwrap_or(Action::Mount)];
    }

    let has_disk = facts.device.is_some_and(|device| device.disk != Disk::Diskless);
    let mut next = record.clone();
    if let Some(own) = next.replica_on_mut(facts.node)
        && own.size < record.size
        && own.state != ReplicaState::New
        && has_disk
    {
        own.size = record.size;
        return vec![Action::GrowFiles, Action::Commit(Box::new(next))];
    }

    // Both copies must exist before the first write, and before the space is promised.
    let are_files_ready = record.replicas().iter().all(|replica| replica.size >= record.size);
    if !is_served || !are_files_ready || !record.is_redundant() || record.file_system_size >= record.size {
        return Vec::new();
    }

    next.file_system_size = record.size;
    let action = if record.is_formatted() { Action::GrowFileSystem } else { Action::Format };
    vec![action, Action::Commit(Box::new(next))]
}

/// Whether the volume should be mounted on this node.
fn is_served(record: &Record, facts: &Facts<'_>) -> bool {
    let is_running = facts.device.is_some_and(|device| device.role == Role::Primary && device.has_data());
    is_running && record.primary.node == facts.node && !record.is_ending() && !is_handing_over(record, facts)
}

/// Whether the primary gives up its role now: on request, or because its disk has failed.
pub(super) fn is_handing_over(record: &Record, facts: &Facts<'_>) -> bool {
    let has_failed_disk = facts.device.is_some_and(|device| device.disk == Disk::Diskless);
    let is_wanted = has_failed_disk || record.request == Some(Request::Handover);

    is_wanted && !facts.is_in_use && record.secondary.state == ReplicaState::InSync
}
