//! Bodies of the routes for rebalancing.

use serde::{Deserialize, Serialize};

/// Body and response of `PUT rebalancing`, and the stored setting.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RebalancingSetting {
    /// Whether pods move automatically.
    pub enabled: bool,
    /// How long a node must have been healthy before pods move to it.
    pub after_seconds: u64,
}

/// Response of `GET rebalancing`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RebalancingStatus {
    pub setting: RebalancingSetting,
    /// A request made with `POST rebalance` has not finished yet.
    pub requested: bool,
}

/// Response of `GET rebalance` and `POST rebalance`: the moves that would balance the cluster now.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RebalancePlan {
    pub moves: Vec<PlannedMove>,
    /// The Deployments that are unbalanced but may not move.
    pub skipped: Vec<SkippedDeployment>,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PlannedMove {
    pub namespace: String,
    pub deployment: String,
    pub pod: String,
    pub from: String,
    pub to: String,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SkippedDeployment {
    pub namespace: String,
    pub deployment: String,
    pub reason: String,
}
