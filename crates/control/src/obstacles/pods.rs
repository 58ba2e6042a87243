//! Reads which pods can leave a node, how many replicas their workloads have, and what their budgets allow.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use api::Object;
use api::selector::LabelSelector;
use api::skein_v1::obstacles::{Obstacle, ObstacleKind};
use api::typed::{
    ConditionStatus, DaemonSet, OwnerReference, PersistentVolume, PersistentVolumeClaim, Pod,
    PodDisruptionBudget, ReplicaSet, ReplicationController, StatefulSet, Workload,
};
use raft_store::View;

use super::Lister;
use crate::fencing::policy::Objects;
use crate::fencing::{self, Delay};
use crate::replacement::stays_during_shutdown;

const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodePod {
    pub namespace: String,
    pub name: String,
    pub workload: String,
    pub role: Role,
    pub is_ready: bool,
    pub is_terminating: bool,
    /// Why it is not evicted. The node's shutdown stops it instead.
    pub tie: Option<Tie>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tie {
    DaemonSet,
    LocalData,
    NoController,
    NoOtherNode,
    /// It asks to wait for its node, or tolerates the cordon, so that its replacement might return at once.
    Requested,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Replicas {
    pub desired: usize,
    pub ready: usize,
    pub unschedulable: usize,
}

/// What a pod is to its workload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// One of a declared number of equal pods.
    #[default]
    Replica,
    /// One of a StatefulSet, whose application may need a majority of them.
    Member,
    /// Its workload declares no number of replicas.
    Other,
}

pub(super) struct Pods<'a> {
    view: &'a View,
    /// Those that have not ended.
    pods: Vec<Arc<Object>>,
    budgets: Vec<Arc<Object>>,
    pub workloads: BTreeMap<String, Replicas>,
}

impl<'a> Pods<'a> {
    pub fn of(view: &'a View, list: Lister<'_>) -> Pods<'a> {
        let mut pods = list(Pod::KIND);
        pods.retain(|pod| !Pod::of(pod).has_ended());

        let mut workloads = BTreeMap::<String, Replicas>::new();
        for pod in &pods {
            let replicas = workloads.entry(workload_of(pod)).or_default();
            replicas.desired += 1;
            replicas.ready += usize::from(is_ready(pod));
            replicas.unschedulable += usize::from(has_condition(pod, "PodScheduled", ConditionStatus::False));
        }

        // For these kinds, a replacement is awaited even before it has been created.
        for kind in [ReplicaSet::KIND, ReplicationController::KIND, StatefulSet::KIND] {
            for owner in list(kind) {
                let replicas =
                    workloads.entry(workload_key(kind.kind, owner.namespace(), owner.name())).or_default();
                replicas.desired = usize::try_from(Workload::of(&owner).spec().replicas()).unwrap_or(0);
            }
        }

        Pods { view, pods, budgets: list(PodDisruptionBudget::KIND), workloads }
    }

    fn objects_on(&self, node: &str) -> impl Iterator<Item = &Object> {
        self.pods.iter().filter(move |pod| Pod::of(pod).spec().node_name() == node).map(Arc::as_ref)
    }

    pub fn on(&self, node: &str, has_other_node: bool) -> Vec<NodePod> {
        let describe = |pod: &Object| NodePod {
            namespace: pod.namespace().into(),
            name: pod.name().into(),
            workload: workload_of(pod),
            role: role(pod),
            is_ready: is_ready(pod),
            is_terminating: pod.is_deleting(),
            tie: tie(self.view, pod, has_other_node),
        };

        self.objects_on(node).map(describe).collect()
    }

    pub fn obstacles(&self, node: &str, has_other_node: bool) -> Vec<Obstacle> {
        let pods = self.on(node, has_other_node);

        let mut disrupted_pods = Vec::new();
        for (object, pod) in self.objects_on(node).zip(&pods) {
            if pod.is_ready && pod.tie != Some(Tie::DaemonSet) {
                disrupted_pods.push((object, pod.tie));
            }
        }

        let budgets = self.budgets.iter().filter_map(|budget| budget_obstacle(budget, &disrupted_pods));
        budgets.chain(last_replicas(&pods, &self.workloads)).collect()
    }
}

