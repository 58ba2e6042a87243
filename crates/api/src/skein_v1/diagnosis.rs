//! What is wrong with an object, and why.

mod cluster_reason;

use serde::{Deserialize, Serialize};

use crate::Kind;
use crate::gateway::Resource;
use crate::typed::{
    CronJob, DaemonSet, Deployment, Ingress, Job, PersistentVolumeClaim, Pod, ReplicaSet,
    ReplicationController, Service, StatefulSet,
};
pub use cluster_reason::ClusterReason;

/// The `kind` of the entries about the cluster as a whole. Their names are those of [`ClusterPart`].
pub const CLUSTER_KIND: &str = "Cluster";
/// The `kind` of the entries about credentials.
pub const CREDENTIAL_KIND: &str = "Credential";
/// Stands for [`CLUSTER_KIND`] in a path.
pub const CLUSTER_RESOURCE: &str = "cluster";

/// What can have a problem, but is no object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterPart {
    Quorum,
    Store,
    Keyring,
    Failover,
    Backups,
    Images,
    Notifications,
    Reboots,
}

impl ClusterPart {
    pub const ALL: [ClusterPart; 8] = [
        ClusterPart::Quorum,
        ClusterPart::Store,
        ClusterPart::Keyring,
        ClusterPart::Failover,
        ClusterPart::Backups,
        ClusterPart::Images,
        ClusterPart::Notifications,
        ClusterPart::Reboots,
    ];

    pub fn name(self) -> &'static str {
        match self {
            ClusterPart::Quorum => "quorum",
            ClusterPart::Store => "store",
            ClusterPart::Keyring => "keyring",
            ClusterPart::Failover => "failover",
            ClusterPart::Backups => "backups",
            ClusterPart::Images => "images",
            ClusterPart::Notifications => "notifications",
            ClusterPart::Reboots => "reboots",
        }
    }

    pub fn from_name(name: &str) -> Option<ClusterPart> {
        ClusterPart::ALL.into_iter().find(|part| part.name() == name)
    }

    pub fn reference(self) -> ObjectRef {
        ObjectRef { kind: CLUSTER_KIND.into(), name: self.name().into(), ..ObjectRef::default() }
    }
}

/// The namespaced kinds that every release with `why` can diagnose. A path names them without their group.
pub fn diagnosed_kinds() -> [&'static Kind; 13] {
    [
        Deployment::KIND,
        StatefulSet::KIND,
        DaemonSet::KIND,
        ReplicaSet::KIND,
        ReplicationController::KIND,
        CronJob::KIND,
        Job::KIND,
        Pod::KIND,
        Service::KIND,
        Ingress::KIND,
        Resource::HttpRoute.kind(),
        Resource::GrpcRoute.kind(),
        PersistentVolumeClaim::KIND,
    ]
}

/// The one of [`diagnosed_kinds`] that has this plural name.
pub fn diagnosed_kind(resource: &str) -> Option<&'static Kind> {
    diagnosed_kinds().into_iter().find(|kind| kind.plural == resource)
}

/// The group and the plural name of the resource in a diagnosis's path: `PLURAL`, or `PLURAL.GROUP`.
pub fn split_diagnosed_resource(resource: &str) -> (&str, &str) {
    match (resource.split_once('.'), diagnosed_kind(resource)) {
        (Some((plural, group)), _) => (group, plural),
        (None, Some(kind)) => (kind.group, resource),
        (None, None) => ("", resource),
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Health {
    Healthy,
    /// It is starting or being updated, and nothing has failed yet.
    Progressing,
    /// It works in part.
    Degraded,
    Failing,
    /// The answer depends on something that the caller may not read, or that cannot be checked.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Health {
    /// Higher is worse.
    pub fn severity(self) -> u8 {
        match self {
            Health::Healthy => 0,
            Health::Unknown => 1,
            Health::Progressing => 2,
            Health::Degraded => 3,
            Health::Failing => 4,
        }
    }

    /// Whether something is wrong that waiting is not expected to fix.
    pub fn is_fault(self) -> bool {
        matches!(self, Health::Degraded | Health::Failing)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Health::Healthy => "healthy",
            Health::Progressing => "progressing",
            Health::Degraded => "degraded",
            Health::Failing => "failing",
            Health::Unknown => "unknown",
        }
    }
}

/// The response of `GET problems[/NAMESPACE]`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Problems {
    /// What is failing, degraded or progressing, in that order. A lost quorum is first. No entry has `backends`.
    pub problems: Vec<Diagnosis>,
    /// The number of further entries.
    pub omitted: usize,
    /// The node has no quorum, and has used its last known state.
    pub is_stale: bool,
}

