//! Summarizes a record for users.

use std::fmt;

use super::{Damage, Record, Replica, ReplicaState};
use crate::volume_usage::VolumeUsage;

/// What a node can do for its copy. `control::health::node_state` is the only definition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    /// It can take the volume over, and run its pods.
    Working,
    /// Its kernel may still replicate, but its agent is down, or it is unfit or cannot start pods.
    Impaired,
    /// It is dead, or no longer a member.
    Down,
}

impl Replica {
    /// Whether the volume could continue with only this copy.
    pub fn can_continue_alone(&self, node: NodeState) -> bool {
        match node {
            NodeState::Working => self.is_usable(),
            NodeState::Impaired | NodeState::Down => false,
        }
    }
}

/// The state of a replicated volume, as lists show it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    Creating,
    Healthy,
    /// It can be used, and the second copy has reached this percentage.
    Syncing(u8),
    /// It can be used, but has only one good copy.
    Degraded,
    /// It cannot be used until this node's copy is back, because that may have the newest data.
    Waiting(String),
    /// Its file system has errors, or cannot be mounted.
    Damaged,
    /// Its writes do not complete.
    Stalled,
    /// Both copies receive every write, but a verification has found that they differ.
    Mismatched,
    /// It would be healthy, but has no free space. Only [`Status::with_usage`] returns this.
    Full,
    Repairing,
    Deleting,
}

impl Status {
    pub fn of(record: &Record, state_of: impl Fn(&str) -> NodeState) -> Status {
        let Record { primary, secondary, .. } = record;
        let primary_node = state_of(&primary.node);
        let secondary_node = state_of(&secondary.node);

        let is_primary_missing = primary_node == NodeState::Down || primary.problem.is_some();
        let is_secondary_missing = secondary_node == NodeState::Down || secondary.problem.is_some();
        let is_secondary_good = secondary.can_continue_alone(secondary_node);
        let has_deleted_files = primary.has_deleted_files() || secondary.has_deleted_files();

        // Writes are suspended until the primary's agent has recorded the loss of the secondary.
        let is_suspended = primary_node == NodeState::Impaired
            && secondary_node == NodeState::Down
            && secondary.state == ReplicaState::InSync;

        if record.is_ending() {
            Status::Deleting
        } else if is_suspended || (is_primary_missing && !is_secondary_good) {
            Status::Waiting(primary.node.clone())
        } else if !record.is_formatted() && !is_secondary_missing {
            Status::Creating
        } else if primary.state == ReplicaState::InSync && record.pending_repair().is_some() {
            Status::Repairing
        } else if primary.damage == Some(Damage::FileSystem) {
            Status::Damaged
        } else if primary.damage == Some(Damage::StalledWrites) {
            Status::Stalled
        } else if !is_secondary_missing && let Some(percent) = record.sync_percent {
            Status::Syncing(percent)
        } else if primary.state != ReplicaState::InSync && !is_secondary_good {
            Status::Waiting(secondary.node.clone())
        } else if primary.can_continue_alone(primary_node) && is_secondary_good && !has_deleted_files {
            if record.mismatch.is_some() { Status::Mismatched } else { Status::Healthy }
        } else {
            Status::Degraded
        }
    }

    /// For reports. Drains and moves need not wait for free space.
    pub fn with_usage(self, usage: Option<VolumeUsage>) -> Status {
        if self == Status::Healthy && usage.is_some_and(VolumeUsage::is_full) { Status::Full } else { self }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Status::Creating => f.write_str("Creating"),
            Status::Healthy => f.write_str("Healthy"),
            Status::Syncing(percent) => write!(f, "Syncing {percent}%"),
            Status::Degraded => f.write_str("Degraded"),
            Status::Waiting(node) => write!(f, "Waiting for {node}"),
            Status::Damaged => f.write_str("Damaged"),
            Status::Stalled => f.write_str("Stalled"),
            Status::Mismatched => f.write_str("Mismatched"),
            Status::Full => f.write_str("Full"),
            Status::Repairing => f.write_str("Repairing"),
            Status::Deleting => f.write_str("Deleting"),
        }
    }
}

impl Record {
    /// What the nodes report as wrong, each with the node's name.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        for replica in self.replicas() {
            for problem in replica.problem.iter().chain(&replica.storage_problem) {
                problems.push(format!("{}: {problem}", replica.node));
            }
        }

        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use NodeState::{Down, Impaired, Working};
    use ReplicaState::{InSync, Joining, Stale, Unverified};

    fn record(primary: ReplicaState, secondary: ReplicaState) -> Record {
        let mut record = Record::new(0, 1, "a", "b");
        record.file_system_size = 1;
        record.primary.state = primary;
        record.secondary.state = secondary;

        record
    }

    #[test]
    fn status_names_the_node_that_is_waited_for() {
        let cases = [
            (InSync, InSync, Working, Working, "Healthy"),
            (InSync, InSync, Down, Working, "Degraded"),
            (InSync, InSync, Impaired, Working, "Degraded"),
            (InSync, InSync, Working, Impaired, "Degraded"),
            (InSync, InSync, Down, Impaired, "Waiting for a"),
            (InSync, InSync, Impaired, Down, "Waiting for a"),
            (InSync, Stale, Working, Down, "Degraded"),
            (InSync, Stale, Down, Working, "Waiting for a"),
            (Unverified, Joining, Working, Down, "Waiting for b"),
            (InSync, Unverified, Down, Working, "Waiting for a"),
        ];

        for (primary, secondary, a, b, expected) in cases {
            let status = Status::of(&record(primary, secondary), |node| if node == "a" { a } else { b });
            assert_eq!(status.to_string(), expected);
        }
    }

    #[test]
    fn damage_is_not_healthy() {
        let mut record = record(InSync, InSync);
        record.secondary.damage = Some(Damage::DeletedFiles);
        assert_eq!(Status::of(&record, |_| Working), Status::Degraded);

        record.primary.damage = Some(Damage::FileSystem);
        assert_eq!(Status::of(&record, |_| Working), Status::Damaged);
    }
}
