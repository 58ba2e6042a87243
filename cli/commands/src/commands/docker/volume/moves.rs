//! `skein volume move`, and the volumes of a drained node. The agents carry out a move; this module only
//! starts it and shows its progress.

use std::io::IsTerminal;
use std::time::Duration;

use api::Object;
use api::containers::names;
use api::skein_v1::{Endpoint, MovePhase, MoveRequest, MoveStatus, VolumeMove};
use api::typed::{PersistentVolume, Pod, VolumePhase};
use api::volume_directory::{provisioned_path, volume_node};
use clap::Args;
use portable::clock;

use super::replicated;
use crate::client::{self, Client, ClientError};
use crate::commands::CommandError;
use crate::commands::kubernetes::resources;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between progress lines that are not written to a terminal.
const LOG_INTERVAL_MS: u64 = 5_000;
/// How long the cluster may be unavailable before the command stops following a move.
const UNAVAILABLE_TIMEOUT_MS: u64 = 60_000;

#[derive(Debug, Args)]
pub struct Move {
    /// Volume name. Volumes that its pods also mount move with it.
    name: String,
    /// The node to move it to [default for a replicated volume: that of its other copy].
    node: Option<String>,
    /// Return once the move has started. Run the command again to follow it.
    #[arg(short, long)]
    detach: bool,
    /// Cancel the volume's move. The volume stays on its node.
    #[arg(long, conflicts_with_all = ["node", "detach"])]
    cancel: bool,
    /// Namespace to use.
    #[arg(short = 'n', long, default_value = "default")]
    namespace: String,
}

impl Move {
    pub async fn run(self, client: &Client) -> Result<(), CommandError> {
        let claim = names::of_object(&self.name).map_err(CommandError::Failed)?;
        let name = &self.name;
        let running_move = find_running_move(client, &self.namespace, &claim).await?;

        // A replicated volume has such a move only while it is converted or restored.
        if running_move.is_none()
            && let Some(volume) = replicated::find(client, &self.namespace, &claim).await?
        {
            return if self.cancel {
                replicated::cancel_move(client, &volume, name).await
            } else {
                replicated::move_to(client, &volume, self.node, self.detach).await
            };
        }

        if self.cancel {
            let running_move = running_move
                .ok_or_else(|| CommandError::NotFound(format!("volume {name} is not being moved")))?;
            let ended_move: VolumeMove =
                client.delete(&Endpoint::CancelVolumeMove(&running_move.id).path()).await?;
            if ended_move.phase == MovePhase::Moved {
                return Err(CommandError::Failed(format!(
                    "volume {name} has just been moved to {}",
                    ended_move.to
                )));
            }

            println!("Cancelled. {} on {}.", subject(&ended_move, "stays", "stay"), ended_move.from);
            return Ok(());
        }

        if self.node.is_none() {
            return Err(CommandError::Failed(format!("name the node: skein volume move {name} NODE")));
        }

        let is_same = |running_move: &VolumeMove| {
            running_move.origin.is_none()
                && running_move.conversion.is_none()
                && Some(&running_move.to) == self.node.as_ref()
        };
        let record = match running_move.filter(is_same) {
            Some(running_move) => running_move,
            None => {
                let request = MoveRequest {
                    namespace: self.namespace,
                    claims: vec![claim],
                    node: self.node,
                    ..Default::default()
                };
                client.post(&Endpoint::StartVolumeMove.path(), &request).await?
            }
        };

        announce(&record);
        if self.detach { Ok(()) } else { follow(client, &record).await }
    }
}

/// The move that a claim is part of.
pub async fn find_running_move(
    client: &Client,
    namespace: &str,
    claim: &str,
) -> Result<Option<VolumeMove>, CommandError> {
    let moves: Vec<VolumeMove> = client.fetch(&Endpoint::ListVolumeMoves.path()).await?;

    Ok(moves.into_iter().find(|record| {
        let has_claim = record.volumes.iter().any(|moved| moved.claim == claim);
        has_claim && record.namespace == namespace && !record.phase.has_ended()
    }))
}

