//! `skein top`: kubectl's `top` for nodes and pods, and Docker's for any other argument.
//!
//! CPU usage is in millicores, computed from two samples taken a second apart. Memory is in MiB.

use std::cmp::Reverse;
use std::time::Duration;

use api::kinds::Kind;
use api::quantity::Quantity;
use api::skein_v1::{Endpoint, ResourceUsage};
use clap::{Args, ValueEnum};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use super::docker::containers;
use super::kubernetes::resources;
use super::listing::{ListOutput, print_json};
use super::{CommandError, Scope};
use crate::client::{Client, escape};
use crate::output;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for a node's response.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The number of rows that are measured concurrently.
const MAX_CONCURRENT_ROWS: usize = 128;

#[derive(Debug, Args)]
pub struct Top {
    /// 'nodes' or 'pods', optionally followed by names; or a container (use pod/NAME if it is named 'nodes' or 'pods').
    #[arg(value_name = "RESOURCE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    /// Show pods in all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Label selector, such as app=web.
    #[arg(short = 'l', long)]
    selector: Option<String>,
    /// Show each container of a pod separately.
    #[arg(long)]
    containers: bool,
    /// Sort by usage, highest first.
    #[arg(long, value_enum)]
    sort_by: Option<Figure>,
    /// Do not print column headers.
    #[arg(long, conflicts_with = "output")]
    no_headers: bool,
    #[command(flatten)]
    output: ListOutput,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Figure {
    Cpu,
    Memory,
}

#[derive(Clone, Copy)]
struct Usage {
    cpu_millis: u64,
    memory_bytes: u64,
}

struct Row {
    names: Vec<String>,
    /// The fields that name it in JSON.
    subject: Value,
    /// The routes whose usage adds up to this row.
    paths: Vec<String>,
    /// A node's capacity.
    capacity: Option<Usage>,
}

impl Top {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let kind = self.words.first().and_then(|word| Kind::by_resource_name(word));
        match (kind.filter(|kind| ["Node", "Pod"].contains(&kind.kind)), self.words.as_slice()) {
            (Some(kind), [_, names @ ..]) => self.show(client, kind, names).await,
            (_, [name]) => {
                let top = containers::Top {
                    container: name.clone(),
                    namespace: self.scope.namespace,
                    output: self.output,
                };
                top.run(client).await
            }
            _ => Err(CommandError::Failed(
                "use 'skein top nodes', 'skein top pods' or 'skein top CONTAINER'".into(),
            )),
        }
    }

    async fn show(&self, client: &Client, kind: &Kind, names: &[String]) -> Result<(), CommandError> {
        let objects = self.objects(client, kind, names).await?;
        let (headers, rows): (Vec<String>, Vec<Row>) = if kind.namespaced {
            let mut headers = self.names("NAMESPACE", if self.containers { "POD" } else { "NAME" }, "NAME");
            headers.extend(["CPU(cores)", "MEMORY(bytes)"].map(String::from));
            (headers, objects.iter().flat_map(|pod| self.pod_rows(pod)).collect())
        } else {
            let headers = ["NAME", "CPU(cores)", "CPU(%)", "MEMORY(bytes)", "MEMORY(%)"];
            (headers.map(String::from).into(), objects.iter().map(node_row).collect())
        };

        if rows.is_empty() && !self.output.is_json() {
            eprintln!("No matching {0} are running: list them with 'skein get {0} -A'.", kind.plural);
            return Ok(());
        }

        let measurements = stream::iter(rows).map(async |row| (measure(client, &row.paths).await, row));
        let mut measurements: Vec<_> = measurements.buffered(MAX_CONCURRENT_ROWS).collect().await;
        measurements.sort_by_key(|(usage, _)| {
            Reverse(usage.zip(self.sort_by).map(|(usage, figure)| match figure {
                Figure::Cpu => usage.cpu_millis,
                Figure::Memory => usage.memory_bytes,
            }))
        });

        if self.output.is_json() {
            print_json(&measurements.iter().map(|(usage, row)| entry(row, *usage)).collect::<Vec<_>>());
            return Ok(());
        }

        let rows: Vec<Vec<String>> = measurements.into_iter().map(|(usage, row)| cells(row, usage)).collect();
        let text = output::layout(&headers, &rows);
        for line in text.split_inclusive('\n').skip(usize::from(self.no_headers)) {
            output::print(line);
        }

        Ok(())
    }

    async fn objects(
        &self,
        client: &Client,
        kind: &Kind,
        names: &[String],
    ) -> Result<Vec<Value>, CommandError> {
        if names.is_empty() {
            let path = kind.path((!self.all_namespaces).then_some(&self.scope.namespace));
            let selector = escape(self.selector.as_deref().unwrap_or(""));
            let list = client.get(&format!("{path}?labelSelector={selector}")).await?;
            return Ok(list["items"].as_array().cloned().unwrap_or_default());
        }

        let mut objects = Vec::new();
        for name in names {
            objects.push(client.get(&resources::path(kind, &self.scope.namespace, name)).await?);
        }

        Ok(objects)
    }

