//! Summarizes a record for users.

use std::fmt;

use super::{Record, ReplicaState};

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
    Deleting,
}

impl Status {
    /// `is_down` tells whether a node is dead or no longer a member.
    pub fn of(record: &Record, is_down: impl Fn(&str) -> bool) -> Status {
        let Record { primary, secondary, .. } = record;
        let is_primary_missing = is_down(&primary.node) || primary.problem.is_some();
        let is_secondary_missing = is_down(&secondary.node) || secondary.problem.is_some();
        let is_secondary_good = secondary.state == ReplicaState::InSync && !is_secondary_missing;

        if record.is_ending() {
            Status::Deleting
        } else if is_primary_missing && !is_secondary_good {
            Status::Waiting(primary.node.clone())
        } else if !record.is_formatted() && !is_secondary_missing {
            Status::Creating
        } else if !is_secondary_missing && let Some(percent) = record.sync_percent {
            Status::Syncing(percent)
        } else if primary.state != ReplicaState::InSync && !is_secondary_good {
            Status::Waiting(secondary.node.clone())
        } else if record.is_redundant() && !is_primary_missing && !is_secondary_missing {
            Status::Healthy
        } else {
            Status::Degraded
        }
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
    use ReplicaState::{InSync, Joining, Stale, Unverified};

    #[test]
    fn status_names_the_node_that_is_waited_for() {
        let cases = [
            (InSync, InSync, "", "Healthy"),
            (InSync, InSync, "a", "Degraded"),
            (InSync, Stale, "b", "Degraded"),
            (InSync, Stale, "a", "Waiting for a"),
            (Unverified, Joining, "b", "Waiting for b"),
            (InSync, Unverified, "a", "Waiting for a"),
        ];

        for (primary, secondary, down_node, expected) in cases {
            let mut record = Record::new(0, 1, "a", "b");
            record.file_system_size = 1;
            record.primary.state = primary;
            record.secondary.state = secondary;

            assert_eq!(Status::of(&record, |node| node == down_node).to_string(), expected);
        }
    }
}
