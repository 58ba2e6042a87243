//! Gives a container's name, and the host ports that its request leaves open, to one container only.
//!
//! A write that takes a name or port rewrites the lock key that it hashes to, and fails if that key has changed since
//! the view in which the name or port was free.

use std::collections::BTreeSet;

use agent_cluster::store::{TransactionBuilder, list_mentioning};
use api::Object;
use api::containers::{CONTAINER, NAME, names};
use api::errors::ApiError;
use api::keys;
use api::typed::Pod;
use control::features;
use docker_compat::ports::{self, OpenPorts};
use raft_store::View;
use serde_json::Value;

const LOCK_COUNT: u16 = 64;

/// The numbers of the lock keys that a write takes.
#[derive(Debug, Default)]
pub struct Locks(BTreeSet<u16>);

impl Locks {
    fn add_name(&mut self, pod: &Object, namespace: &str) {
        let bytes = namespace.bytes().chain(names::display_name(&pod.0).bytes());
        self.0.insert(
            bytes.fold(0, |hash: u16, byte| hash.wrapping_mul(31).wrapping_add(byte.into())) % LOCK_COUNT,
        );
    }

    pub(super) fn add_to_plan(self, view: &View, plan: TransactionBuilder) -> TransactionBuilder {
        let numbers = self.0.into_iter().filter(|_| view.version() >= features::CONTAINERS);
        numbers.fold(plan, |plan, number| {
            let key = format!("a/containers/{number}");
            // The store skips a write of the same value.
            plan.expect_unchanged(&key, view.get(key.as_bytes())).put(&key, view.revision().0.to_string())
        })
    }
}

pub fn name_in_use(name: &str) -> ApiError {
    let message = format!(
        "the name {name:?} is in use: remove that container with 'skein rm -f {name}', or choose another name"
    );
    ApiError::FieldConflict { message, causes: Vec::new() }
}

/// Fails if another pod of the namespace has this container's name.
pub fn claim_name(view: &View, namespace: &str, pod: &Object) -> Result<Locks, ApiError> {
    let name = names::display_name(&pod.0);
    let mut locks = Locks::default();

    let is_rival =
        |other_pod: &Object| names::display_name(&other_pod.0) == name && other_pod.uid() != pod.uid();
    let candidates = list_mentioning(view, Pod::KIND, Some(namespace), &Value::from(name).to_string());

    if let Some(other_pod) = candidates.iter().find(|other_pod| is_rival(other_pod)) {
        let nodes = [other_pod, pod].map(|pod| Pod::of(pod).spec().node_name());
        if !nodes.contains(&"") && nodes[0] != nodes[1] {
            let message = format!(
                "the name {name:?} is in use on node {}, and all nodes share names: choose another name, or in Compose another project name",
                nodes[0]
            );
            return Err(ApiError::FieldConflict { message, causes: Vec::new() });
        }

        return Err(name_in_use(name));
    }

    locks.add_name(pod, namespace);
    Ok(locks)
}

/// The rule for an update of a pod: a container's new name must be free.
pub(super) fn check_rename(old: &Object, new: &Object, view: &View) -> Result<TransactionBuilder, ApiError> {
    let plan = TransactionBuilder::new();
    if !new.annotation_is_true(CONTAINER) || names::display_name(&old.0) == names::display_name(&new.0) {
        return Ok(plan);
    }
    Ok(claim_name(view, new.namespace(), new)?.add_to_plan(view, plan))
}

/// Completes the pod of a new container.
pub fn claim_name_and_ports(
    view: &View,
    namespace: &str,
    pod: &mut Object,
    open_ports: &OpenPorts,
    random: u64,
) -> Result<Locks, ApiError> {
    let mut locks = claim_name(view, namespace, pod)?;
    // A renamed container keeps the name of its pod.
    if view.get(keys::object(Pod::KIND, namespace, pod.name()).as_bytes()).is_some() {
        let display_name = names::display_name(&pod.0).to_string();
        let prefix = format!("{}-", pod.name());
        pod.set_annotation(NAME, &display_name);

        if let Some(name) = pod.metadata_mut().get_mut("name") {
            // With the suffix, the name stays within 253 characters.
            *name = format!("{prefix:.247}{}", api::names::suffix(random, 5)).into();
        }
    }

    if !open_ports.is_empty() {
        let node = Pod::of(pod).spec().node_name();
        let pods = list_mentioning(view, Pod::KIND, None, "\"hostPort\":");
        let may_share_node = |other: &str| node.is_empty() || other.is_empty() || other == node;
        let neighbours = pods.iter().filter(|other| may_share_node(Pod::of(other).spec().node_name()));
        let used_ports = neighbours.flat_map(|other| ports::host_ports(other)).collect();
        let chosen_ports = open_ports.allocate(pod, used_ports, random).map_err(ApiError::BadRequest)?;
        locks.0.extend(chosen_ports.into_iter().map(|port| port % LOCK_COUNT));
    }

    Ok(locks)
}
