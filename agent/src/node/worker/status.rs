//! Computes a pod's `PodStatus`: phase, conditions and container states. The next action is computed in
//! [`super::plan`].

use std::collections::BTreeMap;

use api::{Object, containers, duration};
use jiff::Timestamp;
use runtime::state::{ContainerState, ContainerStatus, Exit, ExitReason};
use serde_json::{Value, json};

use super::plan::{init_policy, is_sidecar, leaves, restarts, told};
use super::probes::Probes;

/// Why a container is not running, where the node knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Waiting {
    pub reason: &'static str,
    pub message: String,
}

/// What the status is made of.
pub struct Seen<'a> {
    pub containers: &'a [ContainerState],
    pub waiting: &'a BTreeMap<String, Waiting>,
    pub pod_ip: Option<String>,
    pub host_ip: &'a str,
    pub probes: &'a Probes,
    /// The last exit of each container before the present one.
    pub earlier: &'a BTreeMap<String, Exit>,
    pub now: Timestamp,
}

/// The new status of `pod`; equal to the old one when nothing that it shows has changed.
pub fn of(pod: &Object, seen: &Seen<'_>) -> Value {
    let old = &pod.0["status"];
    let policy = pod.text("/spec/restartPolicy");
    let specs = pod.list("/spec/initContainers");
    let init = specs.iter().map(|spec| {
        let mut status = container(pod, spec, init_policy(policy, spec), "PodInitializing", seen);
        if !is_sidecar(spec) {
            // One that has done its work is ready; it was never more than that.
            status["ready"] = json!(has_succeeded(&status));
        }
        status
    });
    let init: Vec<Value> = init.collect();
    let is_done = |(spec, status): (&Value, &Value)| match is_sidecar(spec) {
        true => status["started"] == true,
        false => has_succeeded(status),
    };
    let main = pod
        .list("/spec/containers")
        .iter()
        .map(|spec| container(pod, spec, policy, "ContainerCreating", seen));
    let mut main: Vec<Value> = main.collect();
    let has_begun = main.iter().any(|status| status.get("containerID").is_some());
    let initialized = has_begun || specs.iter().zip(&init).all(is_done);
    if !initialized && cut_off(pod).is_none() {
        main.iter_mut()
            .for_each(|status| status["state"] = json!({"waiting": {"reason": "PodInitializing"}}));
    }
    let phase = match pod.text("/status/phase") {
        ended @ ("Succeeded" | "Failed") => ended,
        _ => phase(policy, specs, &init, &main),
    };
    let mut status = json!({
        "phase": phase, "hostIP": seen.host_ip, "hostIPs": [{"ip": seen.host_ip}],
        "startTime": old.get("startTime").cloned().unwrap_or_else(|| json!(duration::rfc3339(seen.now))),
        "containerStatuses": main, "observedGeneration": pod.generation(),
    });
    for kept in ["qosClass", "reason", "message", "nominatedNodeName"] {
        if let Some(value) = old.get(kept) {
            status[kept] = value.clone();
        }
    }
    if !init.is_empty() {
        status["initContainerStatuses"] = json!(init);
    }
    let ephemeral = pod.list("/spec/ephemeralContainers").iter().map(|spec| {
        let mut status = container(pod, spec, "Never", "ContainerCreating", seen);
        // Nobody counts on it.
        status["ready"] = json!(false);
        status
    });
    let ephemeral: Vec<Value> = ephemeral.collect();
    if !ephemeral.is_empty() {
        status["ephemeralContainerStatuses"] = json!(ephemeral);
    }
    if let Some(ip) = &seen.pod_ip {
        status["podIP"] = json!(ip);
        status["podIPs"] = json!([{"ip": ip}]);
    }
    let sidecars = specs.iter().zip(&init).filter(|(spec, _)| is_sidecar(spec)).map(|(_, status)| status);
    let ready = phase != "Failed" && main.iter().chain(sidecars).all(|status| status["ready"] == true);
    status["conditions"] = conditions(old, phase, initialized, ready, seen);
    status
}

/// Why the pod was ended from outside, whatever its containers did: one that has not begun waits for nothing else.
fn cut_off(pod: &Object) -> Option<&str> {
    let reason = pod.text("/status/reason");
    (pod.text("/status/phase") == "Failed" && !reason.is_empty()).then_some(reason)
}

/// Whether the pod's status tells how each of these containers has ended.
pub fn tells_all_ends(pod: &Object, containers: &[ContainerState]) -> bool {
    let has_ended = |told: &Value| told.pointer("/state/terminated").is_some();
    containers.iter().all(|container| told(pod, container.name.as_str()).is_some_and(has_ended))
}

