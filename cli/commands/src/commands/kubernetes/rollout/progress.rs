//! Computes the progress of a rollout from the workload object, with kubectl's messages. It makes no requests.

use api::Object;
use serde_json::Value;

use super::CommandError;

#[derive(Debug, PartialEq, Eq)]
pub enum Progress {
    Done(String),
    Waiting(String),
}

pub fn of(kind: &str, object: &Value) -> Result<Progress, CommandError> {
    let object = Object(object.clone());
    if object.int("/status/observedGeneration") < object.generation() {
        return Ok(Progress::Waiting("Waiting for the change to be observed...".into()));
    }

    if kind != "Deployment" && object.text("/spec/updateStrategy/type") == "OnDelete" {
        let message =
            "the update strategy OnDelete has no automatic rollout: each pod is updated when you delete it";
        return Err(CommandError::Failed(message.into()));
    }

    match kind {
        "Deployment" => deployment(&object),
        "StatefulSet" => Ok(stateful_set(&object)),
        _ => Ok(daemon_set(&object)),
    }
}

/// An automatic rollback of a Deployment's latest rollout.
pub struct Rollback {
    pub is_pending: bool,
    pub message: String,
}

pub fn rollback(object: &Value) -> Option<Rollback> {
    let conditions = object["status"]["conditions"].as_array()?;
    let condition = conditions.iter().find(|condition| condition["type"] == api::annotations::ROLLED_BACK)?;
    let message = crate::output::one_line(condition["message"].as_str()?);
    Some(Rollback { is_pending: condition["status"] != "True", message })
}

fn deployment(object: &Object) -> Result<Progress, CommandError> {
    if let Some(Rollback { is_pending: true, message }) = rollback(&object.0) {
        return Err(CommandError::Failed(message));
    }

    let exceeded_deadline =
        |c: &Value| c["type"] == "Progressing" && c["reason"] == "ProgressDeadlineExceeded";
    if object.list("/status/conditions").iter().any(exceeded_deadline) {
        return Err(CommandError::Timeout("the deployment exceeded its progress deadline".into()));
    }

    let status = |field: &str| object.int(&format!("/status/{field}"));
    let desired = object.int("/spec/replicas");
    let updated = status("updatedReplicas");
    let total = status("replicas");
    let available = status("availableReplicas");

    Ok(if updated < desired {
        Progress::Waiting(format!(
            "Waiting for rollout to finish: {updated} out of {desired} new replicas have been updated..."
        ))
    } else if total > updated {
        Progress::Waiting(format!(
            "Waiting for rollout to finish: {} old replicas are pending termination...",
            total - updated
        ))
    } else if available < updated {
        Progress::Waiting(format!(
            "Waiting for rollout to finish: {available} of {updated} updated replicas are available..."
        ))
    } else {
        Progress::Done(format!("deployment \"{}\" successfully rolled out", object.name()))
    })
}

fn stateful_set(object: &Object) -> Progress {
    let status = |field: &str| object.int(&format!("/status/{field}"));
    let desired = object.int("/spec/replicas");
    let updated = status("updatedReplicas");
    let partition = object.int("/spec/updateStrategy/rollingUpdate/partition");
    let revision = object.text("/status/updateRevision");

    if status("readyReplicas") < desired {
        Progress::Waiting(format!("Waiting for {} pods to be ready...", desired - status("readyReplicas")))
    } else if partition > 0 && updated < desired - partition {
        Progress::Waiting(format!(
            "Waiting for partitioned roll out to finish: {updated} out of {} new pods have been updated...",
            desired - partition
        ))
    } else if partition > 0 {
        Progress::Done(format!("partitioned roll out complete: {updated} new pods have been updated..."))
    } else if revision != object.text("/status/currentRevision") {
        Progress::Waiting(format!(
            "waiting for statefulset rolling update to complete {updated} pods at revision {revision}..."
        ))
    } else {
        Progress::Done(format!(
            "statefulset rolling update complete {} pods at revision {revision}...",
            status("currentReplicas")
        ))
    }
}

fn daemon_set(object: &Object) -> Progress {
    let status = |field: &str| object.int(&format!("/status/{field}"));
    let desired = status("desiredNumberScheduled");
    let updated = status("updatedNumberScheduled");
    let name = object.name();
    let available = status("numberAvailable");

    if updated < desired {
        Progress::Waiting(format!(
            "Waiting for daemon set \"{name}\" rollout to finish: {updated} out of {desired} new pods have been updated..."
        ))
    } else if available < desired {
        Progress::Waiting(format!(
            "Waiting for daemon set \"{name}\" rollout to finish: {available} of {desired} updated pods are available..."
        ))
    } else {
        Progress::Done(format!("daemon set \"{name}\" successfully rolled out"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_partitioned_rollout_is_done_when_pods_above_the_partition_are_updated() {
        let set = |updated: i64, partition: i64| {
            let status = json!({"readyReplicas": 3, "updatedReplicas": updated, "currentRevision": "a", "updateRevision": "b"});
            let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": partition}});
            of("StatefulSet", &json!({"spec": {"replicas": 3, "updateStrategy": strategy}, "status": status}))
        };
        assert!(matches!(set(1, 2), Ok(Progress::Done(_))));
        assert!(matches!(set(1, 1), Ok(Progress::Waiting(_))));
        assert!(matches!(set(3, 0), Ok(Progress::Waiting(text)) if text.contains("3 pods at revision b")));
    }

    #[test]
    fn an_unobserved_generation_is_waited_for() {
        let old = json!({"metadata": {"generation": 2}, "status": {"observedGeneration": 1}});
        assert!(matches!(of("DaemonSet", &old), Ok(Progress::Waiting(_))));
    }
}
