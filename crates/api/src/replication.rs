//! Replicated volumes: the record of a volume's two copies, and what nodes publish about their capacity for copies.
//!
//! The format is described in docs/formats/replicated-volumes.md. `control::replication` decides how a record changes.

mod status;
mod verification;

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Object;
use crate::typed::{AnyObject, PersistentVolume};
pub use status::{NodeState, Status};
pub use verification::{Differences, Mismatch, Verification, VerificationEnd, VerificationOutcome};

/// The built-in StorageClass, and the name of Docker's volume driver.
pub const CLASS: &str = "replicated";
/// The provisioner of such classes, and the `csi.driver` of their PersistentVolumes.
pub const PROVISIONER: &str = "skein.dev/replicated";
/// The annotation of a PersistentVolume that holds its [`Record`]. Only skein writes it.
pub const RECORD_ANNOTATION: &str = "skein.dev/replication";
/// The annotation of a Node that holds its [`Capacity`].
pub const CAPACITY_ANNOTATION: &str = "skein.dev/replication-capacity";
/// The Kubernetes condition of a claim whose volume cannot grow to the requested size.
pub const RESIZE_ERROR: &str = "ControllerResizeError";
/// Keeps a PersistentVolume until its nodes have released their copies.
pub const FINALIZER: &str = "skein.dev/copies";
/// The key in `csi.volumeAttributes` of the directory for the copies. Without it, each node uses its volume directory.
pub const PATH_ATTRIBUTE: &str = "path";
/// The `problem` of a copy whose connection times out. It is part of the format: the leader does not blame that copy.
pub const CONNECTION_PROBLEM: &str = "it cannot connect to the other copy: allow the TCP ports from 29000 to 29999 on both nodes' overlay interfaces";

/// The TCP port of the volume with index 0, which is also its DRBD minor number. The range ends below the NodePorts.
pub const FIRST_PORT: u16 = 29_000;
pub const MAX_VOLUMES: u16 = 1_000;
/// Smaller requests are rounded up to this.
pub const MIN_SIZE: u64 = 16 << 20;
/// Sizes are rounded up to a multiple of this.
const SIZE_UNIT: u64 = 1 << 20;

/// The number of bytes that each copy holds for a request.
pub fn rounded_size(requested_bytes: u64) -> u64 {
    requested_bytes.max(MIN_SIZE).div_ceil(SIZE_UNIT).saturating_mul(SIZE_UNIT)
}

pub fn is_replicated(volume: &Object) -> bool {
    volume.text("/spec/csi/driver") == PROVISIONER
}

/// Why a claim's volume cannot grow to the size that it requests.
pub fn resize_error(claim: &Object) -> Option<&str> {
    let mut conditions = AnyObject::of(claim).status().conditions();
    conditions.find(|condition| condition.type_() == RESIZE_ERROR).map(|condition| condition.message())
}

/// The directory that the volume's StorageClass chose for the copies.
pub fn class_directory(volume: &Object) -> Option<&str> {
    PersistentVolume::of(volume).spec().csi().json()["volumeAttributes"][PATH_ATTRIBUTE].as_str()
}

/// Which copy of a volume may be written, and what is known about the data of each.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// Every change compares and raises it.
    pub epoch: u64,
    /// Identifies the store in which a node last wrote the record. Another ID means that it was restored or recovered.
    pub store: String,
    /// False for a new or restored record, until DRBD has found both copies identical. Nothing is discarded before.
    pub is_confirmed: bool,
    /// Unique in the cluster, and below [`MAX_VOLUMES`].
    pub index: u16,
    /// The requested size in bytes, rounded.
    pub size: u64,
    /// Zero until the volume is formatted.
    pub file_system_size: u64,
    /// Only this copy may be mounted. The volume's node affinity names its node.
    pub primary: Replica,
    pub secondary: Replica,
    /// The nodes that still have the files of a replaced copy, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retired: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<Request>,
    /// The node that a user wants to be the primary. The leader turns this into requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination: Option<String>,
    /// Since when the leader has seen the secondary as lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_since: Option<Timestamp>,
    /// Since when the secondary has not been catching up, although both nodes work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stalled_since: Option<Timestamp>,
    /// The progress of a resynchronization, in steps of ten percent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sync_percent: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair: Option<Repair>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verification: Option<Verification>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mismatch: Option<Mismatch>,
}

/// The last repair of the file system that a user has asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Repair {
    /// The record's epoch at the time of the request.
    pub id: u64,
    /// The volume is not mounted until this is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<RepairOutcome>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RepairOutcome {
    Clean,
    Corrected,
    Failed(String),
}

/// The kinds of `storage_problem` that make a volume unhealthy. One that only keeps it from growing has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Damage {
    /// It has errors, or cannot be mounted. Both copies have the same file system.
    FileSystem,
    /// The copy works only until it is detached.
    DeletedFiles,
    /// Writes are pending, and none completes.
    StalledWrites,
}

/// One copy of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Replica {
    pub node: String,
    pub state: ReplicaState,
    /// The bytes that its node has reported as allocated.
    pub size: u64,
    /// Why its node cannot attach, connect or promote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Why its node cannot format, mount or grow it, or what its damage is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_problem: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damage: Option<Damage>,
}

impl Replica {
    pub fn new(node: &str, state: ReplicaState) -> Replica {
        Replica { node: node.into(), state, size: 0, problem: None, storage_problem: None, damage: None }
    }

    pub fn has_deleted_files(&self) -> bool {
        self.damage == Some(Damage::DeletedFiles)
    }

