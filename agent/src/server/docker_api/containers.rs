//! Describes containers: lists, details, processes and resource usage.

use std::time::Duration;

use api::Object;
use api::containers::{self, names};
use docker_compat::{engine, state};
use http_body_util::BodyExt;
use raft_store::View;
use runtime::Runtime;
use runtime::ids::{ContainerName, PodUid};
use serde_json::{Value, json};

use super::{Call, Failure, Outcome, invalid, json_ok, system};
use crate::clock;
use crate::server::http;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn inspect(call: &Call, view: &View, pod: &Object) -> Value {
    engine::details(call.container_api().describe(view, pod).await, pod)
}

/// Each container's row in a list, and its details. The newest comes first.
pub(super) async fn summaries(call: &Call, view: &View) -> Vec<(Value, Value)> {
    let mut pods = call.containers(view);
    pods.sort_by(|a, b| b.text("/metadata/creationTimestamp").cmp(a.text("/metadata/creationTimestamp")));

    let mut rows = Vec::new();
    for pod in pods {
        let (_, status) = state::state(&pod, &pod.0["status"]["containerStatuses"][0], clock::wall());
        let details = inspect(call, view, &pod).await;
        rows.push((engine::summary(&details, &status), details));
    }

    rows
}

pub(super) async fn list(call: &Call) -> Outcome<Vec<Value>> {
    let filters = call.filters(&engine::FILTERS)?;
    let limit = call.parameter("limit").and_then(|text| text.parse().ok()).filter(|limit| *limit > 0);
    let include_stopped = call.is_flag_set("all") || limit.is_some() || filters.has("status");

    let all_rows = summaries(call, &call.view().await?).await.into_iter();
    let matching_rows = all_rows.filter(|(row, details)| {
        (include_stopped || !matches!(row["State"].as_str(), Some("exited" | "created")))
            && filters.matches(|field, value| engine::matches(details, field, value))
    });

    Ok(matching_rows.map(|(row, _)| row).take(limit.unwrap_or(usize::MAX)).collect())
}

async fn usage(runtime: &Runtime, pod: &Object) -> runtime::Usage {
    match (PodUid::new(pod.uid()), ContainerName::new(pod.text("/spec/containers/0/name"))) {
        (Ok(uid), Ok(name)) => runtime.usage(&uid, &name).await,
        _ => runtime::Usage::default(),
    }
}

pub(super) async fn top(call: &Call, pod: &Object) -> Outcome {
    if let Some(arguments) = call.parameter("ps_args").filter(|text| *text != "-ef") {
        return Err(invalid(format!("options of ps are not supported: omit {arguments:?}")));
    }

    let processes = usage(&call.server.access.runtime, pod).await.processes;
    if processes.is_empty() {
        return Err(Failure(409, format!("container {} is not running", containers::id(&pod.0))));
    }

    let rows = processes.into_iter().map(|process| {
        let time = format!(
            "{:02}:{:02}:{:02}",
            process.cpu_seconds / 3600,
            process.cpu_seconds / 60 % 60,
            process.cpu_seconds % 60
        );

        [process.uid.to_string(), process.pid.to_string(), process.parent.to_string(), time, process.command]
    });

    json_ok(&json!({"Titles": ["UID", "PID", "PPID", "TIME", "CMD"], "Processes": rows.collect::<Vec<_>>()}))
}

/// CPU, memory and the number of processes. A single sample takes a second, so that it has a predecessor.
pub(super) fn stats(call: &Call, pod: &Object) -> Outcome {
    let is_stream = call.parameter("stream").is_none() || call.is_flag_set("stream");
    let mut skip_next = !is_stream && !call.is_flag_set("one-shot");
    let (sender, body) = http::chunks(1);

    let call = call.clone();
    let pod = pod.clone();
    clock::spawn(async move {
        let (cpus, memory) = system::capacity();
        let mut report = json!({"read": "0001-01-01T00:00:00Z", "cpu_stats": {}});
        while call
            .containers(&call.server.cluster.store.view())
            .iter()
            .any(|current| current.uid() == pod.uid())
        {
            let sample = usage(&call.server.access.runtime, &pod).await;
            let now = clock::wall();

            // Clients use only its difference between samples.
            let elapsed = (now.as_nanosecond() as u64).wrapping_mul(cpus);
            report = json!({
                "id": containers::id(&pod.0), "name": format!("/{}", names::display_name(&pod.0)), "read": now.to_string(), "preread": report["read"],
                "cpu_stats": {"cpu_usage": {"total_usage": sample.cpu_ns}, "system_cpu_usage": elapsed, "online_cpus": cpus},
                "precpu_stats": report["cpu_stats"], "pids_stats": {"current": sample.processes.len()},
                "memory_stats": {"usage": sample.memory_bytes, "limit": sample.memory_limit_bytes.unwrap_or(memory), "stats": {}},
            });

            if !std::mem::take(&mut skip_next)
                && (sender.send(format!("{report}\n").into()).await.is_err() || !is_stream)
            {
                return;
            }

            tokio::time::sleep(SAMPLE_INTERVAL).await;
        }
    });

    Ok(http::stream("application/json", body.boxed()))
}
