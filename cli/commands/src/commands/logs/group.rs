//! Prints the logs of a group of pods that changes, each line after the name of its pod.

use std::collections::BTreeSet;
use std::time::Duration;

use api::Object;
use clap::Args;
use futures_util::future::try_join;
use serde_json::Value;
use tokio::sync::mpsc;

use super::{LogMessage, Logs, Moment, Source, forward_lines, line_count, moment, print_all};
use crate::client::{Client, spawn};
use crate::commands::{CommandError, Scope, pods};
use crate::output;

/// How often a group that is followed is checked for new containers.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct GroupLogs {
    /// Follow the log output, also of containers that start later.
    #[arg(short, long)]
    follow: bool,
    /// Show the logs of each container's previous run.
    #[arg(short, long, conflicts_with = "follow")]
    previous: bool,
    /// Number of lines to show from the end of each log; -1 or "all" shows all.
    #[arg(long, allow_negative_numbers = true, value_parser = line_count)]
    tail: Option<i64>,
    /// Show only logs newer than this duration or time, such as 5m or 2026-01-31T10:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    since: Option<Moment>,
    /// Show only logs older than this duration or time.
    #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "follow")]
    until: Option<Moment>,
    /// Prefix each line with a timestamp.
    #[arg(short, long)]
    timestamps: bool,
    /// Do not prefix each line with the name of its pod.
    #[arg(long, visible_alias = "raw")]
    no_log_prefix: bool,
}

impl GroupLogs {
    /// `current_pods` returns `None` once the group no longer exists.
    pub async fn print(
        &self,
        client: &Client,
        scope: &Scope,
        current_pods: impl AsyncFn() -> Result<Option<Vec<Object>>, CommandError>,
    ) -> Result<(), CommandError> {
        let logs = self.of_one_container(scope);
        if self.follow {
            let (lines, receiver) = mpsc::channel(16);
            let forwarding = self.forward_runs(client, &logs, current_pods, lines);
            return try_join(forwarding, print_all(receiver)).await.map(drop);
        }

        let pods = current_pods().await?.unwrap_or_default();
        if pods.is_empty() {
            eprintln!("There are no pods, and so no logs.");
        }

        let documents: Vec<Value> = pods.iter().map(|pod| pod.0.clone()).collect();
        logs.print_pods(client, &documents, self.tail, |pod, container| self.prefix(pod, container, &pods))
            .await
    }

    /// Forwards the log of each run of a container once, until the group is gone or the output is closed.
    async fn forward_runs(
        &self,
        client: &Client,
        logs: &Logs,
        current_pods: impl AsyncFn() -> Result<Option<Vec<Object>>, CommandError>,
        lines: mpsc::Sender<LogMessage>,
    ) -> Result<(), CommandError> {
        let mut opened_runs = BTreeSet::new();
        let mut failed_runs = BTreeSet::new();
        let mut tail = self.tail;

        while !lines.is_closed()
            && let Some(pods) = current_pods().await?
        {
            for pod in &pods {
                let container = pods::containers(&pod.0, None, false).concat();
                let Some(run) = latest_run(pod, &container).filter(|run| !opened_runs.contains(run)) else {
                    continue;
                };

                let label = format!("{}/{container}", pod.name());
                match Source::open(logs, client, pod, &container, tail).await {
                    Ok(source) => {
                        let prefix = self.prefix(pod.name(), &container, &pods);
                        spawn(forward_lines(source, label, prefix, lines.clone()));
                        opened_runs.insert(run);
                    }
                    // It is tried again, since its node may return.
                    Err(error) => {
                        if failed_runs.insert(run) {
                            output::warn(&format!("{label}: {error}"));
                        }
                    }
                }
            }

            // A run that starts later is shown from its first line.
            tail = None;
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        Ok(())
    }

    /// It names the container if the group lists its pod more than once.
    fn prefix(&self, pod: &str, container: &str, group: &[Object]) -> String {
        if self.no_log_prefix {
            return String::new();
        }

        let is_ambiguous = group.iter().filter(|other| other.name() == pod).count() > 1;
        let name = if is_ambiguous { format!("{pod}/{container}") } else { pod.into() };
        format!("{} | ", output::padded(&name, name_width(group)))
    }

    /// The same options as those of `skein logs`.
    fn of_one_container(&self, scope: &Scope) -> Logs {
        Logs {
            pod: None,
            selector: None,
            scope: scope.clone(),
            container: None,
            all_containers: false,
            all_pods: false,
            prefix: false,
            follow: self.follow,
            previous: self.previous,
            deleted: false,
            output: None,
            tail: self.tail,
            since: self.since,
            since_time: None,
            until: self.until,
            split_streams: false,
            timestamps: self.timestamps,
            details: false,
        }
    }
}

fn name_width(pods: &[Object]) -> usize {
    pods.iter().map(|pod| pod.name().len()).max().unwrap_or(0)
}

/// The ID of the run whose log a request returns. `None` while a run has yet to start.
fn latest_run(pod: &Object, container: &str) -> Option<String> {
    let status = pod.list("/status/containerStatuses").iter().find(|status| status["name"] == container)?;
    let waiting = &status["state"]["waiting"];

    // During a back-off, the ID is still that of the run that has ended.
    let has_log = waiting.is_null() || waiting["reason"] == "CrashLoopBackOff";
    if !has_log {
        return None;
    }

    status["containerID"].as_str().map(String::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_run_has_a_log_once_it_has_started() {
        let run = |state: Value| {
            let status = json!({"name": "a", "containerID": "1", "state": state});
            latest_run(&Object(json!({"status": {"containerStatuses": [status]}})), "a")
        };

        assert_eq!(run(json!({"waiting": {"reason": "ContainerCreating"}})), None);
        assert_eq!(run(json!({"running": {}})).unwrap(), "1");
        assert_eq!(run(json!({"waiting": {"reason": "CrashLoopBackOff"}})).unwrap(), "1");
    }
}
