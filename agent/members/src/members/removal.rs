//! Stops serving once this node knows that it has been removed from the cluster.
//!
//! Its copy of the state no longer changes, so it would keep old pods, routes and passwords forever. Nothing is
//! deleted, and it serves again if it turns out to be a member after all.

use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::cluster::Cluster;
use agent_cores::timing;
use raft_store::NodeId;
use tracing::{error, info};

use crate::members::lifecycle::{Lifecycle, Stage};

/// The error for remote clients.
pub const REMOTE_ERROR: &str = "this node has been removed from the cluster: use another node";
/// The error for local commands.
pub const ADVICE: &str = "this node has been removed from the cluster: stop its agent and run 'skein node reset' before you join again";

/// Runs as long as the process does.
pub async fn run(cluster: Arc<Cluster>, lifecycle: Lifecycle) {
    if cluster.config.serves_after_removal {
        return;
    }

    loop {
        clock::tick(timing::REMOVAL_CHECK).await;
        let is_removed = is_removed(&cluster);
        if is_removed == lifecycle.is_removed() {
            continue;
        }

        if is_removed {
            error!("{ADVICE}. Its pods and services are stopping");
        } else {
            info!("this node is a cluster member after all: serving again");
        }

        lifecycle.removed.send_replace(is_removed);
        lifecycle.shutdown.send_replace(if is_removed { Stage::Ending } else { Stage::Up });
    }
}

fn is_removed(cluster: &Cluster) -> bool {
    let voters: Vec<NodeId> = cluster.store.view().members().voters.clone();
    let is_unlisted = cluster.roster.get(cluster.me()).is_none();
    cluster.store.leader().is_none() && cluster.mesh.is_removal_confirmed(&voters, is_unlisted)
}
