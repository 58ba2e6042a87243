//! Computes a pod's `PodStatus`: phase, conditions and container states. The next action is computed in
//! `agent_cores::pods::plan`.

mod docker_style;
pub mod unreported;

use std::collections::BTreeMap;

use agent_cores::pods::fields::is_ended_by_node;
use agent_cores::pods::fields::{first_container, is_sidecar, non_empty, reported_status};
use agent_cores::pods::plan::{self, init_policy, is_terminal, should_restart};
use api::containers::lifecycle::Health;
use api::typed::{
    ConditionStatus, Container, ContainerStatus as Reported, Pod, PodCondition, PodPhase, PodStatus,
    RestartPolicy,
};
use api::{Object, containers, duration};
use control::wrong_clock;
use jiff::Timestamp;
use runtime::state::{ContainerState, ContainerStatus, Exit, ExitReason, PodState};
use serde::Serialize;
use serde_json::{Value, json};

use super::probes::Probes;
use super::sizes::Sizes;
use super::{lost, readiness_gates};
pub use docker_style::has_not_run;

/// Why a container is not running. The status shows the variant's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Reason {
    ContainerCreating,
    PodInitializing,
    CrashLoopBackOff,
    CreatePodSandboxError,
    CreateContainerConfigError,
    CreateContainerError,
    DeviceUnavailable,
    ErrImageNeverPull,
    ErrImagePull,
    ImagePullBackOff,
    UpdateBlocked,
    WaitingForUpdate,
    WaitingForWriter,
    WriterUnreachable,
}

/// The last failure to start a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Waiting {
    pub reason: Reason,
    pub message: String,
}

/// The node's observations, from which the status is computed.
pub struct Observed<'a> {
    pub containers: &'a [ContainerState],
    pub waiting: &'a BTreeMap<String, Waiting>,
    pub pod_ip: Option<String>,
    pub host_ip: &'a str,
    pub probes: &'a Probes,
    pub sizes: &'a Sizes,
    /// The exit of each container's previous attempt.
    pub previous_exits: &'a BTreeMap<String, Exit>,
    /// The health of a running Docker-style container with a check.
    pub health: Option<&'a Health>,
    pub is_paused: bool,
    pub now: Timestamp,
    /// Whether a start time that contradicts `now` may be rewritten.
    pub is_clock_trusted: bool,
}

