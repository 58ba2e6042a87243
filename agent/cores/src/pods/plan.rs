//! Computes the next action for a pod on this node (start, restart with back-off, stop or remove) as a pure
//! function of its desired and actual state.

use std::collections::BTreeMap;

use api::containers::lifecycle;
use api::typed::{Container, Pod, RestartPolicy};
use api::{Object, containers};
use control::wrong_clock;
use jiff::Timestamp;

use super::fields::{
    deletion_grace_seconds, first_container, is_ended_by_node, is_sidecar, reported_status,
    termination_grace_seconds,
};

/// First wait of the back-off; it doubles with each restart.
pub const INITIAL_BACK_OFF_MS: i64 = 10_000;
/// Longest wait.
pub const MAX_BACK_OFF_MS: i64 = 300_000;
/// The minimum grace period of a container that is stopped after others.
const LAST_GRACE_SECONDS: i64 = 2;
/// After running this long a container's back-off is reset.
pub const BACK_OFF_RESET_MS: i64 = 600_000;

/// The state of one container. Times are Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedContainer {
    pub name: String,
    pub attempt: u32,
    /// Its consecutive restarts after exiting by itself: see [`next_restart_streak`].
    pub restart_streak: u32,
    pub state: ContainerState,
    /// It runs, and its startup probe has succeeded.
    pub is_started: bool,
    /// Its image has changed, or a resize asks for it, so it restarts regardless of the restart policy.
    pub needs_replacement: bool,
}

impl ObservedContainer {
    /// Its exit code, if it will not be restarted.
    fn final_exit_code(&self, policy: RestartPolicy<'_>) -> Option<i32> {
        let ContainerState::Exited { code, .. } = self.state else { return None };
        (!self.needs_replacement && !should_restart(policy, code)).then_some(code)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ContainerState {
    /// Partly created by an agent that crashed.
    Stale,
    Running {
        since: i64,
    },
    Exited {
        code: i32,
        started: i64,
        finished: i64,
    },
}

/// What the pod's task is doing about a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// Its image and volumes are being prepared, or its `postStart` hook is running.
    Starting,
    /// Its start has failed, and is retried later.
    Delayed,
    Stopping,
}

/// The pod's state on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedPod {
    /// The sandbox (network namespace, shim) exists.
    pub sandboxed: bool,
    /// The sandbox is attached to the network.
    pub attached: bool,
    /// The runtime knows the pod, with or without a sandbox.
    pub exists_in_runtime: bool,
    /// Everything but its logs and exit records has been released.
    pub released: bool,
    /// The node is shutting down.
    pub shutdown: bool,
    /// A Docker-style container has its files here, and has not run yet.
    pub prepared: bool,
    /// The processes of a running Docker-style container are frozen at a user's request.
    pub paused: bool,
    pub containers: Vec<ObservedContainer>,
    /// By the container's name.
    pub activities: BTreeMap<String, Activity>,
    pub now: i64,
}

impl ObservedPod {
    fn has_activity(&self, wanted: Activity) -> bool {
        self.activities.values().any(|activity| *activity == wanted)
    }
}

/// A smaller step of the wall clock merely lengthens a back-off.
const CLOCK_STEP_MS: i64 = 60_000;

/// The next thing to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Create the sandbox and attach it to the network.
    Sandbox,
    /// Prepare the image, volumes and root file system of a Docker-style container, without starting it.
    Create,
    /// Freeze or thaw a Docker-style container.
    Pause(bool),
    /// Start an attempt of a container.
    Start { container: String, attempt: u32 },
    /// Remove a container that a previous agent created only partly.
    Discard { container: String },
    /// Stop these containers within this many seconds. It may be repeated while they are stopping.
    Stop { containers: Vec<String>, grace_seconds: i64 },
    /// Release everything but the logs and exit records of a pod that will not run again.
    Release,
    /// Detach the pod from the network, which frees its address and ports. Its files are kept.
    Detach,
    /// Remove the pod from this node, with everything it had.
    Remove,
    /// The pod is gone from this node: delete its object.
    Forget,
    /// Wait until this time (Unix milliseconds), or until something changes.
    Wait { until: Option<i64> },
}

