//! Recognizes the pods that this node cannot run, however often it tries.

use api::typed::{DaemonSet, Pod, PodPhase, StatefulSet};
use api::{Object, containers};

use super::spec;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("the pod asks for the operating system {0}, but the node runs linux: remove spec.os")]
    Os(String),
    #[error("{0}")]
    Sysctl(String),
    #[error("a host port that it needs is used by pod {holder}. Choose another hostPort or node")]
    HostPort { holder: String },
}

impl Rejection {
    /// The reason in the status of the failed pod, as in Kubernetes.
    pub fn reason(&self) -> &'static str {
        match self {
            Rejection::Os(_) => "PodOSNotSupported",
            Rejection::Sysctl(_) => "SysctlForbidden",
            Rejection::HostPort { .. } => "NodePorts",
        }
    }

    /// Whether the pod fails. It waits instead if its replacements would fail in an endless loop.
    pub fn fails(&self, pod: &Object) -> bool {
        // The replacement may get a node on which the port is free.
        let depends_on_node = matches!(self, Rejection::HostPort { .. });
        let mut controllers = pod.meta().owner_references().filter(|owner| owner.is_controller());

        may_fail(pod) && (depends_on_node || !controllers.any(|owner| owner.is(StatefulSet::KIND)))
    }
}

/// Whether any rejection can fail the pod. A Docker-style container reports the error to its user instead.
pub fn may_fail(pod: &Object) -> bool {
    let mut controllers = pod.meta().owner_references().filter(|owner| owner.is_controller());
    let is_replicated =
        controllers.any(|owner| owner.replicating_kind().is_some() || owner.is(DaemonSet::KIND));

    is_pending(pod) && !is_replicated && !pod.annotation_is_true(containers::CONTAINER)
}

/// Checks what the pod's spec alone decides.
pub fn check(pod: &Object) -> Result<(), Rejection> {
    // Earlier releases ignored the field, and the pods that they started also run after a reboot.
    let os = Pod::of(pod).spec().os().name();
    let has_run = Pod::of(pod).status().container_statuses().any(|status| !status.container_id().is_empty());
    if !matches!(os, "" | "linux") && !has_run {
        return Err(Rejection::Os(os.into()));
    }

    spec::sysctls(pod).map_err(|error| Rejection::Sysctl(error.to_string()))?;
    Ok(())
}

fn is_pending(pod: &Object) -> bool {
    Pod::of(pod).status().phase() == PodPhase::Pending
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn other_os_is_rejected_unless_the_pod_has_run() {
        let mut pod = Object(json!({"spec": {"os": {"name": "windows"}}}));
        assert_eq!(check(&pod), Err(Rejection::Os("windows".into())));

        pod.0["status"] = json!({"containerStatuses": [{"containerID": "skein://u/a/0"}]});
        assert_eq!(check(&pod), Ok(()));
    }

    #[test]
    fn rejected_pod_waits_if_replaced_endlessly() {
        for (kind, fails) in
            [("Job", true), ("ReplicaSet", false), ("DaemonSet", false), ("StatefulSet", false)]
        {
            let metadata = json!({"ownerReferences": [{"kind": kind, "controller": true}]});
            let pod = Object(json!({"metadata": metadata, "status": {"phase": "Pending"}}));

            assert_eq!(Rejection::Os("windows".into()).fails(&pod), fails, "{kind}");
        }
    }
}