    /// Whether it has every write and can serve, provided that its node is up. The other copy is not promoted then.
    pub fn is_usable(&self) -> bool {
        self.state == ReplicaState::InSync && self.problem.is_none()
    }
}

/// What the cluster knows about the data of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// Its node must create empty files, replacing any that it has.
    New,
    /// It lacks writes, and the other copy does not depend on it.
    Stale,
    /// It was stale, and is being resynchronized. It may have the newest data if the primary's disk has failed since.
    Joining,
    /// It was detached or resynchronized since it was in sync. Only a connection shows which copy is newer.
    Unverified,
    /// Its node has seen it connected and up to date. The primary has yet to confirm that.
    Synced,
    /// It has every acknowledged write, and may continue without the other copy.
    InSync,
    /// The volume is being deleted, and its node has released this copy.
    Released,
}

impl ReplicaState {
    /// Whether the copy can have writes that the other one lacks.
    pub fn may_be_newest(self) -> bool {
        !matches!(self, ReplicaState::New | ReplicaState::Stale | ReplicaState::Released)
    }
}

/// A change that the leader or a user asks for. The nodes carry it out only when it is safe, and then clear it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// The secondary becomes the primary, without the primary's help.
    Takeover,
    /// The copies switch roles as soon as no pod uses the volume. No new pod starts on it.
    Handover,
    /// The secondary is replaced with an empty copy on this node.
    Replace(String),
    /// This node's copy becomes the primary although it may lack writes, and overwrites the other. The request is
    /// withdrawn once the other copy is usable again, because the user has not accepted the loss of later writes.
    Promote(String),
    /// The nodes stop using their copies and remove the files. This is never withdrawn.
    Delete,
    /// Like `Delete`, but the files are kept.
    Release,
}

impl Record {
    /// The record of a new volume.
    pub fn new(index: u16, size: u64, primary: &str, secondary: &str) -> Record {
        Record {
            epoch: 1,
            store: String::new(),
            is_confirmed: false,
            index,
            size,
            file_system_size: 0,
            primary: Replica::new(primary, ReplicaState::Unverified),
            secondary: Replica::new(secondary, ReplicaState::Unverified),
            retired: Vec::new(),
            request: None,
            destination: None,
            lost_since: None,
            stalled_since: None,
            sync_percent: None,
            repair: None,
            verification: None,
            mismatch: None,
        }
    }

    /// `None` if the volume is not replicated, or has no valid record. Such a volume is never mounted or changed.
    pub fn of(volume: &Object) -> Option<Record> {
        if !is_replicated(volume) {
            return None;
        }

        serde_json::from_str(volume.annotation(RECORD_ANNOTATION)?).ok()
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    pub fn port(&self) -> u16 {
        FIRST_PORT.saturating_add(self.index)
    }

    pub fn is_formatted(&self) -> bool {
        self.file_system_size > 0
    }

    pub fn is_ending(&self) -> bool {
        matches!(self.request, Some(Request::Delete | Request::Release))
    }

    /// The node whose copy a user has asked to promote.
    pub fn pending_promotion(&self) -> Option<&str> {
        match &self.request {
            Some(Request::Promote(node)) => Some(node),
            _ => None,
        }
    }

    /// The ID of the repair that the primary has yet to finish.
    pub fn pending_repair(&self) -> Option<u64> {
        self.repair.as_ref().filter(|repair| repair.outcome.is_none()).map(|repair| repair.id)
    }

    /// The current copies that a promotion of this node's would discard.
    pub fn replicas_except(&self, node: &str) -> impl Iterator<Item = &Replica> {
        self.replicas().into_iter().filter(move |replica| replica.node != node)
    }

    /// Whether both copies have every write. [`Status`] also considers their nodes.
    pub fn is_redundant(&self) -> bool {
        self.replicas().iter().all(|replica| replica.state == ReplicaState::InSync)
    }

    pub fn replicas(&self) -> [&Replica; 2] {
        [&self.primary, &self.secondary]
    }

    pub fn replica_on(&self, node: &str) -> Option<&Replica> {
        self.replicas().into_iter().find(|replica| replica.node == node)
    }

    pub fn replica_on_mut(&mut self, node: &str) -> Option<&mut Replica> {
        [&mut self.primary, &mut self.secondary].into_iter().find(|replica| replica.node == node)
    }

    /// The other copy, if this node has one of the two.
    pub fn peer_of(&self, node: &str) -> Option<&Replica> {
        self.replica_on(node)?;
        self.replicas().into_iter().find(|replica| replica.node != node)
    }

    /// Whether the node has a copy, or the files of a replaced one.
    pub fn involves(&self, node: &str) -> bool {
        self.replica_on(node).is_some() || self.retired.iter().any(|retired| retired == node)
    }
}

/// Whether a node can hold copies. It publishes this once the cluster has a replicated class.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Capacity {
    /// Why it can hold none, with the remedy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// By the `path` of each class. The empty string stands for the node's volume directory.
    pub directories: BTreeMap<String, DirectoryCapacity>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum DirectoryCapacity {
    /// The bytes that new copies may take. The figure is updated when it has changed by a tenth.
    Available(u64),
    /// The reason, with the remedy.
    Unusable(String),
}

impl Capacity {
    /// `None` until the node has published it.
    pub fn of(node: &Object) -> Option<Capacity> {
        serde_json::from_str(node.annotation(CAPACITY_ANNOTATION)?).ok()
    }
}
