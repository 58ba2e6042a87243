//! `skein describe`: shows the details and events of an object.
//!
//! Fetches the object and its related objects. The submodules define the layout per kind; other kinds use a generic
//! layout.

mod nodes;
mod page;
mod pods;
mod quotas;
mod signing_requests;
#[cfg(test)]
mod tests;

use api::skein_v1::{Diagnosis, Health, ReplicatedVolume};
use clap::Args;
use serde_json::{Map, Value};

use super::{lookup, resources};
use crate::client::{Client, escape};
use crate::commands::docker::volume::replicated;
use crate::commands::why::{self, report};
use crate::commands::{CommandError, Scope};
use crate::output;
use page::Page;

#[derive(Debug, Args)]
pub struct Describe {
    /// The resource: KIND NAME, KIND/NAME or NAME.
    #[arg(value_name = "RESOURCE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    /// Label selector, such as app=web.
    #[arg(short = 'l', long)]
    selector: Option<String>,
}

impl Describe {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let mut is_first = true;
        let is_candidate = |kind: &api::Kind| kind.namespaced || kind.kind == "Node";
        for (kind, name) in lookup::resolve(client, &self.scope.namespace, &self.words, is_candidate).await? {
            let names = match name {
                Some(_) if self.selector.is_some() => return Err(resources::name_with_selector_error()),
                Some(name) => vec![name],
                None => {
                    let path = resources::list_path(kind, &self.scope.namespace, self.selector.as_deref());
                    let objects = items(client.get(&path).await?);
                    objects
                        .iter()
                        .filter_map(|item| item["metadata"]["name"].as_str().map(String::from))
                        .collect()
                }
            };

            for name in names {
                let object = client.get(&resources::path(kind, &self.scope.namespace, &name)).await?;
                // Separate objects with an empty line.
                if !is_first {
                    println!();
                }
                is_first = false;

                output::print(&self.page(client, kind, &object).await?);
                if let Some(diagnosis) = why::ask(client, kind, &self.scope.namespace, &name).await {
                    output::print(&diagnosis_sections(&diagnosis));
                }
                self.events(client, kind, &object).await?;
            }
        }

        Ok(())
    }

    /// The description of one object and its related objects.
    async fn page(&self, client: &Client, kind: &api::Kind, object: &Value) -> Result<String, CommandError> {
        let name = object["metadata"]["name"].as_str().unwrap_or("");
        let page = match kind.kind {
            _ if kind.is_custom() => return Ok(generic_description(object)),
            "Pod" => pods::pod(object),
            "Job" => pods::job(object),
            "Deployment" => {
                let uid = &object["metadata"]["uid"];
                let mut sets = self.list(client, "replicasets", "").await?;
                sets.retain(|set| {
                    page::items(set, "/metadata/ownerReferences").iter().any(|owner| owner["uid"] == *uid)
                });
                pods::deployment(object, &sets)
            }
            "Node" => {
                let query = format!("?fieldSelector={}", escape(&format!("spec.nodeName={name}")));
                let path = format!("{}{query}", resources::kind("pods")?.path(None));
                let mut node_pods = items(client.get(&path).await?);
                let has_ended =
                    |pod: &Value| pod["status"]["phase"] == "Succeeded" || pod["status"]["phase"] == "Failed";
                node_pods.retain(|pod| !has_ended(pod));

                nodes::node(object, &node_pods)
            }
            "Service" => {
                let query =
                    format!("?labelSelector={}", escape(&format!("kubernetes.io/service-name={name}")));
                nodes::service(object, &self.list(client, "endpointslices", &query).await?)
            }
            "CertificateSigningRequest" => signing_requests::signing_request(object),
            "ResourceQuota" => quotas::quota(object),
            "LimitRange" => quotas::limit_range(object),
            "Namespace" => {
                let list_in_namespace = async |kind| {
                    let list = crate::commands::if_allowed(
                        client.get(&resources::kind(kind)?.path(Some(name))).await,
                    )?;
                    Ok::<_, CommandError>(items(list.unwrap_or_default()))
                };

                quotas::namespace(
                    object,
                    &list_in_namespace("resourcequotas").await?,
                    &list_in_namespace("limitranges").await?,
                )
            }
            "PersistentVolume" | "PersistentVolumeClaim" => {
                // The object is described even if the user may not read this.
                let volumes = replicated::list(client).await.unwrap_or_default();
                let volume_name =
                    if kind.namespaced { page::text_at(object, "/spec/volumeName") } else { name.into() };
                let volume = volumes.iter().find(|volume| volume.volume == volume_name);

                return Ok(generic_description(object) + &volume.map(replication).unwrap_or_default());
            }
            "Secret" => return Ok(generic_description(&without_secret_values(object))),
            _ => return Ok(generic_description(object)),
        };

        Ok(page.text())
    }

    async fn list(&self, client: &Client, kind: &str, query: &str) -> Result<Vec<Value>, CommandError> {
        let path = format!("{}{query}", resources::kind(kind)?.path(Some(&self.scope.namespace)));
        Ok(items(client.get(&path).await?))
    }

    async fn events(&self, client: &Client, kind: &api::Kind, object: &Value) -> Result<(), CommandError> {
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or("default");
        let selector = format!(
            "involvedObject.kind={},involvedObject.name={}",
            kind.kind,
            object["metadata"]["name"].as_str().unwrap_or("")
        );

        let events = resources::kind("events")?;
        let path = format!(
            "{}?fieldSelector={}&includeObject=Object",
            events.path(Some(namespace)),
            escape(&selector)
        );

        output::print(&events_table(&client.get_table(&path).await?, &object["metadata"]["uid"]));
        Ok(())
    }
}

