//! Resolves a command's argument to a pod and one of its containers.

pub use api::containers::id;
use docker_compat::lookup::{find, is_named};
use serde_json::Value;

use super::CommandError;
use super::kubernetes::{lookup, resources};
use crate::client::{Client, ClientError, escape};

/// Kinds whose pods can be selected by the workload's name alone.
const WORKLOAD_KINDS: [&str; 4] = ["deployment", "statefulset", "daemonset", "job"];

/// Resolves `POD`, a container ID prefix, an unambiguous name such as `web`, or `pod/POD`. For
/// `deployment/web`, `job/fill` or `service/web`, it selects one of the pods.
pub async fn resolve_name(client: &Client, namespace: &str, word: &str) -> Result<String, CommandError> {
    if word.contains('/') {
        return resolve_in_kind(client, namespace, word).await;
    }

    let not_found = match find_pod(client, namespace, word).await {
        Ok(pod) => return Ok(pod["metadata"]["name"].as_str().unwrap_or("").into()),
        Err(error) => error,
    };
    let kinds = WORKLOAD_KINDS.iter().map(|kind| resources::kind(kind)).collect::<Result<Vec<_>, _>>()?;

    match lookup::kinds_with_name(client, namespace, word, &kinds).await?.as_slice() {
        [] => Err(not_found),
        [only] => resolve_in_kind(client, namespace, &format!("{}/{word}", only.singular)).await,
        several => Err(lookup::ambiguous(word, several)),
    }
}

async fn resolve_in_kind(client: &Client, namespace: &str, word: &str) -> Result<String, CommandError> {
    let Some((kind, name)) = word.split_once('/') else { return Ok(word.into()) };
    let kind = resources::kind(kind)?;
    if kind.kind == "Pod" {
        return Ok(name.into());
    }

    let object = client.get(&resources::path(kind, namespace, name)).await?;
    let pods = selected_by(client, namespace, word, &object).await?;
    let name = most_relevant(&pods).and_then(|pod| pod["metadata"]["name"].as_str());
    let name = name.ok_or_else(|| CommandError::NotFound(format!("{word} has no pods")))?;

    if pods.len() > 1 {
        eprintln!("Found {} pods, using pod/{name}", pods.len());
    }

    Ok(name.into())
}

/// All pods of `KIND/NAME`.
pub async fn of_workload(client: &Client, namespace: &str, word: &str) -> Result<Vec<Value>, CommandError> {
    let (kind, name) = word.split_once('/').ok_or_else(|| {
        CommandError::Failed(format!("specify the workload with its kind, such as deployment/{word}"))
    })?;
    let kind = resources::kind(kind)?;

    let object = client.get(&resources::path(kind, namespace, name)).await?;
    if kind == api::typed::Pod::KIND {
        return Ok(vec![object]);
    }

    let pods = selected_by(client, namespace, word, &object).await?;
    if pods.is_empty() { Err(CommandError::NotFound(format!("{word} has no pods"))) } else { Ok(pods) }
}

/// The pods that an object selects.
async fn selected_by(
    client: &Client,
    namespace: &str,
    word: &str,
    object: &Value,
) -> Result<Vec<Value>, CommandError> {
    let selector = &object["spec"]["selector"];
    let labels = selector["matchLabels"].as_object().or(selector.as_object()).cloned().unwrap_or_default();
    let selector: Vec<String> =
        labels.iter().map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or(""))).collect();
    if selector.is_empty() {
        return Err(CommandError::NotFound(format!("{word} selects no pods")));
    }

    let path = format!(
        "{}?labelSelector={}",
        resources::kind("pods")?.path(Some(namespace)),
        escape(&selector.join(","))
    );

    Ok(client.get(&path).await?["items"].as_array().cloned().unwrap_or_default())
}

