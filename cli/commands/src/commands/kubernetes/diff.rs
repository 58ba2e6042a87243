//! `skein diff`: shows what `apply` would change, using a server-side dry run.
//!
//! Drops irrelevant differences and sets the exit code. It never prints the values of Secrets.

use std::path::PathBuf;
use std::process::ExitCode;

use api::kinds::Kind;
use clap::Args;
use serde_json::{Value, json};
use similar::TextDiff;

use super::apply::{Applied, Applier, LAST_APPLIED, Ownership, Pruning};
use super::files::{Files, Resolver};
use super::resources;
use crate::client::Client;
use crate::commands::listing::ListOutput;
use crate::commands::{CommandError, Scope};
use crate::output;

const EXIT_DIFFERENT: u8 = 1;
const EXIT_FAILED: u8 = 2;

#[derive(Debug, Args)]
#[command(mut_arg("output", |arg| arg.conflicts_with("Files").help("Output format of a container's changed files")))]
#[command(mut_arg("prune", |arg| arg.help("Also show what 'apply --prune' would delete")))]
#[command(mut_arg("prune_data", |arg| arg.help("Also show what 'apply --prune-data' would delete")))]
pub struct Diff {
    #[command(flatten)]
    files: Files,
    /// Container name; with -f, additional files, so that 'skein diff -f *.yaml' works.
    #[arg(value_name = "CONTAINER")]
    more: Vec<PathBuf>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    ownership: Ownership,
    #[command(flatten)]
    pruning: Pruning,
    #[command(flatten)]
    output: ListOutput,
}

impl Diff {
    pub async fn run(self, client: &Client) -> ExitCode {
        ExitCode::from(self.compare(client).await.unwrap_or_else(|error| report_failure(&error)))
    }

    async fn compare(self, client: &Client) -> Result<u8, CommandError> {
        let mut resolver = Resolver::new(client, &self.scope, true);
        if !self.files.are_given() {
            let name = self.more.first().filter(|_| self.more.len() == 1).and_then(|name| name.to_str());
            let is_file = |name: &str| [".yaml", ".yml", ".json"].iter().any(|end| name.ends_with(end));
            let usage = "use 'skein diff CONTAINER' to list a container's changed files, or 'skein diff -f FILE' to compare manifests with the cluster";
            let name = name
                .filter(|name| {
                    !is_file(name) && self.ownership == Ownership::default() && !self.pruning.prune
                })
                .ok_or(CommandError::Failed(usage.into()))?;
            crate::commands::docker::containers::diff(
                client,
                &self.scope.namespace,
                &[name.into()],
                self.output,
            )
            .await?;

            return Ok(0);
        }

        let objects = self.pruning.objects(&self.files, &self.more, "diff", &self.scope)?;
        let mut set = self.pruning.open(client, (&self.files, &self.more), &self.scope, true).await?;

        let mut applier = Applier::dry_run().with_ownership(self.ownership);
        let mut exit_code = 0;
        for object in objects {
            let mut object = match resolver.resolve(object).await? {
                Ok(object) => object,
                Err(manifest_error) => {
                    exit_code = report_failure(&manifest_error);
                    continue;
                }
            };

            if let Some(set) = &mut set {
                set.add(&mut object).await?;
            }

            match applier.apply(client, &object).await {
                Ok(applied) => {
                    if let Some(set) = &mut set {
                        set.keep(object.kind, &applied);
                    }

                    let prefix =
                        if object.kind.namespaced { format!("{}/", object.namespace) } else { String::new() };
                    let title = prefix + &resources::title(object.kind, &object.name);
                    let text = difference(object.kind, &title, applied);
                    output::raw(&text);
                    exit_code = exit_code.max(if text.is_empty() { 0 } else { EXIT_DIFFERENT });
                }
                Err(error) if error.is_unreachable() => return Err(error.into()),
                Err(error) => exit_code = report_failure(&format!("{}: {error}", object.source)),
            }
        }

        if let Some(set) = set
            && exit_code != EXIT_FAILED
        {
            for live in set.plan().await?.pruned {
                let title = live.to_string();
                let deletion = Applied { before: Some(live.object.0), after: Value::Null };
                output::raw(&difference(live.kind, &title, deletion));
                exit_code = EXIT_DIFFERENT;
            }
        }

        Ok(exit_code)
    }
}

fn report_failure(error: &dyn std::fmt::Display) -> u8 {
    output::error(error);
    EXIT_FAILED
}

/// A unified diff; empty where nothing changes.
pub fn difference(kind: &Kind, title: &str, applied: Applied) -> String {
    let Applied { before, mut after } = applied;
    let mut before = before.unwrap_or_default();
    if kind == api::typed::Secret::KIND {
        let old = before.clone();
        mask_secret(&mut before, &after, "(hidden, old)");
        mask_secret(&mut after, &old, "(hidden, new)");
    }

    let [before, after] = [before, after].map(comparable_yaml);
    let lines = TextDiff::from_lines(&before, &after);
    lines.unified_diff().header(&format!("live/{title}"), &format!("applied/{title}")).to_string()
}

/// Masks a Secret's values, showing only whether each equals that in `other`.
fn mask_secret(secret: &mut Value, other: &Value, changed_mask: &str) {
    for field in ["data", "stringData"] {
        for (key, value) in secret.get_mut(field).and_then(Value::as_object_mut).into_iter().flatten() {
            *value = json!(if other[field][key] == *value { "(hidden)" } else { changed_mask });
        }
    }
}

/// Omits server-managed fields, which may change between two reads.
fn comparable_yaml(mut object: Value) -> String {
    let Some(fields) = object.as_object_mut() else { return String::new() };
    fields.remove("status");

    if let Some(metadata) = object["metadata"].as_object_mut() {
        for field in ["creationTimestamp", "generation", "managedFields", "resourceVersion", "uid"] {
            metadata.remove(field);
        }

        if let Some(annotations) = metadata.get_mut("annotations").and_then(Value::as_object_mut) {
            annotations.remove(LAST_APPLIED);
        }

        metadata.retain(|_, value| *value != json!({}));
    }

    output::yaml(&object)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_shows_which_keys_change_and_no_value() {
        let secret = |value: &str| json!({"metadata": {"annotations": {LAST_APPLIED: value}}, "data": {"a": "XX0", "b": value}});
        let between =
            |before, after| difference(Kind::by_name("Secret").unwrap(), "s", Applied { before, after });
        let text = between(Some(secret("XX1")), secret("XX2"));
        assert!(text.contains("\n   a: ") && text.contains("\n+  b: ") && !text.contains("XX"), "{text}");
        assert!(!between(None, json!({"stringData": {"a": "XX"}})).contains("XX"));
        assert_eq!(between(Some(secret("XX1")), secret("XX1")), "");
    }
}