/// The backends of a route, and the causes of a problem.
fn diagnosis_sections(diagnosis: &Diagnosis) -> String {
    let indented = |text: String| {
        text.lines().map(|line| format!("{}\n", format!("  {line}").trim_end())).collect::<String>()
    };
    let mut text = String::new();

    // The description of a Service has its endpoints already.
    if !diagnosis.backends.is_empty() && diagnosis.object.kind != "Service" {
        text.push_str("Backends:\n");
        text.push_str(&indented(report::backends(&diagnosis.backends)));
    }
    if !matches!(diagnosis.health, Health::Healthy | Health::Unknown) {
        text.push_str(&format!("Diagnosis: {}\n", diagnosis.health.as_str()));
        text.push_str(&indented(report::causes(diagnosis).join("\n")));
    }

    text
}

fn replication(volume: &ReplicatedVolume) -> String {
    let mut page = Page::default();
    page.heading(0, "Replication");
    page.field(1, "Status", volume.status().to_string());

    for (role, replica) in [("Primary", &volume.record.primary), ("Secondary", &volume.record.secondary)] {
        page.field(1, role, format!("{} ({:?})", replica.node, replica.state));
    }
    page.list(1, "Problems", volume.problems());

    page.text()
}

fn items(list: Value) -> Vec<Value> {
    list["items"].as_array().cloned().unwrap_or_default()
}

/// The object's events, oldest first, in kubectl's columns. Excludes those of an earlier object with the same
/// name.
fn events_table(table: &Value, uid: &Value) -> String {
    let mut rows: Vec<&Value> = table["rows"].as_array().into_iter().flatten().collect();
    rows.retain(|row| row["object"]["involvedObject"]["uid"] == *uid);

    // Timestamps have second precision, so ties are broken by write order.
    let revision =
        |row: &Value| page::text_at(row, "/object/metadata/resourceVersion").parse::<u64>().unwrap_or(0);
    rows.sort_by_key(|row| (page::text_at(row, "/object/lastTimestamp"), revision(row)));

    let line = |row: &&Value| {
        let age = page::plain(&row["cells"][0]);
        let age = match row["object"]["count"].as_i64() {
            Some(count) if count > 1 => format!("{age} (x{count})"),
            _ => age,
        };
        let text = |pointer: &str| page::text_at(row, &format!("/object{pointer}"));
        let message = text("/message").trim().replace('\n', " ");

        vec![text("/type"), text("/reason"), age, text("/source/component"), message]
    };

    let mut page = Page::default();
    let rows: Vec<Vec<String>> = rows.iter().map(line).collect();
    page.table(0, "Events", &["Type", "Reason", "Age", "From", "Message"], &rows);

    page.text()
}

/// The generic layout: metadata first, then all other fields unchanged, except those not meant for human
/// readers.
fn generic_description(object: &Value) -> String {
    let metadata = &object["metadata"];
    let mut text = format!("Name:         {}\n", metadata["name"].as_str().unwrap_or(""));
    if let Some(namespace) = metadata["namespace"].as_str() {
        text.push_str(&format!("Namespace:    {namespace}\n"));
    }

    for (title, field) in [("Labels:      ", "labels"), ("Annotations: ", "annotations")] {
        let pairs = metadata[field]
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, _)| !key.starts_with("kubectl.kubernetes.io/last-applied"));

        let lines: Vec<String> = pairs
            .map(|(key, value)| output::one_line(&format!("{key}={}", value.as_str().unwrap_or(""))))
            .collect();
        let shown = if lines.is_empty() { "<none>".to_string() } else { lines.join("\n              ") };
        text.push_str(&format!("{title} {shown}\n"));
    }

    text.push_str(&format!("Created:      {}\n", metadata["creationTimestamp"].as_str().unwrap_or("")));
    for owner in metadata["ownerReferences"].as_array().into_iter().flatten() {
        text.push_str(&format!(
            "Controlled By: {}/{}\n",
            owner["kind"].as_str().unwrap_or(""),
            owner["name"].as_str().unwrap_or("")
        ));
    }

    let rest: Map<String, Value> = object
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(key, _)| !matches!(key.as_str(), "metadata" | "apiVersion" | "kind"))
        .map(|(key, value)| (capitalize(key), value.clone()))
        .collect();

    text.push_str(&output::yaml(&Value::Object(rest)));
    text
}

/// Replaces a Secret's values with their sizes. `get -o yaml` shows the values.
fn without_secret_values(secret: &Value) -> Value {
    let mut masked_secret = secret.clone();
    for (_, value) in masked_secret["data"].as_object_mut().into_iter().flatten() {
        // Base64 encodes three bytes as four characters, and the last group may be padded.
        let text = value.as_str().unwrap_or("");
        *value = format!("{} bytes", text.trim_end_matches('=').len() * 3 / 4).into();
    }

    masked_secret
}

fn capitalize(word: &str) -> String {
    let mut letters = word.chars();
    letters
        .next()
        .map(|first| first.to_uppercase().collect::<String>() + letters.as_str())
        .unwrap_or_default()
}