/// The claims' names, followed by a verb in the right number.
fn subject(record: &VolumeMove, singular: &str, plural: &str) -> String {
    match record.volumes.iter().map(|moved| moved.claim.as_str()).collect::<Vec<_>>().as_slice() {
        [claim] => format!("Volume {claim} {singular}"),
        claims => format!("Volumes {} {plural}", claims.join(", ")),
    }
}

fn announce(record: &VolumeMove) {
    println!(
        "{} from {} to {}.",
        subject(record, "is moving", "are moving together"),
        record.from,
        record.to
    );

    if let Some(first) = record.volumes.first() {
        eprintln!(
            "This continues if the command is interrupted. To cancel: skein volume move --cancel -n {} {}",
            record.namespace, first.claim
        );
    }
}

fn describe(status: &MoveStatus) -> String {
    let size = |bytes: u64| api::tables::bytes(i64::try_from(bytes).unwrap_or(i64::MAX));
    match (status.record.phase, &status.progress) {
        (MovePhase::Stopping, _) => "Stopping the pods".into(),
        (_, None) => format!("Waiting for {}", status.record.to),
        (_, Some(progress)) if !progress.waiting.is_empty() => format!("Waiting: {}", progress.waiting),
        (MovePhase::Copying, _) if status.record.origin.is_some() => "Restoring".into(),
        (MovePhase::Copying, Some(progress)) if progress.passes == 0 && progress.files == 0 => {
            "Copying".into()
        }
        (MovePhase::Copying, Some(progress)) if progress.passes == 0 => {
            let bytes = size(progress.bytes);
            let total = size(progress.total_bytes.max(progress.bytes));
            let files = progress.total_files.max(progress.files);
            format!("Copying: {bytes} of {total}, {} of {files} files", progress.files)
        }
        (MovePhase::Copying, Some(progress)) => format!("Copying what has changed: {}", size(progress.bytes)),
        _ => "Finishing and verifying the copy".into(),
    }
}

