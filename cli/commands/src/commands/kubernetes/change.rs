//! `skein label`, `annotate`, `patch` and `edit`: update existing objects.
//!
//! Parses the pairs (`a=b` sets, `a-` removes), and saves an edit that the API rejects to a file.

use std::path::PathBuf;
use std::process::Command;

use api::kinds::Kind;
use clap::{Args, ValueEnum};
use hyper::Method;
use serde_json::{Map, Value, json};

use super::preview::Preview;
use super::{discovery, files, lookup, resources};
use crate::client::Client;
use crate::commands::{CommandError, Scope};
use crate::output;

#[derive(Debug, Args)]
pub struct MetadataEdit {
    /// KIND NAME, KIND/NAME or NAME, followed by KEY=VALUE to set or KEY- to remove.
    #[arg(value_name = "RESOURCE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    selection: lookup::Selection,
    /// Overwrite existing values.
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    preview: Preview,
}

/// A name and a value. `None` removes the entry.
pub type Pair = (String, Option<String>);

impl MetadataEdit {
    pub async fn label(self, client: &Client) -> Result<(), CommandError> {
        self.run(client, "labels", "labeled").await
    }

    pub async fn annotate(self, client: &Client) -> Result<(), CommandError> {
        self.run(client, "annotations", "annotated").await
    }

    async fn run(self, client: &Client, field: &str, past_tense: &str) -> Result<(), CommandError> {
        let (arguments, pairs) = pairs(&self.words);
        if pairs.is_empty() {
            return Err(CommandError::Failed(
                "no changes specified: use NAME=VALUE to set, or NAME- to remove".into(),
            ));
        }

        for (kind, object) in self.selection.objects(client, &self.scope.namespace, &arguments).await? {
            let name = object["metadata"]["name"].as_str().unwrap_or("");
            let current_entries = &object["metadata"][field];

            let conflicts = |(key, value): &&Pair| {
                value.is_some() && current_entries[key].is_string() && current_entries[key] != json!(value)
            };
            if !self.overwrite
                && let Some((key, _)) = pairs.iter().find(conflicts)
            {
                let title = resources::title(kind, name);
                let old_value = current_entries[key].as_str().unwrap_or("");
                return Err(CommandError::Failed(format!(
                    "{title} already has {key}={old_value}: use --overwrite to change it"
                )));
            }

            let fields: Map<String, Value> =
                pairs.iter().map(|(key, value)| (key.clone(), json!(value))).collect();
            let patch = json!({"metadata": {field: fields}});
            let options = PatchOptions { is_dry_run: self.preview.is_dry_run(), ..PatchOptions::default() };
            let patched = send_patch_with(client, (kind, &object), options, "merge-patch", &patch).await?;

            // The resource version also changes when a controller writes in the meantime.
            let has_changed = fields.iter().any(|(key, value)| current_entries[key] != *value);
            self.preview.print(kind, patched.object, if has_changed { past_tense } else { "unchanged" });
        }

        Ok(())
    }
}

/// Splits the arguments into object names and pairs. An object name never contains `=` or ends with `-`.
pub fn pairs(arguments: &[String]) -> (Vec<String>, Vec<Pair>) {
    let is_pair = |word: &&String| word.contains('=') || (word.ends_with('-') && word.len() > 1);
    let (pairs, objects): (Vec<&String>, Vec<&String>) = arguments.iter().partition(is_pair);
    let pair = |word: &String| match word.split_once('=') {
        Some((key, value)) => (key.into(), Some(value.into())),
        None => (word.trim_end_matches('-').into(), None),
    };

    (objects.into_iter().cloned().collect(), pairs.into_iter().map(pair).collect())
}

/// Patches an object. Returns whether it changed.
pub async fn send_patch(
    client: &Client,
    target: (&Kind, &Value),
    format: &str,
    patch: &Value,
) -> Result<bool, CommandError> {
    Ok(send_patch_with(client, target, PatchOptions::default(), format, patch).await?.has_changed)
}

#[derive(Clone, Copy, Default)]
pub struct PatchOptions<'a> {
    pub subresource: Option<&'a str>,
    pub is_dry_run: bool,
}

pub struct Patched {
    pub object: Value,
    pub has_changed: bool,
}

