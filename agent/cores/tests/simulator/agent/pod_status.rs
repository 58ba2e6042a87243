//! The part of a pod's status that the controllers read.

use agent_cores::pods::fields::reported_status;
use agent_cores::pods::plan::{self, ContainerState, ObservedPod};
use api::Object;
use api::duration::rfc3339;
use api::typed::{Pod, RestartPolicy};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::containers::CONTAINER;

const KILLED: i32 = 137;

/// A pod that is never restarted has run here, but a power cut has erased the record of it.
pub fn is_lost(pod: &Object, facts: &ObservedPod) -> bool {
    Pod::of(pod).spec().restart_policy() == RestartPolicy::Never
        && !facts.exists_in_runtime
        && reported_status(pod, CONTAINER).state().running().exists()
}

/// The pod with its new status. `None` if that is unchanged. The stored pod may be newer than the generation that the plan has seen.
pub fn updated(
    pod: &Object,
    observed_generation: i64,
    facts: &ObservedPod,
    address: Option<&str>,
    now: Timestamp,
) -> Option<Object> {
    if Pod::of(pod).has_ended() {
        return None;
    }

    let policy = Pod::of(pod).spec().restart_policy();
    let old_container = reported_status(pod, CONTAINER);
    let observed = facts.containers.first();
    let exit_code = match observed.map(|container| &container.state) {
        Some(ContainerState::Exited { code, .. })
            if pod.is_deleting() || !plan::should_restart(policy, *code) =>
        {
            Some(*code)
        }
        None if is_lost(pod, facts) => Some(KILLED),
        _ => None,
    };
    let is_running = observed.is_some_and(|container| container.is_started);

    let (phase, state) = match exit_code {
        Some(code) => {
            let phase = if code == 0 { "Succeeded" } else { "Failed" };
            (phase, json!({"terminated": {"exitCode": code, "finishedAt": rfc3339(now)}}))
        }
        None if is_running => ("Running", json!({"running": {}})),
        None => (pod.text("/status/phase"), json!({"waiting": {"reason": "ContainerCreating"}})),
    };

    let mut container = json!({"name": CONTAINER, "ready": is_running, "state": state});
    container["restartCount"] =
        json!(observed.map_or(old_container.restart_count(), |known| known.attempt.into()));
    container["containerID"] =
        json!(observed.map_or(old_container.container_id().into(), |known| plan::container_id(
            pod,
            CONTAINER,
            known.attempt
        )));

    let mut status = json!({
        "phase": phase, "containerStatuses": [container], "conditions": conditions(pod, is_running, now),
        "observedGeneration": observed_generation,
        "startTime": pod.0["status"].get("startTime").cloned().unwrap_or_else(|| json!(rfc3339(now))),
    });
    if let Some(address) = address {
        status["podIP"] = json!(address);
        status["podIPs"] = json!([{"ip": address}]);
    }

    if pod.0["status"] == status {
        return None;
    }

    let mut updated = pod.clone();
    updated.set(&["status"], status);
    Some(updated)
}

/// Those of other writers are kept.
fn conditions(pod: &Object, is_ready: bool, now: Timestamp) -> Vec<Value> {
    let status = if is_ready { "True" } else { "False" };
    let mut conditions = pod.list("/status/conditions").to_vec();

    if !conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == status) {
        conditions.retain(|condition| condition["type"] != "Ready");
        conditions.push(json!({"type": "Ready", "status": status, "lastTransitionTime": rfc3339(now)}));
    }
    conditions
}