/// The restart policy of an init container: it is restarted on failure, unless the pod's policy is `Never`.
pub fn init_policy(pod: RestartPolicy<'_>, container: Container<'_>) -> RestartPolicy<'static> {
    match pod {
        _ if is_sidecar(container) => RestartPolicy::Always,
        RestartPolicy::Never => RestartPolicy::Never,
        _ => RestartPolicy::OnFailure,
    }
}

/// Whether a container that exited with this code is restarted.
pub fn should_restart(policy: RestartPolicy<'_>, code: i32) -> bool {
    match policy {
        RestartPolicy::Never => false,
        RestartPolicy::OnFailure => code != 0,
        _ => true,
    }
}

/// The delay before the next restart, after `restart_streak` consecutive restarts.
pub fn back_off(streak: u32, ran_for_ms: i64) -> i64 {
    if streak == 0 || ran_for_ms >= BACK_OFF_RESET_MS {
        return 0;
    }
    INITIAL_BACK_OFF_MS.saturating_mul(1 << (streak - 1).min(10)).min(MAX_BACK_OFF_MS)
}

/// Docker's back-off: from a tenth of a second to a minute, and none after a run of ten seconds.
fn docker_back_off(streak: u32, ran_for_ms: i64) -> i64 {
    if ran_for_ms >= 10_000 { 0 } else { (100 << streak.min(10)).min(60_000) }
}

/// The streak after restarting a container that exited by itself.
pub fn next_restart_streak(streak: u32, ran_for_ms: i64) -> u32 {
    if ran_for_ms >= BACK_OFF_RESET_MS { 1 } else { streak.saturating_add(1) }
}

/// The attempt number for a container that the runtime does not know. It continues after the one in the status.
fn first_attempt(pod: &Object, name: &str) -> u32 {
    let status = reported_status(pod, name);
    let has_run = !status.container_id().is_empty();
    let next = match u32::try_from(status.restart_count()) {
        Ok(last) if has_run => last.saturating_add(1),
        _ => 0,
    };

    next.max(containers::current_run(pod))
}

/// Decides for a pod that should run here; `None` when its object is gone.
pub fn next(pod: Option<&Object>, facts: &ObservedPod) -> Step {
    let is_busy = facts.has_activity(Activity::Starting) || facts.has_activity(Activity::Stopping);
    let should_pause = pod.is_some_and(|pod| wants_pause(pod, facts));

    match reconcile(pod, facts) {
        Step::Wait { .. } if should_pause != facts.paused && !is_busy => Step::Pause(should_pause),
        step @ (Step::Start { .. } | Step::Discard { .. } | Step::Stop { .. } | Step::Wait { .. }) => step,
        // The other steps change the whole pod.
        _ if is_busy => Step::Wait { until: None },
        step => step,
    }
}

/// Why a container is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopReason {
    PodDeleted,
    PodEnded,
    StoppedByUser,
    NodeShutdown,
    /// Only sidecars are left.
    MainContainersExited,
    /// Its image or its resources have changed.
    SpecChanged,
    ProbeFailed,
    PostStartHookFailed,
}

/// Why [`next`] has returned [`Step::Stop`]. The cases are in the order of `reconcile`.
pub fn stop_reason(pod: Option<&Object>, facts: &ObservedPod) -> StopReason {
    match pod {
        None => StopReason::PodDeleted,
        Some(pod) if pod.is_deleting() => StopReason::PodDeleted,
        Some(pod) if is_terminal(pod) => StopReason::PodEnded,
        Some(pod) if containers::stop_grace_seconds(pod).is_some() => StopReason::StoppedByUser,
        Some(_) if facts.shutdown => StopReason::NodeShutdown,
        Some(pod) if has_finished(pod, facts) => StopReason::MainContainersExited,
        Some(_) => StopReason::SpecChanged,
    }
}

/// Whether all containers of the pod are to stop, and none is to start.
pub fn stops_all(pod: Option<&Object>, facts: &ObservedPod) -> bool {
    pod.is_none_or(|pod| {
        is_terminal(pod)
            || containers::stop_grace_seconds(pod).is_some()
            || facts.shutdown
            || has_finished(pod, facts)
    })
}

