//! `skein logs`: selects containers, and prints or follows their logs.

mod deleted;

use std::time::Duration;

use clap::Args;
use http_body_util::BodyExt;
use tokio::sync::mpsc;

use super::durations::seconds;
use super::{CommandError, Scope, pods, resources};
use crate::client::{Client, ClientError, escape, start};
use crate::output;

/// How often to poll for the container's exit, and the interval.
const ENDING: u32 = 50;
const PAUSE: Duration = Duration::from_millis(100);
/// The default number of lines per pod when several pods are shown.
const FEW: i64 = 10;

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
    #[arg(long, conflicts_with_all = ["selector", "follow"])]
    deleted: bool,
    /// Number of lines to show from the end; -1 shows all.
    #[arg(long, allow_negative_numbers = true)]
    tail: Option<i64>,
    /// Show only logs newer than this duration, such as 5m.
    #[arg(long, value_name = "TIME", value_parser = seconds, conflicts_with = "since_time")]
    since: Option<u64>,
    /// Show only logs after this time, such as 2026-01-31T10:00:00Z.
    #[arg(long, value_name = "TIME")]
    since_time: Option<jiff::Timestamp>,
    /// Prefix each line with a timestamp.
    #[arg(short = 't', long)]
    timestamps: bool,
}

impl Logs {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        if self.deleted {
            return deleted::run(&self, client).await;
        }
        match (self.existing(client).await, &self.pod) {
            (Err(CommandError::Client(ClientError::Api { code: 404, message, object })), Some(word)) => {
                let message = deleted::with_hint(client, &self.scope.namespace, word, message).await;
                Err(ClientError::Api { code: 404, message, object }.into())
            }
            (result, _) => result,
        }
    }

    async fn existing(&self, client: &Client) -> Result<(), CommandError> {
        if self.selector.is_some() || self.all_containers || self.prefix {
            return self.several(client).await;
        }
        let pod = pods::named(client, &self.scope.namespace, self.pod.as_deref().unwrap_or("")).await?;
        let container =
            pods::container(client, &self.scope.namespace, &pod, self.container.as_deref()).await?;
        let place = resources::path(resources::kind("pods")?, &self.scope.namespace, &pod);
        let before = if self.follow { pods::running(client, &place, &container).await } else { None };
        let mut body = client.stream(&self.path(&place, &container, self.tail), "*/*").await?;
        while let Some(Ok(frame)) = body.frame().await
            && !output::has_ended()
        {
            frame.data_ref().into_iter().for_each(|bytes| output::write(bytes));
        }
        if before.is_some() && !output::has_ended() {
            client.wait_for_agent().await?;
        }
        // The log ends when the container does, which its pod reports a moment later.
        for _ in 0..ENDING {
            if before.is_none()
                || output::has_ended()
                || pods::running(client, &place, &container).await != before
            {
                return Ok(());
            }
            tokio::time::sleep(PAUSE).await;
        }
        Err(CommandError::Incomplete(format!(
            "the log stream was interrupted while {container} is still running: the agent on its node stopped or is unreachable"
        )))
    }

    fn path(&self, place: &str, container: &str, tail: Option<i64>) -> String {
        let mut query =
            format!("follow={}&previous={}&timestamps={}", self.follow, self.previous, self.timestamps);
        query.push_str(&format!("&container={}", escape(container)));
        if let Some(tail) = tail.filter(|tail| *tail >= 0) {
            query.push_str(&format!("&tailLines={tail}"));
        }
        if let Some(seconds) = self.since {
            query.push_str(&format!("&sinceSeconds={seconds}"));
        }
        if let Some(time) = self.since_time {
            query.push_str(&format!("&sinceTime={}", escape(&time.to_string())));
        }
        format!("{place}/log?{query}")
    }

    /// Prints the logs of several containers sequentially or, when following, interleaved as lines arrive.
    async fn several(&self, client: &Client) -> Result<(), CommandError> {
        let (namespace, kind) = (&self.scope.namespace, resources::kind("pods")?);
        let pods = match (&self.selector, &self.pod) {
            (Some(selector), _) => {
                let path = format!("{}?labelSelector={}", kind.path(Some(namespace)), escape(selector));
                let found = client.get(&path).await?["items"].as_array().cloned().unwrap_or_default();
                if found.is_empty() {
                    let why = format!("no pods match the selector {selector} in namespace {namespace}");
                    return Err(CommandError::NotFound(why));
                }
                found
            }
            (None, pod) => {
                let name = pods::named(client, namespace, pod.as_deref().unwrap_or("")).await?;
                vec![client.get(&resources::path(kind, namespace, &name)).await?]
            }
        };
        let tail = self.tail.or(self.selector.is_some().then_some(FEW));
        let (lines, mut shown) = mpsc::channel::<Vec<u8>>(16);
        let mut failure = None;
        for pod in &pods {
            let name = pod["metadata"]["name"].as_str().unwrap_or("");
            for container in pods::containers(pod, self.container.as_deref(), self.all_containers) {
                let prefix = if self.prefix { format!("[pod/{name}/{container}] ") } else { String::new() };
                let path = self.path(&resources::path(kind, namespace, name), &container, tail);
                match client.stream(&path, "*/*").await {
                    Ok(body) if self.follow => start(pass(body, prefix, lines.clone())),
                    Ok(body) => print_lines(body, prefix).await,
                    // A container that has not started does not prevent reading the others.
                    Err(error) => {
                        output::warn(&format!("{name}/{container}: {error}"));
                        failure = Some(error);
                    }
                }
            }
        }
        drop(lines);
        while let Some(line) = shown.recv().await
            && !output::has_ended()
        {
            output::write(&line);
        }
        match failure {
            Some(error) if pods.len() == 1 => Err(error.into()),
            _ => Ok(()),
        }
    }
}

async fn print_lines(body: hyper::body::Incoming, prefix: String) {
    let (lines, mut shown) = mpsc::channel(16);
    start(pass(body, prefix, lines));
    while let Some(line) = shown.recv().await {
        output::write(&line);
    }
}

/// Forwards complete lines, so that several logs can be interleaved.
async fn pass(mut body: hyper::body::Incoming, prefix: String, lines: mpsc::Sender<Vec<u8>>) {
    let mut rest = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        frame.data_ref().into_iter().for_each(|bytes| rest.extend_from_slice(bytes));
        let whole = rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let text: Vec<u8> = rest.drain(..whole).collect();
        if !text.is_empty() && lines.send(with_prefix(&text, &prefix)).await.is_err() {
            return;
        }
    }
    if !rest.is_empty() {
        let _ = lines.send(with_prefix(&rest, &prefix)).await;
    }
}

fn with_prefix(text: &[u8], prefix: &str) -> Vec<u8> {
    text.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix.as_bytes(), line].concat()).collect()
}
