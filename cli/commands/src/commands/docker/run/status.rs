//! Watches a container's status for commands that wait for it. The watch survives a restart of the agent.

use std::process::ExitCode;
use std::time::Duration;

use api::Object;
use api::containers::{ATTACHED, REMOVE, lifecycle};
use docker_compat::progress::{Status, cannot_run, is_current, status_of};
use hyper::Method;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use super::is_lost;
use crate::client::{Client, ClientError, Lines, escape, retry_across_restart, spawn};
use crate::commands::docker::containers;
use crate::commands::kubernetes::resources;
use crate::commands::{CommandError, exec};
use crate::output;

/// The interval between attempts to reach the agent.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long to wait for the pod's status to show the container's exit.
const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// Attempts to reattach to a container's output.
const ATTACH_ATTEMPTS: usize = 300;

/// Watches a pod with one container.
pub struct StatusWatch<'a> {
    client: &'a Client,
    lines: Lines,
    pod: Object,
    is_first: bool,
}

async fn watch(client: &Client, pod: &Object) -> Result<Lines, CommandError> {
    let path = format!(
        "{}?watch=true&fieldSelector={}&resourceVersion={}",
        resources::kind("pods")?.path(Some(pod.namespace())),
        escape(&format!("metadata.name={}", pod.name())),
        pod.text("/metadata/resourceVersion")
    );

    Ok(Lines::new(retry_across_restart(|| client.stream(&path, "application/json")).await?))
}

