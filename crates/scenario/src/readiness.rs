//! Waits until workloads are ready and probes succeed, before a timeline starts.

use std::time::Duration;

use serde_json::Value;

use crate::session::{RunError, Session, is_ready, text};

pub const READY_LIMIT: Duration = Duration::from_secs(180);
const PROGRESS_INTERVAL_MS: u64 = 10_000;

/// Polls until there are no problems. `advice` is the remedy for an image that cannot be pulled.
pub fn wait(
    session: &Session,
    limit: Duration,
    advice: &str,
    problems: impl Fn() -> Result<Vec<String>, RunError>,
) -> Result<(), RunError> {
    session.note("waiting for the workloads and probes".to_owned());
    let mut reported_ms = session.now_ms();
    session.wait("ready workloads and successful probes", limit, || {
        let problems = problems()?;
        let Some(first) = problems.first() else { return Ok(Ok(())) };

        let about_pod = problems.iter().find(|problem| problem.starts_with("Pod ")).unwrap_or(first);
        let mut summary = format!("{about_pod} ({} more)", problems.len() - 1);
        if about_pod.contains("ErrImage") || about_pod.contains("ImagePull") {
            summary += &format!(". {advice}");
        }

        if session.now_ms() >= reported_ms + PROGRESS_INTERVAL_MS {
            reported_ms = session.now_ms();
            session.note(format!("still waiting: {summary}"));
        }

        Ok(Err(summary))
    })
}

/// Why a Node, Pod, Deployment, StatefulSet or DaemonSet is not ready.
pub fn unready(object: &Value) -> Option<String> {
    let number = |pointer: &str| object.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
    let current = number("/status/observedGeneration") >= number("/metadata/generation");
    let has = |ready: &str, wanted: &str| {
        let ready = number(ready);
        let wanted = number(wanted);
        (!current || ready != wanted).then(|| format!("has {ready} of {wanted} pods ready and up to date"))
    };

    let kind = text(object, "/kind");
    let problem = match kind {
        _ if !object["metadata"]["deletionTimestamp"].is_null() => Some("is terminating".to_owned()),
        "Deployment" => has("/status/updatedReplicas", "/spec/replicas")
            .or(has("/status/readyReplicas", "/spec/replicas")),
        "StatefulSet" => has("/status/readyReplicas", "/spec/replicas"),
        "DaemonSet" => has("/status/numberReady", "/status/desiredNumberScheduled"),
        "Pod" if matches!(text(object, "/status/phase"), "Succeeded" | "Failed") => None,
        _ => (!is_ready(object)).then(|| {
            let waiting =
                |field: &str| text(object, &format!("/status/containerStatuses/0/state/waiting/{field}"));
            format!("is not ready {} {}", waiting("reason"), waiting("message")).trim().to_owned()
        }),
    };

    problem.map(|problem| format!("{kind} {} {problem}", text(object, "/metadata/name")))
}
