//! `skein ps`: lists and filters containers, and formats their status as Docker does.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use api::Object;
use api::containers::sandbox;
use clap::Args;
use docker_compat::filters::{Filters, has_label};
use docker_compat::inspect::{command, image_key};
use docker_compat::labels::of as labels;
use docker_compat::state::{age, health, state};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::inspect::image_config;
use super::{SHORT_ID_LENGTH, names, ports};
use crate::client::Client;
use crate::commands::docker::images;
use crate::commands::docker::run::select_node;
use crate::commands::kubernetes::resources;
use crate::commands::listing::{ListOutput, print_json};
use crate::commands::{CommandError, pods};
use crate::output;

const DEFAULT_TABLE_FORMAT: &str = r"table {{.ID}}\t{{.Image}}\t{{.Command}}\t{{.RunningFor}}\t{{.Status}}\t{{.Ports}}\t{{.Names}}\t{{.Node}}";
const UNFINISHED_PODS: &str = "?fieldSelector=status.phase!%3DSucceeded,status.phase!%3DFailed";

#[derive(Debug, Args)]
pub struct Ps {
    /// Also show stopped containers.
    #[arg(short, long)]
    all: bool,
    /// Print only IDs.
    #[arg(short, long, conflicts_with = "output")]
    quiet: bool,
    /// Do not truncate the output.
    #[arg(long)]
    no_trunc: bool,
    /// Show only the most recently created container.
    #[arg(short, long)]
    latest: bool,
    /// Show only this many of the most recently created containers, in any state.
    #[arg(long, value_name = "NUMBER")]
    last: Option<usize>,
    /// Filter by name=, id=, status=, exited=, ancestor=, label=, volume=, network=, health= or node= (repeatable).
    #[arg(short, long)]
    filter: Vec<String>,
    /// Show only the containers of this node; without a name, of the node that you are on.
    #[arg(long, num_args = 0..=1, default_missing_value = "", value_name = "NODE")]
    node: Option<String>,
    /// Show the size of each container's own files.
    #[arg(short, long, hide = true)]
    size: bool,
    /// Output format: 'json' or a Go template, such as '{{.Names}}' or 'table {{.ID}}\t{{.Status}}'.
    #[arg(id = "template", long = "format", value_name = "TEMPLATE", conflicts_with = "output")]
    format: Option<String>,
    #[command(flatten)]
    output: ListOutput,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
    /// List containers in all namespaces.
    #[arg(short = 'A', long)]
    all_namespaces: bool,
}

impl Ps {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let client = &client.with_local_fallback();
        let namespace = (!self.all_namespaces).then_some(self.namespace.as_str());
        let filters_by_status = self.filter.iter().any(|filter| filter.starts_with("status="));
        let shows_stopped = self.all || self.latest || self.last.is_some() || filters_by_status;

        let query = if shows_stopped { "" } else { UNFINISHED_PODS };
        let list = client.get(&format!("{}{query}", resources::kind("pods")?.path(namespace))).await?;
        let now = portable::clock::wall();

        let mut pods: Vec<&Value> = list["items"].as_array().into_iter().flatten().collect();
        if let Some(node) = &self.node {
            let node = if node.is_empty() { select_node(client, None).await? } else { Some(node.clone()) };
            let node = node.ok_or_else(|| {
                CommandError::Failed("with a kubeconfig, --node needs a node's name".into())
            })?;
            pods.retain(|pod| pod["spec"]["nodeName"] == node);

            if pods.is_empty()
                && let Err(error @ CommandError::UnknownNode { .. }) = select_node(client, Some(&node)).await
            {
                return Err(error);
            }
        }

        if self.size {
            output::warn(
                "--size is not supported and has no effect: 'skein diff NAME' lists a container's own files",
            );
        }

        pods.sort_by_key(|pod| {
            let revision =
                pod["metadata"]["resourceVersion"].as_str().and_then(|text| text.parse::<u64>().ok());
            std::cmp::Reverse((pod["metadata"]["creationTimestamp"].as_str(), revision))
        });

        let filters = Filters::parse(
            &self.filter,
            &["name", "id", "status", "exited", "ancestor", "label", "volume", "network", "health", "node"],
        )
        .map_err(CommandError::Failed)?;

