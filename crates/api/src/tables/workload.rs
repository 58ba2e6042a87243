//! Table cells for pods and workloads, including kubectl's derived statuses (`CrashLoopBackOff`, `Completed`,
//! `Terminating`).

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{age_cell, format_span, join, or_none, selector};
use crate::containers::lifecycle;
use crate::duration::age;
use crate::object::Object;
use crate::selector::LabelSelector;

pub fn pod(object: &Object, now: Timestamp) -> Vec<Value> {
    let main = object.list("/status/containerStatuses").iter();
    let init = object.list("/status/initContainerStatuses").iter();
    let is_sidecar_status = |status: &&Value| is_sidecar(object, status);
    let long_running: Vec<&Value> = main.chain(init.clone().filter(is_sidecar_status)).collect();
    let ready = long_running.iter().filter(|status| status["ready"] == true).count();

    let sidecars =
        object.list("/spec/initContainers").iter().filter(|spec| spec["restartPolicy"] == "Always");
    let total = object.list("/spec/containers").len() + sidecars.count();
    let is_initializing = init.len() > 0 && !is_initialized(object);
    let restart_statuses = if is_initializing { init.collect() } else { long_running };

    vec![
        json!(object.name()),
        json!(format!("{ready}/{total}")),
        json!(pod_status(object)),
        json!(restarts(&restart_statuses, now)),
        age_cell(object, now),
        or_none(object.text("/status/podIP").to_string()),
        or_none(object.text("/spec/nodeName").to_string()),
        or_none(object.text("/status/nominatedNodeName").to_string()),
        or_none(readiness_gates(crate::typed::Pod::of(object))),
    ]
}

/// How many of the pod's readiness gates are met; empty if it has none.
fn readiness_gates(pod: crate::typed::Pod<'_>) -> String {
    let gates = pod.spec().readiness_gates().map(|gate| gate.condition_type());
    let is_met = |gate: &&str| {
        pod.status()
            .conditions()
            .any(|condition| condition.type_() == *gate && condition.status().as_str() == "True")
    };
    match gates.len() {
        0 => String::new(),
        total => format!("{}/{total}", gates.filter(is_met).count()),
    }
}

/// Whether this is the status of an init container that runs beside the others.
fn is_sidecar(object: &Object, status: &Value) -> bool {
    let mut init = object.list("/spec/initContainers").iter();
    init.any(|spec| spec["name"] == status["name"] && spec["restartPolicy"] == "Always")
}

fn is_initialized(object: &Object) -> bool {
    let conditions = object.list("/status/conditions");
    let initialized_condition = conditions.iter().find(|condition| condition["type"] == "Initialized");
    initialized_condition.is_some_and(|condition| condition["status"] == "True")
}

fn restarts(statuses: &[&Value], now: Timestamp) -> String {
    let count: i64 = statuses.iter().filter_map(|status| status["restartCount"].as_i64()).sum();
    let last = statuses
        .iter()
        .filter_map(|status| status.pointer("/lastState/terminated/finishedAt")?.as_str())
        .max();

    match last {
        Some(time) if count > 0 => format!("{count} ({} ago)", age(Some(time), now)),
        _ => count.to_string(),
    }
}

/// The `Status` cell of a pod, derived as kubectl users expect it.
pub fn pod_status(object: &Object) -> String {
    let mut status = match object.text("/status/reason") {
        "" => object.text("/status/phase").to_string(),
        reason => reason.to_string(),
    };
    if status.is_empty() {
        status = "Pending".into();
    }
    if object.list("/status/conditions").iter().any(|condition| condition["reason"] == "SchedulingGated") {
        status = "SchedulingGated".into();
    }

    if let Some(init) = init_status(object) {
        status = init;
    } else {
        // In reverse, so that the first container with a reason decides.
        for container in object.list("/status/containerStatuses").iter().rev() {
            if let Some(reason) = container_reason(container) {
                status = reason;
            }
        }
    }

    let has_ready_container = object.list("/status/containerStatuses").iter().any(|c| c["ready"] == true);
    if status == "Completed" && has_ready_container {
        status = "Running".into();
    }

    match status.as_str() {
        "ContainerCreating" if lifecycle::is_unstarted(object) && lifecycle::is_prepared(object) => {
            status = "Created".into()
        }
        "Running" if lifecycle::is_paused(object) => status = "Paused".into(),
        _ => {}
    }

    if object.is_deleting() {
        status =
            if object.text("/status/reason") == "NodeLost" { "Unknown".into() } else { "Terminating".into() };
    }

    status
}

