//! Decides when the two copies of a volume are compared, and what counts as a difference.
//!
//! A verification only reads. Two copies cannot tell which of them is right, so a user chooses.

#[cfg(test)]
mod tests;

use api::replication::{Differences, Mismatch, Record, Verification, VerificationEnd, VerificationOutcome};
use api::skein_v1::ReplicatedVolume;
use jiff::{SignedDuration, Timestamp};

use crate::wrong_clock;

pub const BLOCK_BYTES: u64 = 4096;
const INTERVAL: SignedDuration = SignedDuration::from_hours(30 * 24);
const RETRY_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// `None` if the disk cannot read the block.
pub type Checksum = Option<u64>;

/// Whether both copies should be identical now, and both agents can read them.
pub fn is_comparable(volume: &ReplicatedVolume) -> bool {
    let record = &volume.record;
    let are_both_good = record.replicas().iter().all(|replica| {
        replica.can_continue_alone(volume.node_state(&replica.node)) && !replica.has_deleted_files()
    });

    are_both_good && record.is_formatted() && !record.is_ending() && !record.is_primary_chosen()
}

/// Whether the monthly verification should start.
pub fn is_due(record: &Record, created_at: Timestamp, now: Timestamp) -> bool {
    let (since, interval) = match record.verification.as_ref().map(|verification| &verification.end) {
        None => (created_at, INTERVAL),
        Some(None) => return false,
        Some(Some(VerificationEnd { time, outcome: VerificationOutcome::Failed(_) })) => {
            (*time, RETRY_INTERVAL)
        }
        Some(Some(end)) => (end.time, INTERVAL),
    };

    // A time from a wrong clock must not postpone it for years.
    now.duration_since(since) >= interval || wrong_clock::is_in_future(since, now)
}

/// Replaces any other verification, because that has not seen what changed behind it.
pub fn started(record: Record, now: Timestamp, is_requested: bool) -> Record {
    let verification = Verification {
        id: record.epoch,
        started_at: now,
        is_requested,
        checked_bytes: 0,
        differences: Differences::default(),
        end: None,
    };

    Record { verification: Some(verification), ..record }
}

/// The volume that this node should verify now. No node reads for two volumes at once.
pub fn next_volume<'a>(node: &str, volumes: &'a [ReplicatedVolume]) -> Option<&'a ReplicatedVolume> {
    let mut queue = Vec::new();
    for volume in volumes.iter().filter(|volume| is_comparable(volume)) {
        if let Some(verification) = volume.record.pending_verification() {
            queue.push(((!verification.is_requested, verification.started_at, &volume.volume), volume));
        }
    }
    queue.sort_unstable_by_key(|(rank, _)| *rank);

    let mut reserved_nodes = Vec::new();
    for (_, volume) in queue {
        let nodes = volume.record.replicas().map(|replica| &replica.node);
        if volume.record.primary.node == node {
            return nodes.iter().all(|node| !reserved_nodes.contains(node)).then_some(volume);
        }
        reserved_nodes.extend(nodes);
    }

    None
}

/// Stores the progress or the end of a verification. `None` if that has been cancelled or replaced.
pub fn with_progress(mut record: Record, progress: &Verification) -> Option<Record> {
    record.pending_verification().filter(|pending| pending.id == progress.id)?;

    let differences = progress.differences.clone();
    if progress.outcome() == Some(&VerificationOutcome::Complete) {
        record.mismatch = (differences.bytes > 0).then_some(Mismatch { differences, keep: None });
    } else if differences.bytes > 0 {
        // What an earlier verification has found may lie in the part that this one has not read.
        let mismatch =
            record.mismatch.get_or_insert(Mismatch { differences: Differences::default(), keep: None });
        mismatch.differences.bytes = mismatch.differences.bytes.max(differences.bytes);
        mismatch.differences.unreadable_on.extend(differences.unreadable_on);
    }

    record.verification = Some(progress.clone());
    Some(record)
}

/// The blocks of a range that have looked different in every reading so far.
///
/// The two nodes read at different times, so a write makes a block look different. That write also changes one of its
/// checksums, once it has reached both copies.
#[derive(Debug)]
pub struct Suspects(Vec<(usize, [Checksum; 2])>);

impl Suspects {
    /// A reading has each block's checksums on the primary and on the secondary.
    pub fn of(reading: &[[Checksum; 2]]) -> Suspects {
        let blocks = reading.iter().copied().enumerate();
        Suspects(
            blocks.filter(|(_, [primary, secondary])| primary != secondary || primary.is_none()).collect(),
        )
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn retain_unchanged(&mut self, reading: &[[Checksum; 2]]) {
        self.0.retain(|(index, checksums)| reading.get(*index) == Some(checksums));
    }

    pub fn add_to(self, differences: &mut Differences, record: &Record) {
        for (_, checksums) in self.0 {
            differences.bytes += BLOCK_BYTES;

            for (checksum, replica) in checksums.iter().zip(record.replicas()) {
                if checksum.is_none() {
                    differences.unreadable_on.insert(replica.node.clone());
                }
            }
        }
    }
}

/// Whether a user may choose the copy on this node. `name` is the volume's name in commands.
pub fn check_choice(name: &str, volume: &ReplicatedVolume, node: &str) -> Result<(), String> {
    let record = &volume.record;
    let Some(replica) = record.replica_on(node) else {
        return Err(format!(
            "{node} has no copy of volume {name}: its copies are on {} and {}",
            record.primary.node, record.secondary.node
        ));
    };
    let Some(mismatch) = &record.mismatch else {
        return Err(format!(
            "the copies of volume {name} are not known to differ: compare them with 'skein volume verify {name}'"
        ));
    };

    if record.pending_verification().is_some() {
        Err(format!(
            "volume {name} is still being verified, which may reveal read errors: wait, or run 'skein volume verify --cancel {name}'"
        ))
    } else if mismatch.differences.unreadable_on.contains(node) {
        Err(format!(
            "{node} cannot read all of its copy: keep the other one, or run 'skein volume restore {name}'"
        ))
    } else if !replica.can_continue_alone(volume.node_state(node)) || replica.has_deleted_files() {
        Err(format!("the copy on {node} is unavailable or lacks writes: see 'skein volume inspect {name}'"))
    } else {
        Ok(())
    }
}