/// Shows a move's progress on standard error until it has ended.
pub async fn follow(client: &Client, record: &VolumeMove) -> Result<(), CommandError> {
    let path = Endpoint::GetVolumeMove(&record.id).path();
    let is_terminal = std::io::stderr().is_terminal();
    let mut shown_line = String::new();
    let mut shown_at = 0;
    let mut last_response_ms = clock::millis();

    // On a terminal, each line replaces the previous one.
    let erase = |shown_line: &str| if is_terminal && !shown_line.is_empty() { "\x1b[1A\x1b[2K" } else { "" };
    let ended_move = loop {
        match client.poll(&path).await.and_then(client::decode::<MoveStatus>) {
            Ok(status) if status.record.phase.has_ended() => break status.record,
            Ok(status) => {
                let line = output::one_line(&describe(&status));
                let now = clock::millis();

                let is_new_step = line.split(':').next() != shown_line.split(':').next();
                if line != shown_line && (is_terminal || is_new_step || now - shown_at >= LOG_INTERVAL_MS) {
                    output::styled_error_line(&format!("{}{line}", erase(&shown_line)));
                    shown_line = line;
                    shown_at = now;
                }

                last_response_ms = now;
            }
            Err(error)
                if is_transient(&error) && clock::millis() - last_response_ms < UNAVAILABLE_TIMEOUT_MS => {}
            Err(error) => {
                let hint = "The move does not depend on this command: see 'skein volume ls'";
                return Err(CommandError::Failed(format!("{error}. {hint}")));
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    };

    if ended_move.phase == MovePhase::Failed {
        return Err(CommandError::Failed(format!(
            "{}. Existing data is unchanged on {}",
            ended_move.reason, ended_move.from
        )));
    }

    match &ended_move.conversion {
        Some(conversion) => {
            println!("{} the class {}.", subject(&ended_move, "now has", "now have"), conversion.class)
        }
        None => println!("{} on {}.", subject(&ended_move, "is now", "are now"), ended_move.to),
    }
    Ok(())
}

fn is_transient(error: &ClientError) -> bool {
    error.code().is_none_or(|code| code >= 500)
}

/// The volumes that would be lost with a node. Those that are replicated or deleted with their pod are left out.
async fn volumes_on(client: &Client, node: &str) -> Result<Vec<Object>, CommandError> {
    let list = async |kind| -> Result<Vec<Object>, CommandError> {
        let list = Object(client.get(&resources::kind(kind)?.path(None)).await?);
        Ok(list.list("/items").iter().cloned().map(Object).collect())
    };
    let mut volumes = list("persistentvolumes").await?;
    volumes.retain(|volume| volume_node(volume) == Some(node) && !volume.is_deleting());
    volumes.retain(|volume| !api::replication::is_replicated(volume));

    for claim in list("persistentvolumeclaims").await? {
        let mut owners = claim.meta().owner_references();
        if claim.is_deleting() || owners.any(|owner| owner.is_controller() && owner.is(Pod::KIND)) {
            volumes.retain(|volume| PersistentVolume::of(volume).spec().claim_ref().uid() != claim.uid());
        }
    }

    Ok(volumes)
}

fn is_movable(volume: &Object) -> bool {
    provisioned_path(volume).is_some() && PersistentVolume::of(volume).status().phase() == VolumePhase::Bound
}

/// The requests that move a node's volumes. Fails if one would be refused, unless `skips_refused` is set.
pub async fn plan_all(
    client: &Client,
    node: &str,
    skips_refused: bool,
) -> Result<Vec<MoveRequest>, CommandError> {
    let mut requests = Vec::new();
    for volume in volumes_on(client, node).await?.iter().filter(|volume| is_movable(volume)) {
        let claim = PersistentVolume::of(volume).spec().claim_ref();
        let namespace = claim.namespace().to_string();
        let claims = vec![claim.name().to_string()];
        let request = MoveRequest { namespace, claims, node: None, respects_budgets: true, dry_run: true };

        if find_running_move(client, claim.namespace(), claim.name()).await?.is_none() {
            match client.post::<VolumeMove>(&Endpoint::StartVolumeMove.path(), &request).await {
                Err(error) if skips_refused && error.code() == Some(400) => continue,
                Err(error) if error.code() == Some(400) => {
                    let namespace = claim.namespace();
                    let name = claim.name();
                    return Err(CommandError::Failed(format!(
                        "cannot move volume {namespace}/{name}: {error}"
                    )));
                }
                Err(error) => return Err(error.into()),
                Ok(_) => {}
            }
        }

        requests.push(MoveRequest { dry_run: false, ..request });
    }

    Ok(requests)
}

/// Moves volumes, one group at a time.
pub async fn move_all(client: &Client, mut pending_requests: Vec<MoveRequest>) -> Result<(), CommandError> {
    while let Some(request) = pending_requests.pop() {
        let record = match find_running_move(client, &request.namespace, &request.claims[0]).await? {
            Some(running_move) => running_move,
            None => client.post(&Endpoint::StartVolumeMove.path(), &request).await?,
        };
        announce(&record);
        follow(client, &record).await?;

        let is_done = |claim: &String| record.volumes.iter().any(|moved| moved.claim == *claim);
        pending_requests.retain(|other| other.namespace != record.namespace || !is_done(&other.claims[0]));
    }

    Ok(())
}

/// Warns about the volumes that a drained node still has.
pub async fn warn_about_remaining(client: &Client, node: &str) {
    let volumes = volumes_on(client, node).await.unwrap_or_default();
    let (movable_volumes, other_volumes): (Vec<_>, Vec<_>) =
        volumes.iter().partition(|volume| is_movable(volume));
    if !movable_volumes.is_empty() {
        let claims = movable_volumes.iter().map(|volume| PersistentVolume::of(volume).spec().claim_ref());
        let names: Vec<_> = claims.map(|claim| format!("{}/{}", claim.namespace(), claim.name())).collect();
        output::warn(&format!(
            "these volumes stay on \"{node}\", and their pods wait for it: {}. Add --move-volumes to move them",
            names.join(", ")
        ));
    }

    if !other_volumes.is_empty() {
        let names: Vec<_> = other_volumes.iter().map(|volume| volume.name()).collect();
        output::warn(&format!(
            "these PersistentVolumes stay on \"{node}\", because skein did not create them or they have no claim: {}. Copy their files yourself",
            names.join(", ")
        ));
    }
}
