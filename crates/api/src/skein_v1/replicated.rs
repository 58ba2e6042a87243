//! Bodies of the routes below `/replicated-volumes`.

use serde::{Deserialize, Serialize};

use super::obstacles::{Obstacle, ObstacleKind};
use crate::replication::{NodeState, Record, Status, Verification, VerificationOutcome};
use crate::volume_usage::VolumeUsage;

/// An item of `GET /replicated-volumes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ReplicatedVolume {
    /// The PersistentVolume.
    pub volume: String,
    /// Absent unless a claim is bound to it.
    #[serde(default)]
    pub claim: Option<ClaimName>,
    pub record: Record,
    /// Those of its two nodes that are dead or no longer members, and likewise the node of a pending promotion.
    #[serde(default)]
    pub down_nodes: Vec<String>,
    /// Those of `down_nodes` that are no longer members.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed_nodes: Vec<String>,
    /// Those that are up, but could not take the volume over.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub impaired_nodes: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<VolumeUsage>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimName {
    pub namespace: String,
    pub name: String,
}

impl ReplicatedVolume {
    /// Without its claim and its usage.
    pub fn new(name: &str, record: Record, state_of: impl Fn(&str) -> NodeState) -> ReplicatedVolume {
        let current_nodes = record.replicas().map(|replica| replica.node.as_str());
        let retired_node = record.pending_promotion().filter(|node| !current_nodes.contains(node));

        let mut down_nodes = Vec::new();
        let mut impaired_nodes = Vec::new();
        for node in current_nodes.into_iter().chain(retired_node) {
            match state_of(node) {
                NodeState::Working => {}
                NodeState::Impaired => impaired_nodes.push(node.into()),
                NodeState::Down => down_nodes.push(node.into()),
            }
        }

        ReplicatedVolume {
            volume: name.into(),
            claim: None,
            record,
            down_nodes,
            removed_nodes: Vec::new(),
            impaired_nodes,
            usage: None,
        }
    }

    pub fn node_state(&self, node: &str) -> NodeState {
        if self.is_down(node) {
            NodeState::Down
        } else if self.impaired_nodes.iter().any(|impaired_node| impaired_node == node) {
            NodeState::Impaired
        } else {
            NodeState::Working
        }
    }

    pub fn is_down(&self, node: &str) -> bool {
        self.down_nodes.iter().any(|down_node| down_node == node)
    }

    pub fn status(&self) -> Status {
        Status::of(&self.record, |node| self.node_state(node)).with_usage(self.usage)
    }

    /// Whether maintenance of the node must wait for this volume. A node that is down cannot get any less available.
    pub fn delays_maintenance(&self, node: &str) -> bool {
        let has_copy = self.record.replica_on(node).is_some();
        has_copy
            && !self.is_down(node)
            && !matches!(self.status_for_maintenance(node), Status::Healthy | Status::Deleting)
    }

    /// The obstacle if [`Self::delays_maintenance`].
    pub fn maintenance_obstacle(&self, node: &str) -> Option<Obstacle> {
        let obstacle = || Obstacle::new(ObstacleKind::UnhealthyVolume, &self.title(), self.describe_state());
        self.delays_maintenance(node).then(obstacle)
    }

    pub fn describe_state(&self) -> String {
        let state = format!("volume {} is {}", self.title(), self.status());
        let problems = self.all_problems();

        if problems.is_empty() { state } else { format!("{state} ({})", problems.join("; ")) }
    }

    /// A node's own impairment does not count, because it may be the reason for the maintenance.
    pub fn status_for_maintenance(&self, node: &str) -> Status {
        Status::of(&self.record, |name| match self.node_state(name) {
            NodeState::Impaired if name == node => NodeState::Working,
            state => state,
        })
    }

    /// What is wrong with the copies, and with their nodes.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.record.problems();
        for node in &self.down_nodes {
            let state = if self.removed_nodes.contains(node) { "was removed" } else { "is down" };
            problems.push(format!("{node} {state}"));
        }
        for node in &self.impaired_nodes {
            problems.push(format!("{node} could not continue alone: see 'skein why node/{node}'"));
        }

        problems
    }

    /// [`Self::problems`], followed by those of the data, which no operation waits for.
    pub fn all_problems(&self) -> Vec<String> {
        let record = &self.record;
        let mut problems = self.problems();

        if let Some(mismatch) = &record.mismatch {
            problems
                .push(format!("{}: choose one with 'skein volume verify --keep NODE'", mismatch.differences));
        }
        if let Some(VerificationOutcome::Failed(reason)) =
            record.verification.as_ref().and_then(Verification::outcome)
        {
            problems.push(format!("the copies could not be compared: {reason}"));
        }

        let is_growing = record.file_system_size < record.size;
        let high_usage = self.usage.filter(|usage| usage.is_nearly_full() && !is_growing);
        if let Some(percent) = high_usage.and_then(|usage| usage.percent) {
            problems.push(format!("it is {percent}% full: delete files, or run 'skein volume resize'"));
        }

        problems
    }

    pub fn has_claim(&self, namespace: &str, name: &str) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.namespace == namespace && claim.name == name)
    }

    /// `NAMESPACE/CLAIM`, or the name of a PersistentVolume that has no claim.
    pub fn title(&self) -> String {
        match &self.claim {
            Some(claim) => format!("{}/{}", claim.namespace, claim.name),
            None => self.volume.clone(),
        }
    }

    /// `None` if it is healthy, and not nearly full.
    pub fn unhealthy(&self) -> Option<UnhealthyVolume> {
        let status = self.status();
        if status == Status::Healthy && !self.usage.is_some_and(VolumeUsage::is_nearly_full) {
            return None;
        }

        Some(UnhealthyVolume {
            name: self.title(),
            status: status.to_string(),
            problems: self.all_problems(),
        })
    }
}

/// A replicated volume in the cluster's status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UnhealthyVolume {
    pub name: String,
    pub status: String,
    pub problems: Vec<String>,
}

/// `PUT /replicated-volumes/VOLUME/destination`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DestinationRequest {
    /// `None` selects the node of the secondary.
    pub node: Option<String>,
}

/// `POST /replicated-volumes/VOLUME/promote`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PromoteRequest {
    pub node: String,
    /// Without it, the request fails with a description of what would be lost.
    pub accept_data_loss: bool,
}

/// `POST /replicated-volumes/VOLUME/keep`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct KeepRequest {
    pub node: String,
    /// Only check the choice. The node need not have the primary yet.
    pub dry_run: bool,
}
