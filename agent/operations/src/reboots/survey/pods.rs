//! Reads which pods can leave a node, how many replicas their workloads have, and what their budgets allow.

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::store;
use api::Object;
use api::selector::LabelSelector;
use api::typed::{
    ConditionStatus, DaemonSet, OwnerReference, PersistentVolume, PersistentVolumeClaim, Pod,
    PodDisruptionBudget, ReplicaSet, ReplicationController, StatefulSet, Workload,
};
use control::fencing::{self, Delay};
use control::replacement::stays_during_shutdown;
use raft_store::View;

use crate::reboots::facts::{NodeFacts, PodFacts, Replicas, Tie};

const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

pub struct Pods<'a> {
    view: &'a View,
    /// Those that have not ended.
    pods: Vec<Arc<Object>>,
    workloads: BTreeMap<String, Replicas>,
}

impl<'a> Pods<'a> {
    pub fn of(view: &'a View) -> Pods<'a> {
        let mut pods = store::list_shared(view, Pod::KIND, None);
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
            for owner in store::list_shared(view, kind, None) {
                let replicas =
                    workloads.entry(workload_key(kind.kind, owner.namespace(), owner.name())).or_default();
                replicas.desired = usize::try_from(Workload::of(&owner).spec().replicas()).unwrap_or(0);
            }
        }

        Pods { view, pods, workloads }
    }

    pub fn add_to(&self, facts: &mut NodeFacts, node: &str, has_other_node: bool) {
        let mut disrupted_pods = Vec::new();
        for pod in self.pods.iter().filter(|pod| Pod::of(pod).spec().node_name() == node) {
            let tie = tie(self.view, pod, has_other_node);
            if is_ready(pod) && tie != Some(Tie::DaemonSet) {
                disrupted_pods.push((&**pod, tie));
            }

            facts.pods.push(PodFacts {
                namespace: pod.namespace().into(),
                name: pod.name().into(),
                workload: workload_of(pod),
                is_ready: is_ready(pod),
                is_terminating: pod.is_deleting(),
                tie,
            });
        }

        let budgets = store::list_shared(self.view, PodDisruptionBudget::KIND, None);
        facts.delays.extend(budgets.iter().filter_map(|budget| budget_obstacle(budget, &disrupted_pods)));
        facts.workloads.clone_from(&self.workloads);
    }
}

/// Evicted pods use the budget one after another, but those that stay all stop at once.
fn budget_obstacle(budget: &Object, pods: &[(&Object, Option<Tie>)]) -> Option<String> {
    let selector = LabelSelector::of_budget(budget)?;
    let is_covered = |pod: &Object| pod.namespace() == budget.namespace() && selector.matches(pod.labels());
    let ties: Vec<Option<Tie>> =
        pods.iter().filter(|(pod, _)| is_covered(pod)).map(|(_, tie)| *tie).collect();

    let needed = ties.iter().flatten().count().max(usize::from(!ties.is_empty()));
    let allowed =
        usize::try_from(PodDisruptionBudget::of(budget).status().disruptions_allowed()).unwrap_or(0);
    (allowed < needed).then(|| {
        format!(
            "disruption budget {}/{} allows {allowed} of {needed} disruptions",
            budget.namespace(),
            budget.name()
        )
    })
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
        let claim = store::get(view, PersistentVolumeClaim::KIND, pod.namespace(), claim_name)?;
        store::get(view, PersistentVolume::KIND, "", PersistentVolumeClaim::of(&claim).spec().volume_name())
    };
    let is_local = |volume: Object| {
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
    use api::keys;
    use api::typed::Node;
    use serde_json::{Value, json};

    use super::*;

    fn pod(owner_kind: &str, mut spec: Value) -> Object {
        spec["nodeName"] = json!("a");
        let owner = json!({"apiVersion": "apps/v1", "kind": owner_kind, "name": "web", "controller": !owner_kind.is_empty()});
        let metadata = json!({"namespace": "shop", "name": "web-1", "labels": {"app": "web"}, "ownerReferences": [owner]});

        Object(json!({"metadata": metadata, "spec": spec}))
    }

    #[test]
    fn only_a_pod_that_would_start_elsewhere_with_its_data_is_evicted() {
        let other_node = Object(json!({"metadata": {"name": "b"}}));
        let view = agent_cluster::testing::view(&[(keys::object(Node::KIND, "", "b"), other_node.to_vec())]);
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
