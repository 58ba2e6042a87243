//! Reads the state of a stack that its update depends on.

use api::skein_v1::StackUpdate;
use api::stacks::SERVICE;
use api::stacks::updates::Milestone;
use api::typed::{
    DaemonSet, Deployment, Job, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, PodPhase,
    ReplicaSet, Workload,
};
use api::{Object, canonical};
use raft_store::View;

use super::objects_of;
use super::revision::{self, kind_of, template_of};
use crate::fencing::is_force_deleted;
use crate::fencing::policy::Objects;
use crate::health::Health;
use crate::{conditions, directory};

const HASH_LABEL: &str = "pod-template-hash";

#[derive(Debug, Clone, Default)]
pub struct Facts {
    pub epoch: u64,
    pub is_namespace_deleted: bool,
    /// The stack's workloads and Services.
    pub objects: Vec<Object>,
    pub replica_sets: Vec<Object>,
    /// Its pods that run, or may start.
    pub pods: Vec<Object>,
    pub lost_node: Option<LostNode>,
}

/// A node that does not work, and has one of the stack's pods or volumes.
#[derive(Debug, Clone)]
pub struct LostNode {
    pub name: String,
    pub health: Health,
}

impl LostNode {
    fn of(view: &View, name: String) -> Option<LostNode> {
        let node = view.object(Node::KIND, "", &name)?;
        let health = Health::of(&node);

        (health != Health::Healthy).then_some(LostNode { name, health })
    }

    pub fn with_remedy(&self) -> String {
        let name = &self.name;

        if self.health.is_down() {
            format!("node {name} is down: start it, or run 'skein node rm {name}' if it will not return")
        } else {
            format!("node {name} is unfit: see 'skein why node/{name}'")
        }
    }
}

impl Facts {
    pub fn of(view: &View, update: &StackUpdate, epoch: u64) -> Facts {
        let StackUpdate { namespace, stack, claims, .. } = update;

        let mut pods = objects_of(view, Pod::KIND, namespace, stack);
        pods.retain(|pod| !Pod::of(pod).has_ended() && !is_force_deleted(pod));

        let pod_nodes = pods.iter().map(|pod| Pod::of(pod).spec().node_name().to_owned());
        let mut nodes =
            claims.iter().filter_map(|claim| node_of_claim(view, namespace, claim)).chain(pod_nodes);

        Facts {
            epoch,
            is_namespace_deleted: view
                .object(Namespace::KIND, "", namespace)
                .is_none_or(|own| own.is_deleting()),
            objects: revision::stored_objects(view, namespace, stack),
            replica_sets: objects_of(view, ReplicaSet::KIND, namespace, stack),
            lost_node: nodes.find_map(|name| LostNode::of(view, name)),
            pods,
        }
    }

    /// The pods of a workload's service that are not being deleted.
    pub fn pods_of(&self, workload: &Object) -> impl Iterator<Item = &Object> {
        self.pods
            .iter()
            .filter(move |pod| pod.label(SERVICE) == workload.label(SERVICE) && !pod.is_deleting())
    }

    /// The ReplicaSets of a Deployment's other revisions that still want pods.
    pub fn outdated_sets(&self, deployment: &Object) -> impl Iterator<Item = &Object> {
        self.replica_sets.iter().filter(move |set| {
            let mut template = template_of(set).json().clone();
            api::typed::PodTemplateSpec::edit_json(&mut template)
                .metadata()
                .labels()
                .key(HASH_LABEL)
                .remove();

            set.controller_uid() == Some(deployment.uid())
                && Workload::of(set).spec().replicas() > 0
                && !canonical::is_same_template(&template, template_of(deployment).json())
        })
    }

    /// Whether no pod of another revision is left that could start.
    pub fn has_only_current_pods(&self, workload: &Object) -> bool {
        if revision::is_job(workload) {
            return self.pods_of(workload).all(|pod| pod.controller_uid() == Some(workload.uid()));
        }

        let Counts { is_observed, updated, .. } = Counts::of(workload);
        is_observed
            && usize::try_from(updated) == Ok(self.pods_of(workload).count())
            && self.outdated_sets(workload).next().is_none()
    }

    pub fn has_reached(&self, workload: &Object, milestone: Milestone) -> bool {
        let is_running = |pod: &Object| Pod::of(pod).status().phase() == PodPhase::Running;

        match milestone {
            Milestone::Started
                if self.has_only_current_pods(workload) && self.pods_of(workload).any(is_running) =>
            {
                true
            }
            Milestone::Completed if revision::is_job(workload) => conditions::is_true(workload, "Complete"),
            _ => self.is_ready(workload),
        }
    }

    /// The pods are checked too, because a workload's status follows theirs a moment later.
    fn is_ready(&self, workload: &Object) -> bool {
        let Counts { desired, available, .. } = Counts::of(workload);

        available >= desired
            && self.has_only_current_pods(workload)
            && self.pods_of(workload).all(|pod| conditions::is_true(pod, "Ready"))
    }
}

/// The node that has a claim's data, or its primary copy.
pub fn node_of_claim(view: &View, namespace: &str, claim: &str) -> Option<String> {
    let claim = view.object(PersistentVolumeClaim::KIND, namespace, claim)?;
    let volume =
        view.object(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name())?;

    directory::volume_node(&volume).map(String::from)
}

pub fn restart_count(pod: &Object) -> i64 {
    Pod::of(pod).status().container_statuses().map(|status| status.restart_count()).max().unwrap_or(0)
}

struct Counts {
    is_observed: bool,
    desired: i64,
    updated: i64,
    available: i64,
}

impl Counts {
    fn of(workload: &Object) -> Counts {
        match kind_of(workload).id() {
            Job::ID => {
                let job = Job::of(workload);
                Counts {
                    is_observed: true,
                    desired: job.spec().completions().unwrap_or(1),
                    updated: 0,
                    available: job.status().succeeded() + job.status().ready().unwrap_or(0),
                }
            }
            DaemonSet::ID => {
                let status = DaemonSet::of(workload).status();
                Counts {
                    is_observed: status.observed_generation() >= workload.generation(),
                    desired: status.desired_number_scheduled(),
                    updated: status.updated_number_scheduled(),
                    available: status.number_available(),
                }
            }
            _ => {
                let status = Deployment::of(workload).status();
                Counts {
                    is_observed: status.observed_generation() >= workload.generation(),
                    desired: Workload::of(workload).spec().replicas(),
                    updated: status.updated_replicas(),
                    available: status.available_replicas(),
                }
            }
        }
    }
}
