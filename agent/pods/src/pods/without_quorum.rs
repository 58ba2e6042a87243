//! Decides which pods a starting node runs before a quorum has confirmed its state.
//!
//! That state may be arbitrarily old, and the rest of the cluster may be healthy. No rule depends on the wall clock.
//!
//! Starting nothing would leave a DNS server or VPN down that the other nodes may need. Pinned pods of
//! controllers wait, because a new node or label can unpin them. Every claim counts as possibly moved,
//! because a restore to another node does not need its source. A waiting pod has no task, so nothing is
//! removed on the strength of an old state. Unknown nodes with a certificate of the cluster are not trusted,
//! because removed nodes have one too; so a removed node that still runs can keep pods from starting.

use agent_cluster::store::shared_object;
use agent_cores::pods::{fields, plan};
use agent_cores::timing;
use api::annotations::START_WITHOUT_QUORUM;
use api::containers::sandbox::{self, Sandbox};
use api::typed::{DaemonSet, Node, Pod, RestartPolicy};
use api::{Object, containers, keys, network};
use control::fencing;
use raft_store::View;

/// What a node knows about the cluster after a linearizable read has failed.
#[derive(Debug, Clone, Copy)]
pub struct Situation {
    pub waited_ms: u64,
    pub has_leader: bool,
    /// Other nodes reject this one, or it has met nodes that it does not know.
    pub is_membership_disputed: bool,
}

impl Situation {
    /// Whether the node has waited long enough, and has no sign that a newer state exists.
    pub fn allows_start(self) -> bool {
        let has_waited = u128::from(self.waited_ms) >= timing::START_WITHOUT_QUORUM.get().as_millis();

        has_waited && !self.has_leader && !self.is_membership_disputed
    }
}

/// Why a pod waits for a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    #[error("it has ended, or this node has no record of it")]
    NotSetUp,
    #[error("it is stopped, finished or deleted, or is never restarted")]
    NotRestarted,
    #[error("it may have been replaced on another node")]
    Replaceable,
    #[error("it must run at most once")]
    Exclusive,
    #[error("its volume may have moved, or be in use on another node")]
    Volume,
    #[error("its address is unknown, or may have been given to another container")]
    Address,
    #[error("its deadline cannot be checked against the voters' clocks")]
    Deadline,
    #[error("it or its node has the annotation {START_WITHOUT_QUORUM}=false")]
    OptedOut,
}

/// Checks whether a pod that has run on this node may run again without a quorum.
pub fn check(view: &View, pod: &Object) -> Result<(), WaitReason> {
    let spec = Pod::of(pod).spec();

    if plan::is_terminal(pod)
        || containers::stop_grace_seconds(pod).is_some()
        || spec.restart_policy() == RestartPolicy::Never
    {
        return Err(WaitReason::NotRestarted);
    }
    if !belongs_to_its_node(pod) {
        return Err(WaitReason::Replaceable);
    }
    if pod.annotation(api::FENCING) == Some("true") || fencing::is_exclusive(view, pod) {
        return Err(WaitReason::Exclusive);
    }

    // Even a local volume can be restored on another node while this one is down.
    if !fields::claim_names(pod).is_empty() || spec.volumes().any(|volume| volume.nfs().exists()) {
        return Err(WaitReason::Volume);
    }
    if !keeps_its_addresses(pod) {
        return Err(WaitReason::Address);
    }
    if spec.active_deadline_seconds().is_some() {
        return Err(WaitReason::Deadline);
    }

    let node_key = keys::object(Node::KIND, "", spec.node_name());
    let node = view.get(node_key.as_bytes()).and_then(shared_object);
    if has_opted_out(pod) || node.is_some_and(|node| has_opted_out(&node)) {
        return Err(WaitReason::OptedOut);
    }
    Ok(())
}

fn belongs_to_its_node(pod: &Object) -> bool {
    if pod.annotation_is_true(containers::RESCHEDULE) {
        return false;
    }

    match pod.meta().owner_references().find(|owner| owner.is_controller()) {
        Some(controller) => controller.is(DaemonSet::KIND),
        None => pod.annotation_is_true(containers::CONTAINER),
    }
}

/// Network policies know a pod by the addresses in its status, which cannot be updated. A fixed address is not from
/// this node's block, so another node can claim it.
fn keeps_its_addresses(pod: &Object) -> bool {
    let Ok(sandbox) = Sandbox::of(pod) else { return false };
    let endpoints = sandbox.endpoints(pod, network::DEFAULT);

    endpoints.len() <= sandbox::addresses(pod).len()
        && endpoints.iter().all(|endpoint| endpoint.address.is_none())
}