/// Whether a user has paused the attempt that is running.
fn wants_pause(pod: &Object, facts: &ObservedPod) -> bool {
    let name = first_container(pod).name();
    let is_paused = |id, observed_container: &ObservedContainer| {
        observed_container.name == name
            && matches!(observed_container.state, ContainerState::Running { .. })
            && id == container_id(pod, name, observed_container.attempt)
    };

    if !pod.annotation_is_true(containers::CONTAINER) {
        return false;
    }

    let id = pod.annotation(lifecycle::PAUSE);
    id.is_some_and(|id| facts.containers.iter().any(|observed_container| is_paused(id, observed_container)))
}

/// The ID of one attempt of a container.
pub fn container_id(pod: &Object, name: &str, attempt: u32) -> String {
    format!("skein://{}/{name}/{attempt}", pod.uid())
}

fn reconcile(pod: Option<&Object>, facts: &ObservedPod) -> Step {
    match pod {
        // The object is gone: there is no grace period, and nothing to delete afterwards.
        None => plan_removal(None, facts, 0, false),
        Some(pod) if pod.is_deleting() => plan_removal(Some(pod), facts, remaining_grace(pod, facts), true),
        Some(pod) if is_terminal(pod) => plan_ended(pod, facts),
        Some(pod) if let Some(grace_seconds) = containers::stop_grace_seconds(pod) => {
            plan_stopped(pod, facts, grace_seconds)
        }
        Some(pod) if facts.shutdown => plan_halt(pod, facts),
        // Only sidecars are left. The pod is released once its status shows that it has ended.
        Some(pod) if has_finished(pod, facts) => plan_halt(pod, facts),
        Some(_) if !facts.sandboxed => Step::Sandbox,
        Some(pod) => plan_running(pod, facts),
    }
}

/// When `activeDeadlineSeconds` expires (Unix milliseconds).
pub fn deadline(pod: &Object, now: Timestamp) -> Option<i64> {
    if is_terminal(pod) {
        return None;
    }

    let seconds = Pod::of(pod).spec().active_deadline_seconds()?;
    let start_time = Pod::of(pod).status().start_time().timestamp()?;
    if wrong_clock::is_implausible(start_time, now) {
        return None;
    }
    Some(start_time.as_millisecond().saturating_add(seconds.saturating_mul(1_000)))
}

/// Whether no container of the pod will run again.
pub fn is_terminal(pod: &Object) -> bool {
    pod.is_deleting() || Pod::of(pod).has_ended() || is_ended_by_node(pod)
}

/// The next containers to stop: all but sidecars, then the sidecars one by one in reverse order.
fn next_stop(pod: Option<&Object>, facts: &ObservedPod, grace_seconds: i64) -> Option<Step> {
    let is_running = |name: &str| {
        let container_state = facts.containers.iter().find(|container| container.name == name);
        container_state.is_some_and(|container| matches!(container.state, ContainerState::Running { .. }))
    };

    let init = pod.into_iter().flat_map(|pod| Pod::of(pod).spec().init_containers());
    let sidecars: Vec<&str> = init.filter(|init| is_sidecar(*init)).map(|init| init.name()).collect();
    let names = facts.containers.iter().map(|container| &container.name);
    let mut containers: Vec<String> =
        names.filter(|name| is_running(name) && !sidecars.contains(&name.as_str())).cloned().collect();

    if containers.is_empty() {
        containers.extend(sidecars.into_iter().rfind(|name| is_running(name)).map(String::from));
    }

    (!containers.is_empty()).then_some(Step::Stop { containers, grace_seconds })
}

/// Whether a stop with this grace period must be cut short.
pub fn shortens_grace(pod: Option<&Object>, grace_seconds: i64) -> bool {
    let Some(pod) = pod else { return grace_seconds > 0 };
    pod.is_deleting() && deletion_grace_seconds(pod) < grace_seconds
        || containers::stop_grace_seconds(pod)
            .is_some_and(|seconds| seconds < grace_seconds && !is_terminal(pod))
}