/// The name of the image that a container has. Of one that an older agent has started, only its pod's status knows it.
pub fn image<'a>(pod: &'a Object, state: &'a ContainerState) -> Option<&'a str> {
    let told = told(pod, state.name.as_str()).filter(|told| told["containerID"] == id_of(pod, state));
    state.image_name.as_deref().or_else(|| told?["image"].as_str())
}

/// Whether a container is to start anew, as its pod names another image by now, or somebody has started it again. One that has ended for good does not, nor does an
/// init container that is at work or has done it.
pub fn is_replaced(pod: &Object, state: &ContainerState) -> bool {
    if state.attempt < containers::run(pod) {
        return true;
    }
    let name = state.name.as_str();
    let is_own = |spec: &&Value| spec["name"] == name;
    let init = pod.list("/spec/initContainers").iter().find(is_own);
    let Some(spec) = init.or_else(|| pod.list("/spec/containers").iter().find(is_own)) else { return false };
    let has_failed = matches!(&state.status, ContainerStatus::Exited(exit) if exit.code != 0);
    let is_over = told(pod, name).is_some_and(|told| {
        told["containerID"] == id_of(pod, state) && told.pointer("/state/terminated").is_some()
    });
    image(pod, state).is_some_and(|image| spec["image"] != image)
        && !is_over
        && (has_failed || init.is_none_or(is_sidecar))
}

fn id_of(pod: &Object, state: &ContainerState) -> String {
    container_id(pod, state.name.as_str(), state.attempt)
}

/// `idle` is why it waits if nothing else is known.
fn container(pod: &Object, spec: &Value, policy: &str, idle: &'static str, seen: &Seen<'_>) -> Value {
    let name = spec["name"].as_str().unwrap_or("");
    let found = seen.containers.iter().find(|state| state.name.as_str() == name);
    let mut status = json!({
        "name": name, "image": spec["image"], "imageID": "", "ready": false, "started": false,
        "restartCount": found.map_or(0, |state| state.attempt), "state": {}, "lastState": {},
    });
    if found.is_none() {
        if let Some(digest) = containers::image(pod).filter(|_| pod.text("/spec/containers/0/name") == name) {
            status["imageID"] = json!(digest);
        }
        // Between two attempts, or lost with the machine: what was told stays true.
        for field in ["restartCount", "containerID"] {
            if let Some(value) = told(pod, name).and_then(|told| told.get(field)) {
                status[field] = value.clone();
            }
        }
    }
    // An earlier agent may have told how the attempt before this one ended.
    if let Some(told) = told(pod, name).filter(|told| told["restartCount"] == status["restartCount"])
        && told["lastState"].is_object()
    {
        status["lastState"] = told["lastState"].clone();
    }
    if let Some(earlier) = seen.earlier.get(name) {
        status["lastState"] = json!({"terminated": terminated(earlier)});
    }
    let waiting = |reason: &'static str| match (cut_off(pod), seen.waiting.get(name)) {
        (Some(reason), _) => json!({"waiting": {"reason": reason}}),
        (None, Some(waiting)) => json!({"waiting": {"reason": waiting.reason, "message": waiting.message}}),
        (None, None) => json!({"waiting": {"reason": reason}}),
    };
    let Some(state) = found else {
        status["state"] = waiting(idle);
        return status;
    };
    status["imageID"] = json!(state.image.to_string());
    status["containerID"] = json!(id_of(pod, state));
    if let Some(image) = image(pod, state) {
        status["image"] = json!(image);
    }
    let replaced = is_replaced(pod, state);
    match &state.status {
        ContainerStatus::Creating => status["state"] = waiting(idle),
        ContainerStatus::Running(started) => {
            status["state"] = json!({"running": {"startedAt": seconds(started.started_at)}});
            status["ready"] = json!(seen.probes.ready(name));
            status["started"] = json!(seen.probes.started(name));
        }
        ContainerStatus::Exited(exit)
            if (replaced || restarts(policy, exit.code) && !containers::is_last_try(pod, state.attempt))
                && !leaves(pod)
                && containers::stopped(pod).is_none() =>
        {
            status["lastState"] = json!({"terminated": terminated(exit)});
            // Lost with its shim or machine, it comes back at once.
            let at_once = replaced || exit.reason == ExitReason::ShimLost;
            status["state"] = waiting(if at_once { idle } else { "CrashLoopBackOff" });
        }
        ContainerStatus::Exited(exit) => status["state"] = json!({"terminated": terminated(exit)}),
    }
    status
}

/// The id of one attempt of a container.
pub fn container_id(pod: &Object, name: &str, attempt: u32) -> String {
    format!("skein://{}/{name}/{attempt}", pod.uid())
}

fn seconds(time: runtime::clock::Timestamp) -> String {
    Timestamp::from_second(time.seconds()).map(|time| time.to_string()).unwrap_or_default()
}

