//! Tracks the resources of a pod's containers through a resize, and shows them in its status.
//!
//! The spec has the *desired* resources. They become *allocated* once the node has room for them, and *applied* once
//! a running container has them. Containers always start with the allocated resources.
//!
//! The record is a file beside the sandbox in `/run`, because a container can start, and its agent die,
//! before the status is written. After a reboot nothing runs, so the status is enough.
//!
//! Unlike in Kubernetes, quotas count an infeasible resize: releasing the charge on a node's word would let
//! the pod grow later without a check. A memory limit is compared with the working set before it is lowered,
//! because cgroup v2 would kill the container to meet it.

use std::collections::BTreeMap;

use agent_cores::pods::{fields, plan};
use api::resize::{self, IN_PROGRESS, PENDING, RESOURCES};
use api::typed::{
    Container, ContainerStatus as Reported, Edit, Pod, PodCondition, PodStatus, ResourceRequirements,
};
use api::{Object, duration};
use jiff::Timestamp;
use runtime::state::{ContainerState, ContainerStatus};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::allocations::Shortage;

/// The part that the next agent needs. All maps are keyed by the container's name.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    allocated: BTreeMap<String, Value>,
    applied: BTreeMap<String, Applied>,
    /// The attempts that a resize replaces.
    restarts: BTreeMap<String, u32>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Applied {
    attempt: u32,
    resources: Value,
    /// A change of its cgroup has begun, and may have been made in part.
    is_changing: bool,
}

/// The default tracks nothing, and reports nothing.
#[derive(Debug, Default)]
pub struct Sizes {
    pub record: Record,
    /// Why the desired resources are not allocated.
    pub shortage: Option<Shortage>,
    /// Why the allocated resources could not be applied.
    pub failure: Option<String>,
}

