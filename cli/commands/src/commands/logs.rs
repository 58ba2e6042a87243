//! `skein logs`: selects containers, and prints or follows their logs.

mod deleted;
mod group;
mod source;

use std::time::Duration;

use api::Object;
use clap::Args;
use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::mpsc;

use super::durations::seconds;
use super::kubernetes::resources;
use super::listing::ListFormat;
use super::{CommandError, Scope, pods, why};
use crate::client::{Client, ClientError, escape, spawn};
use crate::output;
pub use group::GroupLogs;
use source::{Chunk, Source};

/// How often to poll for the container's exit, and the interval.
const EXIT_POLLS: u32 = 50;
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The default number of lines per pod when several pods are shown.
const DEFAULT_SELECTOR_TAIL: i64 = 10;

#[derive(Debug, Args)]
pub struct Logs {
    /// Pod or container name, or a workload as KIND/NAME.
    #[arg(required_unless_present_any = ["selector", "deleted"], conflicts_with = "selector")]
    pod: Option<String>,
    /// Show the logs of all pods that match this label selector.
    #[arg(short = 'l', long)]
    selector: Option<String>,
    #[command(flatten)]
    scope: Scope,
    /// Container name, if the pod has several containers.
    #[arg(short = 'c', long)]
    container: Option<String>,
    /// Show the logs of all containers in the pod.
    #[arg(long, conflicts_with = "container")]
    all_containers: bool,
    /// Show the logs of all pods of a workload that is given as KIND/NAME. Implies --prefix.
    #[arg(long, conflicts_with = "deleted")]
    all_pods: bool,
    /// Prefix each line with the pod and container name.
    #[arg(long)]
    prefix: bool,
    /// Follow the log output.
    #[arg(short = 'f', long)]
    follow: bool,
    /// Show the logs of the container's previous run.
    #[arg(short = 'p', long)]
    previous: bool,
    /// Show the logs of a deleted pod, by name or ID. Without a pod, list the deleted pods whose logs are kept.
    #[arg(long, conflicts_with_all = ["selector", "follow", "until", "split_streams"])]
    deleted: bool,
    /// Output format of the list of deleted pods.
    #[arg(short, long, value_name = "FORMAT", requires = "deleted", conflicts_with_all = ["pod", "selector"])]
    output: Option<ListFormat>,
    /// Number of lines to show from the end; -1 or "all" shows all.
    #[arg(long, allow_negative_numbers = true, value_parser = line_count)]
    tail: Option<i64>,
    /// Show only logs newer than this duration or time, such as 5m or 2026-01-31T10:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "since_time")]
    since: Option<Moment>,
    /// Show only logs after this time, such as 2026-01-31T10:00:00Z.
    #[arg(long, value_name = "TIME")]
    since_time: Option<Timestamp>,
    /// Show only logs older than this duration or time.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    until: Option<Moment>,
    /// Write the container's standard error to standard error, instead of merging it into the output.
    #[arg(long)]
    split_streams: bool,
    /// Prefix each line with a timestamp.
    #[arg(short = 't', long)]
    timestamps: bool,
    /// Accepted for Docker compatibility: log lines have no further attributes.
    #[arg(long, hide = true)]
    details: bool,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Moment {
    SecondsAgo(u64),
    At(Timestamp),
}

/// A duration, or a time: RFC 3339, a local date with an optional time, or Unix seconds.
fn moment(text: &str) -> Result<Moment, String> {
    let unix = text.parse().ok().filter(|seconds| *seconds >= 1e9);
    let unix = unix.and_then(|seconds| jiff::SignedDuration::try_from_secs_f64(seconds).ok());
    let local =
        || text.parse::<jiff::civil::DateTime>().ok()?.to_zoned_datetime(jiff::tz::TimeZone::system()).ok();
    let parsed_moment = match unix {
        Some(since_1970) => Timestamp::from_duration(since_1970).ok().map(Moment::At),
        None if let Ok(seconds) = seconds(text) => Some(Moment::SecondsAgo(seconds)),
        None => text.parse().ok().or_else(|| Some(local()?.timestamp())).map(Moment::At),
    };

    parsed_moment.ok_or_else(|| {
        "expected a duration such as 30s, 5m or 1h30m, or a time such as 2026-01-31T10:00:00Z".into()
    })
}

fn line_count(text: &str) -> Result<i64, String> {
    if text == "all" { Ok(-1) } else { text.parse().map_err(|_| "expected a number, or all".into()) }
}

impl Logs {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.deleted {
            return deleted::run(&self, client).await;
        }

