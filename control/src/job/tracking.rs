//! The finalizer that keeps a Job's pod until it is counted.

use api::Object;

use crate::conditions::{self, Condition};

/// The finalizer of a pod that its Job has not counted yet.
pub const FINALIZER: &str = "batch.kubernetes.io/job-tracking";

/// Whether a pod has yet to be counted.
pub fn is_tracked(pod: &Object) -> bool {
    pod.finalizers().contains(&FINALIZER)
}

/// The pod with the condition that a `podFailurePolicy` matches for a lost node.
pub(super) fn disrupted(pod: &Object, time: &str) -> Object {
    let mut pod = pod.clone();
    if !conditions::holds(&pod, "DisruptionTarget") {
        let (reason, message) = ("DeletionByPodGC", "The pod's node is not ready");
        conditions::set(
            &mut pod,
            &Condition { name: "DisruptionTarget", status: "True", reason, message },
            time,
        );
    }
    pod
}