impl Record {
    /// What a pod without a record is taken to hold: what its status shows, or else its spec.
    pub fn assumed(pod: &Object) -> Record {
        let allocated = resizable(pod).map(|container| {
            let reported = fields::reported_status(pod, container.name()).resources();
            let resources = if reported.exists() { reported } else { container.resources() };
            (container.name().to_string(), resources.into())
        });

        Record { allocated: allocated.collect(), ..Record::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.allocated.is_empty()
    }

    /// Whether the spec asks for something else than the pod holds.
    pub fn is_outdated(&self, pod: &Object) -> bool {
        resizable(pod)
            .any(|container| self.allocated.get(container.name()) != Some(container.resources().json()))
    }

    /// Grants what the spec asks for.
    pub fn allocate(&mut self, pod: &Object) {
        self.allocated =
            resizable(pod).map(|container| (container.name().into(), container.resources().into())).collect();
    }

    /// The pod with the allocated resources in its spec.
    pub fn allocated_pod(&self, mut pod: Object) -> Object {
        let set_allocated = |mut container: Edit<'_, Container<'_>>| {
            if let Some(resources) = self.allocated.get(container.view().name()) {
                container.resources().set_json(resources.clone());
            }
        };

        for container in Pod::edit(&mut pod).spec().containers().items() {
            set_allocated(container);
        }
        for container in Pod::edit(&mut pod).spec().init_containers().items() {
            set_allocated(container);
        }

        pod
    }

    /// Notes that an attempt has the allocated resources, or is about to start with them.
    pub fn set_applied(&mut self, name: &str, attempt: u32) {
        if let Some(resources) = self.allocated.get(name) {
            self.applied
                .insert(name.into(), Applied { attempt, resources: resources.clone(), is_changing: false });
        }
    }

    /// Takes over the running containers that were started without a record.
    pub fn adopt(&mut self, containers: &[ContainerState]) {
        for state in containers.iter().filter(|state| is_running(state)) {
            if self.applied_to(state).is_none() {
                self.set_applied(state.name.as_str(), state.attempt);
            }
        }
    }

    /// Marks the running containers whose `resizePolicy` asks for a restart.
    pub fn plan_restarts(&mut self, pod: &Object, containers: &[ContainerState]) {
        for state in containers {
            let name = state.name.as_str();
            if let Some((applied, allocated)) = self.change_of(state)
                && resize::needs_restart(fields::container(pod, name), applied, allocated)
            {
                self.restarts.insert(name.into(), state.attempt);
            }
        }
    }

    /// Whether a resize replaces this attempt, whatever the restart policy.
    pub fn replaces(&self, state: &ContainerState) -> bool {
        self.restarts.get(state.name.as_str()) == Some(&state.attempt)
    }

    /// Whether the cgroup of a running container must be changed.
    pub fn needs_update(&self, state: &ContainerState) -> bool {
        let Some((applied, allocated)) = self.change_of(state) else { return false };
        let differs = RESOURCES.iter().any(|name| resize::differs(applied, allocated, name));

        !self.replaces(state)
            && (differs || self.applied_to(state).is_some_and(|applied| applied.is_changing))
    }

    pub fn begin_update(&mut self, name: &str) {
        if let Some(applied) = self.applied.get_mut(name) {
            applied.is_changing = true;
        }
    }

    pub fn is_in_progress(&self, containers: &[ContainerState]) -> bool {
        containers.iter().any(|state| self.replaces(state) || self.needs_update(state))
    }

    fn applied_to(&self, state: &ContainerState) -> Option<&Applied> {
        let applied = self.applied.get(state.name.as_str())?;
        (is_running(state) && applied.attempt == state.attempt).then_some(applied)
    }

    /// The applied and the allocated resources of a running container.
    fn change_of(
        &self,
        state: &ContainerState,
    ) -> Option<(ResourceRequirements<'_>, ResourceRequirements<'_>)> {
        let applied = &self.applied_to(state)?.resources;
        let allocated = self.allocated.get(state.name.as_str())?;

        Some((ResourceRequirements::new(applied), ResourceRequirements::new(allocated)))
    }
}

impl Sizes {
    /// Adds the containers' resources to a new status, and sets or removes the conditions of a resize.
    pub fn report(&self, status: &mut Value, pod: &Object, containers: &[ContainerState], now: Timestamp) {
        let mut edit = PodStatus::edit_json(status);
        for container in edit.container_statuses().items() {
            self.report_container(container, containers);
        }
        for container in edit.init_container_statuses().items() {
            self.report_container(container, containers);
        }

        edit.conditions().retain(|condition| ![PENDING, IN_PROGRESS].contains(&condition.type_()));
        if plan::is_terminal(pod) {
            return;
        }

        if let Some(shortage) = self.shortage {
            edit.conditions().push(condition(pod, PENDING, shortage.reason(), &shortage.to_string(), now));
        }
        if self.record.is_in_progress(containers) {
            let message = self.failure.as_deref().unwrap_or("");
            let reason = if message.is_empty() { "" } else { "Error" };
            edit.conditions().push(condition(pod, IN_PROGRESS, reason, message, now));
        }
    }

    fn report_container(&self, mut status: Edit<'_, Reported<'_>>, containers: &[ContainerState]) {
        let name = status.view().name().to_string();
        let Some(allocated) = self.record.allocated.get(&name) else { return };
        let state = containers.iter().find(|state| state.name.as_str() == name);
        let applied = state.and_then(|state| self.record.applied_to(state));
        let resources = applied.map_or(allocated, |applied| &applied.resources);

        status.allocated_resources().set_or_omit(ResourceRequirements::new(allocated).requests());
        status.resources().set_json(if resources.is_null() { json!({}) } else { resources.clone() });
    }
}

/// A true condition, which keeps its transition time while it lasts.
fn condition(pod: &Object, name: &str, reason: &str, message: &str, now: Timestamp) -> Value {
    let previous = Pod::of(pod).status().conditions().find(|condition| condition.type_() == name);
    let since = previous
        .map_or_else(|| json!(duration::rfc3339(now)), |previous| previous.last_transition_time().into());

    let mut condition = json!({"type": name, "status": "True", "lastTransitionTime": since});
    let mut edit = PodCondition::edit_json(&mut condition);
    edit.observed_generation().set_or_omit(pod.generation());
    edit.reason().set_or_omit(reason);
    edit.message().set_or_omit(message);

    condition
}

/// Ephemeral containers have no resources.
fn resizable(pod: &Object) -> impl Iterator<Item = Container<'_>> {
    let spec = Pod::of(pod).spec();
    spec.containers().chain(spec.init_containers())
}

