//! Asks the agent what speaks against taking a node away, and reacts as [`Operation::reaction`] says.

mod earlier_agents;

use std::time::Duration;

use api::skein_v1::Endpoint;
use api::skein_v1::obstacles::{NodeObstacles, Obstacle, ObstacleKind, Operation, Reaction};
use portable::clock;

use crate::client::{Client, ClientError, decode};
use crate::commands::CommandError;
use crate::commands::docker::volume::replicated::Progress;
use crate::output;

pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the cluster may be unavailable before a command stops waiting.
const UNAVAILABLE_TIMEOUT_MS: u64 = 60_000;

/// One operation on one node.
#[derive(Clone, Copy)]
pub struct Check<'a> {
    pub client: &'a Client,
    pub node: &'a str,
    pub operation: Operation,
    /// The obstacles that the user has accepted with a flag.
    pub accepts: fn(ObstacleKind) -> bool,
}

impl<'a> Check<'a> {
    pub fn new(client: &'a Client, node: &'a str, operation: Operation) -> Check<'a> {
        Check { client, node, operation, accepts: |_| false }
    }

    /// Also accepts unhealthy volumes, if `--allow-degraded` is set.
    pub fn allowing_degraded(self, is_allowed: bool) -> Check<'a> {
        if is_allowed {
            Check { accepts: |kind| kind == ObstacleKind::UnhealthyVolume, ..self }
        } else {
            self
        }
    }

    pub fn reaction(&self, obstacle: &Obstacle) -> Reaction {
        match self.operation.reaction(obstacle.kind) {
            Reaction::Refuse | Reaction::Wait if (self.accepts)(obstacle.kind) => Reaction::Warn,
            reaction => reaction,
        }
    }

    /// Asks once. Without a quorum, the answer may be outdated.
    pub async fn ask(&self) -> Result<NodeObstacles, ClientError> {
        let path =
            Endpoint::Obstacles(self.node).with_query(&format!("operation={}", self.operation.as_str()));

        match self.client.poll(&path).await {
            Err(error) if matches!(error.code(), Some(403 | 404)) => {
                earlier_agents::ask(self.client, self.node, self.operation).await
            }
            response => response.and_then(decode),
        }
    }

    /// Outlasts an election, or a restart of the agent.
    pub async fn current(&self) -> Result<Vec<Obstacle>, CommandError> {
        let started_ms = clock::millis();

        loop {
            let is_patient = clock::millis() - started_ms < UNAVAILABLE_TIMEOUT_MS;
            match self.ask().await {
                Ok(answer) if answer.is_current => return Ok(answer.obstacles),
                Ok(_) if is_patient => {}
                Ok(_) => {
                    return Err(CommandError::Failed(
                        "the cluster has no quorum: see 'skein cluster status'".into(),
                    ));
                }
                // There is no such member, which the operation reports itself.
                Err(error) if error.code() == Some(400) => return Ok(Vec::new()),
                Err(error) if is_patient && error.code().is_none_or(|code| code >= 500) => {}
                Err(error) => return Err(error.into()),
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if the operation refuses one of these.
    pub fn refuse(&self, obstacles: &[Obstacle]) -> Result<(), CommandError> {
        let refused = obstacles.iter().filter(|obstacle| self.reaction(obstacle) == Reaction::Refuse);
        let lines: String = refused.map(|obstacle| format!("\n  {}", obstacle.with_remedy())).collect();

        if lines.is_empty() {
            Ok(())
        } else {
            Err(CommandError::Failed(format!("\"{}\" cannot go now:{lines}", self.node)))
        }
    }

    /// Waits until nothing stops the operation. Returns the remaining obstacles.
    pub async fn pass(&self, timeout: Duration) -> Result<Vec<Obstacle>, CommandError> {
        let started_ms = clock::millis();
        let mut progress = Progress::default();

        loop {
            let obstacles = self.current().await?;
            self.refuse(&obstacles)?;

            let awaited: Vec<&Obstacle> =
                obstacles.iter().filter(|obstacle| self.reaction(obstacle) == Reaction::Wait).collect();
            if awaited.is_empty() {
                return Ok(obstacles);
            }

            let reasons =
                Vec::from_iter(awaited.iter().map(|obstacle| obstacle.message.as_str())).join(", and ");
            if Duration::from_millis(clock::millis() - started_ms) >= timeout {
                let is_degraded =
                    awaited.iter().all(|obstacle| obstacle.kind == ObstacleKind::UnhealthyVolume);
                let flag = if is_degraded { ", or add --allow-degraded" } else { "" };

                return Err(CommandError::Timeout(format!(
                    "timed out waiting until \"{}\" may go: {reasons}. Repair that, or use a longer --timeout{flag}",
                    self.node
                )));
            }

            progress.show(format!("Waiting while {reasons}"));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints those of the obstacles that only cause a warning.
    pub fn warn<'b>(&self, obstacles: impl IntoIterator<Item = &'b Obstacle>) {
        for obstacle in obstacles {
            if self.operation.reaction(obstacle.kind) == Reaction::Warn {
                output::warn(&obstacle.with_remedy());
            }
        }
    }
}