        let mut image_configs = BTreeMap::new();
        if !self.quiet {
            for pod in pods.iter().map(|pod| Object((*pod).clone())) {
                for key in pod.list("/spec/containers").iter().map(|spec| image_key(&pod, spec)) {
                    if let Entry::Vacant(entry) = image_configs.entry(key.to_string()) {
                        let image = image_config(client, entry.key()).await;
                        entry.insert(image);
                    }
                }
            }
        }

        // JSON and templates are read by programs, and keep showing the requested address.
        let is_table = !self.quiet
            && !self.output.is_json()
            && self.format.as_deref().is_none_or(|format| format.starts_with("table"));
        let nodes = ports::NodeAddresses::fetch(client, if is_table { &pods } else { &[] }).await;
        let rows = pods.iter().flat_map(|pod| {
            let rows = rows(pod, &image_configs, nodes.for_pod(pod), now, self.no_trunc);
            filter_rows(pod, rows, &filters)
        });

        let mut rows: Vec<Value> = rows.collect();
        if !shows_stopped {
            rows.retain(|row| !matches!(row["State"].as_str(), Some("exited" | "created")));
        }

        rows.truncate(if self.latest { 1 } else { self.last.unwrap_or(usize::MAX) });
        if rows.is_empty() && self.namespace.parse::<usize>().is_ok() {
            output::warn(&format!(
                "-n selects the namespace {:?}: for the newest containers, use --last",
                self.namespace
            ));
        }

        if self.output.is_json() {
            print_json(&rows);
            return Ok(());
        }

        if self.quiet {
            for row in rows.iter() {
                println!("{}", row["ID"].as_str().unwrap_or(""));
            }
            return Ok(());
        }

        let titles = [("IMAGE ID", "CONTAINER ID"), ("RUNNING FOR", "CREATED")];
        output::print(&images::format_rows_with_titles(
            self.format.as_deref().unwrap_or(DEFAULT_TABLE_FORMAT),
            DEFAULT_TABLE_FORMAT,
            &rows,
            &titles,
        )?);
        Ok(())
    }
}

/// Takes the [`rows`] of a pod, which are in the order of its containers.
fn filter_rows(pod: &Value, rows: Vec<Value>, filters: &Filters) -> Vec<Value> {
    let specs = pod["spec"]["containers"].as_array().into_iter().flatten();
    let mut matching = Vec::new();

    for (row, spec) in rows.into_iter().zip(specs) {
        let status = container_status(pod, spec);
        if filters.matches(|field, value| matches(pod, status, &row, filters, field, value)) {
            matching.push(row);
        }
    }

    matching
}

fn container_status<'a>(pod: &'a Value, spec: &Value) -> &'a Value {
    let mut statuses = pod["status"]["containerStatuses"].as_array().into_iter().flatten();
    statuses.find(|status| status["name"] == spec["name"]).unwrap_or(&Value::Null)
}

fn matches(pod: &Value, status: &Value, row: &Value, filters: &Filters, field: &str, value: &str) -> bool {
    let text = |field: &str| row[field].as_str().unwrap_or("");
    match field {
        "name" => filters.matches_container_name(text("Names")),
        "id" => pods::id(pod).starts_with(value),
        "status" => text("State") == value,
        "exited" => text("Status").starts_with(&format!("Exited ({value})")),
        "ancestor" => {
            text("Image") == images::short_name(value) || text("Image").starts_with(&format!("{value}:"))
        }
        "label" => has_label(&labels(pod), value),
        "volume" => text("Mounts")
            .split(',')
            .any(|name| name == value || names::of_object(value).as_deref() == Ok(name)),
        "network" => {
            text("Networks").split(',').any(|name| name == value || (name, value) == ("default", "bridge"))
        }
        "health" => health(&Object(pod.clone()), status).as_deref().unwrap_or("none") == value,
        _ => text("Node") == value,
    }
}

