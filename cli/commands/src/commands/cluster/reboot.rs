//! `skein node reboot` and `reboot-window`. The leader does the work; these commands only ask and show the progress.

use std::time::Duration;

use api::skein_v1::{
    Endpoint, NodeReboot, RebootOptions, RebootPlan, RebootRequest, RebootRun, RebootState, RebootStatus,
    RebootTarget, RebootWindowSetting,
};
use clap::{ArgGroup, Args};
use portable::clock;

use super::ClusterStatus;
use crate::client::{self, Client};
use crate::commands::listing::{ListFormat, print_json};
use crate::commands::{CommandError, durations};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A node that goes down may leave a request unanswered.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
const OTHER_ACTIONS: [&str; 3] = ["status", "wait", "cancel"];
const FOLLOW_HINT: &str = "Follow it with 'skein node reboot --wait', or stop it with --cancel";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true).args(["name", "all", "status", "wait", "cancel"])))]
pub struct Reboot {
    /// Node name.
    name: Option<String>,
    /// Reboot every node, one at a time.
    #[arg(long)]
    all: bool,
    /// Skip nodes whose operating system does not ask for a reboot.
    #[arg(long, conflicts_with_all = OTHER_ACTIONS)]
    if_required: bool,
    /// Only run the checks, and name the pods that would be down.
    #[arg(long, conflicts_with_all = OTHER_ACTIONS)]
    dry_run: bool,
    /// Return once the leader has the request.
    #[arg(short, long, conflicts_with_all = OTHER_ACTIONS, conflicts_with = "dry_run")]
    detach: bool,
    /// How long each step of each node may take [default: 30m].
    #[arg(long, value_name = "DURATION", value_parser = durations::seconds, conflicts_with_all = OTHER_ACTIONS)]
    timeout: Option<u64>,
    /// Reboot even if the cluster has no quorum until the node is back, as with a single node.
    #[arg(long, conflicts_with_all = OTHER_ACTIONS)]
    allow_quorum_loss: bool,
    /// Proceed although other nodes or replicated volumes are unhealthy, or a workload loses its last ready pod.
    #[arg(long, conflicts_with_all = OTHER_ACTIONS)]
    allow_degraded: bool,
    /// Show the current or last run.
    #[arg(long)]
    status: bool,
    /// Follow the current run, and fail unless it succeeds.
    #[arg(long)]
    wait: bool,
    /// Stop the current run, or dismiss a failed one.
    #[arg(long)]
    cancel: bool,
    /// Output format of --status.
    #[arg(short, long, value_name = "FORMAT", conflicts_with_all = ["name", "all", "wait", "cancel"])]
    output: Option<ListFormat>,
}

impl Reboot {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if let Some(name) = &self.name {
            let name = name.strip_prefix("node/").unwrap_or(name);
            return self.start(client, RebootTarget::Node(name.into())).await;
        }
        if self.all {
            return self.start(client, RebootTarget::All).await;
        }
        if self.cancel {
            return cancel(client).await;
        }

        let status: RebootStatus = client.fetch(&Endpoint::GetReboot.path()).await?;
        if self.wait {
            let run =
                status.run.ok_or_else(|| CommandError::NotFound("no reboot has been started".into()))?;
            return follow(client, &run.id, run.options).await;
        }

        match self.output {
            Some(ListFormat::Json) => print_json(&status),
            None => print_status(status),
        }
        Ok(())
    }

    async fn start(&self, client: &Client, target: RebootTarget) -> Result<(), CommandError> {
        let options = RebootOptions {
            if_required: self.if_required,
            allow_quorum_loss: self.allow_quorum_loss,
            allow_degraded: self.allow_degraded,
            timeout_seconds: self.timeout.unwrap_or(RebootOptions::default().timeout_seconds),
        };
        let request = RebootRequest { target, options, dry_run: self.dry_run };
        let plan: RebootPlan = client.post(&Endpoint::StartReboot.path(), &request).await?;
        print_plan(&plan);

        let Some(id) = plan.id else {
            println!("Nothing was rebooted{}.", if self.dry_run { " (dry run)" } else { "" });
            return Ok(());
        };

        println!("The run continues if this command ends. {FOLLOW_HINT}.");
        if self.detach { Ok(()) } else { follow(client, &id, options).await }
    }
}

fn print_plan(plan: &RebootPlan) {
    if !plan.skipped.is_empty() {
        println!("Skipping {}: no new kernel, and no update asks for a reboot.", plan.skipped.join(", "));
    }

    for (index, planned) in plan.nodes.iter().enumerate() {
        println!("{}. {}", index + 1, planned.node);
        for note in &planned.notes {
            println!("   - {note}");
        }
    }
}

fn describe_step(NodeReboot { node, step, .. }: &NodeReboot, message: &str) -> String {
    if message.is_empty() { format!("{node}: {step}") } else { format!("{node}: {step} ({message})") }
}

