//! Bodies of the routes for drills: failures that an operator causes on a node for a limited time.

use std::fmt;
use std::time::Duration;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The longest duration of a drill.
pub const MAX_DRILL_SECONDS: u64 = 3_600;
/// A drill takes effect this long after its node has accepted it, so that the response still arrives.
pub const DRILL_DELAY: Duration = Duration::from_millis(500);

/// The failure that a drill causes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DrillKind {
    /// Isolates the node, and kills its pods and its agent.
    Kill,
    /// Drops skein's traffic to and from the node.
    Isolate,
    /// Stops the agent as a crash would. Pods keep running.
    StopAgent,
}

impl fmt::Display for DrillKind {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(match self {
            DrillKind::Kill => "kill",
            DrillKind::Isolate => "isolate",
            DrillKind::StopAgent => "stop-agent",
        })
    }
}

/// Request of `POST drills`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrillRequest {
    pub kind: DrillKind,
    pub node: String,
    /// From 1 to [`MAX_DRILL_SECONDS`].
    pub seconds: u64,
    /// Start the drill even if the cluster loses its quorum.
    #[serde(default)]
    pub force: bool,
    /// Check the request and describe its effects, but start nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// Response of `POST drills`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DrillResponse {
    pub drill: Drill,
    /// What happens to the node and the cluster, one sentence each.
    #[serde(default)]
    pub effects: Vec<String>,
}

/// A drill, and its stored form. A node has at most one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Drill {
    pub id: String,
    pub kind: DrillKind,
    pub node: String,
    /// Who started it.
    pub user: String,
    pub seconds: u64,
    /// When its node accepted it, by that node's wall clock. The end does not depend on this clock.
    pub started: Timestamp,
    /// Whether it was started although the cluster loses its quorum.
    #[serde(default)]
    pub forced: bool,
    /// As of the response, rounded up.
    #[serde(default)]
    pub remaining_seconds: u64,
}

/// Response of `GET drills`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DrillStatus {
    pub enabled: bool,
    /// The running drills, by node name.
    pub drills: Vec<Drill>,
}

/// Request and response of `PUT drill-settings`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillSettings {
    pub enabled: bool,
}

/// Response of `DELETE drills` and `DELETE drills/NODE`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StoppedDrills {
    pub stopped: Vec<Drill>,
    /// One message for each drill that could not be stopped. Those still end on time.
    pub failures: Vec<String>,
}
