//! `skein replace`: replaces existing objects with manifests.

use clap::Args;
use hyper::Method;
use serde_json::Value;

use super::files::{Files, Object, Resolver};
use super::preview::Preview;
use super::resources;
use crate::client::{Client, ClientError};
use crate::commands::{CommandError, Scope};
use crate::output;

#[derive(Debug, Args)]
pub struct Replace {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    preview: Preview,
    /// Not supported; accepted only to print a workaround.
    #[arg(long, hide = true)]
    force: bool,
}

impl Replace {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.force {
            return Err(CommandError::Failed(
                "--force is not supported: run 'skein delete -f FILE', then 'skein create -f FILE'".into(),
            ));
        }
        if !self.files.are_given() {
            return Err(CommandError::Failed("no manifests specified: use 'skein replace -f FILE'".into()));
        }

        let mut all_replaced = true;
        let mut resolver = Resolver::new(client, &self.scope, self.preview.is_dry_run());

        for object in self.files.objects(&[], "replace", &self.scope)? {
            let message = match resolver.resolve(object).await? {
                Ok(object) => match self.put(client, &object).await {
                    Ok(replaced) => {
                        self.preview.print(object.kind, replaced, "replaced");
                        continue;
                    }
                    Err(error) if error.is_unreachable() => return Err(error.into()),
                    Err(error) => format!("{}: {error}", object.source),
                },
                Err(error) => error.to_string(),
            };

            output::error(&message);
            all_replaced = false;
        }

        if all_replaced {
            Ok(())
        } else {
            Err(CommandError::Failed("some resources could not be replaced".into()))
        }
    }

    /// A manifest without a resource version replaces whichever is current.
    async fn put(&self, client: &Client, object: &Object) -> Result<Value, ClientError> {
        let path = resources::path(object.kind, &object.namespace, &object.name);
        let mut manifest = api::Object(object.value.clone());

        if manifest.0["metadata"]["resourceVersion"].as_str().is_none_or(str::is_empty) {
            let current = client.get(&path).await?;
            manifest.set(&["metadata", "resourceVersion"], current["metadata"]["resourceVersion"].clone());
        }

        let dry_run = if self.preview.is_dry_run() { "&dryRun=All" } else { "" };
        let path = format!("{path}?fieldValidation=Strict{dry_run}");
        let response = client.request_json(Method::PUT, &path, "application/json", manifest.to_vec()).await?;
        for warning in &response.warnings {
            output::warn(warning);
        }

        Ok(response.value)
    }
}