fn container_reason(container: &Value) -> Option<String> {
    let state = &container["state"];
    let text = |pointer: &str| state.pointer(pointer).and_then(Value::as_str).filter(|text| !text.is_empty());
    if let Some(reason) = text("/waiting/reason").or_else(|| text("/terminated/reason")) {
        // The container went down with its node or its shim.
        return Some(if reason == "ShimLost" { "Interrupted" } else { reason }.to_string());
    }

    let termination = state.get("terminated")?;
    match termination["signal"].as_i64() {
        Some(signal) if signal != 0 => Some(format!("Signal:{signal}")),
        _ => Some(format!("ExitCode:{}", termination["exitCode"])),
    }
}

fn init_status(object: &Object) -> Option<String> {
    let statuses = object.list("/status/initContainerStatuses");
    let total = object.list("/spec/initContainers").len();

    if is_initialized(object) {
        return None;
    }

    for (index, status) in statuses.iter().enumerate() {
        let termination = status.pointer("/state/terminated");
        let is_running_sidecar = status["started"] == true && is_sidecar(object, status);
        if termination.is_some_and(|termination| termination["exitCode"] == 0) || is_running_sidecar {
            continue;
        }

        return Some(match container_reason(status) {
            Some(reason) if reason != "PodInitializing" => format!("Init:{reason}"),
            _ => format!("Init:{index}/{total}"),
        });
    }

    None
}

fn containers(object: &Object) -> (Value, Value) {
    containers_at(object, "/spec/template/spec/containers")
}

fn containers_at(object: &Object, pointer: &str) -> (Value, Value) {
    let list = object.list(pointer);
    let texts = |field: &str| join(list.iter().filter_map(|c| c[field].as_str().map(String::from)));
    (json!(texts("name")), json!(texts("image")))
}

pub fn deployment(object: &Object, now: Timestamp) -> Vec<Value> {
    let (names, images) = containers(object);
    let desired = object.int("/spec/replicas");
    vec![
        json!(object.name()),
        json!(format!("{}/{desired}", object.int("/status/readyReplicas"))),
        json!(object.int("/status/updatedReplicas")),
        json!(object.int("/status/availableReplicas")),
        age_cell(object, now),
        names,
        images,
        selector(object.0.pointer("/spec/selector/matchLabels")),
    ]
}

pub fn replica_set(object: &Object, now: Timestamp) -> Vec<Value> {
    let (names, images) = containers(object);
    vec![
        json!(object.name()),
        json!(object.int("/spec/replicas")),
        json!(object.int("/status/replicas")),
        json!(object.int("/status/readyReplicas")),
        age_cell(object, now),
        names,
        images,
        super::or_none(
            LabelSelector::of_workload(object).map(|selector| selector.to_string()).unwrap_or_default(),
        ),
    ]
}

pub fn pod_template(object: &Object, _now: Timestamp) -> Vec<Value> {
    let (names, images) = containers_at(object, "/template/spec/containers");
    vec![json!(object.name()), names, images, selector(object.0.pointer("/template/metadata/labels"))]
}

pub fn stateful_set(object: &Object, now: Timestamp) -> Vec<Value> {
    let (names, images) = containers(object);
    vec![
        json!(object.name()),
        json!(format!("{}/{}", object.int("/status/readyReplicas"), object.int("/spec/replicas"))),
        age_cell(object, now),
        names,
        images,
    ]
}

pub fn daemon_set(object: &Object, now: Timestamp) -> Vec<Value> {
    let (names, images) = containers(object);
    let count = |field: &str| json!(object.int(&format!("/status/{field}")));
    vec![
        json!(object.name()),
        count("desiredNumberScheduled"),
        count("currentNumberScheduled"),
        count("numberReady"),
        count("updatedNumberScheduled"),
        count("numberAvailable"),
        selector(object.0.pointer("/spec/template/spec/nodeSelector")),
        age_cell(object, now),
        names,
        images,
        selector(object.0.pointer("/spec/selector/matchLabels")),
    ]
}

pub fn controller_revision(object: &Object, now: Timestamp) -> Vec<Value> {
    let mut owners = object.list("/metadata/ownerReferences").iter();
    let controller = owners.find(|owner| owner["controller"] == true).map(|owner| {
        let text = |field: &str| owner[field].as_str().unwrap_or("");
        let group = text("apiVersion").split_once('/').map(|(group, _)| format!(".{group}"));
        format!("{}{}/{}", text("kind").to_lowercase(), group.unwrap_or_default(), text("name"))
    });

    vec![
        json!(object.name()),
        or_none(controller.unwrap_or_default()),
        json!(object.int("/revision")),
        age_cell(object, now),
    ]
}

pub fn cron_job(object: &Object, now: Timestamp) -> Vec<Value> {
    let (names, images) = containers_at(object, "/spec/jobTemplate/spec/template/spec/containers");
    let last = match object.text("/status/lastScheduleTime") {
        "" => "<none>".to_string(),
        time => age(Some(time), now),
    };

    vec![
        json!(object.name()),
        json!(object.text("/spec/schedule")),
        or_none(object.text("/spec/timeZone").to_string()),
        json!(if object.0.pointer("/spec/suspend") == Some(&json!(true)) { "True" } else { "False" }),
        json!(object.list("/status/active").len()),
        json!(last),
        age_cell(object, now),
        names,
        images,
        selector(object.0.pointer("/spec/jobTemplate/spec/selector/matchLabels")),
    ]
}

