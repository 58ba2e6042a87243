//! `skein stack update` and `undo`: start a protected update, and follow it. The leader carries it out.

pub mod outdated;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::time::Duration;

use api::containers::names::display_name;
use api::skein_v1::{
    Endpoint, KeptImage, NewerImage, PlannedUpdate, StackUpdate, StackUpdateStatus, UpdateGoal, UpdatePhase,
    UpdateRequest,
};
use api::typed::PersistentVolumeClaim;
use clap::{ArgGroup, Args};
use portable::clock;

use super::{DeployedStack, Named, list};
use crate::client::{Client, ClientError, decode};
use crate::commands::docker::images::{self, Logins};
use crate::commands::listing::ListOutput;
use crate::commands::{CommandError, durations, if_allowed, namespace_flag};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the command waits for an election, or for its own node.
const MAX_OUTAGE: Duration = Duration::from_mins(2);

#[derive(Debug, Args)]
struct RunOptions {
    /// Show the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// Do not wait for the end.
    #[arg(short, long, conflicts_with = "dry_run")]
    detach: bool,
    /// How long the pods may take to stop, and each service to become ready, such as 90s or 10m.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = durations::seconds)]
    timeout: u64,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").conflicts_with_all(["dry_run", "timeout"])))]
#[command(mut_arg("output", |arg| arg.requires("status")))]
pub struct Update {
    #[command(flatten)]
    named: Named,
    #[command(flatten)]
    options: RunOptions,
    /// Show the update in progress, or the last one.
    #[arg(long, group = "action", conflicts_with = "detach")]
    status: bool,
    /// Follow the update in progress until it ends.
    #[arg(long, group = "action", conflicts_with = "detach")]
    wait: bool,
    /// Roll the update in progress back.
    #[arg(long, group = "action")]
    cancel: bool,
    /// End a stuck update at once. The services start as they are, and nothing more is restored.
    #[arg(long, group = "action", conflicts_with = "detach")]
    abandon: bool,
    #[command(flatten)]
    output: ListOutput,
}

impl Update {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let stack = self.named.in_cluster(client);

        if self.status {
            let status = stack.update_status().await?;
            self.output.print(&status, || describe_status(&status));
            Ok(())
        } else if self.wait {
            let none_yet =
                || CommandError::Failed(format!("stack {} has had no protected update", stack.name));
            stack.follow(&stack.update_status().await?.update.ok_or_else(none_yet)?.id).await
        } else if self.cancel {
            stack.cancel(self.options.detach).await
        } else if self.abandon {
            stack.abandon().await
        } else {
            self.start(stack).await
        }
    }

    async fn start(&self, stack: DeployedStack<'_>) -> Result<(), CommandError> {
        let goal = UpdateGoal::Images { logins: stack.logins().await? };
        let planned = stack.request(&goal, self.options.timeout, true).await?;
        let Some(update) = &planned.update else {
            println!("Stack {} is up to date.", stack.name);
            return Ok(());
        };

        stack.print_plan(&planned).await?;
        if self.options.dry_run {
            return Ok(());
        }

        // Only this command has the user's logins. Without the permission to pull, the leader does that.
        for NewerImage { image, newest, .. } in &update.images {
            let name = images::by_digest(image, newest);
            if_allowed(images::ensure_present(stack.client, &name, "missing", true, Logins::Local).await)?;
        }

        stack.perform(&goal, self.options.timeout, self.options.detach).await
    }
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("data").required(true)))]
pub struct Undo {
    #[command(flatten)]
    named: Named,
    /// Also restore the volumes to their state before the update. This discards all later writes.
    #[arg(long, group = "data")]
    with_data: bool,
    /// Start the earlier revision on the present data.
    #[arg(long, group = "data")]
    keep_data: bool,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    options: RunOptions,
}

impl Undo {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let stack = self.named.in_cluster(client);
        let goal = UpdateGoal::Undo { with_data: self.with_data };

        let planned = stack.request(&goal, self.options.timeout, true).await?;
        let (Some(undo), Some(update)) = (planned.update, stack.update_status().await?.undoable) else {
            println!("Stack {} already has its earlier revision.", stack.name);
            return Ok(());
        };

        println!(
            "Stack {} returns to its revision from before {:.0}. Later deploys are undone too.",
            stack.name, update.started_at
        );
        if let Some(backup) = &undo.restored_backup {
            let volumes = stack.volume_names(&undo.unrestored).await?;
            println!("These volumes are backed up, and then restored from backup {backup}: {volumes}");
            println!("THAT DISCARDS ALL WRITES SINCE {:.0}.", update.stopped_at.unwrap_or(update.started_at));
        }
        if self.options.dry_run {
            return Ok(());
        }