    /// The cells for those of namespace, pod and container that have a column.
    fn names(&self, namespace: &str, pod: &str, container: &str) -> Vec<String> {
        let names =
            [self.all_namespaces.then_some(namespace), Some(pod), self.containers.then_some(container)];
        names.into_iter().flatten().map(String::from).collect()
    }

    fn pod_rows(&self, pod: &Value) -> Vec<Row> {
        let [namespace, name] =
            ["namespace", "name"].map(|field| pod["metadata"][field].as_str().unwrap_or(""));
        let lists = ["initContainerStatuses", "containerStatuses", "ephemeralContainerStatuses"];
        let statuses = lists.iter().filter_map(|list| pod["status"][list].as_array()).flatten();
        let running = statuses.filter(|status| status["state"]["running"].is_object());
        let running: Vec<&str> = running.filter_map(|status| status["name"].as_str()).collect();

        let path = |container: &&str| {
            Endpoint::ContainerUsage(namespace, name).with_query(&format!("container={container}"))
        };
        let row = |group: &[&str]| Row {
            names: self.names(namespace, name, &group.concat()),
            subject: json!({"namespace": namespace, "name": name, "containers": group}),
            paths: group.iter().map(path).collect(),
            capacity: None,
        };

        running.chunk_by(|_, _| !self.containers).map(row).collect()
    }
}

/// A node's `cpu` or `memory` capacity.
pub fn capacity(node: &Value, resource: &str) -> Quantity {
    Quantity::parse(node["status"]["capacity"][resource].as_str().unwrap_or("")).unwrap_or(Quantity(0))
}

fn node_row(node: &Value) -> Row {
    let name = node["metadata"]["name"].as_str().unwrap_or("");
    let total = Usage {
        cpu_millis: capacity(node, "cpu").millis().unsigned_abs(),
        memory_bytes: capacity(node, "memory").units().unsigned_abs(),
    };
    Row {
        names: vec![name.into()],
        subject: json!({"name": name}),
        paths: vec![Endpoint::NodeUsage(name).path()],
        capacity: Some(total),
    }
}

/// `None` if the node does not respond.
async fn measure(client: &Client, paths: &[String]) -> Option<Usage> {
    let sample = async || {
        let mut cpu_ns = 0_u64;
        let mut memory_bytes = 0;
        for path in paths {
            let usage: ResourceUsage = tokio::time::timeout(TIMEOUT, client.fetch(path)).await.ok()?.ok()?;
            cpu_ns += usage.cpu_ns;
            memory_bytes += usage.memory_bytes;
        }

        Some((portable::clock::monotonic(), cpu_ns, memory_bytes))
    };

    let (started_at, before_ns, _) = sample().await?;
    tokio::time::sleep(SAMPLE_INTERVAL).await;

    let (ended_at, after_ns, memory_bytes) = sample().await?;
    let elapsed_us = u64::try_from(ended_at.duration_since(started_at).as_micros()).ok()?;
    Some(Usage { cpu_millis: after_ns.saturating_sub(before_ns).checked_div(elapsed_us)?, memory_bytes })
}

/// The figures are null if the node does not respond.
fn entry(row: &Row, usage: Option<Usage>) -> Value {
    let mut entry = row.subject.clone();
    entry["cpuMillis"] = json!(usage.map(|usage| usage.cpu_millis));
    entry["memoryBytes"] = json!(usage.map(|usage| usage.memory_bytes));

    if let Some(total) = row.capacity {
        entry["capacity"] = json!({"cpuMillis": total.cpu_millis, "memoryBytes": total.memory_bytes});
    }
    entry
}

fn cells(row: Row, usage: Option<Usage>) -> Vec<String> {
    let cell = |number: Option<u64>, unit: &str| {
        number.map_or("<unknown>".into(), |number| format!("{number}{unit}"))
    };
    let percent =
        |part: Option<u64>, total: u64| cell(part.and_then(|part| (part * 100).checked_div(total)), "%");

    let (cpu, memory) = usage.map(|usage| (usage.cpu_millis, usage.memory_bytes)).unzip();
    let mut cells = row.names;
    cells.push(cell(cpu, "m"));
    cells.extend(row.capacity.map(|total| percent(cpu, total.cpu_millis)));
    cells.push(cell(memory.map(|bytes| bytes.div_ceil(1 << 20)), "Mi"));
    cells.extend(row.capacity.map(|total| percent(memory, total.memory_bytes)));

    cells
}