/// A row for each container of a pod. `image_configs` holds the images' metadata, and `addresses` are those
/// of its published ports.
fn rows(
    pod: &Value,
    image_configs: &BTreeMap<String, Value>,
    addresses: &[String],
    now: Timestamp,
    no_trunc: bool,
) -> Vec<Value> {
    let text = |pointer: &str| pod.pointer(pointer).and_then(Value::as_str).unwrap_or("");
    let id = pods::id(pod);
    let object = Object(pod.clone());

    let specs = pod["spec"]["containers"].as_array().map_or(&[][..], Vec::as_slice);
    let volumes = pod["spec"]["volumes"].as_array().into_iter().flatten();
    let mounts: Vec<&str> = volumes
        .filter_map(|volume| {
            volume["persistentVolumeClaim"]["claimName"].as_str().or(volume["hostPath"]["path"].as_str())
        })
        .collect();

    let networks: Vec<String> =
        sandbox::attached(&object).into_iter().map(|attachment| attachment.endpoint.network).collect();
    let row = |spec: &Value| {
        let name = spec["name"].as_str().unwrap_or("");
        let (state, status_text) = state(&object, container_status(pod, spec), now);

        let image = image_configs.get(image_key(&object, spec)).unwrap_or(&Value::Null);
        let command = command(spec, image).concat().join(" ").replace(['\n', '\t'], " ");
        let command = if no_trunc || command.chars().count() <= 20 {
            command
        } else {
            command.chars().take(19).chain(['…']).collect()
        };

        let labels = labels(pod).into_iter();
        let labels: Vec<String> =
            labels.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or(""))).collect();
        json!({
            "ID": if no_trunc { id.as_str() } else { &id[..SHORT_ID_LENGTH.min(id.len())] },
            "Image": images::short_name(spec["image"].as_str().unwrap_or("")), "Command": format!("\"{command}\""),
            "RunningFor": format!("{} ago", age(Some(text("/metadata/creationTimestamp")), now)),
            "CreatedAt": text("/metadata/creationTimestamp"), "State": state, "Status": status_text,
            "Ports": if matches!(state, "running" | "paused") { ports::summary(spec, addresses).join(", ") } else { String::new() },
            "Mounts": mounts.join(","), "Networks": networks.join(","), "Labels": labels.join(","), "Node": text("/spec/nodeName"),
            "Names": if specs.len() > 1 { format!("{}/{name}", text("/metadata/name")) } else { names::display_name(pod).into() },
            "Namespace": text("/metadata/namespace"),
        })
    };

    specs.iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_is_listed_in_dockers_format() {
        let now: Timestamp = "2026-01-01T00:10:00Z".parse().unwrap();
        let pod = |state: Value| {
            json!({
                "metadata": {"name": "web", "uid": "0a1b2c3d-4e5f-6071-8293-a4b5c6d7e8f9", "creationTimestamp": "2026-01-01T00:00:00Z"},
                "spec": {"nodeName": "host1", "containers": [{"name": "web", "image": "nginx", "args": ["sleep", "9"],
                    "ports": [{"containerPort": 80, "hostPort": 8080, "protocol": "TCP"}]}]},
                "status": {"containerStatuses": [{"name": "web", "state": state}]},
            })
        };

        let row = &rows(
            &pod(json!({"running": {"startedAt": "2026-01-01T00:05:00Z"}})),
            &BTreeMap::new(),
            &[],
            now,
            false,
        )[0];
        assert_eq!((&row["ID"], &row["Status"]), (&json!("0a1b2c3d4e5f"), &json!("Up 5 minutes")));
        assert_eq!((&row["Ports"], &row["Command"]), (&json!("0.0.0.0:8080->80/tcp"), &json!("\"sleep 9\"")));

        let ended = json!({"terminated": {"exitCode": 137, "finishedAt": "2026-01-01T00:09:00Z"}});
        assert_eq!(
            rows(&pod(ended), &BTreeMap::new(), &[], now, false)[0]["Status"],
            "Exited (137) About a minute ago"
        );
    }

    #[test]
    fn health_filter_reads_the_state_and_not_its_text() {
        let restarting =
            json!({"name": "web", "state": {"waiting": {}}, "lastState": {"terminated": {"exitCode": 1}}});
        let ready = json!({"name": "web", "state": {"running": {}}, "ready": true});
        let unready = json!({"name": "web", "state": {"running": {}}, "ready": false});

        for (status, expected) in [(restarting, "none"), (ready, "healthy"), (unready, "unhealthy")] {
            let pod = json!({
                "metadata": {"name": "web"},
                "spec": {"containers": [{"name": "web", "readinessProbe": {}}]},
                "status": {"containerStatuses": [status]},
            });

            for health in ["none", "starting", "healthy", "unhealthy"] {
                let filters = Filters::parse(&[format!("health={health}")], &["health"]).unwrap();
                let all = rows(&pod, &BTreeMap::new(), &[], Timestamp::UNIX_EPOCH, false);

                assert_eq!(
                    filter_rows(&pod, all, &filters).len(),
                    usize::from(health == expected),
                    "{health}: {pod}"
                );
            }
        }
    }
}
