//! Translates the runtime's state of a pod into the inputs of [`plan`] and of the probes.

use std::collections::BTreeMap;

use agent_cores::pods::plan::{self, ObservedContainer, ObservedPod};
use api::Object;
use runtime::state::{ContainerState, ContainerStatus, Exit, ExitReason, PodState};

use crate::pods::probes::Running;
use crate::pods::{sizes, status};

/// Whether a sandbox that a previous agent created counts as attached. The fabric reattaches it at startup, but may
/// have rejected its host ports. So a pod with host ports is attached again, harmlessly, unless a container shows that
/// they were accepted.
pub(super) fn is_already_attached(state: Option<&PodState>) -> bool {
    state.is_none_or(|state| {
        state.spec.port_mappings.is_empty()
            || state.containers.iter().any(|container| !container.is_unstarted())
    })
}

pub(super) fn running_states(state: Option<&PodState>) -> impl Iterator<Item = &ContainerState> {
    let containers = state.into_iter().flat_map(|state| &state.containers);

    containers.filter(|container| matches!(container.status, ContainerStatus::Running(_)))
}

/// The running containers, with the probe results that the pod's status has for the same attempts.
pub(super) fn running_for_probes(pod: &Object, state: Option<&PodState>) -> Vec<Running> {
    let running = running_states(state).map(|state| {
        let reported = status::of_attempt(pod, state);
        Running {
            container: state.name.as_str().into(),
            attempt: state.attempt,
            was_started: reported.is_some_and(|status| status.started() == Some(true)),
            was_ready: reported.is_some_and(|status| status.ready()),
        }
    });

    running.collect()
}

pub(super) fn unix_millis(time: runtime::clock::Timestamp) -> i64 {
    time.nanos() / 1_000_000
}

pub(super) fn run_time_ms(exit: &Exit) -> i64 {
    exit.started_at.map_or(0, |started| unix_millis(exit.finished_at) - unix_millis(started))
}

pub(super) fn observe(
    pod: Option<&Object>,
    state: Option<&PodState>,
    streaks: &BTreeMap<String, u32>,
    sizes: &sizes::Record,
    now: i64,
) -> ObservedPod {
    let Some(state) = state else { return ObservedPod { now, ..ObservedPod::default() } };

    // A container that was lost with its shim or node has not failed.
    let is_lost = |status: &ContainerStatus| matches!(status, ContainerStatus::Exited(exit) if exit.reason == ExitReason::ShimLost);
    let streak = |name: &str| streaks.get(name).copied().unwrap_or(0);
    let started_containers = state
        .containers
        .iter()
        .filter(|container| !pod.is_some_and(|pod| status::has_not_run(pod, container)));
    let containers = started_containers.map(|container| ObservedContainer {
        name: container.name.as_str().into(),
        attempt: container.attempt,
        restart_streak: if is_lost(&container.status) { 0 } else { streak(container.name.as_str()) },
        is_started: false,
        needs_replacement: pod.is_some_and(|pod| status::is_replaced(pod, container))
            || sizes.replaces(container),
        state: match &container.status {
            ContainerStatus::Creating => plan::ContainerState::Stale,
            ContainerStatus::Running(started) => {
                plan::ContainerState::Running { since: unix_millis(started.started_at) }
            }
            ContainerStatus::Exited(exit) => {
                let finished = unix_millis(exit.finished_at);
                plan::ContainerState::Exited {
                    code: exit.code,
                    started: finished - run_time_ms(exit),
                    finished,
                }
            }
        },
    });

    ObservedPod {
        sandboxed: state.sandboxed,
        exists_in_runtime: true,
        released: state.released,
        prepared: state.containers.iter().any(|container| container.is_unstarted()),
        containers: containers.collect(),
        now,
        ..ObservedPod::default()
    }
}

#[cfg(test)]
mod tests {
    use runtime::ids::{ContainerName, PodUid};
    use runtime::spec::{PodSpec, PortMapping, PortProtocol};

    use super::*;

    #[test]
    fn host_port_pod_is_reattached_until_it_has_run() {
        let mapping = PortMapping {
            protocol: PortProtocol::Tcp,
            host_port: 8080,
            container_port: 80,
            host_address: None,
        };

        let created = ContainerState {
            name: ContainerName::new("c").unwrap(),
            attempt: 0,
            image: images::Digest::of(b"image"),
            image_name: None,
            status: ContainerStatus::Creating,
        };

        let before = |port_mappings: &[PortMapping], containers: &[ContainerState]| {
            let mut spec = PodSpec::new(PodUid::new("a-1").unwrap(), "default", "a");
            spec.port_mappings = port_mappings.to_vec();
            let containers = containers.to_vec();
            is_already_attached(Some(&PodState { spec, sandboxed: true, released: false, containers }))
        };
        assert!(before(&[], &[]));
        assert!(before(&[mapping], std::slice::from_ref(&created)));
        assert!(!before(&[mapping], &[]));
    }
}
