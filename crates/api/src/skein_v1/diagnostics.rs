//! The logs of deleted pods, and the failover check.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The response of `GET deleted-pods/NAMESPACE[/NAME]`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeletedPods {
    /// The most recently removed first.
    pub pods: Vec<DeletedPod>,
    /// The nodes that did not respond, and may have more.
    pub unreachable_nodes: Vec<String>,
}

/// A deleted pod whose logs a node still has.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeletedPod {
    pub name: String,
    pub uid: String,
    pub node: String,
    /// When its node removed it, in RFC 3339.
    pub removed: String,
    pub bytes: u64,
    /// In the order in which their last runs started.
    pub containers: Vec<String>,
}

/// The response of `GET failover`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct FailoverCheck {
    /// False if the cluster has no quorum, so that the state may be outdated.
    pub is_current: bool,
    pub nodes: Vec<NodeForecast>,
    /// Why nodes cannot start pods, by their names. They take no replacements.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub start_failures: BTreeMap<String, String>,
}

/// What would happen if one node died now.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeForecast {
    pub node: String,
    /// The node is dead already, so nothing is predicted.
    pub is_down: bool,
    /// Values of [`risk`], the most serious first.
    pub risks: Vec<String>,
    pub quorum: QuorumForecast,
    /// Why the quorum is lost although enough voters remain.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broken_links: Option<String>,
    /// The number of pods on the node that have not terminated.
    pub pods: usize,
    /// The workloads that lose all ready replicas, or do not get all of them back.
    pub workloads: Vec<WorkloadForecast>,
    /// Replacements that fit on no node, with the scheduler's reason.
    pub unschedulable: Vec<PodForecast>,
    /// Pods on other nodes that are stopped.
    pub displaced: Vec<PodForecast>,
    /// Volumes and images that no other reachable node has.
    pub volumes: Vec<String>,
    pub images: Vec<String>,
    /// The directory of the backup repository, if it is on this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_repository: Option<String>,
    /// Absent if a node has not reported its usage.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<MemoryForecast>,
}

/// Whether the other nodes have the memory that a node's pods use now, whatever those request.
#[derive(Debug, Default, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct MemoryForecast {
    pub fits: bool,
    /// What the pods use that would be replaced.
    pub needed_bytes: u64,
    /// What the nodes that take new pods have left together.
    pub free_bytes: u64,
}

/// The values of [`NodeForecast::risks`].
pub mod risk {
    /// Too few voters remain.
    pub const QUORUM: &str = "quorum";
    /// A workload loses all replicas, and none returns by itself.
    pub const OUTAGE: &str = "outage";
    /// A pod fits on no other node, or displaces another.
    pub const CAPACITY: &str = "capacity";
    /// The node has the only copy of a volume, an image or the backups.
    pub const DATA: &str = "data";
    /// A workload loses all replicas, and returns by itself.
    pub const INTERRUPTION: &str = "interruption";
    /// The pods use more memory than the other nodes have left.
    pub const MEMORY: &str = "memory";
    pub const ALL: [&str; 6] = [QUORUM, OUTAGE, CAPACITY, DATA, INTERRUPTION, MEMORY];
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct QuorumForecast {
    pub holds: bool,
    pub voters: usize,
    /// The voters that would still be reachable.
    pub remaining: usize,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WorkloadForecast {
    /// `Pod` for a pod without a controller, and `Container` for one of `skein run`.
    pub kind: String,
    pub namespace: String,
    pub name: String,
    /// Ready replicas: now, those that keep running, and after the failover.
    pub ready: usize,
    pub surviving: usize,
    pub recovered: usize,
    /// Seconds from the detection of the failure until the first replacement is started, if there is one.
    pub replaced_after_seconds: Option<u64>,
    /// How long its clients wait for a replacement: the shortest hold among its Services that have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold_seconds: Option<u64>,
    /// Why replicas are missing after the failover.
    pub reason: String,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodForecast {
    pub namespace: String,
    /// The pod's name, if it exists already or has a fixed one.
    pub name: String,
    /// `KIND/NAME`.
    pub workload: String,
    pub reason: String,
}
