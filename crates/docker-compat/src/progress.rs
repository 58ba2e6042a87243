//! How far a container has come, for the commands and requests that wait for it.

use api::Object;
use api::containers::{STOPPED, current_run};
use serde_json::Value;

use crate::state::is_lost;

/// The exit code if no container ran.
pub const NOTHING_RAN: u8 = 125;

/// A container's status.
pub enum Status {
    Waiting,
    /// It has never run, and will not until a user starts it.
    Created,
    /// It cannot start, for this reason.
    Blocked(String),
    Running,
    /// It exited with this code, and will restart.
    Restarting(u8),
    Ended(u8),
    Removed,
}

/// Whether the status belongs to the most recently requested run, or a later one.
pub fn is_current(pod: &Object) -> bool {
    pod.int("/status/containerStatuses/0/restartCount") >= i64::from(current_run(pod))
}

/// The exit code and the reason, if its command cannot be run.
pub fn cannot_run(pod: &Object) -> Option<(u8, String)> {
    let status = &pod.0["status"]["containerStatuses"][0];
    let state =
        if status["state"]["waiting"]["reason"] == "CrashLoopBackOff" { "lastState" } else { "state" };
    let termination = status[state]
        .get("terminated")
        .filter(|termination| termination["startedAt"].is_null() && is_current(pod))?;
    // As in a shell, 126 is a command that cannot be executed, and 127 one that was not found.
    let code = exit_code(termination).filter(|code| matches!(code, 126 | 127)).unwrap_or(NOTHING_RAN);
    Some((code, termination["message"].as_str()?.into()))
}

fn exit_code(termination: &Value) -> Option<u8> {
    termination["exitCode"].as_i64().map(|code| u8::try_from(code).unwrap_or(255))
}

fn condition<'a>(pod: &'a Value, reason: &str) -> Option<&'a Value> {
    pod["status"]["conditions"].as_array()?.iter().find(|condition| condition["reason"] == reason)
}

/// A state that resolves without intervention counts as waiting.
pub fn status_of(pod: &Value) -> Status {
    let status = &pod["status"]["containerStatuses"][0];
    let state = &status["state"];
    let waiting = &status["state"]["waiting"];
    let is_stopped = pod["metadata"]["annotations"][STOPPED].is_string();
    let blocked = |message: &Value, fallback: &str| {
        Status::Blocked(message.as_str().filter(|message| !message.is_empty()).unwrap_or(fallback).into())
    };

    match waiting["reason"].as_str().unwrap_or("") {
        _ if is_lost(pod) => Status::Blocked(format!(
            "node {} is unreachable: wait until it is back, when a requested start or stop takes effect. To give up the container, use 'skein rm -f'",
            pod["spec"]["nodeName"].as_str().unwrap_or("")
        )),
        _ if state["running"].is_object() => Status::Running,
        _ if let Some(code) = exit_code(&state["terminated"]) => Status::Ended(code),
        _ if let Some(unschedulable) = condition(pod, "Unschedulable") => {
            blocked(&unschedulable["message"], "no node can run the container")
        }
        _ if pod["status"]["phase"] == "Failed" => {
            blocked(&pod["status"]["message"], "the node rejected the container")
        }
        "CrashLoopBackOff" => {
            exit_code(&status["lastState"]["terminated"]).map_or(Status::Waiting, Status::Restarting)
        }
        "" | "ContainerCreating" if is_stopped && status["containerID"].is_null() => Status::Created,
        "" | "ContainerCreating" | "PodInitializing" => Status::Waiting,
        reason => blocked(&waiting["message"], reason),
    }
}