fn terminated(exit: &Exit) -> Value {
    let mut ended = json!({
        "exitCode": exit.code, "reason": exit.reason.as_str(),
        "startedAt": exit.started_at.map(seconds), "finishedAt": seconds(exit.finished_at),
    });
    if let Some(signal) = exit.signal {
        ended["signal"] = json!(signal);
    }
    if !exit.message.is_empty() {
        ended["message"] = json!(exit.message);
    }
    ended
}

fn exit_code(status: &Value) -> Option<i64> {
    status.pointer("/state/terminated/exitCode").and_then(Value::as_i64)
}

fn has_succeeded(status: &Value) -> bool {
    exit_code(status) == Some(0)
}

fn phase(policy: &str, specs: &[Value], init: &[Value], main: &[Value]) -> &'static str {
    let failed = |(spec, status): (&Value, &Value)| {
        !is_sidecar(spec) && exit_code(status).is_some_and(|code| code != 0)
    };
    if policy == "Never" && specs.iter().zip(init).any(failed) {
        return "Failed";
    }
    // Sidecars that still run are part of it; how they end is not.
    let is_over = main.iter().all(|status| exit_code(status).is_some())
        && init.iter().all(|status| status.pointer("/state/running").is_none());
    if !main.is_empty() && is_over {
        return if main.iter().all(has_succeeded) { "Succeeded" } else { "Failed" };
    }
    let begun = |status: &Value| {
        status.pointer("/state/running").is_some()
            || exit_code(status).is_some()
            || status["restartCount"].as_i64() > Some(0)
            || status.pointer("/lastState/terminated").is_some()
    };
    if main.iter().any(begun) { "Running" } else { "Pending" }
}

fn conditions(old: &Value, phase: &str, initialized: bool, ready: bool, seen: &Seen<'_>) -> Value {
    let why = match phase {
        "Succeeded" => "PodCompleted",
        "Failed" => "PodFailed",
        _ => "ContainersNotReady",
    };
    let wanted = [
        ("PodReadyToStartContainers", seen.pod_ip.is_some(), ""),
        ("Initialized", initialized || phase == "Succeeded", "ContainersNotInitialized"),
        ("Ready", ready && initialized, why),
        ("ContainersReady", ready, why),
    ];
    let mut list: Vec<Value> =
        wanted.iter().map(|(name, holds, reason)| condition(old, name, *holds, reason, seen.now)).collect();
    // What others have written stays: the scheduler, whoever evicts.
    let others = old["conditions"].as_array().into_iter().flatten();
    list.extend(others.filter(|other| wanted.iter().all(|(name, ..)| other["type"] != *name)).cloned());
    if !list.iter().any(|condition| condition["type"] == "PodScheduled") {
        list.push(condition(old, "PodScheduled", true, "", seen.now));
    }
    json!(list)
}

