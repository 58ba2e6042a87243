//! Finds the obstacles that other routes show, for an agent before 0.5.0 and for a user who may not list all.

use std::collections::BTreeSet;

use api::fitness::Cause;
use api::skein_v1::copies::LastCopies;
use api::skein_v1::obstacles::{
    Absence, Absences, BrokenLinks, NodeObstacles, Obstacle, ObstacleKind, Operation, QuorumCheck,
};
use api::skein_v1::{BackupStatus, Endpoint, MemberState, NodeData, RebootStatus};
use serde::de::DeserializeOwned;

use crate::client::{Client, ClientError, decode};
use crate::commands::cluster::ClusterStatus;
use crate::commands::docker::volume::replicated;

pub async fn ask(client: &Client, node: &str, operation: Operation) -> Result<NodeObstacles, ClientError> {
    let mut answer = NodeObstacles { is_current: true, obstacles: Vec::new() };
    let obstacles = &mut answer.obstacles;

    if let Some(status) = optional(client, Endpoint::ClusterStatus).await {
        obstacles.extend(quorum(&status, node).obstacle());
    }

    if !operation.ignores(ObstacleKind::UnhealthyVolume) {
        match replicated::list(client).await {
            Ok(volumes) => {
                obstacles.extend(volumes.iter().filter_map(|volume| volume.maintenance_obstacle(node)))
            }
            Err(error) if error.code() == Some(403) => {
                let message = format!("could not check the replicated volumes of \"{node}\": {error}");
                obstacles.push(Obstacle::new(ObstacleKind::Unknown, node, message));
            }
            Err(error) => return Err(error),
        }
    }

    if !operation.ignores(ObstacleKind::LastImage) {
        let data: NodeData<LastCopies> = client.fetch(&Endpoint::LastCopies(node).path()).await?;
        obstacles.extend(data.last_copies.obstacles(node));
        answer.is_current = data.is_current;
    }

    // These two need a quorum.
    if answer.is_current {
        if let Some(BackupStatus { repository: Some(path), node: Some(holder), .. }) =
            optional(client, Endpoint::BackupStatus).await
            && holder == node
        {
            obstacles.push(Obstacle::backup_directory(node, &path));
        }

        let reboots: Option<RebootStatus> = optional(client, Endpoint::GetReboot).await;
        if reboots.and_then(|status| status.run).is_some_and(|run| run.is_running()) {
            obstacles.push(Obstacle::reboot());
        }
    }

    obstacles.retain(|obstacle| !operation.ignores(obstacle.kind));
    Ok(answer)
}

/// `None` if the agent lacks the route, or the user the permission.
async fn optional<T: DeserializeOwned>(client: &Client, endpoint: Endpoint<'_>) -> Option<T> {
    client.poll(&endpoint.path()).await.and_then(decode).ok()
}

fn quorum(status: &ClusterStatus, node: &str) -> QuorumCheck {
    let mut absences = Absences::new();
    for voter in &status.voters {
        let absence = match status.members.iter().find(|member| member.name == *voter) {
            None => Absence::Removed,
            Some(member) if member.disk_full || member.unfit_cause().is_some_and(Cause::is_stale) => {
                Absence::CannotWrite
            }
            Some(member) if member.state != MemberState::Alive => Absence::Silent,
            Some(_) => continue,
        };
        absences.insert(voter.clone(), absence);
    }
    let voters: BTreeSet<String> = status.voters.iter().cloned().collect();

    let mut broken = BrokenLinks::new();
    for member in &status.members {
        broken.extend(member.unreachable_nodes.iter().map(|peer| (member.name.clone(), peer.clone())));
    }

    QuorumCheck::without(node, &voters, &absences, &broken)
}