/// The response of `GET diagnosis/…` and `GET connection/…`.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Diagnosis {
    pub object: ObjectRef,
    pub health: Health,
    /// The object's own state, such as `0 of 1 pods are ready`.
    pub summary: String,
    /// The distinct root causes, the worst first. Empty if the object is healthy.
    pub causes: Vec<RootCause>,
    /// The paths of an Ingress or a route, or the ports of a Service.
    pub backends: Vec<BackendState>,
    /// What may be intended, and so does not affect the health. Lists have none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The node has no quorum, and has used its last known state.
    pub is_stale: bool,
}

#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RootCause {
    /// A code for programs, such as `MissingSecretKey`.
    pub reason: String,
    pub health: Health,
    /// Whole sentences. Like the remedy, they can contain text that users wrote.
    pub message: String,
    /// May be empty.
    pub remedy: String,
    /// From the diagnosed object to the one at fault.
    pub chain: Vec<ChainLink>,
    /// The number of pods that share this cause, or 1. The chain shows one of them.
    pub count: usize,
    /// Only in the diagnosis of one object with `logs=true`, and for a caller who may read the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log: Option<LogExcerpt>,
}

/// The last lines that a container has written.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LogExcerpt {
    pub namespace: String,
    pub pod: String,
    pub container: String,
    /// They are from the run before the current one.
    pub previous: bool,
    pub lines: Vec<String>,
}

#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ChainLink {
    #[serde(flatten)]
    pub object: ObjectRef,
    pub state: String,
    /// False if the object does not exist, or the caller may not read it.
    pub readable: bool,
}

#[derive(Debug, Default, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ObjectRef {
    /// Empty for a cluster-wide kind.
    pub namespace: String,
    pub kind: String,
    /// Empty if it stands for all objects of the kind.
    pub name: String,
    /// Only for a custom kind, which may have the name of another. The Gateway API's kinds have none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
}

impl ObjectRef {
    pub fn is_builtin(&self, kind: &str) -> bool {
        self.kind == kind && self.group.is_empty()
    }

    /// The kind in lower case, followed by its group if it has one.
    pub fn resource(&self) -> String {
        let kind = self.kind.to_lowercase();
        if self.group.is_empty() { kind } else { format!("{kind}.{}", self.group) }
    }

    /// `KIND/NAME` or `KIND/NAMESPACE/NAME`, where the kind is [`ObjectRef::resource`].
    pub fn path(&self) -> String {
        let kind = self.resource();
        match self.namespace.as_str() {
            "" => format!("{kind}/{}", self.name),
            namespace => format!("{kind}/{namespace}/{}", self.name),
        }
    }
}

#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackendState {
    /// A host with its path, or a Service's `PORT/PROTOCOL`.
    pub route: String,
    /// `SERVICE:PORT`, or a Service's target port.
    pub target: String,
    /// The first of the ready endpoints.
    pub endpoints: Vec<String>,
    /// The number of ready endpoints.
    pub ready: usize,
    /// The message of its worst cause, if it has one.
    pub problem: String,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn health_of_a_later_release_is_unknown() {
        let read = |name: &str| Health::deserialize(json!(name)).unwrap();

        assert_eq!(read("degraded"), Health::Degraded);
        assert_eq!(read("asleep"), Health::Unknown);
    }
}