fn print_status(RebootStatus { window, run }: RebootStatus) {
    let is_suspended = window.is_some() && run.as_ref().is_some_and(RebootRun::suspends_window);
    let suspension = if is_suspended { " (suspended until 'skein node reboot --cancel')" } else { "" };
    println!("Window:    {}{suspension}", RebootWindowSetting { window });

    let Some(run) = run else {
        println!("No reboot has been started.");
        return;
    };

    let cancellation = if run.is_running() && run.cancelled_by.is_some() { ", being cancelled" } else { "" };
    let progress =
        run.active().map_or_else(|| run.message.clone(), |current| describe_step(current, &run.message));
    let rows = [
        ("Started:", format!("{} by {}", api::duration::rfc3339(run.started), run.initiator())),
        ("State:", format!("{:?}{cancellation}", run.state)),
        ("Progress:", progress),
        ("Rebooted:", run.rebooted.join(", ")),
        ("Skipped:", run.skipped.join(", ")),
        ("Remaining:", run.pending.join(", ")),
    ];

    for (label, value) in rows.iter().filter(|(_, value)| !value.is_empty()) {
        println!("{label:<10} {value}");
    }
}

/// Retries for a step's timeout, because this client's node reboots too.
async fn poll(client: &Client, options: RebootOptions) -> Result<RebootStatus, CommandError> {
    let started_ms = clock::millis();
    let mut has_warned = false;

    loop {
        let reason = match tokio::time::timeout(POLL_TIMEOUT, client.poll(&Endpoint::GetReboot.path())).await
        {
            Ok(Ok(status)) => return Ok(client::decode(status)?),
            Ok(Err(error)) if matches!(error.code(), Some(401 | 403 | 404)) => return Err(error.into()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response".into(),
        };

        if (clock::millis() - started_ms) / 1_000 > options.timeout_seconds {
            return Err(CommandError::Timeout(format!(
                "cannot read the progress: {reason}\nThe run may continue. {FOLLOW_HINT}"
            )));
        }
        if !has_warned {
            has_warned = true;
            println!("Waiting for the cluster to respond...");
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn follow(client: &Client, id: &str, options: RebootOptions) -> Result<(), CommandError> {
    let mut shown_line = String::new();
    let mut shown_count = 0;

    loop {
        let Some(run) = poll(client, options).await?.run.filter(|run| run.id == id) else {
            return Err(CommandError::Failed(
                "the run has been replaced: see 'skein cluster history' for its result".into(),
            ));
        };

        for node in run.rebooted.iter().skip(shown_count) {
            println!("{node}: rebooted and healthy");
        }
        shown_count = run.rebooted.len();

        let Some(current) = run.active() else { return conclude(&run) };

        // The end of a wait gets no line of its own.
        let line = describe_step(current, &run.message);
        if !shown_line.starts_with(&line) {
            println!("{line}");
            shown_line = line;
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn conclude(run: &RebootRun) -> Result<(), CommandError> {
    if run.state == RebootState::Succeeded {
        println!("Done: {} rebooted, {} skipped.", run.rebooted.len(), run.skipped.len());
        return Ok(());
    }

    let mut message = run.message.clone();
    if !run.pending.is_empty() {
        message += &format!("\nNot rebooted: {}", run.pending.join(", "));
    }
    if run.state == RebootState::Failed {
        message += "\nSee 'skein why -A'. Then start another run, or dismiss this one with 'skein node reboot --cancel'";
    }

    Err(CommandError::Failed(message))
}

async fn cancel(client: &Client) -> Result<(), CommandError> {
    let before: RebootStatus = client.delete(&Endpoint::CancelReboot.path()).await?;

    match &before.run {
        Some(run) if let Some(NodeReboot { node, .. }) = run.ordered() => {
            println!(
                "No further node is rebooted. {node} may be rebooting already: the run ends once it is back."
            );
        }
        Some(run) if run.is_running() => {
            while poll(client, run.options).await?.run.is_some_and(|now| now.id == run.id && now.is_running())
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            println!("The run is cancelled.");
        }
        Some(run) if run.state == RebootState::Failed => println!("The failed run is dismissed."),
        _ => println!("No reboot is in progress."),
    }

    Ok(())
}

/// Shows the window, or sets it to these words.
pub async fn window(client: &Client, words: &[String]) -> Result<(), CommandError> {
    if words.is_empty() {
        let setting: RebootWindowSetting = client.fetch(&Endpoint::GetRebootWindow.path()).await?;
        println!("{setting}");
        return Ok(());
    }

    let setting = words
        .join(" ")
        .parse::<RebootWindowSetting>()
        .map_err(|error| CommandError::InvalidValue(error.to_string()))?;
    let setting: RebootWindowSetting = client.put(&Endpoint::SetRebootWindow.path(), &setting).await?;
    let Some(window) = setting.window else {
        println!("Nodes are rebooted only on request.");
        return Ok(());
    };

    let now = if window.opening(clock::wall()).is_some() {
        " The window is open now: a run starts, unless one has already used this opening."
    } else {
        ""
    };
    println!("Nodes that require it are rebooted every {window}.{now}");

    let status: ClusterStatus = client.fetch(&Endpoint::ClusterStatus.path()).await.unwrap_or_default();
    if status.members.len() == 1 {
        output::warn("the window never reboots a cluster's only node, because that ends the quorum");
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_line_has_one_action_and_only_its_flags() {
        let is_valid = |line: &str| {
            let command = Reboot::augment_args(clap::Command::new("reboot").no_binary_name(true));
            command.try_get_matches_from(line.split_whitespace()).is_ok()
        };

        for line in ["a --if-required", "--all -d --timeout 1h", "--status -o json", "--wait", "--cancel"] {
            assert!(is_valid(line), "{line}");
        }
        for line in [
            "",
            "--if-required",
            "a --all",
            "a --wait",
            "a --cancel",
            "--cancel --dry-run",
            "a -o json",
            "a -d --dry-run",
        ] {
            assert!(!is_valid(line), "{line}");
        }
    }
}
