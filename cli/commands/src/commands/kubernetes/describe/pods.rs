//! The `describe` layout for pods and workloads, in kubectl's field order.
//!
//! It makes no requests: related objects are passed in.

use api::typed::Pod;
use serde_json::Value;

use super::page::{
    Page, bool_text, conditions, items, labels, name_and_namespace, owner, pairs, plain, text_at, text_or,
};
use crate::commands::docker::containers::ports;

pub fn pod(object: &Value) -> Page {
    let mut page = Page::default();
    name_and_namespace(&mut page, object);

    let spec = Pod::new(object).spec();
    let status = Pod::new(object).status();
    page.optional_field(0, "Priority", &spec.priority().into());
    page.optional_field(0, "Priority Class Name", &spec.priority_class_name().into());
    page.optional_field(0, "NominatedNodeName", &status.nominated_node_name().into());

    let node = text_at(object, "/spec/nodeName");
    let host = text_at(object, "/status/hostIP");
    page.field(0, "Node", if node.is_empty() { "<none>".into() } else { format!("{node}/{host}") });
    page.optional_field(0, "Start Time", &object["status"]["startTime"]);
    labels(&mut page, object);

    let status = match object["metadata"]["deletionTimestamp"].as_str() {
        Some(time) => format!("Terminating (until {time})"),
        None => text_at(object, "/status/phase"),
    };
    page.field(0, "Status", status);
    page.optional_field(0, "Reason", &object["status"]["reason"]);
    page.optional_field(0, "Message", &object["status"]["message"]);

    page.field(0, "IP", text_or(object, "/status/podIP", "<none>"));
    owner(&mut page, object);
    containers(&mut page, 0, &object["spec"], &object["status"]);

    if !spec.readiness_gates().is_empty() {
        page.list(
            0,
            "Readiness Gates",
            spec.readiness_gates().map(|gate| gate.condition_type().into()).collect(),
        );
    }

    conditions(&mut page, object, &[("Type", "type"), ("Status", "status"), ("Reason", "reason")]);
    volumes(&mut page, 0, &object["spec"]);
    page.optional_field(0, "QoS Class", &object["status"]["qosClass"]);
    page.pairs(0, "Node-Selectors", &object["spec"]["nodeSelector"]);
    page.list(0, "Tolerations", items(object, "/spec/tolerations").iter().map(toleration).collect());

    page
}

fn toleration(toleration: &Value) -> String {
    let value = text_at(toleration, "/value");
    let mut text = plain(&toleration["key"]);
    if !value.is_empty() {
        text = format!("{text}={value}");
    }

    let effect = text_at(toleration, "/effect");
    if !effect.is_empty() {
        text = format!("{text}:{effect}");
    }
    if toleration["operator"] == "Exists" {
        text.push_str(" op=Exists");
    }

    match toleration["tolerationSeconds"].as_i64() {
        Some(seconds) => format!("{text} for {seconds}s"),
        None => text,
    }
}

