//! `skein volume promote`, moves of replicated volumes, and those of a drain.
//!
//! The agents carry out what these commands ask for; this module only asks and shows the progress.

use std::time::Duration;

use api::containers::names;
use api::replication::{ReplicaState, Request, Status};
use api::skein_v1::{DestinationRequest, Endpoint, PromoteRequest, ReplicatedVolume};
use clap::Args;
use portable::clock;

use crate::client::{self, Client, ClientError};
use crate::commands::CommandError;
use crate::output;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long the cluster may be unavailable before a command stops waiting.
const UNAVAILABLE_TIMEOUT_MS: u64 = 60_000;

#[derive(Debug, Args)]
pub struct Promote {
    /// Volume name.
    name: String,
    /// The node whose copy becomes the volume.
    #[arg(required_unless_present = "cancel")]
    node: Option<String>,
    /// Promote the copy. Without it, only explain what would be lost.
    #[arg(long)]
    accept_data_loss: bool,
    /// Withdraw a promotion that its node has not carried out yet.
    #[arg(long, conflicts_with_all = ["node", "accept_data_loss"])]
    cancel: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Promote {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let Promote { name, node, accept_data_loss, cancel, namespace } = self;
        let volume = get(client, &namespace, &name).await?;

        let node = match node {
            Some(node) if !cancel => node,
            _ => return cancel_promotion(client, &volume, &name).await,
        };

        let request = PromoteRequest { node: node.clone(), accept_data_loss };
        let path = Endpoint::PromoteVolume(&volume.volume).path();
        let requested: Vec<ReplicatedVolume> = client.post(&path, &request).await?;

        let wish = Some(Request::Promote(node.clone()));
        let mut progress = Progress::default();
        loop {
            for volume in poll_again(client, &requested).await? {
                if volume.record.request != wish {
                    return report_promotion(&volume, &name, &node);
                }
                if volume.is_down(&node) {
                    return Err(CommandError::Failed(format!(
                        "{node} has gone down. It promotes its copy when it is back, unless the other copy is usable by then. To cancel: skein volume promote --cancel -n {namespace} {name}"
                    )));
                }

                let problems = volume.record.problems();
                progress.show(with_problems(format!("Waiting for {node} to promote its copy"), &problems));
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

async fn cancel_promotion(
    client: &Client,
    volume: &ReplicatedVolume,
    name: &str,
) -> Result<(), CommandError> {
    let path = Endpoint::CancelVolumePromotion(&volume.volume).path();
    let volumes: Vec<ReplicatedVolume> = client.delete(&path).await?;
    if volumes.is_empty() {
        return Err(CommandError::NotFound(format!(
            "volume {name} has no pending promotion: see its primary in 'skein volume inspect {name}'"
        )));
    }

    println!("Cancelled the promotion. Both copies of volume {name} are unchanged.");
    Ok(())
}

fn report_promotion(volume: &ReplicatedVolume, name: &str, node: &str) -> Result<(), CommandError> {
    let primary = &volume.record.primary;
    if primary.node != node || primary.state != ReplicaState::InSync {
        return Err(CommandError::Failed(format!(
            "the copy on {node} was not promoted, because it is incomplete or the request was withdrawn. If 'skein volume ls' shows that the volume still waits, bring the other copy's node back, or run 'skein volume restore {name}'"
        )));
    }

    println!("Volume {name} is now on {node}. It has one copy until the second one is rebuilt.");
    Ok(())
}

/// Prints a line whenever it changes.
#[derive(Default)]
pub struct Progress {
    shown_line: String,
}

impl Progress {
    pub fn show(&mut self, line: String) {
        if line != self.shown_line {
            eprintln!("{}", output::one_line(&line));
            self.shown_line = line;
        }
    }
}

pub(super) fn with_problems(text: String, problems: &[String]) -> String {
    if problems.is_empty() { text } else { format!("{text} ({})", problems.join("; ")) }
}

/// All replicated volumes. An agent that lacks the route has none.
pub async fn list(client: &Client) -> Result<Vec<ReplicatedVolume>, ClientError> {
    match client.poll(&Endpoint::ListReplicatedVolumes.path()).await {
        Err(error) if error.code() == Some(404) => Ok(Vec::new()),
        response => response.and_then(client::decode),
    }
}

/// The volume of a claim, if it is replicated.
pub async fn find(
    client: &Client,
    namespace: &str,
    claim: &str,
) -> Result<Option<ReplicatedVolume>, CommandError> {
    Ok(list(client).await?.into_iter().find(|volume| volume.has_claim(namespace, claim)))
}

/// The replicated volume that a user has named.
pub(super) async fn get(
    client: &Client,
    namespace: &str,
    name: &str,
) -> Result<ReplicatedVolume, CommandError> {
    let claim = names::of_object(name).map_err(CommandError::Failed)?;

    find(client, namespace, &claim).await?.ok_or_else(|| {
        CommandError::NotFound(format!(
            "no such replicated volume: {name}. 'skein volume ls' must show it with the driver 'replicated', and it has no copies until a pod uses it"
        ))
    })
}

/// Like [`list`], but outlasts an election or a restart of the agent.
async fn poll(client: &Client) -> Result<Vec<ReplicatedVolume>, ClientError> {
    let started_ms = clock::millis();
    loop {
        let is_patient = clock::millis() - started_ms < UNAVAILABLE_TIMEOUT_MS;
        match list(client).await {
            Err(error) if is_patient && error.code().is_none_or(|code| code >= 500) => {}
            result => return result,
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The current state of these volumes.
async fn poll_again(
    client: &Client,
    known: &[ReplicatedVolume],
) -> Result<Vec<ReplicatedVolume>, CommandError> {
    let mut volumes = poll(client).await.map_err(|error| {
        CommandError::Failed(format!(
            "{error}. The request does not depend on this command: see 'skein volume ls'"
        ))
    })?;
    volumes.retain(|volume| known.iter().any(|other| other.volume == volume.volume));

    if volumes.len() < known.len() {
        return Err(CommandError::Failed("the volume has been deleted or converted".into()));
    }
    Ok(volumes)
}

pub(super) async fn poll_one(
    client: &Client,
    known: &ReplicatedVolume,
) -> Result<ReplicatedVolume, CommandError> {
    let mut volumes = poll_again(client, std::slice::from_ref(known)).await?;
    Ok(volumes.remove(0))
}

/// The claims' names, followed by a verb in the right number.
fn subject(volumes: &[ReplicatedVolume], singular: &str, plural: &str) -> String {
    let claims = volumes.iter().filter_map(|volume| volume.claim.as_ref());
    match claims.map(|claim| claim.name.as_str()).collect::<Vec<_>>().as_slice() {
        [claim] => format!("Volume {claim} {singular}"),
        claims => format!("Volumes {} {plural}", claims.join(", ")),
    }
}

/// Asks for a move, or repeats the request of one that is running. Returns the volumes that move together.
async fn request_move(
    client: &Client,
    volume: &ReplicatedVolume,
    node: Option<String>,
) -> Result<Vec<ReplicatedVolume>, ClientError> {
    client.put(&Endpoint::SetVolumeDestination(&volume.volume).path(), &DestinationRequest { node }).await
}

fn destination(volumes: &[ReplicatedVolume]) -> &str {
    volumes.iter().find_map(|volume| volume.record.destination.as_deref()).unwrap_or_default()
}

/// `skein volume move` for a replicated volume. Without a node, the copies switch roles.
pub async fn move_to(
    client: &Client,
    volume: &ReplicatedVolume,
    node: Option<String>,
    is_detached: bool,
) -> Result<(), CommandError> {
    let volumes = request_move(client, volume, node).await?;
    println!("{} to {}.", subject(&volumes, "is moving", "are moving together"), destination(&volumes));

    if let Some(claim) = &volume.claim {
        eprintln!(
            "This continues if the command is interrupted. To cancel: skein volume move --cancel -n {} {}",
            claim.namespace, claim.name
        );
    }

    if is_detached { Ok(()) } else { follow_move(client, &volumes).await }
}

pub async fn cancel_move(client: &Client, volume: &ReplicatedVolume, name: &str) -> Result<(), CommandError> {
    let volumes: Vec<ReplicatedVolume> =
        client.delete(&Endpoint::ClearVolumeDestination(&volume.volume).path()).await?;
    let Some(first) = volumes.first() else {
        return Err(CommandError::NotFound(format!("volume {name} is not being moved")));
    };

    println!("Cancelled. {} on {}.", subject(&volumes, "is", "are"), first.record.primary.node);
    if volumes.iter().any(|volume| volume.record.request.is_some() || !volume.record.is_redundant()) {
        eprintln!("A step that has already begun may still complete: see 'skein volume ls'");
    }
    Ok(())
}

async fn follow_move(client: &Client, requested: &[ReplicatedVolume]) -> Result<(), CommandError> {
    let node = destination(requested);
    let mut progress = Progress::default();

    let volumes = loop {
        let volumes = poll_again(client, requested).await?;
        match volumes.iter().find(|volume| volume.record.destination.as_deref() == Some(node)) {
            Some(moving_volume) => progress.show(describe_move(moving_volume, node)),
            None => break volumes,
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    };

    if let Some(volume) = volumes.iter().find(|volume| volume.record.primary.node != node) {
        return Err(CommandError::Failed(format!(
            "the move was cancelled or has become impossible, and volume {} is on {}: see the events in 'skein describe pvc'",
            volume.title(),
            volume.record.primary.node
        )));
    }

    println!("{} on {node}.", subject(&volumes, "is now", "are now"));
    Ok(())
}

fn describe_move(volume: &ReplicatedVolume, node: &str) -> String {
    let step = match volume.status() {
        _ if volume.record.replica_on(node).is_none() => format!("Waiting for a copy on {node}"),
        Status::Healthy | Status::Mismatched | Status::Full => "Stopping the pods and switching roles".into(),
        Status::Syncing(percent) => format!("Copying: {percent}%"),
        Status::Degraded => "Waiting until both copies are in sync".into(),
        status => status.to_string(),
    };

    with_problems(step, &volume.problems())
}

/// The volumes whose primary is on the node.
async fn primaries_on(client: &Client, node: &str) -> Result<Vec<ReplicatedVolume>, ClientError> {
    let mut volumes = match poll(client).await {
        // The wait before the eviction has reported this.
        Err(error) if error.code() == Some(403) => Vec::new(),
        result => result?,
    };

    volumes.retain(|volume| volume.record.primary.node == node && !volume.record.is_ending());
    Ok(volumes)
}

/// A volume whose primary stays on a drained node.
pub struct StuckPrimary {
    pub title: String,
    pub reason: String,
}

/// Makes the other copies the primaries of a drained node's volumes. Returns those that stay.
pub async fn move_primaries_away(client: &Client, node: &str) -> Result<Vec<StuckPrimary>, CommandError> {
    let mut refusals = Vec::new();
    let mut moves = Vec::new();
    for volume in primaries_on(client, node).await? {
        if volume.status_for_maintenance(node) != Status::Healthy {
            refusals.push(StuckPrimary { title: volume.title(), reason: volume.describe_state() });
            continue;
        }

        // The node is named, because the leader may switch the roles first for a pod that is pending.
        let target = volume.record.destination.as_ref().unwrap_or(&volume.record.secondary.node);
        match request_move(client, &volume, Some(target.clone())).await {
            Ok(volumes) => moves.push(volumes),
            Err(error) if matches!(error.code(), Some(400 | 403 | 404)) => {
                refusals.push(StuckPrimary {
                    title: volume.title(),
                    reason: format!("{}: {error}", volume.title()),
                });
            }
            Err(error) => return Err(error.into()),
        }
    }

    // Each volume of a group has named the whole group.
    moves.sort_by_key(|volumes| volumes.first().map(|volume| volume.volume.clone()));
    moves.dedup_by_key(|volumes| volumes.first().map(|volume| volume.volume.clone()));
    for volumes in &moves {
        follow_move(client, volumes).await?;
    }

    let remaining_volumes = primaries_on(client, node).await?;
    refusals.retain(|stuck| remaining_volumes.iter().any(|volume| volume.title() == stuck.title));
    Ok(refusals)
}

#[cfg(test)]
mod tests {
    use api::replication::{NodeState, Record};

    use super::*;

    /// The primary is on `a`, and the secondary on `b`.
    fn volume(secondary: ReplicaState) -> ReplicatedVolume {
        let mut record = Record::new(0, 1, "a", "b");
        record.file_system_size = 1;
        record.primary.state = ReplicaState::InSync;
        record.secondary.state = secondary;

        ReplicatedVolume::new("db", record, |_| NodeState::Working)
    }

    #[test]
    fn only_an_unhealthy_volume_with_a_copy_on_the_node_delays_its_maintenance() {
        let mut degraded = volume(ReplicaState::Stale);
        assert!(degraded.delays_maintenance("a") && degraded.delays_maintenance("b"));
        assert!(!degraded.delays_maintenance("c"));
        assert!(!volume(ReplicaState::InSync).delays_maintenance("a"));

        degraded.down_nodes.push("b".into());
        assert!(degraded.delays_maintenance("a") && !degraded.delays_maintenance("b"));

        degraded.record.request = Some(Request::Delete);
        assert!(!degraded.delays_maintenance("a"));
    }

    #[test]
    fn an_impaired_node_delays_only_the_maintenance_of_the_other() {
        let mut volume = volume(ReplicaState::InSync);
        volume.impaired_nodes.push("b".into());

        assert!(volume.delays_maintenance("a"));
        assert!(!volume.delays_maintenance("b"));
    }

    #[test]
    fn a_move_reports_its_step() {
        let mut syncing = volume(ReplicaState::Joining);
        syncing.record.sync_percent = Some(40);

        assert_eq!(describe_move(&syncing, "c"), "Waiting for a copy on c");
        assert_eq!(describe_move(&syncing, "b"), "Copying: 40%");
        assert_eq!(
            describe_move(&volume(ReplicaState::InSync), "b"),
            "Stopping the pods and switching roles"
        );
    }

    #[test]
    fn a_primary_that_is_still_unverified_was_not_promoted() {
        let mut unverified = volume(ReplicaState::Unverified);
        unverified.record.primary.state = ReplicaState::Unverified;

        for node in ["a", "b"] {
            assert!(
                report_promotion(&unverified, "db", node).unwrap_err().to_string().contains("incomplete")
            );
        }
    }
}
