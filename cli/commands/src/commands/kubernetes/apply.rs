//! `skein apply`: creates or updates objects from manifests.

mod prune;
mod server_side;

use std::path::PathBuf;

use api::kinds::Kind;
use api::patch::three_way;
use clap::{Args, ValueEnum};
use hyper::Method;
use serde_json::{Value, json};

use super::files::{Files, Object, ParsedObject, Resolver};
use super::{discovery, resources, rollout};
use crate::client::{Client, ClientError};
use crate::commands::{CommandError, Scope};
use crate::output;
pub use prune::Pruning;
use prune::{ApplySet, ports};
pub use server_side::Ownership;

/// Holds the last applied document. This is kubectl's annotation, so both tools can manage the same object.
pub const LAST_APPLIED: &str = api::managed::client_side::LAST_APPLIED;

/// All annotations together may have 256 KiB.
const MAX_RECORD_BYTES: usize = 250 << 10;

#[derive(Debug, Args)]
pub struct Apply {
    #[command(flatten)]
    files: Files,
    /// Additional files, so that 'skein apply -f *.yaml' works.
    #[arg(value_name = "FILE")]
    more: Vec<PathBuf>,
    #[command(flatten)]
    scope: Scope,
    /// How to handle unknown fields: reject them, warn about them or drop them.
    #[arg(long, value_enum, default_value = "strict", num_args = 0..=1, default_missing_value = "strict", require_equals = true)]
    validate: Validate,
    /// Show what would be done without changing anything; 'client' also contacts the cluster.
    #[arg(long, value_parser = ["none", "client", "server"], default_value = "none", num_args = 0..=1, default_missing_value = "server", require_equals = true)]
    dry_run: String,
    /// Wait for the rollouts of Deployments, and have the cluster roll back any that times out or keeps crashing.
    #[arg(long)]
    rollback_on_failure: bool,
    #[command(flatten)]
    ownership: Ownership,
    #[command(flatten)]
    pruning: Pruning,
}

/// What unknown fields mean, by kubectl's words.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Validate {
    #[value(alias = "true")]
    Strict,
    Warn,
    #[value(alias = "false")]
    Ignore,
}

/// The document to record: with its namespace, and without any last-applied annotation that the input
/// carries.
fn to_record(object: &Object) -> Value {
    let mut document = object.value.clone();
    api::decode::fill_empty_strings(object.kind.type_name, &mut document);
    api::managed::replace(&mut document, None);

    if object.kind.namespaced {
        document["metadata"]["namespace"] = json!(object.namespace);
    }

    // Byte for byte as kubectl writes it, so that alternating between the two changes nothing.
    if let Some(annotations) = document["metadata"]["annotations"].as_object_mut() {
        annotations.remove(LAST_APPLIED);
    } else {
        document["metadata"]["annotations"] = json!({});
    }

    document
}

/// A null in a patch deletes its field, so the patch leaves out the nulls that the object should keep.
fn keep_nulls(patch: &mut Value, desired: &Value, live: &Value) {
    let Some(fields) = patch.as_object_mut() else { return };
    fields.retain(|key, value| {
        keep_nulls(value, &desired[key], &live[key]);
        [desired, live].iter().any(|object| object.get(key) != Some(&Value::Null))
    });
}

/// The patch from the last applied document to the new one. The patch also records the new one.
fn patch(kind: &Kind, last_applied: &Value, document: &Value) -> Value {
    // If all annotations are omitted, delete them individually: the map must remain to hold the last-applied
    // annotation.
    let mut desired = document.clone();
    if desired["metadata"]["annotations"].is_null() {
        desired["metadata"]["annotations"] = json!({});
    }

    // Without a type, the result is a JSON merge patch.
    let type_name = if discovery::may_be_custom(kind) { "" } else { kind.type_name };
    let mut patch = three_way::create(type_name, last_applied, &desired);
    patch["metadata"]["annotations"][LAST_APPLIED] = last_applied_value(kind, document);

    patch
}

fn patch_media_type(kind: &Kind) -> &'static str {
    if discovery::may_be_custom(kind) {
        "application/merge-patch+json"
    } else {
        "application/strategic-merge-patch+json"
    }
}

/// The value of the last-applied annotation. A definition that is too large for it is recorded without its versions,
/// which every patch replaces as a whole.
fn last_applied_value(kind: &Kind, document: &Value) -> Value {
    let mut text = document.to_string();
    if kind == api::typed::CustomResourceDefinition::KIND && text.len() > MAX_RECORD_BYTES {
        let mut shortened_definition = api::Object(document.clone());
        shortened_definition.set(&["spec", "versions"], json!([]));
        text = shortened_definition.0.to_string();
    }

    json!(text + "\n")
}

impl Apply {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if !self.files.are_given() && self.more.is_empty() {
            return Err(CommandError::Failed(
                "no manifests specified: use 'skein apply -f FILE', or '-f -' for standard input".into(),
            ));
        }