fn containers(page: &mut Page, depth: usize, spec: &Value, status: &Value) {
    for (label, field, statuses) in [
        ("Init Containers", "initContainers", "initContainerStatuses"),
        ("Containers", "containers", "containerStatuses"),
        ("Ephemeral Containers", "ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        let list = spec[field].as_array().map_or(&[][..], Vec::as_slice);
        if !list.is_empty() {
            page.heading(depth, label);
        }

        for container_spec in list {
            let mut candidates = status[statuses].as_array().into_iter().flatten();
            let container_status = candidates.find(|status| status["name"] == container_spec["name"]);
            container(page, depth + 1, container_spec, container_status);
        }
    }
}

fn container(page: &mut Page, depth: usize, spec: &Value, status: Option<&Value>) {
    page.heading(depth, &plain(&spec["name"]));
    let depth = depth + 1;

    if let Some(status) = status {
        page.optional_field(depth, "Container ID", &status["containerID"]);
    }

    page.optional_field(depth, "Image", &spec["image"]);
    if let Some(status) = status {
        page.optional_field(depth, "Image ID", &status["imageID"]);
    }

    page.field(depth, "Ports", join(ports::of_container(spec)));
    for (label, field) in [("Command", "command"), ("Args", "args")] {
        let words: Vec<String> = spec[field].as_array().into_iter().flatten().map(plain).collect();
        if !words.is_empty() {
            page.list(depth, label, words);
        }
    }

    if let Some(status) = status {
        state(page, depth, "State", &status["state"]);
        if status["lastState"].as_object().is_some_and(|state| !state.is_empty()) {
            state(page, depth, "Last State", &status["lastState"]);
        }

        page.field(depth, "Ready", bool_text(status["ready"] == true));
        page.field(depth, "Restart Count", status["restartCount"].as_i64().unwrap_or(0).to_string());
    }

    for (label, field) in [("Limits", "limits"), ("Requests", "requests")] {
        let amounts = pairs(&spec["resources"][field]);
        if !amounts.is_empty() {
            page.list(depth, label, amounts);
        }
    }

    page.list(depth, "Environment", items(spec, "/env").iter().map(variable).collect());
    page.list(depth, "Mounts", items(spec, "/volumeMounts").iter().map(mount).collect());
}

fn variable(variable: &Value) -> String {
    let source = variable["valueFrom"].as_object().and_then(|source| source.keys().next());
    match source {
        Some(source) => format!("{}:  (from {source})", plain(&variable["name"])),
        None => format!("{}:  {}", plain(&variable["name"]), plain(&variable["value"])),
    }
}

fn mount(mount: &Value) -> String {
    let mode = if mount["readOnly"] == true { "ro" } else { "rw" };
    format!("{} from {} ({mode})", plain(&mount["mountPath"]), plain(&mount["name"]))
}

fn join(list: Vec<String>) -> String {
    if list.is_empty() { "<none>".into() } else { list.join(", ") }
}

fn state(page: &mut Page, depth: usize, label: &str, state: &Value) {
    let Some((word, details)) = state.as_object().and_then(|state| state.iter().next()) else {
        return page.field(depth, label, "Waiting");
    };

    let mut letters = word.chars();
    let first = letters.next().map(|letter| letter.to_uppercase().to_string()).unwrap_or_default();
    let mut lines = vec![first + letters.as_str()];
    for (title, field) in [
        ("Reason", "reason"),
        ("Message", "message"),
        ("Exit Code", "exitCode"),
        ("Signal", "signal"),
        ("Started", "startedAt"),
        ("Finished", "finishedAt"),
    ] {
        let text = plain(&details[field]);
        if !text.is_empty() {
            lines.push(format!("  {title}: {text}"));
        }
    }

    page.list(depth, label, lines);
}

fn volumes(page: &mut Page, depth: usize, spec: &Value) {
    let list = items(spec, "/volumes");
    if list.is_empty() {
        return page.field(depth, "Volumes", "<none>");
    }

    page.heading(depth, "Volumes");
    for volume in list {
        let source = volume.as_object().into_iter().flatten().find(|(key, _)| *key != "name");
        let text = source.map(|(kind, source)| {
            let details = pairs(source);
            if details.is_empty() { kind.clone() } else { format!("{kind} ({})", details.join(", ")) }
        });
        page.field(depth + 1, &plain(&volume["name"]), text.unwrap_or_default());
    }
}

fn template(page: &mut Page, object: &Value) {
    let template = &object["spec"]["template"];
    page.heading(0, "Pod Template");
    page.pairs(1, "Labels", &template["metadata"]["labels"]);
    containers(page, 1, &template["spec"], &Value::Null);
    volumes(page, 1, &template["spec"]);
}

/// `sets` are the deployment's ReplicaSets.
pub fn deployment(object: &Value, sets: &[Value]) -> Page {
    let mut page = Page::default();
    name_and_namespace(&mut page, object);
    page.optional_field(0, "CreationTimestamp", &object["metadata"]["creationTimestamp"]);
    labels(&mut page, object);
    page.pairs(0, "Selector", &object["spec"]["selector"]["matchLabels"]);

    let count = |field: &str| object["status"][field].as_i64().unwrap_or(0);
    page.field(
        0,
        "Replicas",
        format!(
            "{} desired | {} updated | {} total | {} available | {} unavailable",
            object["spec"]["replicas"].as_i64().unwrap_or(1),
            count("updatedReplicas"),
            count("replicas"),
            count("availableReplicas"),
            count("unavailableReplicas")
        ),
    );

    page.optional_field(0, "StrategyType", &object["spec"]["strategy"]["type"]);
    page.field(0, "MinReadySeconds", object["spec"]["minReadySeconds"].as_i64().unwrap_or(0).to_string());

    let rolling = &object["spec"]["strategy"]["rollingUpdate"];
    if rolling.is_object() {
        let max_unavailable = plain(&rolling["maxUnavailable"]);
        let max_surge = plain(&rolling["maxSurge"]);
        page.field(
            0,
            "RollingUpdateStrategy",
            format!("{max_unavailable} max unavailable, {max_surge} max surge"),
        );
    }

    template(&mut page, object);
    conditions(&mut page, object, &[("Type", "type"), ("Status", "status"), ("Reason", "reason")]);

    let revision =
        |object: &Value| object["metadata"]["annotations"]["deployment.kubernetes.io/revision"].clone();
    let (new, old): (Vec<&Value>, Vec<&Value>) =
        sets.iter().partition(|set| revision(set) == revision(object));
    let active_old_sets = old.into_iter().filter(|set| set["spec"]["replicas"].as_i64().unwrap_or(0) > 0);
    page.field(0, "OldReplicaSets", join(active_old_sets.map(replica_set).collect()));
    page.field(0, "NewReplicaSet", join(new.into_iter().map(replica_set).collect()));

    page
}

fn replica_set(set: &Value) -> String {
    let created = set["status"]["replicas"].as_i64().unwrap_or(0);
    let desired = set["spec"]["replicas"].as_i64().unwrap_or(0);
    format!("{} ({created}/{desired} replicas created)", text_at(set, "/metadata/name"))
}

pub fn job(object: &Value) -> Page {
    let mut page = Page::default();
    name_and_namespace(&mut page, object);
    page.pairs(0, "Selector", &object["spec"]["selector"]["matchLabels"]);
    labels(&mut page, object);

    page.optional_field(0, "Parallelism", &object["spec"]["parallelism"]);
    page.field(0, "Completions", text_or(object, "/spec/completions", "<unset>"));
    page.optional_field(0, "Backoff Limit", &object["spec"]["backoffLimit"]);
    page.optional_field(0, "Start Time", &object["status"]["startTime"]);
    page.optional_field(0, "Completed At", &object["status"]["completionTime"]);

    let count = |field: &str| object["status"][field].as_i64().unwrap_or(0);
    let statuses = format!(
        "{} Active ({} Ready) / {} Succeeded / {} Failed",
        count("active"),
        count("ready"),
        count("succeeded"),
        count("failed")
    );

    page.field(0, "Pods Statuses", statuses);
    template(&mut page, object);

    let columns = [("Type", "type"), ("Status", "status"), ("Reason", "reason"), ("Message", "message")];
    conditions(&mut page, object, &columns);
    page
}