/// The pods of one node that their workloads cannot spare, because these lack a replica already. This protects
/// workloads that have no disruption budget.
pub fn last_replicas(pods: &[NodePod], workloads: &BTreeMap<String, Replicas>) -> Vec<Obstacle> {
    let stays = |pod: &NodePod| pod.is_ready && pod.tie.is_some();

    let mut obstacles = Vec::new();
    for pod in pods.iter().filter(|pod| pod.is_ready) {
        let NodePod { namespace, name, workload, .. } = pod;
        let Replicas { desired, ready, .. } = workloads.get(workload).copied().unwrap_or_default();
        if ready >= desired || (stays(pod) && pod.role == Role::Other) {
            continue;
        }

        // Evicted pods stop one after another, but those that stay all stop at once.
        let stopped = if stays(pod) {
            pods.iter().filter(|other| stays(other) && other.workload == *workload).count()
        } else {
            1
        };
        let remaining = ready.saturating_sub(stopped);

        let message = if remaining == 0 {
            format!("pod {namespace}/{name} is the last ready one of {workload}")
        } else if stays(pod) && pod.role == Role::Member && 2 * remaining <= desired {
            format!(
                "{workload} would have only {remaining} of {desired} pods ready without pod {namespace}/{name}"
            )
        } else {
            continue;
        };
        obstacles.push(Obstacle::new(ObstacleKind::LastReplica, workload, message));
    }

    obstacles
}

fn role(pod: &Object) -> Role {
    match controller(pod) {
        Some(owner) if owner.is(StatefulSet::KIND) => Role::Member,
        Some(owner) if owner.is(ReplicaSet::KIND) || owner.is(ReplicationController::KIND) => Role::Replica,
        _ => Role::Other,
    }
}

/// Evicted pods use the budget one after another, but those that stay all stop at once.
fn budget_obstacle(budget: &Object, pods: &[(&Object, Option<Tie>)]) -> Option<Obstacle> {
    let selector = LabelSelector::of_budget(budget)?;
    let is_covered = |pod: &Object| pod.namespace() == budget.namespace() && selector.matches(pod.labels());
    let ties: Vec<Option<Tie>> =
        pods.iter().filter(|(pod, _)| is_covered(pod)).map(|(_, tie)| *tie).collect();

    let needed = ties.iter().flatten().count().max(usize::from(!ties.is_empty()));
    let allowed =
        usize::try_from(PodDisruptionBudget::of(budget).status().disruptions_allowed()).unwrap_or(0);

    let name = format!("{}/{}", budget.namespace(), budget.name());
    let message = format!("disruption budget {name} allows {allowed} of {needed} disruptions");
    (allowed < needed).then(|| Obstacle::new(ObstacleKind::Budget, &name, message))
}

fn tie(view: &View, pod: &Object, has_other_node: bool) -> Option<Tie> {
    let owner = controller(pod);
    let stays = stays_during_shutdown(view, pod);
    let is_pinned = fencing::is_pinned(view, pod);
    let has_host_data = stays && fencing::delay(view, pod) == Some(Delay::LosesData);

    if owner.is_some_and(|owner| owner.is(DaemonSet::KIND)) {
        Some(Tie::DaemonSet)
    } else if has_host_data || (is_pinned && has_local_claim(view, pod)) {
        Some(Tie::LocalData)
    } else if owner.is_none() {
        Some(Tie::NoController)
    } else if is_pinned || !has_other_node {
        Some(Tie::NoOtherNode)
    } else if stays || tolerates_cordon(pod) {
        Some(Tie::Requested)
    } else {
        None
    }
}

fn has_local_claim(view: &View, pod: &Object) -> bool {
    let volume_of = |claim_name| {
        let claim = view.object(PersistentVolumeClaim::KIND, pod.namespace(), claim_name)?;
        view.object(PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name())
    };
    let is_local = |volume: Cow<'_, Object>| {
        PersistentVolume::of(&volume).spec().node_affinity().exists()
            && !api::replication::is_replicated(&volume)
    };

    let claim_names =
        Pod::of(pod).spec().volumes().map(|volume| volume.persistent_volume_claim().claim_name());
    claim_names.filter_map(volume_of).any(is_local)
}

fn tolerates_cordon(pod: &Object) -> bool {
    Pod::of(pod).spec().tolerations().any(|toleration| {
        matches!(toleration.key(), "" | CORDON_TAINT)
            && matches!(toleration.effect().as_str(), "" | "NoSchedule")
    })
}

fn controller(pod: &Object) -> Option<OwnerReference<'_>> {
    pod.meta().owner_references().find(|owner| owner.is_controller())
}

fn workload_key(kind: &str, namespace: &str, name: &str) -> String {
    // Nothing limits the text in an owner reference, and the key is stored.
    format!("{kind:.63} {namespace}/{name:.253}")
}