/// What a pod's own status reports, unless it is simply still starting. Unlike `why`, this works with any agent.
pub fn startup_problem(pod: &Value) -> Option<String> {
    let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    let mut unscheduled =
        conditions.filter(|condition| condition["type"] == "PodScheduled" && condition["status"] == "False");
    if let Some(condition) = unscheduled.next() {
        return condition["message"].as_str().map(String::from);
    }

    let lists = ["initContainerStatuses", "containerStatuses"];
    let statuses = lists.iter().filter_map(|list| pod["status"][list].as_array()).flatten();
    let mut problems = statuses.filter_map(|status| {
        let name = status["name"].as_str()?;
        let waiting = &status["state"]["waiting"];
        let reason = waiting["reason"].as_str().unwrap_or("");
        let message = waiting["message"].as_str().filter(|message| !message.is_empty()).unwrap_or(reason);

        let last_termination = &status["lastState"]["terminated"];
        let cause =
            match last_termination["message"].as_str().filter(|_| last_termination["startedAt"].is_null()) {
                _ if reason != "CrashLoopBackOff" || last_termination.is_null() => String::new(),
                Some(detail) => format!(" ({detail})"),
                None => format!(" (exit code {})", last_termination["exitCode"]),
            };

        (!matches!(reason, "" | "ContainerCreating" | "PodInitializing"))
            .then(|| format!("{name}: {message}{cause}"))
    });

    problems.next()
}

/// Whether the pod is annotated as a Docker-style container.
pub fn is_container(pod: &Value) -> bool {
    pod["metadata"]["annotations"][api::containers::CONTAINER] == "true"
}

/// Finds a container's pod by name, or else by ID prefix.
pub async fn find_pod(client: &Client, namespace: &str, word: &str) -> Result<Value, CommandError> {
    let kind = resources::kind("pods")?;
    let name =
        api::containers::names::of_object(word.trim_start_matches('/')).unwrap_or_else(|_| word.into());
    match client.get(&resources::path(kind, namespace, &name)).await {
        Ok(pod) if is_named(&pod, word) => return Ok(pod),
        Err(error) if error.code() != Some(404) => return Err(error.into()),
        _ => {}
    }

    let list = client.get(&kind.path(Some(namespace))).await?;
    let pods = list["items"].as_array().map_or(&[][..], Vec::as_slice);
    find(pods.iter(), word).map_err(CommandError::Failed)?.cloned().ok_or_else(|| {
        let message = format!("pods {word:?} not found: 'skein ps -a' lists containers");
        ClientError::Api { code: 404, message, reason: None, object: None }.into()
    })
}

/// The requested container, or else the pod's default. Prints a note if there are others.
pub async fn container(
    client: &Client,
    namespace: &str,
    pod: &str,
    requested: Option<&str>,
) -> Result<String, CommandError> {
    if let Some(name) = requested {
        return Ok(name.into());
    }

    let pod = client.get(&resources::path(resources::kind("pods")?, namespace, pod)).await?;
    let (name, note) = default_container(&pod);
    if let Some(note) = note {
        eprintln!("{note}");
    }

    Ok(name)
}

/// The selected containers of a pod: the named one, all, or the default.
pub fn containers(pod: &Value, requested: Option<&str>, all: bool) -> Vec<String> {
    if let Some(name) = requested {
        return vec![name.into()];
    }
    if !all {
        return vec![default_container(pod).0];
    }

    let lists = ["initContainers", "containers"].iter().filter_map(|list| pod["spec"][list].as_array());
    lists.flatten().filter_map(|container| container["name"].as_str().map(String::from)).collect()
}

/// The ID of a container's running attempt. `path` is the path of its pod.
pub async fn running_container_id(client: &Client, path: &str, container: &str) -> Option<String> {
    let pod = client.get(path).await.ok()?;
    let lists = ["containerStatuses", "initContainerStatuses", "ephemeralContainerStatuses"];
    let mut statuses = lists.iter().filter_map(|list| pod["status"][list].as_array()).flatten();
    let running_status =
        statuses.find(|status| status["name"] == container && status["state"]["running"].is_object())?;
    running_status["containerID"].as_str().map(String::from)
}