/// The new status of `pod`; equal to the old one when nothing that it shows has changed.
pub fn of(pod: &Object, observed: &Observed<'_>) -> Value {
    let spec = Pod::of(pod).spec();
    let old_status = Pod::of(pod).status();

    let policy = spec.restart_policy();
    let init_statuses = spec.init_containers().map(|spec| {
        let mut status =
            container_status(pod, spec, init_policy(policy, spec), Reason::PodInitializing, observed);
        if !is_sidecar(spec) {
            // An init container is ready only once it has succeeded.
            let ready = has_succeeded(&status);
            Reported::edit_json(&mut status).ready().set(ready);
        }

        status
    });
    let init_statuses: Vec<Value> = init_statuses.collect();

    let main_statuses = spec
        .containers()
        .map(|spec| container_status(pod, spec, policy, Reason::ContainerCreating, observed));
    let mut main_statuses: Vec<Value> = main_statuses.collect();

    let has_started = main_statuses.iter().any(|status| !Reported::new(status).container_id().is_empty());
    let incomplete_inits = spec.init_containers().zip(&init_statuses).filter(|(spec, status)| {
        let is_complete = if is_sidecar(*spec) {
            Reported::new(status).started() == Some(true)
        } else {
            has_succeeded(status)
        };
        !has_started && !is_complete
    });
    let incomplete_inits: Vec<&str> = incomplete_inits.map(|(spec, _)| spec.name()).collect();
    let initialized = incomplete_inits.is_empty();
    if !initialized && failure_reason(pod).is_none() {
        for status in &mut main_statuses {
            Reported::edit_json(status)
                .state()
                .set_json(json!({"waiting": {"reason": Reason::PodInitializing}}));
        }
    }

    let ephemeral_statuses = spec.ephemeral_containers().map(|spec| {
        let spec = Container::new(spec.json());
        let mut status =
            container_status(pod, spec, RestartPolicy::Never, Reason::ContainerCreating, observed);
        Reported::edit_json(&mut status).ready().set(false);
        status
    });
    let ephemeral_statuses: Vec<Value> = ephemeral_statuses.collect();

    let is_running = |container: &ContainerState| matches!(container.status, ContainerStatus::Running(_));
    let phase = if Pod::of(pod).has_ended() {
        old_status.phase()
    } else if is_ended_by_node(pod) && !observed.containers.iter().any(is_running) {
        PodPhase::Failed
    } else {
        phase(Pod::of(pod), &init_statuses, &main_statuses)
    };

    let sidecars = spec.init_containers().zip(&init_statuses).filter(|(spec, _)| is_sidecar(*spec));
    let mut serving_statuses = main_statuses.iter().chain(sidecars.map(|(_, status)| status));
    let is_failing = phase == PodPhase::Failed || is_ended_by_node(pod);
    let ready = !is_failing && serving_statuses.all(|status| Reported::new(status).ready());

    let mut status = json!({
        "phase": phase.as_str(), "hostIP": observed.host_ip, "hostIPs": [{"ip": observed.host_ip}],
        "startTime": duration::rfc3339(observed.now), "containerStatuses": main_statuses, "observedGeneration": pod.generation(),
        "conditions": conditions(pod, phase, &incomplete_inits, ready, observed),
    });
    let mut edit = PodStatus::edit_json(&mut status);
    let is_implausible =
        |started| observed.is_clock_trusted && wrong_clock::is_implausible(started, observed.now);
    if !old_status.start_time().timestamp().is_some_and(is_implausible) {
        edit.start_time().set_if_present(non_empty(old_status.start_time().as_str()));
    }

    edit.qos_class().set_if_present(old_status.qos_class());
    edit.reason().set_or_omit(old_status.reason());
    edit.message().set_or_omit(old_status.message());
    edit.nominated_node_name().set_or_omit(old_status.nominated_node_name());

    if !init_statuses.is_empty() {
        edit.init_container_statuses().set_json(init_statuses);
    }
    if !ephemeral_statuses.is_empty() {
        edit.ephemeral_container_statuses().set_json(ephemeral_statuses);
    }

    if let Some(ip) = &observed.pod_ip {
        edit.pod_ip().set(ip);
        edit.pod_ips().set_json(json!([{"ip": ip}]));
    }

    observed.sizes.report(&mut status, pod, observed.containers, observed.now);
    status
}

/// Why the pod was terminated externally. Its waiting containers show this reason instead of their own.
fn failure_reason(pod: &Object) -> Option<&str> {
    let status = Pod::of(pod).status();
    if status.phase() == PodPhase::Failed || is_ended_by_node(pod) {
        non_empty(status.reason())
    } else {
        None
    }
}

/// Whether the pod's status shows all of these containers as terminated.
pub fn shows_all_terminated(pod: &Object, containers: &[ContainerState]) -> bool {
    containers
        .iter()
        .all(|container| reported_status(pod, container.name.as_str()).state().terminated().exists())
}

/// The runtime's state of the pod's first container.
pub fn first_container_state<'a>(pod: &Object, state: Option<&'a PodState>) -> Option<&'a ContainerState> {
    state?.containers.iter().find(|container| container.name.as_str() == first_container(pod).name())
}

/// The pod's status entry for this attempt of a container.
pub fn of_attempt<'a>(pod: &'a Object, state: &ContainerState) -> Option<Reported<'a>> {
    Some(reported_status(pod, state.name.as_str()))
        .filter(|status| status.container_id() == container_id(pod, state))
}

/// The name of a container's image. If an older agent started the container, only the pod's status has it.
pub fn running_image_name<'a>(pod: &'a Object, state: &'a ContainerState) -> Option<&'a str> {
    state.image_name.as_deref().or_else(|| non_empty(of_attempt(pod, state)?.image()))
}

