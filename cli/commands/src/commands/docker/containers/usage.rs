//! `skein top CONTAINER` and `skein stats`: the processes and resource usage of containers.
//!
//! As in Docker, CPU usage is a percentage of one CPU. It is computed from two samples taken a second apart.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use api::skein_v1::Endpoint;
use api::skein_v1::usage::{Process, Usage};
use api::tables::bytes;
use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};

use super::SHORT_ID_LENGTH;
use crate::client::{Client, escape};
use crate::commands::kubernetes::resources;
use crate::commands::listing::ListOutput;
use crate::commands::{CommandError, pods};
use crate::output;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct Top {
    /// Container name or ID.
    pub container: String,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    pub namespace: String,
    #[command(flatten)]
    pub output: ListOutput,
}

#[derive(Debug, Args)]
pub struct Stats {
    /// Container names or IDs [default: all running containers].
    containers: Vec<String>,
    /// Print one sample and exit.
    #[arg(long)]
    no_stream: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
    #[command(flatten)]
    output: ListOutput,
}

/// A row of `stats`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Sample {
    id: String,
    name: String,
    cpu_percent: f64,
    memory_bytes: u64,
    memory_limit_bytes: Option<u64>,
    pids: usize,
    node: String,
}

async fn usage(client: &Client, pod: &Value, container: &str) -> Result<Usage, CommandError> {
    let text = |name: &str| pod["metadata"][name].as_str().unwrap_or("");
    let query = format!("container={}", escape(container));
    let path = Endpoint::ContainerUsage(text("namespace"), text("name")).with_query(&query);
    Ok(client.fetch(&path).await?)
}

fn cells<const N: usize>(cells: [&str; N]) -> Vec<String> {
    cells.map(String::from).into()
}

impl Top {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        crate::output::speak_of_containers();

        let name = pods::resolve_name(client, &self.namespace, &self.container).await?;
        let pod = client.get(&resources::path(resources::kind("pods")?, &self.namespace, &name)).await?;
        let container = pods::container(client, &self.namespace, &name, None).await?;
        let processes = usage(client, &pod, &container).await?.processes;
        if processes.is_empty() {
            return Err(CommandError::Failed(format!("container {name} is not running")));
        }

        let row = |Process { uid, pid, parent, cpu_seconds: seconds, command }: &Process| {
            let time = format!("{:02}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60);
            vec![uid.to_string(), pid.to_string(), parent.to_string(), time, command.clone()]
        };
        let rows: Vec<Vec<String>> = processes.iter().map(row).collect();
        let entry = |Process { uid, pid, parent, cpu_seconds, command }: &Process| json!({"uid": uid, "pid": pid, "parent": parent, "cpuSeconds": cpu_seconds, "command": command});
        let entries: Vec<Value> = processes.iter().map(entry).collect();
        self.output.print(&entries, || output::layout(&cells(["UID", "PID", "PPID", "TIME", "CMD"]), &rows));

        Ok(())
    }
}

impl Stats {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let is_terminal = std::io::stdout().is_terminal();
        let mut previous = BTreeMap::new();
        self.sample(client, &mut previous).await?;

        while !output::is_closed() {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let samples = self.sample(client, &mut previous).await?;

            if !self.no_stream && is_terminal && !self.output.is_json() {
                // Move the cursor home and clear the screen.
                output::raw("\x1b[H\x1b[2J");
            }

            self.output.print(&samples, || table(&samples));
            if self.no_stream {
                break;
            }
        }

        Ok(())
    }

    /// The current figures; `previous_samples` holds each container's CPU time at the previous sample.
    async fn sample(
        &self,
        client: &Client,
        previous_samples: &mut BTreeMap<String, (u64, std::time::Instant)>,
    ) -> Result<Vec<Sample>, CommandError> {
        let mut selected_pods = Vec::new();
        for word in &self.containers {
            selected_pods.push(pods::find_pod(client, &self.namespace, word).await?);
        }

        if self.containers.is_empty() {
            let list = client.get(&resources::kind("pods")?.path(Some(&self.namespace))).await?;
            selected_pods = list["items"].as_array().cloned().unwrap_or_default();
        }

        let mut rows = Vec::new();
        for pod in &selected_pods {
            let statuses = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
            for status in statuses.filter(|status| status["state"]["running"].is_object()) {
                let container = status["name"].as_str().unwrap_or("");
                // A container whose node does not respond is left out of this sample.
                let Ok(usage) = usage(client, pod, container).await else { continue };
                rows.push(row(pod, container, &usage, previous_samples));
            }
        }

        Ok(rows)
    }
}

fn row(
    pod: &Value,
    container: &str,
    usage: &Usage,
    previous_samples: &mut BTreeMap<String, (u64, std::time::Instant)>,
) -> Sample {
    let id = pods::id(pod);
    let now = portable::clock::monotonic();
    let Usage { cpu_ns, memory_bytes, memory_limit_bytes, .. } = *usage;

    let last_sample = previous_samples.insert(format!("{id}/{container}"), (cpu_ns, now));
    let cpu_percent = last_sample.map_or(0.0, |(ns, sampled_at)| {
        cpu_ns.saturating_sub(ns) as f64 / now.duration_since(sampled_at).as_nanos().max(1) as f64 * 100.0
    });

    Sample {
        id: id.chars().take(SHORT_ID_LENGTH).collect(),
        name: super::names::display_name(pod).into(),
        cpu_percent,
        memory_bytes,
        memory_limit_bytes,
        pids: usage.processes.len(),
        node: pod["spec"]["nodeName"].as_str().unwrap_or("").into(),
    }
}

fn table(samples: &[Sample]) -> String {
    let size = |count: u64| bytes(i64::try_from(count).unwrap_or(i64::MAX));
    let row = |sample: &Sample| {
        let memory = sample.memory_bytes;
        let (limit, memory_percent) = match sample.memory_limit_bytes {
            Some(limit) => (size(limit), format!("{:.2}%", memory as f64 / limit.max(1) as f64 * 100.0)),
            None => ("none".into(), "-".into()),
        };

        vec![
            sample.id.clone(),
            sample.name.clone(),
            format!("{:.2}%", sample.cpu_percent),
            format!("{} / {limit}", size(memory)),
            memory_percent,
            sample.pids.to_string(),
            sample.node.clone(),
        ]
    };

    let titles = cells(["CONTAINER ID", "NAME", "CPU %", "MEM USAGE / LIMIT", "MEM %", "PIDS", "NODE"]);
    output::layout(&titles, &samples.iter().map(row).collect::<Vec<_>>())
}