        let objects = self.pruning.objects(&self.files, &self.more, "apply", &self.scope)?;
        let Some(mut set) =
            self.pruning.open(client, (&self.files, &self.more), &self.scope, self.is_dry_run()).await?
        else {
            return self.apply_all(client, objects, None).await;
        };

        set.note_users(&objects).await;

        let lock = set.lock();
        lock.hold_during(self.apply_all(client, objects, Some(set))).await
    }

    fn is_dry_run(&self) -> bool {
        self.dry_run != "none"
    }

    async fn apply_all(
        self,
        client: &Client,
        objects: Vec<ParsedObject>,
        mut set: Option<ApplySet<'_>>,
    ) -> Result<(), CommandError> {
        let is_dry_run = self.is_dry_run();
        let mut applier = Applier {
            validate: self.validate,
            is_dry_run,
            ownership: self.ownership,
            namespaces: Vec::new(),
        };
        let note = if is_dry_run { " (dry run)" } else { "" };
        let mut all_applied = true;
        let mut guarded_deployments = Vec::new();
        let mut blocked_services = Vec::new();
        let mut resolver = Resolver::new(client, &self.scope, is_dry_run);

        // As with kubectl, an object that fails to apply does not affect the others.
        for object in objects {
            let mut object = match resolver.resolve(object).await? {
                Ok(object) => object,
                Err(manifest_error) => {
                    output::error(&manifest_error);
                    all_applied = false;
                    continue;
                }
            };

            for field in &object.duplicate_fields {
                output::warn(&format!("{}: duplicate field {field}; the last value is used", object.source));
            }

            if let Some(set) = &mut set {
                set.add(&mut object).await?;
            }

            let is_guarded = self.rollback_on_failure && opt_into_rollback(&mut object);
            match applier.apply(client, &object).await {
                Ok(applied) => {
                    println!("{} {}{note}", resources::title(object.kind, &object.name), applied.outcome());
                    if let Some(set) = &mut set {
                        set.keep(object.kind, &applied);
                    }
                    if is_guarded {
                        guarded_deployments.push(applied.after);
                    }
                }
                Err(error) if error.is_unreachable() => return Err(error.into()),
                Err(error) if set.is_some() && ports::is_conflict(&object, &error) => {
                    blocked_services.push((object, error));
                }
                Err(error) => {
                    output::error(&format!("{}: {error}", object.source));
                    all_applied = false;
                }
            }
        }

        if self.rollback_on_failure && all_applied && guarded_deployments.is_empty() {
            output::warn("--rollback-on-failure has no effect: the manifests contain no Deployment");
        }

        // A Deployment that was rolled back may still use the objects that would be pruned.
        let rolled_out = is_dry_run || await_rollouts(client, guarded_deployments).await;
        if let Some(set) = &mut set {
            all_applied &=
                set.take_over_ports(&mut applier, blocked_services, all_applied && rolled_out).await?;
        }

        let consequence = if set.is_some() { ", so nothing was pruned" } else { "" };
        if !all_applied {
            return Err(CommandError::Failed(format!("some resources could not be applied{consequence}")));
        }
        if !rolled_out {
            return Err(CommandError::Failed(format!("some rollouts did not succeed{consequence}")));
        }

        match set {
            Some(set) => set.prune().await,
            None => Ok(()),
        }
    }
}

/// Returns whether all rollouts succeeded.
async fn await_rollouts(client: &Client, deployments: Vec<Value>) -> bool {
    let mut rolled_out = true;
    for deployment in deployments {
        if let Err(error) = rollout::await_outcome(client, deployment).await {
            output::error(&error);
            rolled_out = false;
        }
    }

    rolled_out
}

/// Annotates a Deployment for automatic rollback. Returns whether the object is one.
fn opt_into_rollback(object: &mut Object) -> bool {
    if object.kind.is_custom() {
        return false;
    }

    if matches!(object.kind.kind, "StatefulSet" | "DaemonSet") {
        let title = resources::title(object.kind, &object.name);
        output::warn(&format!("{title} will not be rolled back: only Deployments are"));
    }

    let annotations = &object.value["metadata"]["annotations"];
    // The server rejects annotations that are not a map.
    let is_deployment =
        object.kind.kind == "Deployment" && (annotations.is_null() || annotations.is_object());
    if is_deployment {
        object.value["metadata"]["annotations"][api::annotations::ROLLBACK] = json!("true");
    }

    is_deployment
}

/// Applies the objects of one command, or performs a dry run.
pub struct Applier {
    validate: Validate,
    is_dry_run: bool,
    ownership: Ownership,
    /// The namespaces that a dry run would have created so far.
    namespaces: Vec<String>,
}

/// An object before the apply, if it existed, and after it.
pub struct Applied {
    pub before: Option<Value>,
    pub after: Value,
}