/// Whether a container must be restarted because a user restarted it or changed its image. A new image does not
/// affect a container that has terminated permanently, or an init container that is running or has succeeded.
pub fn is_replaced(pod: &Object, state: &ContainerState) -> bool {
    if state.attempt < containers::current_run(pod) {
        return true;
    }

    let has_name = |spec: &Container<'_>| spec.name() == state.name.as_str();
    let init = Pod::of(pod).spec().init_containers().find(has_name);
    let Some(spec) = init.or_else(|| Pod::of(pod).spec().containers().find(has_name)) else { return false };

    let has_failed = matches!(&state.status, ContainerStatus::Exited(exit) if exit.code != 0);
    let has_terminated = of_attempt(pod, state).is_some_and(|status| status.state().terminated().exists());
    running_image_name(pod, state).is_some_and(|image| spec.image() != image)
        && !has_terminated
        && (has_failed || init.is_none_or(is_sidecar))
}

/// A container's status. `default_reason` is the reason for waiting if no failure is known.
fn container_status(
    pod: &Object,
    spec: Container<'_>,
    policy: RestartPolicy<'_>,
    default_reason: Reason,
    observed: &Observed<'_>,
) -> Value {
    let name = spec.name();
    let old_status = reported_status(pod, spec.name());
    let runtime_state =
        observed.containers.iter().find(|state| state.name.as_str() == name && !has_not_run(pod, state));
    let waiting = |reason: Reason| match (failure_reason(pod), observed.waiting.get(name)) {
        (Some(reason), _) => json!({"waiting": {"reason": reason}}),
        (None, Some(waiting)) => json!({"waiting": waiting}),
        (None, None) => json!({"waiting": {"reason": reason}}),
    };

    // Between two attempts and after a reboot, the runtime has no record: the reported count and ID stay valid.
    let restart_count = runtime_state.map_or(old_status.restart_count(), |state| state.attempt.into());
    let mut status = json!({
        "name": name, "image": spec.image(), "imageID": "", "ready": false, "started": false,
        "restartCount": restart_count, "state": waiting(default_reason), "lastState": {},
    });

    let mut edit = Reported::edit_json(&mut status);
    if let Some(previous_exit) = observed.previous_exits.get(name) {
        edit.last_state().set_json(terminated_state(previous_exit));
    } else if old_status.restart_count() == restart_count {
        // A previous agent may have reported how the previous attempt ended.
        edit.last_state().set_if_present(old_status.last_state());
    }

    let Some(state) = runtime_state else {
        edit.image_id()
            .set_if_present(containers::image(pod).filter(|_| first_container(pod).name() == name));
        edit.container_id().set_or_omit(old_status.container_id());

        if failure_reason(pod) == Some(lost::REASON)
            && let Some(state) = state_without_record(old_status, observed.now)
        {
            edit.state().set_json(state);
        }

        return status;
    };

    edit.image_id().set(&state.image.to_string());
    edit.container_id().set(&container_id(pod, state));
    edit.image().set_if_present(running_image_name(pod, state));

    let needs_replacement = is_replaced(pod, state) || observed.sizes.record.replaces(state);
    match &state.status {
        ContainerStatus::Creating => {}
        ContainerStatus::Running(started) => {
            edit.state().set_json(json!({"running": {"startedAt": format_time(started.started_at)}}));
            edit.ready().set(observed.probes.is_ready(name));
            edit.started().set(observed.probes.is_started(name));
        }
        ContainerStatus::Exited(exit)
            if (needs_replacement
                || should_restart(policy, exit.code) && !containers::is_last_attempt(pod, state.attempt))
                && !is_terminal(pod)
                && containers::stop_grace_seconds(pod).is_none() =>
        {
            edit.last_state().set_json(terminated_state(exit));
            // A container that was lost with its shim or node restarts without a back-off.
            if !needs_replacement && exit.reason != ExitReason::ShimLost {
                edit.state().set_json(waiting(Reason::CrashLoopBackOff));
            }
        }
        ContainerStatus::Exited(exit) => edit.state().set_json(terminated_state(exit)),
    }

    status
}

fn container_id(pod: &Object, state: &ContainerState) -> String {
    plan::container_id(pod, state.name.as_str(), state.attempt)
}

