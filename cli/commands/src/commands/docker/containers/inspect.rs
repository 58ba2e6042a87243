//! `skein inspect`: shows a container in Docker's format, or an image or volume if no container has that name.

use api::skein_v1::Endpoint;
use clap::Args;
use serde_json::{Value, json};

use super::{OPTIONAL_RESPONSE_TIMEOUT, namespace_and_name, report_failures};
use crate::client::Client;
use crate::commands::docker::template::Template;
use crate::commands::docker::{images, volume};
use crate::commands::{CommandError, pods};
use crate::output;

#[derive(Debug, Args)]
pub struct Inspect {
    /// Names or IDs of containers, images or volumes.
    #[arg(required = true)]
    names: Vec<String>,
    /// Format the output with a Go template, such as '{{.State.Status}}' or '{{json .Mounts}}'.
    #[arg(short, long)]
    format: Option<String>,
    /// Only look for objects of this type.
    #[arg(long = "type", value_parser = ["container", "image", "volume"])]
    kind: Option<String>,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Inspect {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        show(&self.names, self.format.as_deref(), async |name| match self.kind.as_deref() {
            Some("image") => images::inspect_image(client, name).await,
            Some("volume") => volume::inspect_volume(client, &self.namespace, name).await,
            kind => match pods::find_pod(client, &self.namespace, name).await {
                Ok(pod) => container(client, &pod).await,
                Err(not_found) if kind.is_some() => Err(not_found),
                Err(not_found) => match images::inspect_image(client, name).await {
                    // If nothing matches, the user most likely meant a container.
                    Err(_) => {
                        volume::inspect_volume(client, &self.namespace, name).await.map_err(|_| not_found)
                    }
                    image => image,
                },
            },
        })
        .await
    }
}

/// Prints the objects with these names, as a list or each through a template.
pub async fn show(
    names: &[String],
    format: Option<&str>,
    find: impl AsyncFn(&str) -> Result<Value, CommandError>,
) -> Result<(), CommandError> {
    let template = format.filter(|format| *format != "json").map(Template::parse).transpose()?;
    let mut objects = Vec::new();
    let mut failures = Vec::new();
    for name in names {
        match (find(name).await, &template) {
            (Ok(object), Some(template)) => output::raw(&(template.render(&object)? + "\n")),
            (Ok(object), None) => objects.push(object),
            (Err(error), _) => failures.push(error),
        }
    }

    if template.is_none() {
        output::raw(&output::json(&json!(objects)));
    }

    report_failures(failures)
}

/// The `Config` of an image; empty if it is unavailable.
pub async fn image_config(client: &Client, key: &str) -> Value {
    // Describing an image needs a quorum.
    if client.reads_locally() {
        return Value::Null;
    }

    match tokio::time::timeout(OPTIONAL_RESPONSE_TIMEOUT, images::inspect_image(client, key)).await {
        Ok(Ok(mut image)) => image["Config"].take(),
        _ => Value::Null,
    }
}

async fn container(client: &Client, pod: &Value) -> Result<Value, CommandError> {
    let [namespace, name] = namespace_and_name(pod);
    Ok(client.get(&Endpoint::InspectContainer(namespace, name).path()).await?)
}