impl Applied {
    pub fn outcome(&self) -> &'static str {
        match &self.before {
            None => "created",
            Some(_) if self.is_unchanged() => "unchanged",
            Some(_) => "configured",
        }
    }

    pub fn is_unchanged(&self) -> bool {
        // Controllers may update the status in between, and a dry run creates no new resource version.
        let desired = |object: &Value| {
            let mut object = object.clone();
            object["status"] = Value::Null;
            object["metadata"]["resourceVersion"] = Value::Null;
            object["metadata"]["managedFields"] = Value::Null;
            object
        };

        self.before.as_ref().is_some_and(|before| desired(before) == desired(&self.after))
    }
}

impl Applier {
    /// Applies as the command does without flags.
    pub fn strict() -> Applier {
        Applier { is_dry_run: false, ..Applier::dry_run() }
    }

    pub fn dry_run() -> Applier {
        Applier {
            validate: Validate::Strict,
            is_dry_run: true,
            ownership: Ownership::default(),
            namespaces: Vec::new(),
        }
    }

    fn as_dry_run(&self) -> Applier {
        Applier {
            validate: self.validate,
            is_dry_run: true,
            ownership: self.ownership.clone(),
            namespaces: self.namespaces.clone(),
        }
    }

    pub fn with_ownership(self, ownership: Ownership) -> Applier {
        Applier { ownership, ..self }
    }

    pub async fn apply(&mut self, client: &Client, object: &Object) -> Result<Applied, ClientError> {
        let kind = object.kind;
        let namespace = &object.namespace;
        let document = to_record(object);
        let path = resources::path(kind, namespace, &object.name);

        // The server cannot validate objects of a kind, or in a namespace, that does not exist.
        if !object.is_served || kind.namespaced && self.namespaces.contains(namespace) {
            if object.is_served {
                let title = resources::title(kind, &object.name);
                output::warn(&format!(
                    "{title} was not checked: run 'skein create namespace {namespace}' first"
                ));
            }

            return Ok(Applied { before: None, after: document });
        }

        let before = match client.get(&path).await {
            Err(ClientError::Api { code: 404, .. }) => None,
            live => Some(live?),
        };
        let validation = match self.validate {
            Validate::Strict => "Strict",
            Validate::Warn => "Warn",
            Validate::Ignore => "Ignore",
        };

        let dry_run_query = if self.is_dry_run { "&dryRun=All" } else { "" };
        let query = format!("{}&fieldValidation={validation}{dry_run_query}", self.ownership.query());
        let response = if self.ownership.server_side {
            self.ownership
                .apply(client, kind, (&path, &query), &object.value.to_string(), self.is_dry_run)
                .await?
        } else {
            let (method, path, media, body) = match &before {
                None => {
                    let mut new_object = document.clone();
                    new_object["metadata"]["annotations"][LAST_APPLIED] = last_applied_value(kind, &document);
                    (Method::POST, kind.path(Some(namespace)), "application/json", new_object)
                }
                Some(live) => {
                    let last_applied = live["metadata"]["annotations"][LAST_APPLIED].as_str();
                    let last_applied = last_applied
                        .and_then(|text| serde_json::from_str(text).ok())
                        .unwrap_or_else(|| json!({}));
                    let mut patch = patch(kind, &last_applied, &document);
                    keep_nulls(&mut patch, &document, live);
                    (Method::PATCH, path, patch_media_type(kind), patch)
                }
            };

            client
                .request_json(method, &format!("{path}?{query}"), media, body.to_string().into_bytes())
                .await?
        };

        for text in response.warnings.iter() {
            output::warn(text);
        }

        if self.is_dry_run && before.is_none() && kind == api::typed::Namespace::KIND {
            self.namespaces.push(object.name.clone());
        }

        Ok(Applied { before, after: response.value })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unchanged_null_is_not_deleted() {
        let desired = json!({"spec": {"kept": null, "cleared": null}});
        let live = json!({"spec": {"kept": null, "cleared": 1, "removed": null}});
        let mut patch = json!({"spec": {"kept": null, "cleared": null, "removed": null}});
        keep_nulls(&mut patch, &desired, &live);
        assert_eq!(patch, json!({"spec": {"cleared": null, "removed": null}}));
    }

    #[test]
    fn omitted_annotations_are_deleted_and_last_applied_is_kept() {
        let map = |metadata: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
        let last = map(json!({"name": "a", "annotations": {"gone": "1"}}));
        for new_metadata in [json!({"name": "a"}), json!({"name": "a", "annotations": null})] {
            let kind = Kind::by_name("ConfigMap").unwrap();
            let annotations = patch(kind, &last, &map(new_metadata))["metadata"]["annotations"].clone();
            assert_eq!(annotations.get("gone"), Some(&Value::Null));
            assert!(annotations[LAST_APPLIED].is_string());
        }
    }
}
