//! `skein info`: prints cluster totals, followed by the cluster status.
//!
//! Counts containers in all namespaces, and each image once regardless of its number of tags.

use std::collections::BTreeSet;

use api::skein_v1::Endpoint;
use serde_json::{Value, json};

use crate::client::Client;
use crate::commands::kubernetes::resources;
use crate::commands::listing::{ListOutput, print_json};
use crate::commands::top::capacity;
use crate::commands::{CommandError, Output, cluster};
use crate::output;

/// `skein version --format`. The agent is asked only if the template may need it.
pub async fn print_versions(client: &Client, format: &str) -> Result<(), CommandError> {
    let client_version = json!({"Version": env!("CARGO_PKG_VERSION"), "GitCommit": crate::binary::current().commit.unwrap_or(""), "Os": "linux", "Arch": api::ARCHITECTURE});
    let mut versions = json!({"Client": client_version});
    if format.contains("Server") || !format.contains("Client") {
        let server = client.get("/version").await?;
        let text = |field: &str| server[field].as_str().unwrap_or("");
        let (os, architecture) = text("platform").split_once('/').unwrap_or_default();
        let version = text("gitVersion").rsplit("skein").next().unwrap_or("").trim_start_matches(['-', '.']);
        versions["Server"] = json!({"Version": version, "Os": os, "Arch": architecture});
    }

    let template = super::template::Template::parse(if format == "json" { "{{json .}}" } else { format })?;
    output::raw(&(template.render(&versions)? + "\n"));
    Ok(())
}

pub async fn run(client: &Client, format: ListOutput) -> Result<(), CommandError> {
    let fetch_list =
        async |word: &str| Ok::<_, CommandError>(client.get(&resources::kind(word)?.path(None)).await?);
    let nodes = fetch_list("nodes").await?;
    let pods = fetch_list("pods").await?;
    let images = fetch_list("images").await?;
    let nodes = list(&nodes["items"]);
    let pods = list(&pods["items"]);
    let images = list(&images["items"]);

    let cpus = nodes.iter().map(|node| capacity(node, "cpu").units()).fold(0, i64::saturating_add);
    let memory = nodes.iter().map(|node| capacity(node, "memory").units()).fold(0, i64::saturating_add);
    let container_count: usize = pods.iter().map(|pod| list(&pod["spec"]["containers"]).len()).sum();
    let statuses = pods.iter().flat_map(|pod| list(&pod["status"]["containerStatuses"]));
    let running_count = statuses.filter(|status| status["state"]["running"].is_object()).count();
    let digests: BTreeSet<_> = images.iter().map(|image| image["spec"]["digest"].as_str()).collect();

    if format.is_json() {
        let status = client.get(&Endpoint::ClusterStatus.path()).await?;
        print_json(&json!({
            "version": env!("CARGO_PKG_VERSION"),
            "kubernetesVersion": api::KUBERNETES_VERSION,
            "nodes": nodes.len(),
            "cpus": cpus,
            "memoryBytes": memory,
            "pods": pods.len(),
            "containers": container_count,
            "runningContainers": running_count,
            "images": digests.len(),
            "status": status,
        }));
        return Ok(());
    }

    println!("skein:     {} (Kubernetes API {})", env!("CARGO_PKG_VERSION"), api::KUBERNETES_VERSION);
    println!("Machines:  {}, with {cpus} CPUs and {} of memory", nodes.len(), api::tables::bytes(memory));
    println!("Pods:      {}; {running_count} of their {container_count} containers running", pods.len());
    println!("Images:    {}", digests.len());

    cluster::status(client, &Output { format: None }).await
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
