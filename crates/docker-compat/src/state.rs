//! Describes a container's state in Docker's words.

use api::Object;
use api::containers::lifecycle;
use jiff::Timestamp;
use serde_json::Value;

/// Whether the pod's node died while it ran.
pub fn is_lost(pod: &Value) -> bool {
    pod["status"]["conditions"]
        .as_array()
        .is_some_and(|all| all.iter().any(|condition| condition["reason"] == "NodeLost"))
}

/// The elapsed time, in Docker's format.
pub fn age(time: Option<&str>, now: Timestamp) -> String {
    let start = time.and_then(|time| time.parse::<Timestamp>().ok()).unwrap_or(now);
    let seconds = now.as_second() - start.as_second();
    // The second value is the number of hours, rounded to the nearest.
    match (seconds, (seconds + 1800) / 3600) {
        (..1, _) => "Less than a second".into(),
        (1, _) => "1 second".into(),
        (2..60, _) => format!("{seconds} seconds"),
        (60..120, _) => "About a minute".into(),
        (120..3600, _) => format!("{} minutes", seconds / 60),
        (_, 1) => "About an hour".into(),
        (_, hours @ 2..48) => format!("{hours} hours"),
        (_, hours @ 48..336) => format!("{} days", hours / 24),
        (_, hours @ 336..1440) => format!("{} weeks", hours / 168),
        (_, hours) => format!("{} months", hours / 720),
    }
}

/// `starting`, `healthy` or `unhealthy`, if the container is running and has a health check or a readiness probe. A
/// stack's health check is a startup and a liveness probe.
pub fn health(pod: &Object, status: &Value) -> Option<String> {
    if !status["state"]["running"].is_object() || is_lost(&pod.0) || lifecycle::is_paused(pod) {
        return None;
    }
    if let Some(health) = lifecycle::health(pod) {
        return Some(health.status);
    }

    let container = &pod.0["spec"]["containers"][0];
    let has_check = pod.label(api::stacks::STACK).is_some() && container["livenessProbe"].is_object();
    if has_check && status["started"] != true {
        return Some("starting".into());
    }

    let is_probed = has_check || container["readinessProbe"].is_object();
    let readiness = if status["ready"] == true { "healthy" } else { "unhealthy" };
    is_probed.then(|| readiness.into())
}

/// Docker's name for a container's state, and its status text.
pub fn state(pod: &Object, status: &Value, now: Timestamp) -> (&'static str, String) {
    let since = |time: &Value| age(time.as_str(), now);
    let state = &status["state"];
    if let Some(code) = state["terminated"]["exitCode"].as_i64() {
        return ("exited", format!("Exited ({code}) {} ago", since(&state["terminated"]["finishedAt"])));
    }
    if is_lost(&pod.0) {
        return ("unknown", "Unknown: its node is unreachable".into());
    }

    if state["running"].is_object() {
        let up = format!("Up {}", since(&state["running"]["startedAt"]));
        if lifecycle::is_paused(pod) {
            return ("paused", format!("{up} (Paused)"));
        }

        let text = match health(pod, status).as_deref() {
            Some("starting") => format!("{up} (health: starting)"),
            Some(health) => format!("{up} ({health})"),
            None => up,
        };
        return ("running", text);
    }

    let reason = state["waiting"]["reason"].as_str().unwrap_or("Created");
    match status["lastState"]["terminated"]["exitCode"].as_i64() {
        Some(code) => (
            "restarting",
            format!("Restarting ({code}) {} ago", since(&status["lastState"]["terminated"]["finishedAt"])),
        ),
        None if matches!(reason, "ContainerCreating" | "PodInitializing" | "Created") => {
            ("created", "Created".into())
        }
        None => ("created", format!("Created: {reason}")),
    }
}