pub fn job(object: &Object, now: Timestamp) -> Vec<Value> {
    let (names, images) = containers(object);
    let has_condition = |condition_type: &str| {
        object.list("/status/conditions").iter().any(|c| c["type"] == condition_type && c["status"] == "True")
    };
    let status = if has_condition("Complete") {
        "Complete"
    } else if has_condition("Failed") {
        "Failed"
    } else if object.is_deleting() {
        "Terminating"
    } else if has_condition("Suspended") {
        "Suspended"
    } else if has_condition("FailureTarget") {
        "FailureTarget"
    } else if has_condition("SuccessCriteriaMet") {
        "SuccessCriteriaMet"
    } else {
        "Running"
    };

    let desired_completions = match (&object.0["spec"]["completions"], object.int("/spec/parallelism")) {
        (Value::Null, parallelism @ 2..) => format!("1 of {parallelism}"),
        (Value::Null, _) => "1".into(),
        (completions, _) => completions.to_string(),
    };

    vec![
        json!(object.name()),
        json!(status),
        json!(format!("{}/{desired_completions}", object.int("/status/succeeded"))),
        json!(format_span(object.text("/status/startTime"), object.text("/status/completionTime"), now)),
        age_cell(object, now),
        names,
        images,
        selector(object.0.pointer("/spec/selector/matchLabels")),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod_with(status: Value) -> Object {
        Object(json!({"metadata": {"name": "p"}, "spec": {"containers": [{}, {}]}, "status": status}))
    }

    #[test]
    fn pod_status_is_derived() {
        let waiting = json!({"phase": "Pending", "containerStatuses": [{"state": {"waiting": {"reason": "CrashLoopBackOff"}}}]});
        assert_eq!(pod_status(&pod_with(waiting)), "CrashLoopBackOff");

        let done = json!({"phase": "Succeeded", "containerStatuses": [{"state": {"terminated": {"reason": "Completed", "exitCode": 0}}}]});
        assert_eq!(pod_status(&pod_with(done)), "Completed");

        let mut deleted = pod_with(json!({"phase": "Running"}));
        deleted.set(&["metadata", "deletionTimestamp"], json!("2026-01-01T00:00:00Z"));
        assert_eq!(pod_status(&deleted), "Terminating");

        let init = json!({"phase": "Pending", "initContainerStatuses": [{"state": {"running": {}}}]});
        assert_eq!(pod_status(&pod_with(init)), "Init:0/0");
    }

    #[test]
    fn sidecars_count_as_containers() {
        let mut pod = pod_with(json!({}));
        pod.0["spec"]["initContainers"] = json!([{"name": "s", "restartPolicy": "Always"}, {"name": "i"}]);

        let up = |name: &str| json!({"name": name, "ready": true, "started": true, "restartCount": 1, "state": {"running": {}}});
        let initialized = |status: &str| json!([{"type": "Initialized", "status": status}]);
        let cells = |pod: &Object| super::pod(pod, Timestamp::UNIX_EPOCH)[1..4].to_vec();
        pod.0["status"] = json!({"phase": "Pending", "conditions": initialized("False"), "initContainerStatuses": [up("s"), {"name": "i", "state": {"running": {}}}]});
        assert_eq!(cells(&pod), [json!("1/3"), json!("Init:1/2"), json!("1")]);

        pod.0["status"] = json!({"phase": "Running", "conditions": initialized("True"), "initContainerStatuses": [up("s"), {"name": "i", "restartCount": 5}], "containerStatuses": [up("a"), up("b")]});
        assert_eq!(cells(&pod), [json!("3/3"), json!("Running"), json!("3")]);
    }

    #[test]
    fn job_completions_match_kubectl() {
        for (spec, expected) in [
            (json!({"completions": 3, "parallelism": 2}), "2/3"),
            (json!({"parallelism": 2}), "2/1 of 2"),
            (json!({"parallelism": 1}), "2/1"),
        ] {
            let object = Object(json!({"spec": spec, "status": {"succeeded": 2}}));
            assert_eq!(job(&object, Timestamp::UNIX_EPOCH)[2], expected);
        }
    }

    #[test]
    fn restarts_show_the_last_time() {
        let statuses = json!([{"ready": true, "restartCount": 3, "lastState": {"terminated": {"finishedAt": "1970-01-01T00:00:00Z"}}}]);
        let cells = pod(
            &pod_with(json!({"phase": "Running", "containerStatuses": statuses})),
            Timestamp::from_second(300).unwrap(),
        );
        assert_eq!(cells[1], "1/2");
        assert_eq!(cells[3], "3 (5m ago)");
    }
}
