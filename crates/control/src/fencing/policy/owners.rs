//! Finds the workloads above a pod, and the failover settings that the pod inherits from them.

use std::borrow::Cow;

use api::Object;
use api::kinds::Kind;
use api::typed::{
    ConcurrencyPolicy, CronJob, DaemonSet, Deployment, Job, ReplicaSet, ReplicationController, StatefulSet,
    StrategyType,
};

use super::{Objects, State};
use crate::features;

/// The kind and name of a pod's controller, if it is a built-in one that replaces pods.
pub(super) fn controller(pod: &Object) -> Option<(&'static Kind, &str)> {
    let owner = pod.meta().owner_references().find(|owner| owner.is_controller())?;
    let other_kind = || [StatefulSet::KIND, Job::KIND].into_iter().find(|kind| owner.is(kind));

    Some((owner.replicating_kind().or_else(other_kind)?, owner.name()))
}

/// Whether the pod's controller is of this kind.
pub(super) fn belongs_to(pod: &Object, kind: &Kind) -> bool {
    controller(pod).is_some_and(|(controller_kind, _)| controller_kind == kind)
}

/// The pod's controller, if it is a built-in one that replaces pods.
pub fn owner<'a>(objects: &'a impl Objects, pod: &Object) -> Option<Cow<'a, Object>> {
    let (kind, _) = controller(pod)?;
    controller_of_kind(objects, pod, kind)
}

fn controller_of_kind<'a>(
    objects: &'a impl Objects,
    object: &Object,
    kind: &Kind,
) -> Option<Cow<'a, Object>> {
    let reference = object.meta().owner_references().find(|owner| owner.is_controller() && owner.is(kind))?;
    let owner = objects.object(kind, object.namespace(), reference.name())?;

    (owner.uid() == reference.uid()).then_some(owner)
}

/// The topmost built-in workload above a pod.
pub(in crate::fencing) enum Root<'a> {
    None,
    Present(Cow<'a, Object>),
    /// It or a workload below it was deleted together with its pods, which may still run.
    Deleted,
}

impl<'a> Root<'a> {
    pub fn of(objects: &'a impl Objects, pod: &Object) -> Root<'a> {
        let pod_owners =
            [ReplicaSet::KIND, ReplicationController::KIND, StatefulSet::KIND, DaemonSet::KIND, Job::KIND];

        match Root::directly_above(objects, pod, &pod_owners) {
            Root::Present(owner) => {
                match Root::directly_above(objects, &owner, &[Deployment::KIND, CronJob::KIND]) {
                    Root::None => Root::Present(owner),
                    root => root,
                }
            }
            root => root,
        }
    }

    fn directly_above(objects: &'a impl Objects, object: &Object, kinds: &[&Kind]) -> Root<'a> {
        let reference = object.meta().owner_references().find(|owner| owner.is_controller());
        let Some(kind) = kinds.iter().find(|kind| reference.is_some_and(|owner| owner.is(kind))) else {
            return Root::None;
        };

        match controller_of_kind(objects, object, kind) {
            Some(owner) if !owner.is_deleting() || owner.finalizers().contains(&"orphan") => {
                Root::Present(owner)
            }
            _ => Root::Deleted,
        }
    }
}

/// The workloads above a pod. Before cluster version 6, only its controller counts.
pub(super) struct Owners<'a> {
    pub controller: Option<Cow<'a, Object>>,
    deployment: Option<Cow<'a, Object>>,
    cron_job: Option<Cow<'a, Object>>,
}

impl<'a> Owners<'a> {
    pub fn of(state: &'a impl State, pod: &Object) -> Owners<'a> {
        let controller = owner(state, pod);
        let parent_workload = |kind: &Kind, parent_kind: &Kind| {
            if state.version() < features::CAUTIOUS_FAILOVER || !belongs_to(pod, kind) {
                return None;
            }
            controller_of_kind(state, controller.as_deref()?, parent_kind)
        };

        let deployment = parent_workload(ReplicaSet::KIND, Deployment::KIND);
        let cron_job = parent_workload(Job::KIND, CronJob::KIND);
        Owners { controller, deployment, cron_job }
    }

    /// The value of a boolean annotation on the pod or its owners. `false` anywhere overrides `true`.
    pub fn setting(&self, pod: &Object, annotation: &str) -> Option<bool> {
        // A ReplicaSet keeps its copy of an annotation that has been removed from its Deployment.
        let workload = self.deployment.as_deref().or(self.controller.as_deref());
        let objects = [Some(pod), workload, self.cron_job.as_deref()].into_iter().flatten();

        objects.filter_map(|object| object.annotation(annotation)?.parse::<bool>().ok()).min()
    }

    pub fn forbids_concurrent_runs(&self) -> bool {
        self.cron_job.as_deref().is_some_and(forbids_concurrent_runs)
    }

    /// Whether a Deployment runs one replica, and stops it before it starts that of a new version.
    pub fn recreates_single_replica(&self) -> bool {
        self.deployment.as_deref().is_some_and(|deployment| {
            let spec = Deployment::of(deployment).spec();
            spec.strategy().type_() == StrategyType::Recreate && spec.replicas().unwrap_or(1) <= 1
        })
    }
}

pub(super) fn forbids_concurrent_runs(cron_job: &Object) -> bool {
    CronJob::of(cron_job).spec().concurrency_policy() == ConcurrencyPolicy::Forbid
}
