//! `skein delete`: deletes objects and waits until they are gone.

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::kinds::Kind;
use api::typed::{CustomResourceDefinition, Namespace};
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::files::{self, Files, Resolver};
use super::{lookup, resources};
use crate::client::{Client, ClientError, escape};
use crate::commands::needs::{self, Needed};
use crate::commands::{CommandError, Scope, durations};
use crate::output;

#[derive(Debug, Args)]
pub struct Delete {
    /// Do not ask before deleting something that a workload needs.
    #[arg(short, long)]
    yes: bool,
    /// The resources: KIND NAME..., KIND/NAME... or NAME...; omit with -f.
    #[arg(value_name = "RESOURCE")]
    words: Vec<String>,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    scope: Scope,
    /// Delete all resources of the kind in the namespace.
    #[arg(long)]
    all: bool,
    /// Delete pods immediately, without waiting for their containers to stop.
    #[arg(long)]
    force: bool,
    /// How long containers are given to stop, such as 30s or 2m.
    #[arg(long, value_name = "DURATION", value_parser = durations::seconds)]
    grace_period: Option<u64>,
    /// Do not wait until the resources are gone.
    #[arg(long)]
    no_wait: bool,
    /// Wait until the resources are gone; --wait=false is the same as --no-wait.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", conflicts_with = "no_wait")]
    wait: Option<bool>,
    /// Delete the resources that match a label selector, such as app=web.
    #[arg(short = 'l', long, conflicts_with = "all", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    selector: Option<String>,
    /// Delete the resources that match a field selector, such as status.phase=Failed.
    #[arg(long, conflicts_with = "all", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    field_selector: Option<String>,
    /// Delete dependents in the background, before their owner (foreground), or not at all (orphan).
    #[arg(long, value_name = "POLICY", default_value = "background", value_parser = ["background", "foreground", "orphan"])]
    cascade: String,
    /// Do not fail if a resource does not exist.
    #[arg(long)]
    ignore_not_found: bool,
}

/// An object to delete.
struct Target {
    kind: &'static Kind,
    namespace: String,
    name: String,
}

