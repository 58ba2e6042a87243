//! Explains why a scheduler other than skein's own has not assigned a pod. No object represents a scheduler, so the
//! only evidence is what it has written to the pod, and the time.

use api::Object;
use api::typed::ConditionStatus::False;
use api::typed::Pod;

use super::STUCK_AFTER_SECONDS;
use crate::finding::Cause;
use crate::reader::{Reader, condition};

/// How long a scheduler may take. kube-scheduler's replicas need about half of this to replace their leader.
const DELAY_SECONDS: i64 = 30;

/// `None` for skein's own scheduler, and for a verdict that reads like one of its own.
pub fn cause(reader: &Reader<'_>, pod: &Object) -> Option<Cause> {
    let name = control::other_scheduler(pod)?;
    let created = pod.meta().creation_timestamp().timestamp();
    let verdict = condition(pod, "PodScheduled", False);

    let is_nominated = !Pod::of(pod).status().nominated_node_name().is_empty();
    let is_preemption_overdue = is_nominated && !reader.is_within(STUCK_AFTER_SECONDS, created);
    if verdict.is_some_and(|entry| entry.reason() == "Unschedulable") && !is_preemption_overdue {
        return None;
    }

    if reader.is_within(DELAY_SECONDS, created) {
        return Some(Cause::progressing(
            "Scheduling",
            &format!("The pod is waiting for the scheduler {name}"),
        ));
    }

    let error = verdict.filter(|entry| entry.reason() == "SchedulerError");
    let detail = error.map_or_else(String::new, |entry| format!(": {}", entry.message()));
    let message = format!("The scheduler {name} has not assigned the pod to a node{detail}");
    let remedy = if Pod::of(pod).spec().resource_claims().is_empty() {
        "Check that a scheduler of that name runs, and look in its log for missing permissions. To use skein's own, \
         create the pod without a schedulerName"
    } else {
        "Remove the pod's resourceClaims: the scheduler waits for them, and skein creates none from a template"
    };

    Some(Cause::failing("SchedulerNotWorking", &message).remedy(remedy))
}
