//! A container's health check, and the states that a pod does not have: created and paused.
//!
//! Users' requests are annotations. The node reports in conditions of the pod's status.

use serde::{Deserialize, Serialize};

use crate::Object;
use crate::typed::{ConditionStatus, ContainerStatus, Pod, PodCondition};

/// A [`HealthCheck`] in JSON, with the image's values merged in.
pub const HEALTH_CHECK: &str = "skein.dev/health-check";
/// `always`: a stopped container starts again when its node boots. Without it, as with `unless-stopped`, it does not.
pub const RESTART: &str = "skein.dev/restart";
/// `true` from a container's creation until a user first starts it.
pub const UNSTARTED: &str = "skein.dev/unstarted";
/// The `containerID` of the run that a user has paused. Later runs are not affected.
pub const PAUSE: &str = "skein.dev/pause";
/// The latest [`Request`] in JSON.
pub const REQUEST: &str = "skein.dev/request";

/// The condition of a container that has been prepared on its node and has not run yet.
pub const CREATED: &str = "skein.dev/Created";
/// The condition of a running container. Its message is the PID on the node.
pub const PROCESS: &str = "skein.dev/Process";
/// The condition of a paused container.
pub const PAUSED: &str = "skein.dev/Paused";
/// The condition of a container with a health check. Its message is a [`Health`] in JSON.
pub const HEALTHY: &str = "skein.dev/Healthy";

/// Docker's form. Durations are nanoseconds, and zero selects Docker's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase", deny_unknown_fields)]
pub struct HealthCheck {
    /// `["CMD", PROGRAM, ARGUMENT...]`, `["CMD-SHELL", COMMAND]` or `["NONE"]`.
    pub test: Vec<String>,
    pub interval: u64,
    pub timeout: u64,
    pub start_period: u64,
    pub start_interval: u64,
    pub retries: u32,
}

impl HealthCheck {
    pub fn of(pod: &Object) -> Result<HealthCheck, String> {
        super::read_annotation(pod, HEALTH_CHECK)
    }

    pub fn store(&self, pod: &mut Object) {
        super::write_annotation(pod, HEALTH_CHECK, self);
    }
}

/// Docker's `State.Health`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Health {
    /// `starting`, `healthy` or `unhealthy`.
    pub status: String,
    pub failing_streak: u32,
    pub log: Vec<HealthResult>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HealthResult {
    pub start: String,
    pub end: String,
    pub exit_code: i32,
    pub output: String,
}

/// A user's request to end or signal a run. It is recorded only so that events can name it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Request {
    /// Tells equal requests apart.
    pub number: u64,
    /// `stop`, `restart` or `kill`.
    pub verb: String,
    pub signal: i32,
}

impl Request {
    pub fn of(pod: &Object) -> Request {
        super::read_annotation(pod, REQUEST).unwrap_or_default()
    }

    pub fn record(pod: &mut Object, verb: &str, signal: i32) {
        let number = Request::of(pod).number.wrapping_add(1);
        super::write_annotation(pod, REQUEST, &Request { number, verb: verb.into(), signal });
    }
}

/// Makes a new container wait until a user starts it.
pub fn leave_unstarted(pod: &mut Object) {
    pod.set_annotation(super::STOPPED, "0");
    pod.set_annotation(UNSTARTED, "true");
}

/// Whether a container still waits for its first start. It holds no address and no host ports.
pub fn is_unstarted(pod: &Object) -> bool {
    pod.annotation_is_true(UNSTARTED) && super::stop_grace_seconds(pod).is_some()
}

/// Whether the node has the image, volumes and root file system of a container that has not run yet.
pub fn is_prepared(pod: &Object) -> bool {
    true_condition(pod, CREATED).is_some()
}

/// The status of a pod's first container.
pub fn status(pod: &Object) -> ContainerStatus<'_> {
    ContainerStatus::new(&pod.0["status"]["containerStatuses"][0])
}

fn condition<'a>(pod: &'a Object, name: &str) -> Option<PodCondition<'a>> {
    Pod::of(pod).status().conditions().find(|condition| condition.type_() == name)
}

fn true_condition<'a>(pod: &'a Object, name: &str) -> Option<PodCondition<'a>> {
    condition(pod, name).filter(|condition| condition.status() == ConditionStatus::True)
}

/// The health that the node has reported, if the container has a check. The log and the failing streak are those of
/// the last change of status.
pub fn health(pod: &Object) -> Option<Health> {
    serde_json::from_str(condition(pod, HEALTHY)?.message()).ok()
}

/// Whether the node has reported the container's processes as frozen.
pub fn is_paused(pod: &Object) -> bool {
    true_condition(pod, PAUSED).is_some() && status(pod).state().running().exists()
}

/// The node's ID of the running container's first process, or 0.
pub fn pid(pod: &Object) -> u32 {
    true_condition(pod, PROCESS).and_then(|condition| condition.message().parse().ok()).unwrap_or(0)
}