        let client = &client.with_local_fallback();
        match (self.print_existing(client).await, &self.pod) {
            // For Docker, -n is the number of lines.
            (
                Err(CommandError::Client(ClientError::Api {
                    code: code @ (403 | 404),
                    message,
                    reason,
                    object,
                })),
                _,
            ) if line_count(&self.scope.namespace).is_ok() => {
                let given = &self.scope.namespace;
                let message = format!(
                    "{message}\n  -n selects the namespace \"{given}\": for the last lines, use '--tail {given}'"
                );
                Err(ClientError::Api { code, message, reason, object }.into())
            }
            (
                Err(CommandError::Client(ClientError::Api { code: 404, message, reason, object })),
                Some(word),
            ) => {
                let message = deleted::with_hint(client, &self.scope.namespace, word, message).await;
                Err(ClientError::Api { code: 404, message, reason, object }.into())
            }
            (result, _) => result,
        }
    }

    async fn print_existing(&self, client: &Client) -> Result<(), CommandError> {
        if self.selector.is_some() || self.all_containers || self.all_pods || self.prefix {
            return self.print_several(client).await;
        }

        let pod = self.resolve_pod(client).await?;
        let container =
            pods::container(client, &self.scope.namespace, &pod, self.container.as_deref()).await?;
        let pod_path = resources::path(resources::kind("pods")?, &self.scope.namespace, &pod);
        let container_id =
            if self.follow { pods::running_container_id(client, &pod_path, &container).await } else { None };

        // A user may be allowed to read a pod's log, but not the pod.
        let minimal_pod = || serde_json::json!({"metadata": {"name": pod}});
        let object = Object(client.get(&pod_path).await.unwrap_or_else(|_| minimal_pod()));
        let mut source = self.open(client, &object, &container, self.tail).await?;
        while let Some(chunk) = source.next().await
            && !output::is_closed()
        {
            chunk.print();
        }

        // For a running container, the pod's status below gives a more precise result.
        let checks_pod = container_id.is_some() && matches!(source, Source::Merged { .. });
        if source.was_interrupted() && !checks_pod && !output::is_closed() {
            return Err(interrupted("the log stream"));
        }

        let container_id = container_id.filter(|_| self.until.is_none());
        if container_id.is_some() && !output::is_closed() {
            client.wait_for_agent().await?;
        }

        // The log ends when the container does, which its pod reports a moment later.
        for _ in 0..EXIT_POLLS {
            if container_id.is_none()
                || output::is_closed()
                || pods::running_container_id(client, &pod_path, &container).await != container_id
            {
                return Ok(());
            }

            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }

        Err(CommandError::Failed(format!(
            "the log stream was interrupted while {container} is still running: the agent on its node stopped or is unreachable"
        )))
    }

    /// Resolves the argument. For a workload without pods, it also prints why it has none.
    async fn resolve_pod(&self, client: &Client) -> Result<String, CommandError> {
        let word = self.pod.as_deref().unwrap_or("");
        let result = pods::resolve_name(client, &self.scope.namespace, word).await;

        if let Err(CommandError::NotFound(_)) = &result
            && let Some((kind, name)) = word.split_once('/')
        {
            why::warn_of_faults(client, resources::kind(kind)?, &self.scope.namespace, name).await;
        }
        result
    }

    /// Opens a log. If there is none, it also prints what is wrong with the pod.
    async fn open(
        &self,
        client: &Client,
        pod: &Object,
        container: &str,
        tail: Option<i64>,
    ) -> Result<Source, CommandError> {
        let result = Source::open(self, client, pod, container, tail).await;

        // The errors of Docker-style containers do not speak of pods.
        if result.is_err() && !pods::is_container(&pod.0) {
            why::warn_of_faults(client, api::typed::Pod::KIND, &self.scope.namespace, pod.name()).await;
        }
        result
    }

    fn query(&self, container: &str, tail: Option<i64>) -> String {
        let mut query =
            format!("follow={}&previous={}&timestamps={}", self.follow, self.previous, self.timestamps);
        query.push_str(&format!("&container={}", escape(container)));

        if let Some(tail) = tail.filter(|tail| *tail >= 0) {
            query.push_str(&format!("&tailLines={tail}"));
        }

        match self.since.or(self.since_time.map(Moment::At)) {
            Some(Moment::SecondsAgo(seconds)) => query.push_str(&format!("&sinceSeconds={seconds}")),
            Some(Moment::At(time)) => query.push_str(&format!("&sinceTime={}", escape(&time.to_string()))),
            None => {}
        }

        let until = self.until.map(|until| match until {
            Moment::SecondsAgo(seconds) => portable::clock::wall()
                .checked_sub(Duration::from_secs(seconds))
                .unwrap_or(Timestamp::UNIX_EPOCH),
            Moment::At(time) => time,
        });

        if let Some(time) = until {
            query.push_str(&format!("&untilTime={}", escape(&time.to_string())));
        }

        query
    }

