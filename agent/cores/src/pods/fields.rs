//! Reads the parts of a pod that several modules of the worker need.

use api::Object;
use api::typed::{Container, ContainerStatus, Pod, RestartPolicy};
use control::directory::claim_name;
use serde_json::Value;

/// The main, init and ephemeral containers. An ephemeral container has all the fields of the others.
pub fn all_containers(pod: &Object) -> impl Iterator<Item = Container<'_>> {
    let spec = Pod::of(pod).spec();
    let ephemeral = spec.ephemeral_containers().map(|container| Container::new(container.json()));
    spec.containers().chain(spec.init_containers()).chain(ephemeral)
}

/// The container with this name; empty if there is none.
pub fn container<'a>(pod: &'a Object, name: &str) -> Container<'a> {
    all_containers(pod).find(|container| container.name() == name).unwrap_or(Container::new(&Value::Null))
}

/// The first main container, which is the only one of a Docker-style pod.
pub fn first_container(pod: &Object) -> Container<'_> {
    Pod::of(pod).spec().containers().next().unwrap_or(Container::new(&Value::Null))
}

/// A container's entry in the pod's status; empty if there is none.
pub fn reported_status<'a>(pod: &'a Object, name: &str) -> ContainerStatus<'a> {
    let status = Pod::of(pod).status();
    let other_statuses = status.init_container_statuses().chain(status.ephemeral_container_statuses());
    let entry = status.container_statuses().chain(other_statuses).find(|status| status.name() == name);
    entry.unwrap_or(ContainerStatus::new(&Value::Null))
}

/// Whether an init container keeps running alongside the main containers.
pub fn is_sidecar(container: Container<'_>) -> bool {
    container.restart_policy() == RestartPolicy::Always
}

pub fn termination_grace_seconds(pod: &Object) -> i64 {
    Pod::of(pod).spec().termination_grace_period_seconds().unwrap_or(0)
}

pub fn deletion_grace_seconds(pod: &Object) -> i64 {
    pod.meta().deletion_grace_period_seconds().unwrap_or(0)
}

/// The names of the claims behind the pod's volumes.
pub fn claim_names(pod: &Object) -> Vec<String> {
    Pod::of(pod).spec().volumes().filter_map(|volume| claim_name(pod, volume.json())).collect()
}

pub fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// The reasons for which a node stops a running pod gracefully, and then reports it as failed.
pub const EVICTED: &str = "Evicted";
pub const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";

/// Whether the pod's node has decided to end it. The phase follows only when its containers have stopped, because
/// a controller would otherwise start the replacement beside them.
pub fn is_ended_by_node(pod: &Object) -> bool {
    matches!(Pod::of(pod).status().reason(), EVICTED | DEADLINE_EXCEEDED)
}
