//! The stored state of [reboots](crate::reboots), which the list of problems, notifications and drills also read.

use std::collections::{BTreeMap, BTreeSet};

use agent_cluster::store;
use api::skein_v1::{RebootRun, RebootStep, RebootWindow};
use jiff::{SignedDuration, Timestamp};
use raft_store::View;
use serde::{Deserialize, Serialize};

/// Each run replaces the last. A restore drops the keys below `c/`.
pub const KEY: &str = "c/reboot";
pub const WINDOW_KEY: &str = "s/reboot-window";

const USUAL_DOWNTIME: SignedDuration = SignedDuration::from_mins(10);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub run: RebootRun,
    /// A recovery from quorum loss may bring back a run that was cancelled, so it counts only in its own epoch.
    pub cluster_epoch: u64,
    /// The opening of the window in which no further run starts.
    pub used_opening: Option<Timestamp>,
    pub baseline: Baseline,
    /// When the last order was given. Only the notifications depend on this time.
    pub ordered_at: Option<Timestamp>,
}

/// The state before the current node's drain, to which the cluster has to return.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Baseline {
    pub was_cordoned: bool,
    /// For each workload with a pod on the node, its ready pods on all nodes.
    pub ready_pods: BTreeMap<String, usize>,
    /// The nodes and volumes that were unhealthy already.
    pub faults: BTreeSet<String>,
}

impl Record {
    pub fn new(run: RebootRun, cluster_epoch: u64, used_opening: Option<Timestamp>) -> Record {
        Record { run, cluster_epoch, used_opening, baseline: Baseline::default(), ordered_at: None }
    }

    pub fn of(view: &View) -> Option<Record> {
        store::get_json(view, KEY)
    }

    /// The node whose absence is no reason for an alert yet.
    pub fn excused_node(&self, now: Timestamp) -> Option<&str> {
        let current = self.run.active().filter(|current| current.step >= RebootStep::Rebooting)?;
        (now.duration_since(self.ordered_at?).abs() < USUAL_DOWNTIME).then_some(current.node.as_str())
    }

    /// Whether it tells this node to end this boot.
    pub fn orders(&self, node: &str, boot_id: &str, cluster_epoch: u64) -> bool {
        let Some(order) = self.run.ordered() else { return false };

        order.node == node
            && order.boot_id.as_deref() == Some(boot_id)
            && self.cluster_epoch == cluster_epoch
            && self.run.cancelled_by.is_none()
    }
}

pub fn window(view: &View) -> Option<RebootWindow> {
    store::get_json(view, WINDOW_KEY)
}