impl<'a> StatusWatch<'a> {
    pub async fn open(client: &'a Client, pod: &Value) -> Result<StatusWatch<'a>, CommandError> {
        let pod = Object(pod.clone());
        Ok(StatusWatch { client, lines: watch(client, &pod).await?, pod, is_first: true })
    }

    fn path(&self) -> Result<String, CommandError> {
        Ok(resources::path(resources::kind("pods")?, self.pod.namespace(), self.pod.name()))
    }

    pub async fn next(&mut self) -> Result<Status, CommandError> {
        if !std::mem::take(&mut self.is_first) {
            match self.lines.next().await.filter(|event| event["type"] != "ERROR") {
                Some(event) if event["type"] == "DELETED" => return Ok(Status::Removed),
                Some(mut event) => self.pod = Object(event["object"].take()),
                None => return self.reconnect().await,
            }
        }

        Ok(status_of(&self.pod.0))
    }

    async fn reconnect(&mut self) -> Result<Status, CommandError> {
        tokio::time::sleep(RETRY_INTERVAL).await;

        // The pod's resource version may be too old to start a watch from.
        self.lines = watch(self.client, &self.pod.clone().without_resource_version()).await?;

        let path = self.path()?;
        match retry_across_restart(|| self.client.get(&path)).await {
            Err(error) if error.code() == Some(404) => return Ok(Status::Removed),
            pod => self.pod = Object(pod?),
        }

        Ok(status_of(&self.pod.0))
    }

    /// The exit code and the reason, if its command cannot be run.
    pub fn cannot_run(&self) -> Option<(u8, String)> {
        cannot_run(&self.pod)
    }

    /// Waits until the node has prepared a container that is not to start yet.
    pub async fn wait_until_created(&mut self) -> Result<(), CommandError> {
        loop {
            match self.next().await? {
                Status::Blocked(reason) => return Err(CommandError::Failed(reason)),
                Status::Removed => return Err(CommandError::Failed("the container was removed".into())),
                Status::Created if !lifecycle::is_prepared(&self.pod) => {}
                _ => return Ok(()),
            }
        }
    }

    /// Waits until the node has frozen or thawed the container.
    pub async fn wait_until_paused(&mut self, should_be_paused: bool) -> Result<(), CommandError> {
        loop {
            match self.next().await? {
                Status::Blocked(reason) => return Err(CommandError::Failed(reason)),
                _ if lifecycle::is_paused(&self.pod) == should_be_paused => return Ok(()),
                Status::Running => {}
                _ => return Err(CommandError::Failed("the container is no longer running".into())),
            }
        }
    }

    /// Waits until the container has started, even if it has already exited.
    pub async fn wait_until_started(&mut self) -> Result<(), CommandError> {
        loop {
            let reason = match self.next().await? {
                Status::Blocked(reason) => reason,
                Status::Removed => "the container was removed".into(),
                Status::Created => "the container was stopped before it started".into(),
                Status::Waiting => continue,
                _ if !is_current(&self.pod) => continue,
                _ if let Some((_, reason)) = self.cannot_run() => reason,
                _ => return Ok(()),
            };

            return Err(CommandError::Failed(reason));
        }
    }

    /// Waits until the container has stopped, and for its removal if it has `--rm`.
    pub async fn wait_until_stopped(&mut self) -> Result<(), CommandError> {
        loop {
            match self.next().await? {
                Status::Running | Status::Restarting(_) => {}
                Status::Ended(_)
                    if self.pod.annotation_is_true(REMOVE) && !self.pod.annotation_is_true(ATTACHED) => {}
                Status::Blocked(reason) if is_lost(&self.pod.0) => return Err(CommandError::Failed(reason)),
                _ => return Ok(()),
            }
        }
    }

    /// Streams a started container's output until it exits or the user detaches.
    pub async fn attach(&mut self, streams: exec::Streams) -> Result<ExitCode, CommandError> {
        if streams.signals {
            forward_signals(self.client, &self.pod.0);
        }

        let Some(code) = self.output(streams).await? else {
            // Once detached, a container with `--rm` is removed by its node.
            let patch = json!({"metadata": {"annotations": {ATTACHED: null}}}).to_string().into_bytes();
            self.client
                .request_json(Method::PATCH, &self.path()?, "application/merge-patch+json", patch)
                .await?;
            return Ok(ExitCode::SUCCESS);
        };

        // Wait for the status, so that events and the next command see the exit. If only the reader closed, the
        // container still runs.
        self.is_first = true;

        let _ = tokio::time::timeout(EXIT_REPORT_TIMEOUT, self.wait_until_stopped()).await;
        if self.pod.annotation_is_true(REMOVE)
            && let Err(error) = containers::delete(self.client, &self.pod.0, true).await
        {
            output::warn(&format!("could not remove the container: {error}"));
        }

        Ok(code)
    }

    async fn output(&mut self, streams: exec::Streams) -> Result<Option<ExitCode>, CommandError> {
        let mut has_broken = false;
        for _ in 0..ATTACH_ATTEMPTS {
            match exec::attach_to(self.client, &self.pod.0, streams).await {
                // Input in flight is lost.
                Err(CommandError::Client(ClientError::Broken(_))) if streams.stdin => break,
                Err(CommandError::Client(ClientError::Broken(_))) => {
                    output::warn(
                        "the connection to an agent was lost: until it is back, the container's output is available only from 'skein logs'",
                    );
                    has_broken = true;
                }
                Err(CommandError::Client(_)) => {}
                result => return result,
            }

            match self.reconnect().await? {
                Status::Running | Status::Waiting | Status::Created => {}
                Status::Blocked(reason) => return Err(CommandError::Failed(reason)),
                Status::Removed => {
                    return Err(CommandError::NotFound("the container was removed".into()));
                }
                Status::Ended(code) | Status::Restarting(code) => {
                    if !has_broken && streams.stdout {
                        output::write(&self.client.get_bytes(&format!("{}/log", self.path()?)).await?);
                    }
                    return Ok(Some(ExitCode::from(code)));
                }
            }
        }

        Err(CommandError::Failed(format!(
            "lost the connection to the container: reconnect with 'skein attach {}'",
            self.pod.name()
        )))
    }
}

/// Forwards SIGINT, SIGTERM and SIGHUP to the container.
fn forward_signals(client: &Client, pod: &Value) {
    let kinds =
        [(SignalKind::interrupt(), "INT"), (SignalKind::terminate(), "TERM"), (SignalKind::hangup(), "HUP")];
    for (kind, word) in kinds {
        let Ok(mut signals) = signal(kind) else { continue };
        let client = client.clone();
        let pod = pod.clone();
        spawn(async move {
            while signals.recv().await.is_some() {
                // The container may have exited already.
                let _ = containers::request(&client, &pod, containers::Action::Signal(word)).await;
            }
        });
    }
}