    async fn print_several(&self, client: &Client) -> Result<(), CommandError> {
        let namespace = &self.scope.namespace;
        let kind = resources::kind("pods")?;
        let pods = match (&self.selector, &self.pod) {
            (Some(selector), _) => {
                let path = format!("{}?labelSelector={}", kind.path(Some(namespace)), escape(selector));
                let selected_pods = client.get(&path).await?["items"].as_array().cloned().unwrap_or_default();
                if selected_pods.is_empty() {
                    let message = format!("no pods match the selector {selector} in namespace {namespace}");
                    return Err(CommandError::NotFound(message));
                }

                selected_pods
            }
            (None, Some(word)) if self.all_pods => pods::of_workload(client, namespace, word).await?,
            (None, _) => {
                let name = self.resolve_pod(client).await?;
                vec![client.get(&resources::path(kind, namespace, &name)).await?]
            }
        };

        let tail = self.tail.or(self.selector.is_some().then_some(DEFAULT_SELECTOR_TAIL));
        let has_prefix = self.prefix || self.all_pods;
        let prefix = |pod: &str, container: &str| {
            if has_prefix { format!("[pod/{pod}/{container}] ") } else { String::new() }
        };

        self.print_pods(client, &pods, tail, prefix).await
    }

    /// Prints the logs of several containers sequentially or, when following, interleaved as lines arrive.
    async fn print_pods(
        &self,
        client: &Client,
        pods: &[Value],
        tail: Option<i64>,
        prefix_of: impl Fn(&str, &str) -> String,
    ) -> Result<(), CommandError> {
        let (lines, receiver) = mpsc::channel(16);

        let mut failure = None;
        let mut outcome = Ok(());
        for pod in pods {
            let name = pod["metadata"]["name"].as_str().unwrap_or("");
            for container in pods::containers(pod, self.container.as_deref(), self.all_containers) {
                let prefix = prefix_of(name, &container);
                let label = format!("{name}/{container}");
                match Source::open(self, client, &Object(pod.clone()), &container, tail).await {
                    Ok(body) if self.follow => spawn(forward_lines(body, label, prefix, lines.clone())),
                    Ok(body) => outcome = outcome.and(print_lines(body, label, prefix).await),
                    // A container that has not started does not prevent reading the others.
                    Err(error) => {
                        output::warn(&format!("{label}: {error}"));
                        if matches!(&error, CommandError::Client(error) if error.code().is_none_or(|code| code >= 500))
                        {
                            outcome = Err(CommandError::Failed("not all logs could be read".into()));
                        }
                        failure = Some(error);
                    }
                }
            }
        }

        drop(lines);
        let outcome = outcome.and(print_all(receiver).await);
        match failure {
            Some(error) if pods.len() == 1 => Err(error),
            _ => outcome,
        }
    }
}

/// Complete lines of a log, or the name of a log that was cut off.
type LogMessage = Result<Chunk, String>;

fn interrupted(what: &str) -> CommandError {
    CommandError::Failed(format!(
        "{what} was interrupted: the agent on the container's node stopped or is unreachable"
    ))
}

async fn print_lines(body: Source, label: String, prefix: String) -> Result<(), CommandError> {
    let (lines, receiver) = mpsc::channel(16);
    spawn(forward_lines(body, label, prefix, lines));
    print_all(receiver).await
}

/// Prints until all logs have ended, and then fails if one of them was cut off.
async fn print_all(mut receiver: mpsc::Receiver<LogMessage>) -> Result<(), CommandError> {
    let mut outcome = Ok(());
    while let Some(message) = receiver.recv().await
        && !output::is_closed()
    {
        match message {
            Ok(lines) => lines.print(),
            Err(label) => {
                output::warn(&format!("{label}: the log stream was interrupted"));
                outcome = Err(interrupted("a log stream"));
            }
        }
    }

    outcome
}

/// Forwards complete lines, so that several logs can be interleaved.
async fn forward_lines(mut source: Source, label: String, prefix: String, lines: mpsc::Sender<LogMessage>) {
    let mut partial_lines = [Vec::new(), Vec::new()];
    while let Some(Chunk { is_stderr, bytes }) = source.next().await {
        let partial = &mut partial_lines[usize::from(is_stderr)];
        partial.extend(bytes);

        let complete_length = partial.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let bytes = with_prefix(partial.drain(..complete_length).as_slice(), &prefix);
        if lines.send(Ok(Chunk { is_stderr, bytes })).await.is_err() {
            return;
        }
    }

    for (partial, is_stderr) in partial_lines.iter().zip([false, true]) {
        let _ = lines.send(Ok(Chunk { is_stderr, bytes: with_prefix(partial, &prefix) })).await;
    }

    if source.was_interrupted() {
        let _ = lines.send(Err(label)).await;
    }
}

fn with_prefix(text: &[u8], prefix: &str) -> Vec<u8> {
    text.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix.as_bytes(), line].concat()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_is_a_duration_or_a_time() {
        assert_eq!(["90", "1m30s"].map(moment), [Ok(Moment::SecondsAgo(90)), Ok(Moment::SecondsAgo(90))]);
        assert_eq!(moment("1767225600.5"), moment("2026-01-01T01:00:00.5+01:00"));
        assert!(matches!(moment("2026-01-01"), Ok(Moment::At(_))));
        assert!(["soon", "-5s", "inf", ""].iter().all(|text| moment(text).is_err()));
    }
}