/// Whether a container's first process has a terminal.
pub async fn has_terminal(
    client: &Client,
    namespace: &str,
    pod: &str,
    container: &str,
) -> Result<bool, CommandError> {
    let pod = client.get(&resources::path(resources::kind("pods")?, namespace, pod)).await?;
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    let mut specs = lists.iter().filter_map(|list| pod["spec"][list].as_array()).flatten();
    Ok(specs.any(|spec| spec["name"] == container && spec["tty"] == true))
}

/// The container named by the pod's annotation, or else the first. Includes kubectl's note if the choice was
/// a guess.
fn default_container(pod: &Value) -> (String, Option<String>) {
    let names = |list: &str| {
        let all = pod["spec"][list].as_array().into_iter().flatten();
        all.filter_map(|container| container["name"].as_str()).collect::<Vec<&str>>()
    };
    let main = names("containers");
    let init = names("initContainers");

    let annotated_name = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"].as_str();
    if let Some(name) = annotated_name.filter(|name| main.contains(name) || init.contains(name)) {
        return (name.into(), None);
    }

    let first = main.first().copied().unwrap_or_default();
    let init_labels = init.iter().map(|name| format!("{name} (init)"));
    let all: Vec<String> = main.iter().map(ToString::to_string).chain(init_labels).collect();
    let note = format!("Defaulted container \"{first}\" out of: {}", all.join(", "));

    (first.into(), (all.len() > 1).then_some(note))
}

/// The pod whose output the user most likely wants: running before terminated before not started. Ties go to
/// the newest, so that a Job's last attempt is shown.
fn most_relevant(pods: &[Value]) -> Option<&Value> {
    let rank = |pod: &Value| match pod["status"]["phase"].as_str() {
        Some("Running") => 2,
        Some("Succeeded" | "Failed") => 1,
        _ => 0,
    };

    // Timestamps are UTC and have one format, so they sort as strings.
    let created = |pod: &Value| pod["metadata"]["creationTimestamp"].as_str().unwrap_or_default().to_owned();
    pods.iter().max_by_key(|pod| (rank(pod), created(pod)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_default_container_is_the_annotated_one_or_the_first() {
        let mut pod = json!({"spec": {"containers": [{"name": "a"}], "initContainers": []}});
        assert_eq!(default_container(&pod), ("a".into(), None));

        pod["spec"]["containers"] = json!([{"name": "a"}, {"name": "b"}]);
        pod["spec"]["initContainers"] = json!([{"name": "i"}]);
        let (name, note) = default_container(&pod);
        assert_eq!(
            (name.as_str(), note.unwrap()),
            ("a", "Defaulted container \"a\" out of: a, b, i (init)".into())
        );

        let annotation =
            |name: &str| json!({"annotations": {"kubectl.kubernetes.io/default-container": name}});
        pod["metadata"] = annotation("b");
        assert_eq!(default_container(&pod), ("b".into(), None));

        pod["metadata"] = annotation("none");
        assert_eq!(default_container(&pod).0, "a");
    }

    #[test]
    fn of_several_pods_the_running_then_the_newest_is_shown() {
        let pod = |name: &str, phase: &str, minute: u32| {
            let created = format!("2026-01-01T00:{minute:02}:00Z");
            json!({"metadata": {"name": name, "creationTimestamp": created}, "status": {"phase": phase}})
        };
        let mut pods = vec![
            pod("first", "Failed", 1),
            pod("last", "Failed", 3),
            pod("second", "Failed", 2),
            pod("waiting", "Pending", 9),
        ];

        let shown = |pods: &[Value]| most_relevant(pods).unwrap()["metadata"]["name"].clone();
        assert_eq!(shown(&pods), "last");
        assert_eq!(shown(&pods[3..]), "waiting");

        pods.insert(1, pod("runs", "Running", 0));
        assert_eq!(shown(&pods), "runs");
        assert_eq!(most_relevant(&[]), None);
    }
}