pub async fn send_patch_with(
    client: &Client,
    (kind, object): (&Kind, &Value),
    PatchOptions { subresource, is_dry_run }: PatchOptions<'_>,
    format: &str,
    patch: &Value,
) -> Result<Patched, CommandError> {
    let text = |field: &str| object["metadata"][field].as_str().unwrap_or("");
    let mut path = resources::path(kind, text("namespace"), text("name"));
    if let Some(subresource) = subresource {
        if !kind.subresources.contains(&subresource) {
            return Err(CommandError::Failed(format!("{} have no subresource '{subresource}'", kind.plural)));
        }
        path = format!("{path}/{subresource}");
    }
    if is_dry_run {
        path.push_str("?dryRun=All");
    }

    let media = format!("application/{format}+json");
    let response = client.request_json(Method::PATCH, &path, &media, patch.to_string().into_bytes()).await?;
    for warning in response.warnings.iter() {
        output::warn(warning);
    }

    let ignores_status = subresource != Some("status") && kind.subresources.contains(&"status");
    let has_changed =
        comparable_content(&response.value, ignores_status) != comparable_content(object, ignores_status);

    Ok(Patched { object: response.value, has_changed })
}

/// An object without the fields that a controller's concurrent write changes. Items of a list have no type.
fn comparable_content(object: &Value, ignores_status: bool) -> Value {
    let mut object = object.clone();
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|name, _| {
            !(matches!(&**name, "apiVersion" | "kind") || ignores_status && name == "status")
        });
    }

    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|name, _| !matches!(&**name, "resourceVersion" | "managedFields"));
    }

    object
}

#[derive(Debug, Args)]
pub struct Patch {
    /// The resource: KIND NAME, KIND/NAME or NAME.
    #[arg(value_name = "RESOURCE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    selection: lookup::Selection,
    /// The patch, as JSON or YAML.
    #[arg(short, long, required_unless_present = "patch_file", conflicts_with = "patch_file")]
    patch: Option<String>,
    /// Read the patch from this file.
    #[arg(long, value_name = "FILE")]
    patch_file: Option<PathBuf>,
    /// Patch type [default: strategic, or merge for a custom kind].
    #[arg(value_name = "TYPE", long = "type", value_enum)]
    form: Option<Form>,
    /// Patch this subresource instead, such as a node's capacity in its status, or a running pod's resources.
    #[arg(long, value_name = "NAME", value_parser = ["status", "resize"])]
    subresource: Option<String>,
    #[command(flatten)]
    preview: Preview,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Form {
    /// Strategic merge patch: lists such as containers are merged by name.
    Strategic,
    /// JSON merge patch: lists are replaced.
    Merge,
    /// JSON patch: a list of operations (RFC 6902).
    Json,
}

impl Patch {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let text = match (self.patch, self.patch_file) {
            (Some(text), _) => text,
            (None, Some(path)) => {
                std::fs::read_to_string(&path).map_err(|cause| CommandError::File { path, cause })?
            }
            (None, None) => String::new(),
        };

        let invalid_patch = |reason: String| CommandError::Failed(format!("invalid patch: {reason}"));
        let document = api::document::yaml::read(&text).into_iter().next();
        let (_, document) = document
            .ok_or_else(|| invalid_patch("it is empty".into()))?
            .map_err(|error| invalid_patch(error.to_string()))?;
        for (kind, object) in self.selection.objects(client, &self.scope.namespace, &self.words).await? {
            let format = match self.form {
                Some(Form::Strategic) if kind.is_custom() => {
                    let reason = format!(
                        "{} have no strategic merge patch: use --type merge or json",
                        kind.resource()
                    );
                    return Err(CommandError::Failed(reason));
                }
                None if discovery::may_be_custom(kind) => "merge-patch",
                None | Some(Form::Strategic) => "strategic-merge-patch",
                Some(Form::Merge) => "merge-patch",
                Some(Form::Json) => "json-patch",
            };

            let options = PatchOptions {
                subresource: self.subresource.as_deref(),
                is_dry_run: self.preview.is_dry_run(),
            };
            let patched = send_patch_with(client, (kind, &object), options, format, &document.value).await?;
            let outcome = if patched.has_changed { "patched" } else { "patched (no change)" };
            self.preview.print(kind, patched.object, outcome);
        }