/// The remaining grace period, but at least [`LAST_GRACE_SECONDS`].
fn remaining_grace(pod: &Object, facts: &ObservedPod) -> i64 {
    let grace = deletion_grace_seconds(pod);
    let end = pod.meta().deletion_timestamp().timestamp();
    let remaining = end.map_or(grace, |end| end.as_second() - facts.now.div_euclid(1_000));
    remaining.clamp(grace.min(LAST_GRACE_SECONDS), grace)
}

fn plan_removal(pod: Option<&Object>, facts: &ObservedPod, grace_seconds: i64, deletes_object: bool) -> Step {
    if let Some(stop) = next_stop(pod, facts, grace_seconds) {
        stop
    } else if facts.exists_in_runtime {
        Step::Remove
    } else if deletes_object {
        Step::Forget
    } else {
        Step::Wait { until: None }
    }
}

/// Keeps a container that a user has stopped, or has not started yet, from running.
fn plan_stopped(pod: &Object, facts: &ObservedPod, grace_seconds: i64) -> Step {
    let has_not_run = pod.annotation_is_true(containers::CONTAINER) && facts.containers.is_empty();
    if let Some(stop) = next_stop(Some(pod), facts, grace_seconds) {
        stop
    } else if has_not_run && facts.attached {
        Step::Detach
    } else if has_not_run && lifecycle::is_unstarted(pod) && !facts.prepared {
        Step::Create
    } else {
        Step::Wait { until: None }
    }
}

/// Stops the running containers and keeps the pod.
fn plan_halt(pod: &Object, facts: &ObservedPod) -> Step {
    next_stop(Some(pod), facts, termination_grace_seconds(pod)).unwrap_or(Step::Wait { until: None })
}

/// Stops what still runs in a pod that has ended, as after an eviction, and then releases its resources.
fn plan_ended(pod: &Object, facts: &ObservedPod) -> Step {
    let is_container = pod.annotation_is_true(containers::CONTAINER);
    if let Some(stop) = next_stop(Some(pod), facts, termination_grace_seconds(pod)) {
        stop
    } else if is_container && facts.attached {
        // A Docker-style container keeps its files, because it may be started again.
        Step::Detach
    } else if is_container {
        Step::Wait { until: None }
    } else if facts.exists_in_runtime && !facts.released {
        Step::Release
    } else {
        Step::Wait { until: None }
    }
}

/// Whether all main containers have exited, or an init container has failed, and none will be restarted.
fn has_finished(pod: &Object, facts: &ObservedPod) -> bool {
    let spec = Pod::of(pod).spec();
    let policy = spec.restart_policy();
    let last_code = |container: Container<'_>, policy: RestartPolicy<'_>| {
        facts
            .containers
            .iter()
            .find(|observed_container| observed_container.name == container.name())?
            .final_exit_code(policy)
    };

    spec.init_containers()
        .any(|init| last_code(init, init_policy(policy, init)).is_some_and(|code| code != 0))
        || !spec.containers().is_empty() && spec.containers().all(|main| last_code(main, policy).is_some())
}

fn plan_running(pod: &Object, facts: &ObservedPod) -> Step {
    let spec = Pod::of(pod).spec();
    let policy = spec.restart_policy();

    // Once a main container has started, the others do not wait for a restarting sidecar.
    let main_started = spec
        .containers()
        .any(|main| facts.containers.iter().any(|observed_container| observed_container.name == main.name()));
    let mut earliest_wake_ms: Option<i64> = None;
    for container in spec.init_containers() {
        let name = container.name();
        match plan_container(pod, name, init_policy(policy, container), facts) {
            ContainerPlan::Done => {}
            ContainerPlan::Do(step) => return step,
            ContainerPlan::Starting => return Step::Wait { until: earliest_wake_ms },
            ContainerPlan::Later(until)
                if is_sidecar(container) && (main_started || has_started(name, facts)) =>
            {
                earliest_wake_ms = earliest_wake_ms.into_iter().chain(until).min();
            }
            ContainerPlan::Later(until) => {
                return Step::Wait { until: earliest_wake_ms.into_iter().chain(until).min() };
            }
        }
    }

    for container in spec.containers() {
        match plan_container(pod, container.name(), policy, facts) {
            ContainerPlan::Do(step) => return step,
            ContainerPlan::Starting => return Step::Wait { until: earliest_wake_ms },
            ContainerPlan::Later(until) => earliest_wake_ms = earliest_wake_ms.into_iter().chain(until).min(),
            ContainerPlan::Done => {}
        }
    }

    // Ephemeral containers run once, regardless of the others.
    for container in spec.ephemeral_containers() {
        if let ContainerPlan::Do(step) = plan_container(pod, container.name(), RestartPolicy::Never, facts) {
            return step;
        }
    }

    Step::Wait { until: earliest_wake_ms }
}