        if undo.restored_backup.is_some() && !self.yes {
            confirm()?;
        }
        stack.perform(&goal, self.options.timeout, self.options.detach).await
    }
}

fn confirm() -> Result<(), CommandError> {
    if !std::io::stdin().is_terminal() {
        Err(CommandError::Failed("nothing was changed. To proceed, add --yes".into()))
    } else if output::is_confirmed("The stack stops, and its volumes lose their newer data.")? {
        Ok(())
    } else {
        Err(CommandError::Failed("cancelled: nothing was changed".into()))
    }
}

impl DeployedStack<'_> {
    fn explain(self, error: ClientError) -> CommandError {
        match error.into() {
            CommandError::Client(error) if error.code() == Some(404) => self.not_found(),
            error => error,
        }
    }

    async fn update_status(self) -> Result<StackUpdateStatus, CommandError> {
        let path = Endpoint::GetStackUpdate(self.namespace, self.name).path();
        self.client.fetch(&path).await.map_err(|error| self.explain(error))
    }

    /// There are none for a new stack, or before all nodes run 0.5.0.
    pub(super) async fn kept_images(self) -> Result<BTreeMap<String, KeptImage>, CommandError> {
        let path = Endpoint::GetStackUpdate(self.namespace, self.name).path();

        match self.client.fetch(&path).await {
            Ok(StackUpdateStatus { kept_images, .. }) => Ok(kept_images),
            Err(ClientError::Api { code: 400 | 403 | 404, .. }) => Ok(BTreeMap::new()),
            Err(error) => Err(error.into()),
        }
    }

    pub(super) async fn request(
        self,
        goal: &UpdateGoal,
        timeout_seconds: u64,
        dry_run: bool,
    ) -> Result<PlannedUpdate, CommandError> {
        let path = Endpoint::StartStackUpdate(self.namespace, self.name).path();
        let request = UpdateRequest { goal: goal.clone(), timeout_seconds, dry_run };

        self.client.post(&path, &request).await.map_err(|error| self.explain(error))
    }

    pub(super) async fn print_plan(self, planned: &PlannedUpdate) -> Result<(), CommandError> {
        for warning in &planned.warnings {
            output::warn(warning);
        }
        let Some(update) = &planned.update else { return Ok(()) };

        for image in &update.images {
            println!("Image {}", describe_image(image));
        }
        if update.claims.is_empty() {
            println!("The stack has no data to back up, so its services are replaced while they run.");
        } else {
            let volumes = self.volume_names(&update.claims).await?;
            println!("All services stop while these volumes are backed up: {volumes}");
        }
        Ok(())
    }

    /// The names under which `skein volume ls` shows these claims.
    async fn volume_names(self, claims: &BTreeSet<String>) -> Result<String, CommandError> {
        let stored = list(self.client, &[PersistentVolumeClaim::KIND], self.namespace, None).await;
        let stored = if_allowed(stored)?.unwrap_or_default();

        let name_of = |claim: &String| match stored.iter().find(|stored| stored.name() == claim) {
            Some(stored) => display_name(&stored.0).to_owned(),
            None => claim.clone(),
        };
        Ok(listed(&Vec::from_iter(claims.iter().map(name_of))))
    }

    pub(super) async fn perform(
        self,
        goal: &UpdateGoal,
        timeout_seconds: u64,
        detaches: bool,
    ) -> Result<(), CommandError> {
        let Some(update) = self.request(goal, timeout_seconds, false).await?.update else {
            println!("Stack {} is up to date.", self.name);
            return Ok(());
        };

        if detaches {
            println!("The {} has started: follow it with '{} --wait'.", update.noun(), self.update_command());
            return Ok(());
        }
        self.follow(&update.id).await
    }

    fn update_command(self) -> String {
        format!("skein stack update {}{}", self.name, namespace_flag(self.namespace))
    }

    async fn interrupt(self, query: &str) -> Result<StackUpdate, CommandError> {
        let path = Endpoint::CancelStackUpdate(self.namespace, self.name).with_query(query);
        self.client.delete(&path).await.map_err(|error| self.explain(error))
    }

    async fn cancel(self, detaches: bool) -> Result<(), CommandError> {
        let update = self.interrupt("").await?;
        if detaches {
            println!(
                "The {} is cancelled: follow it with '{} --wait'.",
                update.noun(),
                self.update_command()
            );
            return Ok(());
        }

        let update = self.wait_for_end(&update.id).await?;
        println!("{}", output::one_line(&update.outcome()));
        Ok(())
    }

    async fn abandon(self) -> Result<(), CommandError> {
        let update = self.interrupt("abandon=true").await?;
        let update = self.wait_for_end(&update.id).await?;

        println!("{}", output::one_line(&update.outcome()));
        if let Some(backup) = update.backup {
            println!("Backup {backup} has the volumes from before it: see 'skein volume restore --backup'.");
        }
        Ok(())
    }

    /// Fails unless the update succeeds.
    async fn follow(self, id: &str) -> Result<(), CommandError> {
        let update = self.wait_for_end(id).await?;
        let outcome = output::one_line(&update.outcome());

        if update.phase.is_success() && update.failure.is_none() {
            println!("{outcome}");
            return Ok(());
        }

        let mut lines = vec![outcome];
        if let Some(backup) = &update.discarded_backup {
            lines.push(format!("Backup {backup} has the failed state."));
        }
        if update.phase == UpdatePhase::RolledBack {
            lines.push("What the failed revision has sent to others, such as mail, stays sent.".into());
        }
        Err(CommandError::Failed(lines.join("\n")))
    }

    /// Prints each phase.
    async fn wait_for_end(self, id: &str) -> Result<StackUpdate, CommandError> {
        let path = Endpoint::GetStackUpdate(self.namespace, self.name).path();
        let mut last_response = clock::monotonic();
        let mut shown = String::new();

        loop {
            match self.client.poll(&path).await.and_then(decode::<StackUpdateStatus>) {
                Ok(StackUpdateStatus { update: Some(update), .. }) if update.id == id => {
                    if update.phase.has_ended() {
                        return Ok(update);
                    }

                    let progress = output::one_line(&update.progress());
                    if progress != shown {
                        eprintln!("{:.0} {progress}", clock::wall());
                    }
                    if update.phase == UpdatePhase::Halted {
                        return Err(CommandError::Failed(format!("the {} is halted", update.noun())));
                    }

                    shown = progress;
                    last_response = clock::monotonic();
                }
                Ok(_) => {
                    return Err(CommandError::Failed(
                        "another update has begun before the result was read".into(),
                    ));
                }
                Err(error) if error.code().is_some_and(|code| code < 500 && code != 429) => {
                    return Err(self.explain(error));
                }
                Err(error) if clock::monotonic() - last_response > MAX_OUTAGE => {
                    return Err(CommandError::Failed(format!(
                        "{error}\nThe cluster continues the update: follow it with '{} --wait'.",
                        self.update_command()
                    )));
                }
                Err(_) => {}
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    output::one_line(&Vec::from_iter(names.into_iter().map(String::as_str)).join(", "))
}

fn short_id(digest: &str) -> &str {
    let id = digest.trim_start_matches("sha256:");
    id.get(..12).unwrap_or(id)
}

fn describe_image(NewerImage { image, services, running, newest, .. }: &NewerImage) -> String {
    output::one_line(&format!(
        "{image} of {}: {} -> {}",
        listed(services),
        short_id(running),
        short_id(newest)
    ))
}

fn describe_status(status: &StackUpdateStatus) -> String {
    let mut rows = vec![("Policy:", outdated::describe_policy(status.policy.as_ref()))];

    if let Some(update) = &status.update {
        let requester = update.requested_by.as_deref().unwrap_or("its policy");
        rows.push(("State:", update.outcome()));
        if !update.phase.has_ended() {
            rows.push((
                "Next:",
                "follow it with --wait, roll it back with --cancel, or end it as it is with --abandon".into(),
            ));
        }
        rows.push(("Started:", format!("{:.0}, by {requester}", update.started_at)));
        rows.extend(update.ended_at.map(|end| ("Ended:", format!("{end:.0}"))));
        rows.extend(update.images.iter().map(|image| ("Image:", describe_image(image))));
        rows.extend(
            update.backup.iter().map(|id| ("Backup:", format!("{id}, from before the {}", update.noun()))),
        );
        rows.extend(
            update.discarded_backup.iter().map(|id| ("Backup:", format!("{id}, of the failed state"))),
        );
    } else {
        rows.push(("State:", "The stack has had no protected update.".into()));
    }

    if let Some(update) = &status.undoable {
        rows.push(("Undo:", format!("possible, to the revision from before {:.0}", update.started_at)));
    }
    rows.extend(status.check.newer.iter().map(|image| ("Available:", describe_image(image))));
    rows.extend(status.check.errors.iter().map(|error| ("Problem:", error.clone())));

    rows.iter()
        .map(|(title, text)| format!("{title:<11}{}\n", output::one_line(text)))
        .collect::<Vec<_>>()
        .concat()
}