fn format_time(time: runtime::clock::Timestamp) -> String {
    Timestamp::from_second(time.seconds()).map(|time| time.to_string()).unwrap_or_default()
}

/// The state of a container that has exited.
fn terminated_state(exit: &Exit) -> Value {
    let mut state = json!({"terminated": {
        "exitCode": exit.code, "reason": exit.reason.as_str(),
        "startedAt": exit.started_at.map(format_time), "finishedAt": format_time(exit.finished_at),
    }});
    let mut edit = api::typed::ContainerState::edit_json(&mut state);
    edit.terminated().signal().set_if_present(exit.signal.map(i64::from));
    edit.terminated().message().set_or_omit(&exit.message);

    state
}

/// The final state of a container that this node has no record of. `None` if it had not started.
fn state_without_record(reported: Reported<'_>, now: Timestamp) -> Option<Value> {
    let state = reported.state();
    if state.terminated().exists() {
        return Some(state.json().clone());
    }

    state.running().exists().then(|| {
        json!({"terminated": {
            "exitCode": 137, "reason": lost::REASON,
            "startedAt": state.running().started_at().as_str(), "finishedAt": duration::rfc3339(now),
        }})
    })
}

fn exit_code(status: &Value) -> Option<i64> {
    let terminated = Reported::new(status).state().terminated();
    terminated.exists().then(|| terminated.exit_code())
}

fn has_succeeded(status: &Value) -> bool {
    exit_code(status) == Some(0)
}

