//! Waits until workloads are ready and probes succeed, before a timeline starts.

use std::fmt;
use std::time::Duration;

use serde_json::Value;

use crate::session::{RunError, Session, is_ready, text_at};

pub const READY_LIMIT: Duration = Duration::from_secs(180);
const PROGRESS_INTERVAL_MS: u64 = 10_000;

/// A reason why the cluster is not ready yet.
#[derive(Debug)]
pub struct Problem {
    message: String,
    /// A pod's problem is the most specific, and usually explains the others.
    is_about_pod: bool,
    is_missing_image: bool,
}

impl From<String> for Problem {
    fn from(message: String) -> Problem {
        Problem { message, is_about_pod: false, is_missing_image: false }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

/// Polls until there are no problems. `advice` is the remedy for an image that cannot be pulled.
pub fn wait(
    session: &Session,
    limit: Duration,
    advice: &str,
    problems: impl Fn() -> Result<Vec<Problem>, RunError>,
) -> Result<(), RunError> {
    session.note("waiting for the workloads and probes".to_owned());
    let mut reported_ms = session.now_ms();
    session.wait("ready workloads and successful probes", limit, || {
        let problems = problems()?;
        let Some(first) = problems.first() else { return Ok(Ok(())) };

        let main_problem = problems.iter().find(|problem| problem.is_about_pod).unwrap_or(first);
        let mut summary = format!("{main_problem} ({} more)", problems.len() - 1);
        if main_problem.is_missing_image {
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
pub fn problem_of(object: &Value) -> Option<Problem> {
    let number = |pointer: &str| object.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
    let is_current = number("/status/observedGeneration") >= number("/metadata/generation");
    let replica_problem = |ready: &str, wanted: &str| {
        let ready = number(ready);
        let wanted = number(wanted);
        (!is_current || ready != wanted).then(|| format!("has {ready} of {wanted} pods ready and up to date"))
    };

    let waiting_field =
        |field: &str| text_at(object, &format!("/status/containerStatuses/0/state/waiting/{field}"));

    let kind = text_at(object, "/kind");
    let problem = match kind {
        _ if !object["metadata"]["deletionTimestamp"].is_null() => Some("is terminating".to_owned()),
        "Deployment" => replica_problem("/status/updatedReplicas", "/spec/replicas")
            .or(replica_problem("/status/readyReplicas", "/spec/replicas")),
        "StatefulSet" => replica_problem("/status/readyReplicas", "/spec/replicas"),
        "DaemonSet" => replica_problem("/status/numberReady", "/status/desiredNumberScheduled"),
        "Pod" if matches!(text_at(object, "/status/phase"), "Succeeded" | "Failed") => None,
        _ if is_ready(object) => None,
        _ => Some(
            format!("is not ready {} {}", waiting_field("reason"), waiting_field("message"))
                .trim()
                .to_owned(),
        ),
    }?;

    Some(Problem {
        message: format!("{kind} {} {problem}", text_at(object, "/metadata/name")),
        is_about_pod: kind == "Pod",
        is_missing_image: matches!(
            waiting_field("reason"),
            "ErrImagePull" | "ErrImageNeverPull" | "ImagePullBackOff"
        ),
    })
}
