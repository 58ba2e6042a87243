//! The conditions that report what only a Docker-style container has: created, paused, its health and its PID.

use agent_cores::pods::fields::first_container;
use api::Object;
use api::containers::CONTAINER;
use api::containers::lifecycle::{self, CREATED, HEALTH_CHECK, HEALTHY, Health, PAUSED, PROCESS};
use api::typed::{Pod, PodCondition};
use runtime::state::{ContainerState, ContainerStatus};
use serde_json::{Value, json};

use super::{Observed, condition};
use crate::pods::probes::health;

/// Whether the runtime's record is that of a created container, even of one whose creation was interrupted.
pub fn has_not_run(pod: &Object, state: &ContainerState) -> bool {
    let has_no_start = matches!(&state.status, ContainerStatus::Exited(exit) if exit.started_at.is_none());
    state.is_unstarted() || has_no_start && lifecycle::is_unstarted(pod)
}

/// Replaces these conditions in the list.
pub(super) fn update(list: &mut Vec<Value>, pod: &Object, observed: &Observed<'_>) {
    if !pod.annotation_is_true(CONTAINER) {
        return;
    }

    list.retain(|entry| ![CREATED, PROCESS, PAUSED, HEALTHY].contains(&PodCondition::new(entry).type_()));

    let name = first_container(pod).name();
    let state = observed.containers.iter().find(|state| state.name.as_str() == name);
    let mut add = |name, is_true, message: String| {
        let mut entry = condition(Pod::of(pod).status(), name, is_true, "", observed.now);
        PodCondition::edit_json(&mut entry).message().set_or_omit(&message);
        list.push(entry);
    };

    if state.is_some_and(ContainerState::is_unstarted) {
        add(CREATED, true, String::new());
    }

    if let Some(ContainerStatus::Running(started)) = state.map(|state| &state.status) {
        add(PROCESS, true, started.pid.to_string());
        if observed.is_paused {
            add(PAUSED, true, String::new());
        }
    }

    // As in Docker, a container that is paused or has exited is unhealthy.
    let health_without_check = || {
        let has_run = state.is_some_and(|state| !has_not_run(pod, state));
        let is_checked = has_run && pod.annotation(HEALTH_CHECK).is_some();
        let last_health = lifecycle::health(pod).or_else(|| is_checked.then(Health::default))?;
        Some(Health { status: health::UNHEALTHY.into(), ..last_health })
    };

    if let Some(report) = observed.health.cloned().or_else(health_without_check) {
        add(HEALTHY, report.status == health::HEALTHY, json!(report).to_string());
    }
}
