//! Bodies of the routes for reboots, which the leader performs one node at a time.

mod window;

use std::fmt;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

pub use window::{InvalidRebootWindow, RebootWindow, RebootWindowSetting};

/// The valid timeouts of a step.
pub const REBOOT_TIMEOUT_SECONDS: RangeInclusive<u64> = 1..=86_400;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RebootOptions {
    /// Skip the nodes whose operating system does not ask for a reboot.
    pub if_required: bool,
    pub allow_quorum_loss: bool,
    /// Accept the nodes and volumes that are unhealthy when a drain begins, and evict a workload's last ready pod.
    pub allow_degraded: bool,
    /// For each step of each node.
    pub timeout_seconds: u64,
}

impl Default for RebootOptions {
    fn default() -> RebootOptions {
        RebootOptions {
            if_required: false,
            allow_quorum_loss: false,
            allow_degraded: false,
            timeout_seconds: 30 * 60,
        }
    }
}

/// It has no default, so that an incomplete request reboots nothing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RebootTarget {
    All,
    Node(String),
}

/// Request of `POST reboot`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RebootRequest {
    pub target: RebootTarget,
    #[serde(default)]
    pub options: RebootOptions,
    #[serde(default)]
    pub dry_run: bool,
}

/// Response of `POST reboot`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RebootPlan {
    /// The run's ID. `None` after a dry run, or if no node requires a reboot.
    pub id: Option<String>,
    /// In the order of their reboots.
    pub nodes: Vec<PlannedReboot>,
    pub skipped: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PlannedReboot {
    pub node: String,
    /// What will be unavailable, and what the reboot has to wait for.
    pub notes: Vec<String>,
}

/// Response of `GET reboot` and `DELETE reboot`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RebootStatus {
    pub window: Option<RebootWindow>,
    /// The current run, or else the last one.
    pub run: Option<RebootRun>,
}

/// The reboots of one request, or of one opening of the window. It is also part of the stored record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RebootRun {
    pub id: String,
    /// `None` if the window has started it.
    pub user: Option<String>,
    pub started: Timestamp,
    pub options: RebootOptions,
    pub state: RebootState,
    pub cancelled_by: Option<String>,
    /// What it is waiting for, or why it has ended early.
    pub message: String,
    /// After an early end, the node at which it has stopped.
    pub current: Option<NodeReboot>,
    pub pending: Vec<String>,
    pub rebooted: Vec<String>,
    /// The nodes that required no reboot, or were removed.
    pub skipped: Vec<String>,
}

impl RebootRun {
    pub fn is_running(&self) -> bool {
        self.state == RebootState::Running
    }

    /// The node that it is working on.
    pub fn active(&self) -> Option<&NodeReboot> {
        if self.is_running() { self.current.as_ref() } else { None }
    }

    /// The node that may go down at any moment, or is down.
    pub fn ordered(&self) -> Option<&NodeReboot> {
        self.active().filter(|current| current.step == RebootStep::Rebooting)
    }

    /// An update that has broken one node must not break another at each opening of the window.
    pub fn suspends_window(&self) -> bool {
        self.state == RebootState::Failed
            && self.current.as_ref().is_some_and(|current| current.step >= RebootStep::Rebooting)
    }

    pub fn initiator(&self) -> &str {
        self.user.as_deref().unwrap_or("the weekly window")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RebootState {
    Running,
    Succeeded,
    Failed,
    Cancelled,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeReboot {
    pub node: String,
    pub step: RebootStep,
    /// The boot that is to end. `None` until the node has reported it.
    pub boot_id: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RebootStep {
    Checking,
    Draining,
    Rebooting,
    Recovering,
}

impl fmt::Display for RebootStep {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str(match self {
            RebootStep::Checking => "checking",
            RebootStep::Draining => "draining",
            RebootStep::Rebooting => "rebooting",
            RebootStep::Recovering => "recovering",
        })
    }
}
