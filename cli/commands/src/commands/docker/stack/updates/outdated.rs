//! `skein stack outdated` and `auto-update`: see which images are outdated, and let the cluster watch for that.

use std::collections::BTreeSet;

use api::reference::Reference;
use api::skein_v1::{
    Endpoint, ImageCheck, ImageCheckRequest, NewerImage, RebootWindow, UpdatePolicy, UpdatePolicySetting,
};
use api::typed::Workload;
use clap::{ArgGroup, Args};
use docker_compat::stack::{STACK, check_name};
use serde::Serialize;

use super::{describe_image, short_id};
use crate::client::Client;
use crate::commands::docker::images;
use crate::commands::docker::stack::{DeployedStack, Named, WORKLOAD_KINDS, list, print_rows};
use crate::commands::listing::ListOutput;
use crate::commands::{CommandError, Scope, durations};
use crate::output;

#[derive(Debug, Args)]
pub struct Outdated {
    /// Stack names [default: all stacks of the namespace].
    #[arg(value_parser = check_name)]
    stacks: Vec<String>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    output: ListOutput,
}

#[derive(Serialize)]
struct Row {
    stack: String,
    #[serde(flatten)]
    image: NewerImage,
}

impl Outdated {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let namespace = &self.scope.namespace;
        let mut names: BTreeSet<String> = self.stacks.into_iter().collect();
        if names.is_empty() {
            let workloads = list(client, &WORKLOAD_KINDS, namespace, Some(STACK)).await?;
            names.extend(workloads.iter().filter_map(|workload| workload.label(STACK)).map(String::from));
        }

        let mut rows = Vec::new();
        let mut errors = Vec::new();
        for name in &names {
            let stack = DeployedStack { client, namespace, name };
            let check = stack.check(stack.logins().await?).await?;

            report_skipped(name, &check);
            errors
                .extend(check.errors.iter().map(|error| output::one_line(&format!("stack {name}: {error}"))));
            rows.extend(check.newer.into_iter().map(|image| Row { stack: name.clone(), image }));
        }

        if rows.is_empty() && errors.is_empty() {
            eprintln!("No tag names a newer image.");
        }

        print_rows(self.output, &["STACK", "SERVICES", "IMAGE", "RUNNING", "NEWEST", "NOTE"], rows, cells);
        if errors.is_empty() { Ok(()) } else { Err(CommandError::Failed(errors.join("\n"))) }
    }
}

fn cells(Row { stack, image }: &Row) -> Vec<String> {
    let note = match image.first_seen {
        _ if image.is_rejected => "failed or undone before".into(),
        Some(time) => format!("first seen {time:.0}"),
        None => String::new(),
    };
    let [running, newest] = [&image.running, &image.newest].map(|digest| short_id(digest).to_owned());

    vec![stack.clone(), image.services.join(", "), image.image.clone(), running, newest, note]
}

fn report_skipped(stack: &str, check: &ImageCheck) {
    for line in &check.skipped {
        eprintln!("Not checked in stack {stack}: {}", output::one_line(line));
    }
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("mode")))]
pub struct AutoUpdate {
    #[command(flatten)]
    named: Named,
    /// Check the tags once a day, and send a notification for each newer image.
    #[arg(long, group = "mode")]
    notify: bool,
    /// Also update the stack in this weekly window, such as "Sun 02:00-04:00 Europe/Berlin".
    #[arg(long, group = "mode")]
    window: Option<RebootWindow>,
    /// Take an image only this long after it was first seen.
    #[arg(long, default_value = "2d", value_name = "DURATION", value_parser = durations::lifetime, requires = "window", conflicts_with_all = ["notify", "off"])]
    min_age: u64,
    /// How long the pods may take to stop, and each service to become ready.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = durations::seconds, requires = "window", conflicts_with_all = ["notify", "off"])]
    timeout: u64,
    /// Stop checking and updating.
    #[arg(long, group = "mode")]
    off: bool,
}

impl AutoUpdate {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let stack = self.named.in_cluster(client);
        if !self.notify && !self.off && self.window.is_none() {
            println!(
                "Stack {}: {}.",
                stack.name,
                describe_policy(stack.update_status().await?.policy.as_ref())
            );
            return Ok(());
        }

        let policy = UpdatePolicy {
            window: self.window.clone(),
            minimum_age_seconds: self.min_age,
            timeout_seconds: self.timeout,
        };
        let setting = UpdatePolicySetting { policy: (!self.off).then_some(policy) };
        let path = Endpoint::SetUpdatePolicy(stack.namespace, stack.name).path();
        let setting: UpdatePolicySetting =
            client.put(&path, &setting).await.map_err(|error| stack.explain(error))?;

        println!("Stack {}: {}.", stack.name, describe_policy(setting.policy.as_ref()));
        if self.off {
            return Ok(());
        }

        // Without the user's logins, like the daily checks.
        let check = stack.check(String::new()).await?;
        report_skipped(stack.name, &check);
        for error in &check.errors {
            output::warn(&format!(
                "{error}\nThe daily check uses pull secrets and the nodes' logins, but not yours."
            ));
        }
        for image in &check.newer {
            println!("Available: {}", describe_image(image));
        }

        Ok(())
    }
}

pub(super) fn describe_policy(policy: Option<&UpdatePolicy>) -> String {
    match policy {
        None => "newer images are neither checked for nor installed automatically".into(),
        Some(UpdatePolicy { window: None, .. }) => "newer images are announced, but not installed".into(),
        Some(UpdatePolicy { window: Some(window), minimum_age_seconds, .. }) => {
            let age = api::duration::human(i64::try_from(*minimum_age_seconds).unwrap_or(i64::MAX));
            format!("newer images are installed on {window}, once they have been known for {age}")
        }
    }
}

impl DeployedStack<'_> {
    async fn check(self, logins: String) -> Result<ImageCheck, CommandError> {
        let path = Endpoint::CheckStackImages(self.namespace, self.name).path();
        self.client.post(&path, &ImageCheckRequest { logins }).await.map_err(|error| self.explain(error))
    }

    /// The user's logins for the registries of the stack's images.
    pub(super) async fn logins(self) -> Result<String, CommandError> {
        let mut names = Vec::new();
        for workload in self.workloads().await? {
            let containers = Workload::of(&workload).spec().template().spec().containers();
            names.extend(containers.filter_map(|container| Reference::parse(container.image()).ok()));
        }

        Ok(String::from_utf8_lossy(&images::logins_for(self.client, &names).await?).into())
    }
}