/// The containers that are in back-off, with the attempt that exited.
pub fn backing_off<'a>(pod: &'a Object, facts: &'a ObservedPod) -> impl Iterator<Item = (&'a str, u32)> {
    let spec = Pod::of(pod).spec();
    let policy = spec.restart_policy();
    let is_backing_off = move |observed_container: &&ObservedContainer| {
        let init = spec.init_containers().find(|init| init.name() == observed_container.name);
        let policy = init.map_or(policy, |init| init_policy(policy, init));
        !is_terminal(pod)
            && matches!(
                plan_container(pod, &observed_container.name, policy, facts),
                ContainerPlan::Later(Some(_))
            )
    };

    facts
        .containers
        .iter()
        .filter(is_backing_off)
        .map(|observed_container| (observed_container.name.as_str(), observed_container.attempt))
}

fn has_started(name: &str, facts: &ObservedPod) -> bool {
    facts.containers.iter().any(|container| container.name == name && container.is_started)
}

enum ContainerPlan {
    Do(Step),
    /// The containers after it wait for its start, as in Kubernetes.
    Starting,
    /// Nothing to do now. The time is when its back-off ends, if it has one.
    Later(Option<i64>),
    /// Exited, and will not be restarted.
    Done,
}

fn plan_container(pod: &Object, name: &str, policy: RestartPolicy<'_>, facts: &ObservedPod) -> ContainerPlan {
    match facts.activities.get(name) {
        Some(Activity::Starting) => return ContainerPlan::Starting,
        Some(Activity::Delayed | Activity::Stopping) => return ContainerPlan::Later(None),
        None => {}
    }

    let start = |attempt| ContainerPlan::Do(Step::Start { container: name.into(), attempt });
    let Some(observed) = facts.containers.iter().find(|container| container.name == name) else {
        // A first start may change the ownership of the pod's volumes, which must not overlap with another start.
        if facts.has_activity(Activity::Starting) {
            return ContainerPlan::Later(None);
        }
        return start(first_attempt(pod, name));
    };

    match observed.state {
        // A start replaces the partial attempt too, and keeps the container's files.
        ContainerState::Stale if pod.annotation_is_true(containers::CONTAINER) => start(observed.attempt),
        ContainerState::Stale => ContainerPlan::Do(Step::Discard { container: name.into() }),
        ContainerState::Running { .. } if observed.needs_replacement => ContainerPlan::Do(Step::Stop {
            containers: vec![name.into()],
            grace_seconds: containers::restart_grace_seconds(pod),
        }),
        ContainerState::Running { .. } => ContainerPlan::Later(None),
        ContainerState::Exited { .. } if observed.needs_replacement => start(observed.attempt + 1),
        ContainerState::Exited { .. } if containers::is_last_attempt(pod, observed.attempt) => {
            ContainerPlan::Done
        }
        ContainerState::Exited { code, started, finished } if should_restart(policy, code) => {
            let back_off_ms =
                if pod.annotation_is_true(containers::CONTAINER) { docker_back_off } else { back_off };
            let due_ms = finished + back_off_ms(observed.restart_streak, finished - started);

            // The container cannot have exited in the future, so the clock was set back.
            if facts.now >= due_ms || finished > facts.now + CLOCK_STEP_MS {
                start(observed.attempt + 1)
            } else {
                ContainerPlan::Later(Some(due_ms))
            }
        }
        ContainerState::Exited { .. } => ContainerPlan::Done,
    }
}

#[cfg(test)]
mod tests;