fn has_opted_out(object: &Object) -> bool {
    object.annotation(START_WITHOUT_QUORUM) == Some("false")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use agent_cluster::testing::Bed;

    fn container() -> Object {
        Object(json!({
            "metadata": {"name": "a", "namespace": "default", "annotations": {containers::CONTAINER: "true"}},
            "spec": {"nodeName": "host1", "restartPolicy": "Always"},
            "status": {"phase": "Running", "podIP": "10.42.0.2"},
        }))
    }

    fn check_with(path: &[&str], value: Value) -> Result<(), WaitReason> {
        let mut pod = container();
        pod.set(path, value);

        check(&Bed::new(&["host1"]).view(), &pod)
    }

    fn check_annotated(name: &str, value: &str) -> Result<(), WaitReason> {
        check_with(&["metadata", "annotations", name], json!(value))
    }

    #[test]
    fn only_daemon_set_pods_and_containers_of_one_node_start() {
        let owned_by = |kind: &str| {
            let owner =
                json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "o", "controller": true});
            check_with(&["metadata", "ownerReferences"], json!([owner]))
        };

        assert_eq!(owned_by("DaemonSet"), Ok(()));
        assert_eq!(owned_by("ReplicaSet"), Err(WaitReason::Replaceable));
        assert_eq!(owned_by("StatefulSet"), Err(WaitReason::Replaceable));
        assert_eq!(check_annotated(containers::CONTAINER, "true"), Ok(()));
        assert_eq!(check_annotated(containers::CONTAINER, "false"), Err(WaitReason::Replaceable));
        assert_eq!(check_annotated(containers::RESCHEDULE, "true"), Err(WaitReason::Replaceable));
        assert_eq!(check_annotated(api::FENCING, "true"), Err(WaitReason::Exclusive));
    }

    #[test]
    fn ended_pod_or_pod_with_a_deadline_waits() {
        let deleted = json!("2026-01-01T00:00:00Z");

        assert_eq!(check_with(&["metadata", "deletionTimestamp"], deleted), Err(WaitReason::NotRestarted));
        assert_eq!(check_with(&["status", "phase"], json!("Failed")), Err(WaitReason::NotRestarted));
        assert_eq!(check_with(&["spec", "restartPolicy"], json!("Never")), Err(WaitReason::NotRestarted));
        assert_eq!(check_annotated(containers::STOPPED, "10"), Err(WaitReason::NotRestarted));
        assert_eq!(check_with(&["spec", "activeDeadlineSeconds"], json!(60)), Err(WaitReason::Deadline));
    }

    #[test]
    fn pod_with_a_movable_volume_waits() {
        let mounting = |source: &str, fields: Value| {
            check_with(&["spec", "volumes"], json!([{"name": "v", source: fields}]))
        };

        assert_eq!(mounting("hostPath", json!({"path": "/srv"})), Ok(()));
        assert_eq!(mounting("persistentVolumeClaim", json!({"claimName": "data"})), Err(WaitReason::Volume));
        assert_eq!(mounting("nfs", json!({"server": "nas", "path": "/"})), Err(WaitReason::Volume));
    }

    #[test]
    fn pod_with_an_unreported_or_fixed_address_waits() {
        let endpoint = sandbox::Endpoint { address: Some([10, 42, 0, 2].into()), ..Default::default() };
        let fixed = Sandbox { networks: Some(vec![endpoint]), ..Sandbox::default() };

        assert_eq!(check_with(&["status", "podIP"], json!("")), Err(WaitReason::Address));
        assert_eq!(check_annotated(sandbox::SANDBOX, &json!(fixed).to_string()), Err(WaitReason::Address));
    }

    #[test]
    fn pod_or_its_node_can_opt_out() {
        let mut bed = Bed::new(&["host1"]);
        bed.change("Node", "host1", |node| node.set_annotation(START_WITHOUT_QUORUM, "false"));

        assert_eq!(check(&bed.view(), &container()), Err(WaitReason::OptedOut));
        assert_eq!(check_annotated(START_WITHOUT_QUORUM, "false"), Err(WaitReason::OptedOut));
    }

    #[test]
    fn nothing_starts_early_or_while_a_newer_state_may_be_near() {
        let alone = Situation { waited_ms: 600_000, has_leader: false, is_membership_disputed: false };

        assert!(alone.allows_start());
        assert!(!Situation { waited_ms: 6_000, ..alone }.allows_start());
        assert!(!Situation { has_leader: true, ..alone }.allows_start());
        assert!(!Situation { is_membership_disputed: true, ..alone }.allows_start());
    }
}
