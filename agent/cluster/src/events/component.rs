//! Names the Kubernetes component that would report an event, because programs select events by their `source`.

use api::kinds::Kind;
use api::selector::OWN_REPORTER;
use api::typed::{
    CronJob, DaemonSet, Deployment, HorizontalPodAutoscaler, Job, Node, PersistentVolume,
    PersistentVolumeClaim, Pod, ReplicaSet, ReplicationController, Service, StatefulSet,
};

/// For an event from any part of the agent but the controllers.
pub fn of_agent(kind: &str, reason: &str) -> &'static str {
    match (Kind::by_name(kind).map(Kind::id), reason) {
        (Some(Node::ID), "AgentAway" | "NodeDead" | "NodeUnfit" | "NodeFit") => "node-controller",
        (Some(Pod::ID), _)
        | (Some(Node::ID), "ImageGCFailed" | "CannotStartPods" | "AcceptsPods" | "Rebooted") => "kubelet",
        (Some(HorizontalPodAutoscaler::ID), _) => "horizontal-pod-autoscaler",
        _ => OWN_REPORTER,
    }
}

pub fn of_controller(kind: &Kind, reason: &str) -> &'static str {
    match (kind.id(), reason) {
        (Pod::ID, "Scheduled" | "FailedScheduling" | "Preempted" | "Nominated") => "default-scheduler",
        (Pod::ID, "TaintManagerEviction") => "taint-eviction-controller",
        (Pod::ID, "NodeNotReady" | "NodeUnfit") => "node-controller",
        (CronJob::ID, _) => "cronjob-controller",
        (DaemonSet::ID, _) => "daemonset-controller",
        (Deployment::ID, _) => "deployment-controller",
        (Job::ID, _) => "job-controller",
        (PersistentVolume::ID | PersistentVolumeClaim::ID, _) => "persistentvolume-controller",
        (ReplicaSet::ID, _) => "replicaset-controller",
        (ReplicationController::ID, _) => "replication-controller",
        (Service::ID, _) => "service-controller",
        (StatefulSet::ID, _) => "statefulset-controller",
        _ => OWN_REPORTER,
    }
}
