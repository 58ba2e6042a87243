//! `skein api-resources` and `api-versions`: list what the cluster serves, from its discovery documents.

use std::collections::BTreeSet;

use clap::Args;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::discovery;
use crate::client::{Client, decode};
use crate::commands::CommandError;
use crate::commands::listing::{ListOutput, print_json};
use crate::output;

#[derive(Debug, Args)]
pub struct ApiResources {
    /// Show only the resources of this API group; '' is the core group.
    #[arg(long, value_name = "GROUP")]
    api_group: Option<String>,
    /// Show only namespaced resources, or with '=false' only the others.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    namespaced: Option<bool>,
    /// Show only the resources that support all of these verbs.
    #[arg(long, value_delimiter = ',')]
    verbs: Vec<String>,
    /// Output format.
    #[arg(short, long, value_name = "FORMAT", value_parser = ["wide", "name", "json"])]
    output: Option<String>,
    /// Do not print column headers.
    #[arg(long)]
    no_headers: bool,
}

#[derive(Deserialize)]
struct Groups {
    items: Option<Vec<Group>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Group {
    metadata: GroupMetadata,
    /// The preferred version comes first.
    versions: Vec<Version>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupMetadata {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Version {
    version: String,
    resources: Vec<Resource>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Resource {
    resource: String,
    response_kind: ResponseKind,
    scope: String,
    short_names: Vec<String>,
    verbs: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResponseKind {
    kind: String,
}

impl Group {
    fn api_version(&self, Version { version, .. }: &Version) -> String {
        match self.metadata.name.as_str() {
            "" => version.clone(),
            group => format!("{group}/{version}"),
        }
    }

    /// Each resource in its preferred version, sorted by name.
    fn resources(&self) -> Vec<(&Version, &Resource)> {
        let mut resources = Vec::new();
        for version in &self.versions {
            resources.extend(version.resources.iter().map(|resource| (version, resource)));
        }

        resources.sort_by(|(_, first), (_, second)| first.resource.cmp(&second.resource));
        resources.dedup_by(|(_, later), (_, earlier)| later.resource == earlier.resource);
        resources
    }
}

impl Resource {
    fn is_namespaced(&self) -> bool {
        self.scope == "Namespaced"
    }
}

impl ApiResources {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let mut groups = fetch_groups(client).await?;
        groups.retain(|group| self.api_group.as_ref().is_none_or(|name| *name == group.metadata.name));

        if self.output.as_deref() == Some("json") {
            print_json(&self.entries(&groups));
            return Ok(());
        }

        let mut rows = Vec::new();
        for group in &groups {
            let resources = group.resources().into_iter().filter(|(_, resource)| self.selects(resource));
            rows.extend(resources.map(|(version, resource)| self.row(group, version, resource)));
        }

        let headers = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS"].map(String::from);
        let (columns, has_headers) = match self.output.as_deref() {
            Some("name") => (1, false),
            Some(_) => (headers.len(), !self.no_headers),
            None => (headers.len() - 1, !self.no_headers),
        };

        for line in output::layout(&headers[..columns], &rows).lines().skip(usize::from(!has_headers)) {
            println!("{line}");
        }

        Ok(())
    }

    fn entries(&self, groups: &[Group]) -> Vec<Value> {
        let mut entries = Vec::new();
        for group in groups {
            let resources = group.resources().into_iter().filter(|(_, resource)| self.selects(resource));
            entries.extend(resources.map(|(version, resource)| {
                json!({
                    "name": resource.resource, "shortNames": resource.short_names, "apiVersion": group.api_version(version),
                    "namespaced": resource.is_namespaced(), "kind": resource.response_kind.kind, "verbs": resource.verbs,
                })
            }));
        }

        entries
    }

    fn selects(&self, resource: &Resource) -> bool {
        self.namespaced.is_none_or(|namespaced| namespaced == resource.is_namespaced())
            && self.verbs.iter().all(|verb| resource.verbs.contains(verb))
    }

    fn row(&self, group: &Group, version: &Version, resource: &Resource) -> Vec<String> {
        let mut name = resource.resource.clone();
        if self.output.as_deref() == Some("name") && !group.metadata.name.is_empty() {
            name = format!("{name}.{}", group.metadata.name);
        }

        vec![
            name,
            resource.short_names.join(","),
            group.api_version(version),
            resource.is_namespaced().to_string(),
            resource.response_kind.kind.clone(),
            resource.verbs.join(","),
        ]
    }
}

pub async fn print_versions(client: &Client, format: ListOutput) -> Result<(), CommandError> {
    let mut api_versions = BTreeSet::new();
    for group in fetch_groups(client).await? {
        api_versions.extend(group.versions.iter().map(|version| group.api_version(version)));
    }

    format.print(&api_versions, || api_versions.iter().map(|version| format!("{version}\n")).collect());
    Ok(())
}

async fn fetch_groups(client: &Client) -> Result<Vec<Group>, CommandError> {
    let mut groups = Vec::new();
    for path in ["/api", discovery::PATH] {
        let request = client.request_json_accepting(
            Method::GET,
            path,
            "application/json",
            Vec::new(),
            discovery::ACCEPT,
        );
        let Groups { items } = decode(request.await?.value)?;
        groups.extend(items.ok_or(CommandError::OlderAgent)?);
    }

    groups.sort_by(|first, second| first.metadata.name.cmp(&second.metadata.name));
    Ok(groups)
}