fn is_running(state: &ContainerState) -> bool {
    matches!(state.status, ContainerStatus::Running(_))
}

#[cfg(test)]
mod tests {
    use runtime::ids::ContainerName;
    use runtime::state::Started;

    use super::*;

    fn pod(cpu: &str, memory: &str) -> Object {
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        let resources = json!({"requests": {"cpu": cpu, "memory": memory}});
        Object(
            json!({"spec": {"containers": [{"name": "c", "resizePolicy": policy, "resources": resources}]}}),
        )
    }

    fn running(attempt: u32) -> [ContainerState; 1] {
        let status = ContainerStatus::Running(Started {
            pid: 1,
            started_at: runtime::clock::Timestamp::from_nanos(0),
        });
        let name = ContainerName::new("c").unwrap();
        [ContainerState { name, attempt, image: images::Digest::of(b"x"), image_name: None, status }]
    }

    /// The record of a running container after a resize to this pod has been granted.
    fn resized_to(pod: &Object) -> Record {
        let mut record = Record::assumed(&self::pod("1", "1Gi"));
        record.adopt(&running(0));
        assert!(record.is_outdated(pod) && !record.is_in_progress(&running(0)));

        record.allocate(pod);
        record.plan_restarts(pod, &running(0));
        record
    }

    #[test]
    fn resize_policy_decides_between_an_update_and_a_restart() {
        for (pod, restarts) in [(pod("2", "1Gi"), false), (pod("2", "2Gi"), true)] {
            let mut record = resized_to(&pod);
            let [state] = running(0);
            assert_eq!((record.replaces(&state), record.needs_update(&state)), (restarts, !restarts));

            let attempt = u32::from(restarts);
            record.set_applied("c", attempt);
            assert!(!record.is_in_progress(&running(attempt)));
        }
    }

    #[test]
    fn interrupted_update_is_repeated_even_if_the_resize_is_reverted() {
        let mut record = resized_to(&pod("2", "1Gi"));
        record.begin_update("c");

        let mut record: Record = serde_json::from_value(json!(record)).unwrap();
        record.allocate(&pod("1", "1Gi"));
        assert!(record.needs_update(&running(0)[0]));
    }

    #[test]
    fn status_shows_allocated_and_applied_and_is_stable() {
        let mut pod = pod("2", "1Gi");
        let sizes =
            Sizes { record: resized_to(&pod), shortage: Some(Shortage::Deferred("cpu")), failure: None };
        let mut status = json!({"containerStatuses": [{"name": "c"}], "conditions": []});
        sizes.report(&mut status, &pod, &running(0), Timestamp::UNIX_EPOCH);

        let container = &status["containerStatuses"][0];
        assert_eq!(container["allocatedResources"]["cpu"], "2");
        assert_eq!(container["resources"]["requests"]["cpu"], "1");
        assert_eq!(
            [&status["conditions"][0]["type"], &status["conditions"][1]["type"]],
            [PENDING, IN_PROGRESS]
        );

        pod.0["status"] = status.clone();
        sizes.report(&mut status, &pod, &running(0), Timestamp::MAX);
        assert_eq!(status, pod.0["status"]);
    }

    #[test]
    fn pod_without_a_record_keeps_what_its_status_shows() {
        let mut pod = pod("99", "1Gi");
        pod.0["status"] =
            json!({"containerStatuses": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]});

        let allocated = Record::assumed(&pod).allocated_pod(pod.clone());
        assert_eq!(allocated.0["spec"]["containers"][0]["resources"]["requests"]["cpu"], "1");
    }
}