fn phase(pod: Pod<'_>, init: &[Value], main: &[Value]) -> PodPhase<'static> {
    let has_failed = |(spec, status)| !is_sidecar(spec) && exit_code(status).is_some_and(|code| code != 0);
    if pod.spec().restart_policy() == RestartPolicy::Never
        && pod.spec().init_containers().zip(init).any(has_failed)
    {
        return PodPhase::Failed;
    }

    let is_running = |status: &Value| Reported::new(status).state().running().exists();
    // The pod ends when its sidecars have stopped too, but their exit codes are ignored.
    if !main.is_empty()
        && main.iter().all(|status| exit_code(status).is_some())
        && !init.iter().any(is_running)
    {
        return if main.iter().all(has_succeeded) { PodPhase::Succeeded } else { PodPhase::Failed };
    }

    let has_begun = |status: &Value| {
        is_running(status)
            || exit_code(status).is_some()
            || Reported::new(status).restart_count() > 0
            || Reported::new(status).last_state().terminated().exists()
    };

    let was_running = pod.status().phase() == PodPhase::Running;
    let is_up = main.iter().any(has_begun) && (was_running || main.iter().all(has_begun));
    if is_up { PodPhase::Running } else { PodPhase::Pending }
}

fn conditions(
    pod: &Object,
    phase: PodPhase<'_>,
    incomplete: &[&str],
    ready: bool,
    observed: &Observed<'_>,
) -> Vec<Value> {
    let old = Pod::of(pod).status();
    let initialized = incomplete.is_empty();
    let not_ready_reason = match phase {
        PodPhase::Succeeded => "PodCompleted",
        PodPhase::Failed => "PodFailed",
        _ => "ContainersNotReady",
    };

    let own_conditions = [
        ("PodReadyToStartContainers", observed.pod_ip.is_some(), ""),
        ("Initialized", initialized || phase == PodPhase::Succeeded, "ContainersNotInitialized"),
        ("Ready", ready && initialized, not_ready_reason),
        ("ContainersReady", ready, not_ready_reason),
    ];

    let mut list: Vec<Value> = own_conditions
        .iter()
        .map(|(name, is_true, reason)| condition(old, name, *is_true, reason, observed.now))
        .collect();
    if let Some(entry) =
        list.iter_mut().find(|entry| PodCondition::new(entry).reason() == "ContainersNotInitialized")
    {
        let message = format!("containers with incomplete status: [{}]", incomplete.join(" "));
        PodCondition::edit_json(entry).message().set(&message);
    }

    // Conditions of other writers, such as the scheduler, are kept.
    let foreign_conditions =
        old.conditions().filter(|other| own_conditions.iter().all(|(name, ..)| other.type_() != *name));
    list.extend(foreign_conditions.map(Value::from));

    if !old.conditions().any(|condition| condition.type_() == "PodScheduled") {
        list.push(condition(old, "PodScheduled", true, "", observed.now));
    }

    list.extend(readiness_gates::inherited_conditions(pod));
    let unmet_message = if ready && initialized { readiness_gates::unmet_message(pod, &list) } else { None };
    if let Some(entry) = list.iter_mut().find(|entry| PodCondition::new(entry).type_() == "Ready") {
        if let Some(message) = unmet_message {
            *entry = condition(old, "Ready", false, "ReadinessGatesNotReady", observed.now);
            PodCondition::edit_json(entry).message().set(&message);
        }
        readiness_gates::mark_applied(pod, entry);
    }

    docker_style::update(&mut list, pod, observed);
    list
}

/// A condition, which keeps its transition time while its status is unchanged.
fn condition(old: PodStatus<'_>, name: &str, is_true: bool, reason: &str, now: Timestamp) -> Value {
    let status = if is_true { ConditionStatus::True } else { ConditionStatus::False };
    let previous_condition = old.conditions().find(|previous_condition| {
        previous_condition.type_() == name && previous_condition.status() == status
    });
    let since = previous_condition.map_or_else(
        || json!(duration::rfc3339(now)),
        |previous_condition| previous_condition.last_transition_time().into(),
    );
    let mut condition = json!({"type": name, "status": status.as_str(), "lastTransitionTime": since});
    PodCondition::edit_json(&mut condition).reason().set_or_omit(if is_true { "" } else { reason });

    condition
}

#[cfg(test)]
mod tests {
    use super::*;
    use images::Digest;
    use runtime::ids::ContainerName;
    use runtime::state::Started;

    fn pod(policy: &str) -> Object {
        Object(
            json!({"metadata": {"uid": "u", "generation": 1}, "spec": {"restartPolicy": policy, "containers": [{"name": "a", "image": "x"}]}, "status": {"phase": "Pending"}}),
        )
    }

    fn status_with(pod: &Object, status: Option<ContainerStatus>) -> Value {
        let containers: Vec<ContainerState> = status
            .into_iter()
            .map(|status| ContainerState {
                name: ContainerName::new("a").unwrap(),
                attempt: 0,
                image: Digest::of(b"x"),
                image_name: None,
                status,
            })
            .collect();

        let waiting = BTreeMap::new();
        let earlier = BTreeMap::new();
        let probes = Probes::default();
        of(
            pod,
            &Observed {
                containers: &containers,
                waiting: &waiting,
                pod_ip: Some("10.42.0.2".into()),
                host_ip: "10.0.0.1",
                previous_exits: &earlier,
                probes: &probes,
                sizes: &Sizes::default(),
                health: None,
                is_paused: false,
                now: Timestamp::from_second(100).unwrap(),
                is_clock_trusted: true,
            },
        )
    }

    fn exited(code: i32) -> ContainerStatus {
        let time = runtime::clock::Timestamp::from_nanos(5_000_000_000);
        let reason = if code == 0 { ExitReason::Completed } else { ExitReason::Error };
        ContainerStatus::Exited(Exit {
            code,
            signal: None,
            oom_killed: false,
            reason,
            message: String::new(),
            started_at: Some(time),
            finished_at: time,
        })
    }

    fn running() -> ContainerStatus {
        ContainerStatus::Running(Started { pid: 1, started_at: runtime::clock::Timestamp::from_nanos(0) })
    }

    #[test]
    fn future_start_time_needs_a_trusted_clock() {
        let pod =
            Object(json!({"spec": {"containers": []}, "status": {"startTime": "2030-01-01T00:00:00Z"}}));
        let start_time = |is_clock_trusted| {
            let observed = Observed {
                containers: &[],
                waiting: &BTreeMap::new(),
                pod_ip: None,
                host_ip: "10.0.0.1",
                previous_exits: &BTreeMap::new(),
                probes: &Probes::default(),
                sizes: &Sizes::default(),
                health: None,
                is_paused: false,
                now: "2027-01-01T00:00:00Z".parse().unwrap(),
                is_clock_trusted,
            };

            of(&pod, &observed)["startTime"].clone()
        };

        assert_eq!(start_time(true), "2027-01-01T00:00:00Z");
        assert_eq!(start_time(false), "2030-01-01T00:00:00Z");
    }

    #[test]
    fn phases_follow_the_containers() {
        for (policy, status, phase) in [
            ("Always", None, "Pending"),
            ("Always", Some(running()), "Running"),
            ("Always", Some(exited(0)), "Running"),
            ("OnFailure", Some(exited(0)), "Succeeded"),
            ("OnFailure", Some(exited(1)), "Running"),
            ("Never", Some(exited(1)), "Failed"),
        ] {
            assert_eq!(status_with(&pod(policy), status)["phase"], phase, "{policy}");
        }
    }

    #[test]
    fn an_exit_is_reported_even_if_the_start_was_not() {
        let mut pod = pod("Always");
        let containers = |status| {
            let name = ContainerName::new("a").unwrap();
            let image = Digest::of(b"x");
            [ContainerState { name, attempt: 0, image, image_name: None, status }]
        };

        // Terminated externally before any status was reported.
        pod.0["status"] = json!({"phase": "Failed", "reason": "DeadlineExceeded"});
        assert!(!shows_all_terminated(&pod, &containers(running())));

        pod.0["status"] = status_with(&pod, Some(exited(137)));
        assert_eq!(pod.text("/status/reason"), "DeadlineExceeded");
        assert!(shows_all_terminated(&pod, &containers(exited(137))) && shows_all_terminated(&pod, &[]));
    }

    #[test]
    fn evicted_pod_fails_only_when_its_containers_have_stopped() {
        let mut pod = pod("Always");
        pod.0["status"] = json!({"phase": "Running", "reason": "Evicted"});

        pod.0["status"] = status_with(&pod, Some(running()));
        let ready = pod.list("/status/conditions").iter().find(|condition| condition["type"] == "Ready");
        assert_eq!(ready.unwrap()["status"], "False");
        assert_eq!([pod.text("/status/phase"), pod.text("/status/reason")], ["Running", "Evicted"]);

        assert_eq!(status_with(&pod, Some(exited(0)))["phase"], "Failed");
        assert_eq!(status_with(&pod, None)["phase"], "Failed");
    }

    #[test]
    fn early_failure_appears_in_all_statuses() {
        let mut pod = pod("Always");
        pod.0["spec"]["initContainers"] = json!([{"name": "i", "image": "x"}]);
        pod.0["status"] = json!({"phase": "Failed", "reason": "DeadlineExceeded"});

        let status = status_with(&pod, None);
        for list in ["initContainerStatuses", "containerStatuses"] {
            assert_eq!(
                status[list][0]["state"],
                json!({"waiting": {"reason": "DeadlineExceeded"}}),
                "{list}"
            );
        }

        let running = status_with(&pod, Some(running()));
        for status in [status, running] {
            let conditions = status["conditions"].as_array().unwrap();
            let ready = conditions.iter().find(|condition| condition["type"] == "Ready").unwrap();
            assert_eq!((&ready["status"], &ready["reason"]), (&json!("False"), &json!("PodFailed")));
        }
    }

    #[test]
    fn the_restart_count_outlives_the_container() {
        let mut pod = pod("Always");
        let reported = json!({"name": "a", "restartCount": 3, "containerID": "skein://u/a/3", "ready": true});
        pod.0["status"]["containerStatuses"] = json!([reported]);
        let status = &status_with(&pod, None)["containerStatuses"][0];
        assert_eq!((&status["restartCount"], &status["containerID"]), (&json!(3), &json!("skein://u/a/3")));
        assert_eq!(status["ready"], false);

        // A previous agent reported how the first attempt ended.
        let before = json!({"terminated": {"exitCode": 3}});
        pod.0["status"]["containerStatuses"][0] =
            json!({"name": "a", "restartCount": 0, "lastState": before});
        assert_eq!(status_with(&pod, Some(running()))["containerStatuses"][0]["lastState"], before);
    }

    #[test]
    fn the_running_image_is_reported_until_the_new_one_starts() {
        let mut pod = pod("Never");
        let state = |image_name: Option<&str>, status| {
            let name = ContainerName::new("a").unwrap();
            let image = Digest::of(b"x");
            ContainerState { name, attempt: 0, image, image_name: image_name.map(String::from), status }
        };

        let by_older_agent = status_with(&pod, Some(running()));
        assert!(
            !is_replaced(&pod, &state(None, running())) && !is_replaced(&pod, &state(Some("x"), running()))
        );

        pod.0["spec"]["containers"][0]["image"] = json!("y");
        assert!(!is_replaced(&pod, &state(None, running())), "its image is unknown");

        pod.0["status"] = by_older_agent;
        for name in [None, Some("x")] {
            assert!(
                is_replaced(&pod, &state(name, running())) && is_replaced(&pod, &state(name, exited(143)))
            );
        }

        assert!(!is_replaced(&pod, &state(Some("y"), running())));
        let stopped = &status_with(&pod, Some(exited(143)))["containerStatuses"][0];
        assert_eq!(stopped["image"], "x");
        assert_eq!(stopped["state"]["waiting"]["reason"], "ContainerCreating");

        pod.0["status"]["containerStatuses"][0]["state"] = json!({"terminated": {"exitCode": 0}});
        assert!(!is_replaced(&pod, &state(Some("x"), exited(0))), "it had ended before");
    }

    /// Reports the running pod twice, and returns the status and reason of its Ready condition.
    fn readiness(pod: &mut Object) -> String {
        pod.0["status"] = status_with(pod, Some(running()));
        assert_eq!(status_with(pod, Some(running())), pod.0["status"]);
        let ready = Pod::of(pod).status().conditions().find(|found| found.type_() == "Ready").unwrap();
        format!("{} {}", ready.status().as_str(), ready.reason())
    }

    #[test]
    fn readiness_requires_all_gates() {
        let mut pod = pod("Always");
        pod.0["spec"]["readinessGates"] = json!([{"conditionType": "a.test/b"}]);

        let unmet = "False ReadinessGatesNotReady";
        for (gate, expected) in
            [(None, unmet), (Some("False"), unmet), (Some("True"), "True "), (None, unmet)]
        {
            Pod::edit(&mut pod).status().conditions().retain(|found| found.type_() != "a.test/b");
            if let Some(status) = gate {
                Pod::edit(&mut pod).status().conditions().push(json!({"type": "a.test/b", "status": status}));
            }
            assert_eq!(readiness(&mut pod), expected, "{gate:?}");
        }
    }

    #[test]
    fn readiness_from_before_gates_is_kept() {
        let mut pod = pod("Always");
        assert_eq!(readiness(&mut pod), "True ");

        pod.0["spec"]["readinessGates"] = json!([{"conditionType": "a.test/b"}]);
        assert_eq!(readiness(&mut pod), "True ");

        pod.0["status"] = status_with(&pod, Some(exited(1)));
        assert_eq!(readiness(&mut pod), "True ", "also after a restart");
    }

    #[test]
    fn the_same_facts_give_the_same_status() {
        let mut pod = pod("Always");
        let first = status_with(&pod, Some(running()));
        pod.0["status"] = first.clone();
        assert_eq!(status_with(&pod, Some(running())), first);
        assert_eq!(first["containerStatuses"][0]["ready"], true);
    }

    #[test]
    fn crashed_container_shows_exit_and_back_off() {
        let status = status_with(&pod("Always"), Some(exited(3)));
        let container = &status["containerStatuses"][0];
        assert_eq!(container["state"]["waiting"]["reason"], "CrashLoopBackOff");
        assert_eq!(container["lastState"]["terminated"]["exitCode"], 3);

        let ContainerStatus::Exited(exit) = exited(137) else { unreachable!() };
        let lost = ContainerStatus::Exited(Exit { reason: ExitReason::ShimLost, ..exit });
        let status = status_with(&pod("Always"), Some(lost));
        assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["reason"], "ContainerCreating");
    }
}
