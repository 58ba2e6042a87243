//! Recognizes a pod that must not be restarted, but whose containers this node has no record of.
//!
//! That follows a restore, a reset of the node, or a power loss. Only the pod's status shows that they have run.

use agent_cores::pods::fields::{is_sidecar, reported_status};
use api::typed::{Container, Pod, RestartPolicy};
use api::{Object, containers};
use runtime::state::PodState;

/// The reason of such a pod and of its containers, as in Kubernetes.
pub const REASON: &str = "ContainerStatusUnknown";
pub const MESSAGE: &str =
    "The node has no record of a container that had started, and the restart policy is Never";

/// Whether setting the pod up would run one of its containers for a second time, against its restart policy.
pub fn would_run_again(pod: &Object, state: Option<&PodState>) -> bool {
    let spec = Pod::of(pod).spec();
    if spec.restart_policy() != RestartPolicy::Never || state.is_some_and(|state| state.sandboxed) {
        return false;
    }

    let records = state.map(|state| state.containers.as_slice()).unwrap_or_default();
    let is_recorded = |name: &str| records.iter().any(|record| record.name.as_str() == name);
    let init = spec.init_containers().filter(|container| !is_sidecar(*container));

    spec.containers().chain(init).any(|container| has_run(pod, container) && !is_recorded(container.name()))
}

/// A run from before the latest `skein start` does not count.
fn has_run(pod: &Object, container: Container<'_>) -> bool {
    let status = reported_status(pod, container.name());
    let has_started = status.state().running().exists() || status.state().terminated().exists();

    has_started && status.restart_count() >= i64::from(containers::current_run(pod))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(policy: &str, state: &str) -> Object {
        Object(json!({
            "metadata": {},
            "spec": {"restartPolicy": policy, "containers": [{"name": "c"}]},
            "status": {"containerStatuses": [{"name": "c", "restartCount": 0, "state": {state: {}}}]},
        }))
    }

    #[test]
    fn lost_requires_a_start_and_the_policy_never() {
        assert!(would_run_again(&pod("Never", "running"), None));
        assert!(would_run_again(&pod("Never", "terminated"), None));
        assert!(!would_run_again(&pod("Never", "waiting"), None));
        assert!(!would_run_again(&pod("OnFailure", "running"), None));
    }

    #[test]
    fn lost_container_can_be_started_by_a_user() {
        let mut started = pod("Never", "terminated");
        started.set_annotation(containers::RUN, "1");

        assert!(!would_run_again(&started, None));
    }
}