impl Delete {
    pub async fn run(mut self, client: &Client) -> Result<(), CommandError> {
        let mut all_deleted = true;
        let mut targets = Vec::new();

        if let Some(flag) = self.selector_flag()
            && self.files.are_given()
        {
            return Err(CommandError::Failed(format!(
                "{flag} cannot be combined with -f: specify a kind instead"
            )));
        }

        self.all |= self.selector_flag().is_some() && !self.words.is_empty();
        let extra_files = self.more_files()?;
        if self.files.are_given() {
            let mut resolver = Resolver::new(client, &self.scope, true);
            for object in self.files.objects(&extra_files, "delete", &self.scope)? {
                match resolver.resolve(object).await? {
                    Ok(files::Object { kind, namespace, name, .. }) => {
                        targets.push(Target { kind, namespace, name })
                    }
                    Err(manifest_error) => {
                        output::error(&manifest_error);
                        all_deleted = false;
                    }
                }
            }

            // Deleting a definition deletes its objects too.
            targets.sort_by_key(|target| target.kind == CustomResourceDefinition::KIND);
        }

        if !self.words.is_empty() {
            targets.extend(self.named_targets(client).await?);
        }

        if targets.is_empty() && !self.all && all_deleted {
            return Err(CommandError::Failed(
                "nothing to delete: specify KIND NAME, KIND/NAME or -f FILE".into(),
            ));
        }

        find_needed(client, &targets).await?.confirm(self.yes)?;

        let mut deleted_objects = Vec::new();
        for target in &targets {
            let path = resources::path(target.kind, &target.namespace, &target.name);
            let old_uid = uid(client, &path).await;
            match self.delete(client, target).await {
                Ok(()) => deleted_objects.push((old_uid, path)),
                // Already deleted, either concurrently or with its namespace from the same file.
                Err(ClientError::Api { code: 404, .. })
                    if self.all || is_in_deleted_namespace(target, &targets) => {}
                Err(error) if error.is_unreachable() => return Err(error.into()),
                Err(error) => {
                    output::error(&error);
                    all_deleted = false;
                }
            }
        }

        if self.wait.unwrap_or(!self.no_wait) {
            // An object that is recreated with the same name is a different one.
            for (old_uid, path) in deleted_objects.iter().filter(|(old_uid, _)| old_uid.is_some()) {
                while uid(client, path).await == *old_uid {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }

        if all_deleted {
            Ok(())
        } else {
            Err(CommandError::Failed("some resources could not be deleted".into()))
        }
    }

    fn selector_flag(&self) -> Option<&'static str> {
        self.selector.as_ref().map(|_| "-l").or(self.field_selector.as_ref().map(|_| "--field-selector"))
    }

    /// The extra file arguments that result from the shell expanding `-f *.yaml`.
    fn more_files(&mut self) -> Result<Vec<PathBuf>, CommandError> {
        let is_file = |word: &String| files::is_manifest(Path::new(word)) && Path::new(word).is_file();
        if let Some(file) = self.words.iter().find(|word| is_file(word) && !self.files.are_given()) {
            return Err(CommandError::Failed(format!("{file} is a file: use 'skein delete -f {file}'")));
        }
        Ok(self.words.extract_if(.., |word| is_file(word)).map(PathBuf::from).collect())
    }

    async fn named_targets(&self, client: &Client) -> Result<Vec<Target>, CommandError> {
        let mut targets = Vec::new();
        let namespace = &self.scope.namespace;
        for (kind, name) in lookup::resolve(client, namespace, &self.words, |kind| kind.namespaced).await? {
            match name {
                Some(_) if self.selector.is_some() => return Err(resources::name_with_selector_error()),
                Some(_) if self.field_selector.is_some() => {
                    let text = "--field-selector cannot be combined with a name: specify only the kind";
                    return Err(CommandError::Failed(text.into()));
                }
                Some(name) => targets.push(Target { kind, namespace: self.scope.namespace.clone(), name }),
                None if self.all => targets.extend(self.all_targets(client, kind).await?),
                None => {
                    let text = format!("specify the {} to delete, or use --all", kind.plural);
                    return Err(CommandError::Failed(text));
                }
            }
        }

        Ok(targets)
    }

    async fn all_targets(&self, client: &Client, kind: &'static Kind) -> Result<Vec<Target>, CommandError> {
        let mut path = resources::list_path(kind, &self.scope.namespace, self.selector.as_deref());
        if let Some(selector) = &self.field_selector {
            let separator = if self.selector.is_some() { '&' } else { '?' };
            path = format!("{path}{separator}fieldSelector={}", escape(selector));
        }

        let list = resources::list_if_served(client, &path).await?;
        let items = list["items"].as_array().into_iter().flatten();
        let target = |item: &serde_json::Value| {
            let name = item["metadata"]["name"].as_str().unwrap_or("").to_string();
            Target { kind, namespace: self.scope.namespace.clone(), name }
        };

        Ok(items.map(target).collect())
    }

    async fn delete(&self, client: &Client, target: &Target) -> Result<(), ClientError> {
        let mut options = json!({"propagationPolicy": self.cascade[..1].to_uppercase() + &self.cascade[1..]});
        if let Some(seconds) = self.grace_period.or(self.force.then_some(0)) {
            options["gracePeriodSeconds"] = json!(seconds);
        }

        let path = resources::path(target.kind, &target.namespace, &target.name);
        let body = options.to_string().into_bytes();
        match client.request_json(Method::DELETE, &path, "application/json", body).await {
            Ok(_) => println!("{} deleted", resources::title(target.kind, &target.name)),
            Err(ClientError::Api { code: 404, .. }) if self.ignore_not_found => {}
            Err(error) => return Err(error),
        }

        Ok(())
    }
}

/// A user that the same command deletes does not count.
async fn find_needed(client: &Client, targets: &[Target]) -> Result<Needed, ClientError> {
    let mut found = Vec::new();
    for target in targets.iter().filter(|target| !is_in_deleted_namespace(target, targets)) {
        let users = needs::users_of(client, target.kind, &target.namespace, &target.name).await?;
        if !users.is_empty() {
            found.push((target, users));
        }
    }

    let mut deleted_uids = Vec::new();
    for target in targets.iter().filter(|_| !found.is_empty()) {
        deleted_uids
            .extend(uid(client, &resources::path(target.kind, &target.namespace, &target.name)).await);
    }

    let mut needed = Needed::default();
    for (target, mut users) in found {
        users.retain(|user| !deleted_uids.contains(&user.uid));
        needed.add(&resources::title(target.kind, &target.name), &users);
    }

    Ok(needed)
}

/// Whether the object's namespace is also being deleted.
fn is_in_deleted_namespace(object: &Target, targets: &[Target]) -> bool {
    let mut namespaces = targets.iter().filter(|target| target.kind == Namespace::KIND);
    object.kind.namespaced && namespaces.any(|namespace| namespace.name == object.namespace)
}

/// The UID of an object, if it exists.
async fn uid(client: &Client, path: &str) -> Option<String> {
    client.get(path).await.ok()?["metadata"]["uid"].as_str().map(String::from)
}
