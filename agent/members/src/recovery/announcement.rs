//! Moves nodes from an older cluster epoch to the new one.
//!
//! The epoch is announced to every node that has not confirmed it. A node follows only if its own epoch has
//! no leader, so a working quorum never loses its state. The old store is kept.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::identity::roster::{Member, read_members};
use agent_cluster::identity::stores::Stores;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::restart::restart_soon;
use raft_store::NodeId;
use tracing::{info, warn};

use super::order::{self, Order};
use super::{FollowDecision, Survivor, decide_follow, epoch_number, survey};
use crate::recovery::Recovery;

/// The interval between announcements to nodes that have not confirmed the epoch.
const INTERVAL: Duration = Duration::from_secs(2);

/// Runs while this node is the leader. Does nothing in a cluster that was never recovered.
pub async fn announce(cluster: &Cluster) {
    if cluster.identity.epoch == 0 {
        return std::future::pending().await;
    }

    let epoch = cluster.identity.epoch;
    let mut confirmed_nodes = BTreeSet::from([cluster.me()]);
    loop {
        let members = read_members(&cluster.store.view());
        let members_json = serde_json::to_string(&members).unwrap_or_default();
        let unconfirmed_nodes: Vec<NodeId> =
            members.iter().map(Member::node_id).filter(|id| !confirmed_nodes.contains(id)).collect();
        for id in unconfirmed_nodes {
            let request = Request::NewEpoch { epoch, members: members_json.clone() };
            if let Ok(Response::InEpoch(their_epoch)) = cluster.mesh.request(id, request).await
                && their_epoch >= epoch
            {
                confirmed_nodes.insert(id);
            }
        }

        tokio::time::sleep(INTERVAL).await;
    }
}

/// Handles a member's announcement of a newer epoch.
pub async fn on_announcement(recovery: &Arc<Recovery>, from: NodeId, epoch: u64, members: &str) -> Response {
    let current = recovery.cluster.identity.epoch;
    if epoch != current && epoch_number(epoch) == epoch_number(current) {
        warn!(
            epoch = epoch_number(epoch),
            "a different recovery created an epoch with the same number without this node: ignoring it"
        );

        return Response::Refused(
            "this node belongs to a different recovery with the same epoch number".into(),
        );
    }

    if epoch <= current {
        return Response::InEpoch(current);
    }

    let Ok(members) = serde_json::from_str::<Vec<Member>>(members) else {
        return Response::Refused("the member list cannot be read".into());
    };
    if members.iter().all(|member| member.node_id() != recovery.cluster.me()) {
        warn!(
            epoch = epoch_number(epoch),
            "the recovered cluster does not include this node: run 'skein node reset' and join again"
        );
        return Response::Refused("this node is not on the new epoch's member list".into());
    }

    if recovery.leaving_epoch.swap(true, Ordering::SeqCst) {
        return Response::Done;
    }

    let recovery = recovery.clone();
    agent_cluster::clock::spawn(async move {
        if !prepare_to_follow(&recovery, from, epoch, members).await {
            recovery.leaving_epoch.store(false, Ordering::SeqCst);
            return;
        }
        restart_soon(|| {});
    });

    Response::Done
}

/// Saves the order to join an announced epoch, unless this node must stay. Returns whether it did.
async fn prepare_to_follow(recovery: &Recovery, from: NodeId, epoch: u64, members: Vec<Member>) -> bool {
    // Checked concurrently, because the new epoch soon declares a missing node dead.
    let (confirmed_view, decision) =
        tokio::join!(recovery.cluster.store.linearizable_view(), check_epoch_is_over(recovery, from));
    if confirmed_view.is_some() {
        warn!(
            epoch = epoch_number(epoch),
            "rejected a newer cluster epoch because the current one has a leader"
        );
        return false;
    }

    if let Err(why) = decision {
        warn!(epoch = epoch_number(epoch), "not joining the new cluster epoch: {why}");
        *recovery.refused_epoch.lock() = Some(why);
        return false;
    }

    // Without space for the new store the agent could not start. Staying keeps its pods and their network.
    let data = &recovery.cluster.config.data;
    if let Err(error) = Stores::in_data_dir(data).check_space_for_another() {
        warn!(%error, "cannot join the new cluster epoch yet; retrying on its next announcement");
        return false;
    }

    info!(epoch = epoch_number(epoch), "joining the new cluster epoch");
    if let Err(error) = order::save(data, &Order::Follow { epoch, members }) {
        warn!(%error, "cannot save the new cluster epoch; retrying on its next announcement");
        return false;
    }

    true
}

/// Checks with [`decide_follow`] that this node's epoch is over. The error says why the node stays.
async fn check_epoch_is_over(recovery: &Recovery, from: NodeId) -> Result<(), String> {
    let Ok(Response::Survey(text)) = recovery.cluster.mesh.request(from, Request::Survey).await else {
        return Err(
            "the announcing node did not report how the epoch started; retrying on its next announcement"
                .into(),
        );
    };

    let remote: Survivor = serde_json::from_slice(&text).map_err(|error| error.to_string())?;
    let local = survey::own_report_with(recovery, false).await.ok_or("the store has stopped")?;
    match decide_follow(&local, &survey::voter_names(&recovery.cluster.store.view()), &remote.recoveries) {
        FollowDecision::Join => Ok(()),
        FollowDecision::JoinLosingChanges => {
            warn!(
                "the new cluster epoch lacks this node's latest changes; they remain in the old store, which is kept"
            );
            Ok(())
        }
        FollowDecision::Stay { from, voters } => Err(format!(
            "the new epoch lacks changes that this node has, and {} were not declared lost, so they may \
             still be running. If they no longer exist and the changes can be discarded, run 'skein node \
             reset' here and join again; to keep this node's state instead, reset {from} and the nodes that \
             followed it",
            voters.join(", "),
        )),
    }
}