        Ok(())
    }
}

#[derive(Debug, Args)]
pub struct Edit {
    /// The resource: KIND NAME, KIND/NAME or NAME.
    #[arg(value_name = "RESOURCE", required = true)]
    words: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    selection: lookup::Selection,
}

impl Edit {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        for (kind, object) in self.selection.objects(client, &self.scope.namespace, &self.words).await? {
            edit(client, kind, object).await?;
        }
        Ok(())
    }
}

async fn edit(client: &Client, kind: &'static Kind, mut object: Value) -> Result<(), CommandError> {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.remove("managedFields");
    }

    let title = resources::title(kind, object["metadata"]["name"].as_str().unwrap_or(""));
    let original_text = output::yaml(&object);
    let file = tempfile::Builder::new().prefix("skein-edit-").suffix(".yaml").tempfile()?;
    std::fs::write(file.path(), &original_text)?;

    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
    let editor = variable("KUBE_EDITOR").or(variable("VISUAL")).or(variable("EDITOR")).unwrap_or("vi".into());

    // Run through a shell, as git does, because the editor setting may include flags.
    let status =
        Command::new("sh").args(["-c", &format!("{editor} \"$1\""), "sh"]).arg(file.path()).status()?;
    if !status.success() {
        return Err(CommandError::Failed(format!(
            "the editor '{editor}' failed, and nothing was changed; set EDITOR to use another editor"
        )));
    }

    let edited_text = std::fs::read_to_string(file.path())?;
    if edited_text == original_text || edited_text.trim().is_empty() {
        println!("Edit cancelled, no changes made.");
        return Ok(());
    }

    let result = replace(client, kind, &object, &edited_text).await;
    if let Err(error) = result {
        let (_, path) = file.keep().map_err(|error| error.error)?;
        let path = path.display();
        return Err(CommandError::Failed(format!(
            "{error}\n  your changes are saved in {path}: retry with 'skein apply -f {path}'"
        )));
    }

    println!("{title} edited");
    Ok(())
}

/// Replaces the object with the text, unless it was changed concurrently.
async fn replace(
    client: &Client,
    kind: &'static Kind,
    object: &Value,
    text: &str,
) -> Result<(), CommandError> {
    let metadata = |field: &str| object["metadata"][field].as_str().unwrap_or("");
    let scope = Scope { namespace: metadata("namespace").into() };
    let edited = files::parse_single(text, &scope, Some(kind))?;
    if edited.kind != kind || edited.name != metadata("name") || edited.namespace != metadata("namespace") {
        return Err(CommandError::Failed("kind, name and namespace cannot be changed".into()));
    }

    let path =
        format!("{}?fieldValidation=Strict", resources::path(kind, metadata("namespace"), metadata("name")));
    let body = edited.value.to_string().into_bytes();
    let response = client.request_json(Method::PUT, &path, "application/json", body).await?;
    for warning in response.warnings.iter() {
        output::warn(warning);
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_update_is_not_a_change_of_the_patched_object() {
        let object = |version, replicas, ready| json!({"metadata": {"resourceVersion": version}, "spec": {"replicas": replicas}, "status": {"ready": ready}});
        let before = object("1", 1, 0);
        let updated = object("2", 1, 1);
        let patched = object("2", 2, 0);
        assert_eq!(comparable_content(&before, true), comparable_content(&updated, true));
        assert_ne!(comparable_content(&before, false), comparable_content(&updated, false));
        assert_ne!(comparable_content(&before, true), comparable_content(&patched, true));
    }

    #[test]
    fn pairs_are_distinguished_from_objects() {
        let words = ["pod", "web", "a=b", "x.y/c-", "d=", "e=f=g"].map(String::from);
        let (objects, pairs) = pairs(&words);
        assert_eq!(objects, ["pod", "web"]);

        let pair = |key: &str, value: Option<&str>| (key.to_string(), value.map(String::from));
        let expected =
            [pair("a", Some("b")), pair("x.y/c", None), pair("d", Some("")), pair("e", Some("f=g"))];
        assert_eq!(pairs, expected);
    }
}
