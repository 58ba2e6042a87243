//! `skein logs --deleted`: lists the deleted pods whose logs are kept, and prints those logs.

use std::time::Duration;

use api::duration::age;
use api::skein_v1::{DeletedPod, DeletedPods, Endpoint};

use super::{Logs, Source, print_lines};
use crate::client::{Client, ClientError, escape};
use crate::commands::listing::print_json;
use crate::commands::{CommandError, namespace_flag};
use crate::output;

/// The length of an ID in listings, as in `skein ps`.
const SHORT_ID_LENGTH: usize = 12;
/// How long the search for a hint may delay an error.
const HINT_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(logs: &Logs, client: &Client) -> Result<(), CommandError> {
    let namespace = &logs.scope.namespace;
    let selects_lines =
        logs.tail.is_some() || logs.since.is_some() || logs.since_time.is_some() || logs.previous;
    let formats_lines = logs.timestamps || logs.prefix || logs.all_containers || logs.container.is_some();
    if logs.pod.is_none() && (selects_lines || formats_lines) {
        return Err(CommandError::Failed(
            "these flags need a pod: 'skein logs --deleted' alone lists them".into(),
        ));
    }

    let deleted_pods: DeletedPods = match &logs.pod {
        Some(word) => find(client, namespace, word).await?,
        None => client.fetch(&Endpoint::DeletedPods(namespace).path()).await?,
    };

    if !deleted_pods.unreachable_nodes.is_empty() {
        let nodes = deleted_pods.unreachable_nodes.join(", ");
        output::warn(&format!("these nodes did not respond, and may have more logs: {nodes}"));
    }

    match (&logs.pod, deleted_pods.pods.as_slice()) {
        (None, pods) if logs.output.is_some() => print_json(&pods),
        (None, []) => eprintln!("No logs of deleted pods are kept in namespace {namespace}."),
        (None, pods) => output::print(&table(pods)),
        (Some(word), []) => {
            return Err(CommandError::NotFound(format!(
                "no logs of a deleted pod \"{word}\" are kept in namespace {namespace}: 'skein logs --deleted{}' lists what is kept",
                namespace_flag(namespace)
            )));
        }
        (Some(word), pods @ [newest, earlier @ ..]) => {
            if earlier.iter().any(|pod| pod.name != newest.name) {
                return Err(CommandError::Failed(format!(
                    "ambiguous ID prefix {word}: it matches several pods"
                )));
            }

            if !earlier.is_empty() {
                let table = table(pods);
                eprintln!("Showing the most recent of these pods. Select another by its ID:\n{table}");
            }

            show(logs, client, newest).await?;
        }
    }

    Ok(())
}

/// Adds to the error for a missing pod where its logs are.
pub async fn with_hint(client: &Client, namespace: &str, word: &str, message: String) -> String {
    let Ok(Ok(deleted_pods)) = tokio::time::timeout(HINT_TIMEOUT, find(client, namespace, word)).await else {
        return message;
    };

    let command = format!("skein logs --deleted{} {word}", namespace_flag(namespace));
    match (deleted_pods.pods.first(), deleted_pods.unreachable_nodes.join(", ")) {
        (Some(pod), _) => {
            format!("{message}\n  it was deleted, and {} still has its logs: run '{command}'", pod.node)
        }
        (None, nodes) if nodes.is_empty() => message,
        (None, nodes) => format!(
            "{message}\n  if it ran on an unreachable node ({nodes}), run '{command}' when that is back"
        ),
    }
}

/// The pods with this name, or else with this ID prefix.
async fn find(client: &Client, namespace: &str, word: &str) -> Result<DeletedPods, ClientError> {
    let word = ["pod/", "pods/", "po/"].iter().find_map(|kind| word.strip_prefix(kind)).unwrap_or(word);
    let Ok(name) = api::containers::names::of_object(word) else { return Ok(DeletedPods::default()) };

    let pods_with_name: DeletedPods =
        client.fetch(&Endpoint::DeletedPodsNamed(namespace, &name).path()).await?;
    let prefix = word.replace('-', "");
    if !pods_with_name.pods.is_empty()
        || prefix.len() < 2
        || !prefix.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        return Ok(pods_with_name);
    }

    let mut pods_with_id: DeletedPods = client.fetch(&Endpoint::DeletedPods(namespace).path()).await?;
    pods_with_id.pods.retain(|pod| id(pod).starts_with(&prefix));
    Ok(pods_with_id)
}

/// Without `--container`, prints the logs of all containers.
async fn show(logs: &Logs, client: &Client, pod: &DeletedPod) -> Result<(), CommandError> {
    let containers = match &logs.container {
        Some(name) if pod.containers.contains(name) => std::slice::from_ref(name),
        Some(name) => {
            let known = pod.containers.join(", ");
            let pod = &pod.name;
            return Err(CommandError::NotFound(format!(
                "pod {pod} ran no container {name}: use one of {known}"
            )));
        }
        None => pod.containers.as_slice(),
    };

    let endpoint = Endpoint::DeletedPodLog(&logs.scope.namespace, &pod.name);
    let has_prefix = logs.prefix || containers.len() > 1;
    let mut failures = Vec::new();
    for container in containers {
        let query = logs.query(container, logs.tail);
        let log =
            endpoint.with_query(&format!("{query}&node={}&uid={}", escape(&pod.node), escape(&pod.uid)));
        let prefix = if has_prefix { format!("[pod/{}/{container}] ", pod.name) } else { String::new() };
        match client.stream(&log, "*/*").await {
            Ok(body) => {
                let label = format!("{}/{container}", pod.name);
                print_lines(Source::Merged { body, is_complete: false }, label, prefix).await?;
            }
            Err(error) => failures.push(error),
        }
    }

    // With --previous, it is enough that one container has been restarted.
    let is_enough = logs.previous && failures.len() < containers.len();
    match failures.pop() {
        Some(error) if !is_enough => Err(error.into()),
        _ => Ok(()),
    }
}

fn table(pods: &[DeletedPod]) -> String {
    let now = portable::clock::wall();
    let row = |pod: &DeletedPod| {
        vec![
            pod.name.clone(),
            id(pod).chars().take(SHORT_ID_LENGTH).collect(),
            pod.node.clone(),
            format!("{} ago", age(Some(&pod.removed), now)),
            format!("{} KiB", pod.bytes.div_ceil(1024)),
            pod.containers.join(","),
        ]
    };

    let headers = ["NAME", "ID", "NODE", "REMOVED", "SIZE", "CONTAINERS"].map(String::from);
    output::layout(&headers, &pods.iter().map(row).collect::<Vec<_>>())
}

fn id(pod: &DeletedPod) -> String {
    api::containers::id_of_uid(&pod.uid)
}