fn workload_of(pod: &Object) -> String {
    match controller(pod) {
        Some(owner) => workload_key(owner.kind(), pod.namespace(), owner.name()),
        None => workload_key(Pod::KIND.kind, pod.namespace(), pod.name()),
    }
}

fn has_condition(pod: &Object, name: &str, status: ConditionStatus) -> bool {
    Pod::of(pod)
        .status()
        .conditions()
        .any(|condition| condition.type_() == name && condition.status() == status)
}

fn is_ready(pod: &Object) -> bool {
    !pod.is_deleting() && has_condition(pod, "Ready", ConditionStatus::True)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::tests::fixture::Fixture;

    fn pod(owner_kind: &str, mut spec: Value) -> Object {
        spec["nodeName"] = json!("a");
        let owner = json!({"apiVersion": "apps/v1", "kind": owner_kind, "name": "web", "controller": !owner_kind.is_empty()});
        let metadata = json!({"namespace": "shop", "name": "web-1", "labels": {"app": "web"}, "ownerReferences": [owner]});

        Object(json!({"metadata": metadata, "spec": spec}))
    }

    #[test]
    fn only_a_pod_that_would_start_elsewhere_with_its_data_is_evicted() {
        let view = Fixture::new(&["a", "b"]).view();
        let host_data = json!({
            "volumes": [{"name": "data", "hostPath": {"path": "/srv/data"}}],
            "containers": [{"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
        });

        for (owner_kind, spec, expected) in [
            ("ReplicaSet", json!({}), None),
            ("ReplicaSet", json!({"tolerations": [{"operator": "Exists", "effect": "NoExecute"}]}), None),
            ("ReplicaSet", json!({"tolerations": [{"operator": "Exists"}]}), Some(Tie::Requested)),
            ("ReplicaSet", json!({"nodeSelector": {"disk": "fast"}}), Some(Tie::NoOtherNode)),
            ("ReplicaSet", host_data, Some(Tie::LocalData)),
            ("DaemonSet", json!({}), Some(Tie::DaemonSet)),
            ("", json!({}), Some(Tie::NoController)),
        ] {
            let pod = pod(owner_kind, spec);
            assert_eq!(tie(&view, &pod, true), expected, "{}", pod.0);
            assert!(tie(&view, &pod, false).is_some());
        }
    }

    #[test]
    fn a_workload_that_lacks_a_replica_keeps_its_last_ones() {
        let stays = Some(Tie::LocalData);

        for (role, tie, on_node, ready, desired, is_kept) in [
            (Role::Replica, None, 1, 1, 1, false),
            (Role::Replica, None, 1, 1, 2, true),
            (Role::Replica, None, 2, 2, 3, false),
            (Role::Replica, stays, 1, 1, 2, true),
            (Role::Replica, stays, 2, 2, 2, false),
            (Role::Replica, stays, 2, 2, 3, true),
            (Role::Replica, stays, 1, 2, 3, false),
            (Role::Member, stays, 1, 1, 2, true),
            (Role::Member, stays, 1, 2, 2, false),
            (Role::Member, stays, 1, 2, 3, true),
            (Role::Member, stays, 1, 4, 5, false),
            (Role::Other, Some(Tie::DaemonSet), 1, 1, 3, false),
        ] {
            let pod = NodePod { workload: "db".into(), role, is_ready: true, tie, ..NodePod::default() };
            let workloads = [("db".into(), Replicas { desired, ready, unschedulable: 0 })].into();

            let obstacles = last_replicas(&vec![pod; on_node], &workloads);
            assert_eq!(!obstacles.is_empty(), is_kept, "{role:?} {tie:?}: {on_node} of {ready} of {desired}");
        }
    }

    #[test]
    fn a_budget_must_cover_all_pods_that_stay() {
        let pod = pod("StatefulSet", json!({}));

        for (namespace, allowed, tie, blocks) in [
            ("shop", 0, None, true),
            ("other", 0, None, false),
            ("shop", 1, None, false),
            ("shop", 1, Some(Tie::LocalData), true),
            ("shop", 2, Some(Tie::LocalData), false),
        ] {
            let budget = Object(json!({
                "metadata": {"namespace": namespace, "name": "web"},
                "spec": {"selector": {"matchLabels": {"app": "web"}}},
                "status": {"disruptionsAllowed": allowed},
            }));
            assert_eq!(
                budget_obstacle(&budget, &[(&pod, tie); 2]).is_some(),
                blocks,
                "{namespace} {allowed} {tie:?}"
            );
        }
    }
}
