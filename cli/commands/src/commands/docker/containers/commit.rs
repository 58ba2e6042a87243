//! `skein commit` and `skein diff CONTAINER`: save a container's changes as an image, or list them.
//!
//! The agent on the container's node does the work.

use api::skein_v1::{CommitRequest, Endpoint, FileChanges, ImageId};
use clap::{ArgAction, Args};
use serde_json::json;

use crate::client::{Client, escape};
use crate::commands::listing::{ListOutput, print_json};
use crate::commands::{CommandError, pods};

#[derive(Debug, Args)]
pub struct Commit {
    /// Container or pod name.
    #[arg(value_name = "CONTAINER")]
    name: String,
    /// Name of the new image, as NAME:TAG.
    tag: Option<String>,
    /// Apply a Dockerfile instruction, such as CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, USER or WORKDIR.
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Commit message, shown by 'skein history'.
    #[arg(short, long)]
    message: Option<String>,
    /// Author of the image.
    #[arg(short, long)]
    author: Option<String>,
    /// Pause the container during the commit.
    #[arg(short, long, default_value_t = true, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pause: bool,
    /// Container name, if the pod has several containers.
    #[arg(long)]
    container: Option<String>,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

#[derive(Debug, Args)]
pub struct Diff {
    #[command(flatten)]
    named: super::Named,
    #[command(flatten)]
    output: ListOutput,
}

impl Commit {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let (pod, container) =
            resolve_container(client, &self.namespace, &self.name, self.container.as_deref()).await?;
        let path = Endpoint::CommitContainer(&self.namespace, &pod).path();
        let Commit { tag, change: changes, message, author, pause, .. } = self;
        let request =
            CommitRequest { container, tag, author, message: message.unwrap_or_default(), changes, pause };
        let ImageId { id } = client.post(&path, &request).await?;
        println!("{id}");

        Ok(())
    }
}

impl Diff {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        diff(client, &self.named.namespace, &self.named.containers, self.output).await
    }
}

pub async fn diff(
    client: &Client,
    namespace: &str,
    names: &[String],
    format: ListOutput,
) -> Result<(), CommandError> {
    let mut entries = Vec::new();
    for name in names {
        let (pod, container) = resolve_container(client, namespace, name, None).await?;
        let query = format!("container={}", escape(&container));
        let FileChanges { changes } =
            client.fetch(&Endpoint::ContainerChanges(namespace, &pod).with_query(&query)).await?;

        for line in changes {
            if format.is_json() {
                let (change, path) = line.split_once(' ').unwrap_or(("", &line));
                entries.push(json!({"container": name, "change": change, "path": path}));
            } else {
                println!("{}", line.replace(char::is_control, "?"));
            }
        }
    }

    if format.is_json() {
        print_json(&entries);
    }
    Ok(())
}

/// Resolves the pod's name and the selected container.
async fn resolve_container(
    client: &Client,
    namespace: &str,
    name: &str,
    container: Option<&str>,
) -> Result<(String, String), CommandError> {
    crate::output::speak_of_containers();

    let pod = pods::find_pod(client, namespace, name).await?;
    let pod_name = pod["metadata"]["name"].as_str().unwrap_or("").to_string();
    Ok((pod_name, pods::containers(&pod, container, false).concat()))
}
