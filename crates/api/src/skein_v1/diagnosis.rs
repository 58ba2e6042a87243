//! What is wrong with an object, and why.

use serde::{Deserialize, Serialize};

use crate::Kind;
use crate::gateway::Resource;
use crate::typed::{
    CronJob, DaemonSet, Deployment, Ingress, Job, PersistentVolumeClaim, Pod, ReplicaSet,
    ReplicationController, Service, StatefulSet,
};

/// The namespaced kinds that can be diagnosed. Nodes can be, too.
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
    /// The objects that are failing, degraded or progressing, in that order. They have no `backends`.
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
