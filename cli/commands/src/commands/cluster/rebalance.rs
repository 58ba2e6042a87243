//! `skein rebalance` and `skein cluster rebalancing`: spread the replicas of Deployments over the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use api::skein_v1::{Endpoint, MemberState, RebalancePlan, RebalancingSetting, RebalancingStatus};
use clap::Args;
use jiff::SignedDuration;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::ClusterStatus;
use crate::client::{Client, ClientError, decode};
use crate::commands::CommandError;
use crate::commands::durations::seconds;
use crate::commands::error::if_allowed;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_ATTEMPTS: u32 = 20;

#[derive(Debug, Args)]
pub struct Rebalance {
    /// Show the moves without making them.
    #[arg(long)]
    dry_run: bool,
    /// Return without waiting for the moves.
    #[arg(short, long, conflicts_with = "dry_run")]
    detach: bool,
    /// Print the plan as JSON, and no progress.
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

impl Rebalance {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let should_wait = !self.dry_run && !self.detach;
        let mut seen_events = BTreeSet::new();
        if should_wait {
            take_new_events(client, &mut seen_events).await?;
        }

        let plan: RebalancePlan = if self.dry_run {
            client.fetch(&Endpoint::PreviewRebalance.path()).await?
        } else {
            client.post(&Endpoint::Rebalance.path(), &json!({})).await?
        };

        match self.output {
            Some(_) => output::raw(&output::json(&json!(plan))),
            None => print_plan(&plan),
        }

        if !should_wait || plan.moves.is_empty() {
            return Ok(());
        }

        let mut failures = 0;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let status: RebalancingStatus =
                fetch_with_retries(client, &Endpoint::GetRebalancing.path()).await?;

            for (is_failure, text) in take_new_events(client, &mut seen_events).await? {
                failures += usize::from(is_failure);
                if is_failure {
                    output::warn(&text);
                } else if self.output.is_none() {
                    println!("{text}");
                }
            }

            if !status.requested {
                break;
            }
        }

        // A leader that fails during a move leaves no event.
        if let Some(status) =
            if_allowed(fetch_with_retries::<ClusterStatus>(client, &Endpoint::ClusterStatus.path()).await)?
        {
            let mut dead_members = status.members.iter().filter(|member| member.state == MemberState::Dead);
            if let Some(member) =
                dead_members.find(|member| plan.moves.iter().any(|pod_move| pod_move.to == member.name))
            {
                return Err(CommandError::Failed(format!(
                    "{} failed while pods were moving to it",
                    member.name
                )));
            }
        }

        let remaining_plan: RebalancePlan =
            fetch_with_retries(client, &Endpoint::PreviewRebalance.path()).await?;
        match remaining_plan.moves.len().max(failures) {
            0 => Ok(()),
            count => Err(CommandError::Failed(format!(
                "{count} of the moves were not made: see 'skein events -A' and 'skein rebalance --dry-run'"
            ))),
        }
    }
}

/// Retries while the agent restarts or the cluster elects a leader.
async fn fetch_with_retries<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T, ClientError> {
    for _ in 1..MAX_ATTEMPTS {
        match client.poll(path).await {
            Err(error) if error.code().is_none_or(|code| code >= 500) => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            result => return decode(result?),
        }
    }

    client.fetch(path).await
}

/// The results of moves that are not in `seen` yet, each with whether it is a failure.
async fn take_new_events(
    client: &Client,
    seen: &mut BTreeSet<String>,
) -> Result<Vec<(bool, String)>, ClientError> {
    let mut events = Vec::new();
    for (reason, is_failure) in [("Rebalanced", false), ("RebalanceFailed", true)] {
        let path = format!("/api/v1/events?fieldSelector=reason%3D{reason}");
        let list = match fetch_with_retries::<Value>(client, &path).await {
            // Progress is optional.
            Err(error) if error.code() == Some(403) => continue,
            list => list?,
        };

        for event in list["items"].as_array().into_iter().flatten() {
            let [namespace, message] = [&event["metadata"]["namespace"], &event["message"]]
                .map(|text| output::one_line(text.as_str().unwrap_or("")));
            if seen.insert(format!("{} {}", event["metadata"]["uid"], event["count"])) {
                events.push((is_failure, format!("{namespace}: {message}")));
            }
        }
    }

    Ok(events)
}

fn print_plan(plan: &RebalancePlan) {
    let headers = ["NAMESPACE", "DEPLOYMENT", "POD", "FROM", "TO"].map(String::from);
    let rows = plan.moves.iter().map(|pod_move| {
        [&pod_move.namespace, &pod_move.deployment, &pod_move.pod, &pod_move.from, &pod_move.to]
    });
    let rows: Vec<Vec<String>> = rows.map(|row| row.map(String::clone).into()).collect();
    if rows.is_empty() {
        println!("Nothing to move.");
    } else {
        output::raw(&output::layout(&headers, &rows));
    }

    for skipped in &plan.skipped {
        println!("Skipped {}/{}: {}.", skipped.namespace, skipped.deployment, skipped.reason);
    }
}

#[derive(Debug, Args)]
pub struct Rebalancing {
    /// Turn automatic rebalancing on or off. 'off' also stops a running 'skein rebalance'.
    #[arg(value_parser = ["on", "off"])]
    state: Option<String>,
    /// How long a node must be healthy before pods move to it, such as 5m.
    #[arg(long, value_name = "DURATION", value_parser = seconds)]
    after: Option<u64>,
}

impl Rebalancing {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let RebalancingStatus { mut setting, .. } = client.fetch(&Endpoint::GetRebalancing.path()).await?;
        if self.state.is_some() || self.after.is_some() {
            let enabled = self.state.map_or(setting.enabled, |state| state == "on");
            let after_seconds = self.after.unwrap_or(setting.after_seconds);
            setting = client
                .put(&Endpoint::SetRebalancing.path(), &RebalancingSetting { enabled, after_seconds })
                .await?;
        }

        let after = SignedDuration::from_secs(setting.after_seconds.cast_signed());
        if setting.enabled {
            println!(
                "Automatic rebalancing is on: pods move to a node once it has been healthy for {after:#}."
            );
        } else {
            println!("Automatic rebalancing is off. 'skein rebalance' moves pods on request.");
        }

        Ok(())
    }
}