/// A condition; its transition time stays while its status does.
fn condition(old: &Value, name: &str, holds: bool, reason: &str, now: Timestamp) -> Value {
    let status = if holds { "True" } else { "False" };
    let before = old["conditions"]
        .as_array()
        .into_iter()
        .flatten()
        .find(|c| c["type"] == name && c["status"] == status);
    let since = before
        .map_or_else(|| json!(duration::rfc3339(now)), |condition| condition["lastTransitionTime"].clone());
    let mut made = json!({"type": name, "status": status, "lastTransitionTime": since});
    if !holds && !reason.is_empty() {
        made["reason"] = json!(reason);
    }
    made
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

    fn seen_with(pod: &Object, status: Option<ContainerStatus>) -> Value {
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
        let (waiting, earlier, probes) = (BTreeMap::new(), BTreeMap::new(), Probes::default());
        of(
            pod,
            &Seen {
                containers: &containers,
                waiting: &waiting,
                pod_ip: Some("10.42.0.2".into()),
                host_ip: "10.0.0.1",
                earlier: &earlier,
                probes: &probes,
                now: Timestamp::from_second(100).unwrap(),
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
    fn phases_follow_the_containers() {
        for (policy, status, phase) in [
            ("Always", None, "Pending"),
            ("Always", Some(running()), "Running"),
            ("Always", Some(exited(0)), "Running"),
            ("OnFailure", Some(exited(0)), "Succeeded"),
            ("OnFailure", Some(exited(1)), "Running"),
            ("Never", Some(exited(1)), "Failed"),
        ] {
            assert_eq!(seen_with(&pod(policy), status)["phase"], phase, "{policy}");
        }
    }

    #[test]
    fn the_end_of_a_container_that_was_never_told_to_run_is_told() {
        let mut pod = pod("Always");
        let containers = |status| {
            let (name, image) = (ContainerName::new("a").unwrap(), Digest::of(b"x"));
            [ContainerState { name, attempt: 0, image, image_name: None, status }]
        };
        // Ended from outside before anything was reported.
        pod.0["status"] = json!({"phase": "Failed", "reason": "DeadlineExceeded"});
        assert!(!tells_all_ends(&pod, &containers(running())));
        pod.0["status"] = seen_with(&pod, Some(exited(137)));
        assert_eq!(pod.text("/status/reason"), "DeadlineExceeded");
        assert!(tells_all_ends(&pod, &containers(exited(137))) && tells_all_ends(&pod, &[]));
    }

    #[test]
    fn a_pod_that_ends_before_its_containers_began_says_so_everywhere() {
        let mut pod = pod("Always");
        pod.0["spec"]["initContainers"] = json!([{"name": "i", "image": "x"}]);
        pod.0["status"] = json!({"phase": "Failed", "reason": "DeadlineExceeded"});
        let status = seen_with(&pod, None);
        for list in ["initContainerStatuses", "containerStatuses"] {
            assert_eq!(
                status[list][0]["state"],
                json!({"waiting": {"reason": "DeadlineExceeded"}}),
                "{list}"
            );
        }
        let running = seen_with(&pod, Some(running()));
        for status in [status, running] {
            let conditions = status["conditions"].as_array().unwrap();
            let ready = conditions.iter().find(|condition| condition["type"] == "Ready").unwrap();
            assert_eq!((&ready["status"], &ready["reason"]), (&json!("False"), &json!("PodFailed")));
        }
    }

    #[test]
    fn restarts_are_not_forgotten_with_the_container() {
        let mut pod = pod("Always");
        let told = json!({"name": "a", "restartCount": 3, "containerID": "skein://u/a/3", "ready": true});
        pod.0["status"]["containerStatuses"] = json!([told]);
        let status = &seen_with(&pod, None)["containerStatuses"][0];
        assert_eq!((&status["restartCount"], &status["containerID"]), (&json!(3), &json!("skein://u/a/3")));
        assert_eq!(status["ready"], false);
        // Another agent has told how the first attempt ended.
        let before = json!({"terminated": {"exitCode": 3}});
        pod.0["status"]["containerStatuses"][0] =
            json!({"name": "a", "restartCount": 0, "lastState": before});
        assert_eq!(seen_with(&pod, Some(running()))["containerStatuses"][0]["lastState"], before);
    }

    #[test]
    fn the_image_that_runs_is_told_until_the_other_one_does() {
        let mut pod = pod("Never");
        let state = |image_name: Option<&str>, status| {
            let (name, image) = (ContainerName::new("a").unwrap(), Digest::of(b"x"));
            ContainerState { name, attempt: 0, image, image_name: image_name.map(String::from), status }
        };
        let by_older_agent = seen_with(&pod, Some(running()));
        assert!(
            !is_replaced(&pod, &state(None, running())) && !is_replaced(&pod, &state(Some("x"), running()))
        );
        pod.0["spec"]["containers"][0]["image"] = json!("y");
        assert!(!is_replaced(&pod, &state(None, running())), "nobody knows what it has");
        pod.0["status"] = by_older_agent;
        for name in [None, Some("x")] {
            assert!(
                is_replaced(&pod, &state(name, running())) && is_replaced(&pod, &state(name, exited(143)))
            );
        }
        assert!(!is_replaced(&pod, &state(Some("y"), running())));
        let stopped = &seen_with(&pod, Some(exited(143)))["containerStatuses"][0];
        assert_eq!(stopped["image"], "x");
        assert_eq!(stopped["state"]["waiting"]["reason"], "ContainerCreating");
        pod.0["status"]["containerStatuses"][0]["state"] = json!({"terminated": {"exitCode": 0}});
        assert!(!is_replaced(&pod, &state(Some("x"), exited(0))), "it had ended before");
    }

    #[test]
    fn the_same_facts_give_the_same_status() {
        let mut pod = pod("Always");
        let first = seen_with(&pod, Some(running()));
        pod.0["status"] = first.clone();
        assert_eq!(seen_with(&pod, Some(running())), first);
        assert_eq!(first["containerStatuses"][0]["ready"], true);
    }

    #[test]
    fn a_crash_shows_its_end_and_that_it_waits() {
        let status = seen_with(&pod("Always"), Some(exited(3)));
        let container = &status["containerStatuses"][0];
        assert_eq!(container["state"]["waiting"]["reason"], "CrashLoopBackOff");
        assert_eq!(container["lastState"]["terminated"]["exitCode"], 3);
        let ContainerStatus::Exited(exit) = exited(137) else { unreachable!() };
        let lost = ContainerStatus::Exited(Exit { reason: ExitReason::ShimLost, ..exit });
        let status = seen_with(&pod("Always"), Some(lost));
        assert_eq!(status["containerStatuses"][0]["state"]["waiting"]["reason"], "ContainerCreating");
    }
}
