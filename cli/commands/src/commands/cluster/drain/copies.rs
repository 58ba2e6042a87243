//! The part of `--move-volumes` that concerns replicated volumes. The leader replaces the copies of a node with the
//! drain's mark; this module waits for that.

use api::skein_v1::Endpoint;
use api::skein_v1::obstacles::{Obstacle, ObstacleKind};

use crate::client::Client;
use crate::commands::CommandError;
use crate::commands::cluster::ClusterStatus;
use crate::commands::cluster::obstacles::{Check, POLL_INTERVAL};
use crate::commands::docker::volume::replicated::{self, Progress, StuckPrimary};
use crate::output;

/// From this cluster version on, the leader knows the mark.
const EVACUATION_VERSION: u32 = 8;

/// Warns if the cluster is too old for that, and the node has copies.
pub async fn are_movable(client: &Client, node: &str) -> bool {
    let status: Option<ClusterStatus> = client.fetch(&Endpoint::ClusterStatus.path()).await.ok();
    if status.is_none_or(|status| status.version.cluster >= EVACUATION_VERSION) {
        return true;
    }

    let mut volumes = replicated::list(client).await.unwrap_or_default();
    volumes.retain(|volume| volume.record.replica_on(node).is_some());
    for volume in volumes {
        output::warn(&format!(
            "\"{node}\" keeps its copy of volume {}, because not all nodes are upgraded: see 'skein cluster status'",
            volume.title()
        ));
    }

    false
}

/// Waits until every new copy is in sync. Fails if one has no place, unless that is accepted.
pub async fn wait_until_moved(
    check: Check<'_>,
    stuck_primaries: &[StuckPrimary],
) -> Result<(), CommandError> {
    let mut progress = Progress::default();
    let mut has_waited = false;

    loop {
        let obstacles = check.current().await?;
        check.refuse(&obstacles)?;

        let stays = |volume: &str| {
            let is_accepted =
                |other: &Obstacle| other.subject == volume && other.kind == ObstacleKind::NoRoomForCopy;
            obstacles.iter().any(is_accepted) || stuck_primaries.iter().any(|stuck| stuck.title == volume)
        };
        let is_awaited = |obstacle: &&Obstacle| {
            matches!(obstacle.kind, ObstacleKind::ReplicatedCopy | ObstacleKind::OnlyGoodCopy)
                && !stays(&obstacle.subject)
        };

        let Some(copy) = obstacles.iter().find(is_awaited) else { break };
        progress.show(format!("Waiting while {}", copy.message));
        has_waited = true;

        tokio::time::sleep(POLL_INTERVAL).await;
    }

    if has_waited {
        println!("The copies of replicated volumes have been rebuilt on other nodes.");
    }
    Ok(())
}
