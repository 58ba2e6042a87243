//! Bodies of the routes below `/replicated-volumes`.

use serde::{Deserialize, Serialize};

use crate::replication::{Record, Status};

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
    /// Those of its two nodes that are dead or no longer members.
    #[serde(default)]
    pub down_nodes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimName {
    pub namespace: String,
    pub name: String,
}

impl ReplicatedVolume {
    pub fn is_down(&self, node: &str) -> bool {
        self.down_nodes.iter().any(|down_node| down_node == node)
    }

    pub fn status(&self) -> Status {
        Status::of(&self.record, |node| self.is_down(node))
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

    /// `None` if it is healthy.
    pub fn unhealthy(&self) -> Option<UnhealthyVolume> {
        let status = self.status();
        if status == Status::Healthy {
            return None;
        }

        Some(UnhealthyVolume {
            name: self.title(),
            status: status.to_string(),
            problems: self.record.problems(),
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
