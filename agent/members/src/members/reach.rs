//! Transfers leadership when the leader cannot reach a healthy node and another voter reaches all of them.
//!
//! Such a node is not dead, so it keeps its pods, but it can neither write nor learn of changes.

use std::collections::BTreeSet;

use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cores::liveness::ProbeResult;
use agent_cores::timing;
use control::health::{Health, nodes_with_health};
use futures_util::future::join_all;
use raft_store::NodeId;
use tracing::warn;

use crate::members::probe::Pings;

/// Consecutive rounds that a node must miss.
const MISSED_ROUNDS: u32 = 3;

/// Runs while this node is the leader.
pub async fn run(cluster: &Cluster, pings: &Pings) {
    let mut previously_silent = BTreeSet::new();
    let mut silent_rounds = 0;
    loop {
        tokio::time::sleep(timing::PATH_ROUND.get()).await;

        // A node's announcements of its incarnation keep its connection to the leader open.
        let others = cluster.roster.all().into_iter().filter(|member| member.node_id() != cluster.me());
        let mut silent: Vec<_> =
            others.filter(|member| !cluster.mesh.is_connected(member.node_id())).collect();
        if !silent.is_empty() {
            let unhealthy = nodes_with_health(&cluster.store.view(), |health| health != Health::Healthy);
            silent.retain(|member| !unhealthy.contains(&member.name));
        }

        let silent = join_all(silent.iter().map(async |member| {
            (!pings.agent_responds(&cluster.mesh, member.node_id()).await).then_some(member.node_id())
        }));
        let silent: BTreeSet<NodeId> = silent.await.into_iter().flatten().collect();
        silent_rounds = if silent.is_disjoint(&previously_silent) { 1 } else { silent_rounds + 1 };
        previously_silent = silent;

        if silent_rounds < MISSED_ROUNDS {
            continue;
        }

        silent_rounds = 0;
        if let Some(to) = better_leader(cluster, &previously_silent).await {
            let unreachable: Vec<String> =
                previously_silent.iter().map(|id| cluster.mesh.name_of(*id)).collect();
            warn!(?unreachable, to = %cluster.mesh.name_of(to), "transferring leadership to a voter that reaches every node");
            cluster.store.send_input(raft_store::Input::TransferLeadership { to });
        }
    }
}

/// A voter that can store writes and reaches the agent of every healthy node. It will have no reason to transfer again.
async fn better_leader(cluster: &Cluster, silent_nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
    let view = cluster.store.view();
    let unable_to_write = super::fitness::unable_to_write(&cluster.store, &view);
    let is_candidate =
        |id: &NodeId| *id != cluster.me() && !silent_nodes.contains(id) && !unable_to_write.contains(id);
    for voter in view.members().voters.iter().copied().filter(is_candidate) {
        if reaches_every_node(cluster, voter).await {
            return Some(voter);
        }
    }

    None
}

/// Whether another node reaches the agent of every healthy one.
pub(super) async fn reaches_every_node(cluster: &Cluster, node: NodeId) -> bool {
    let unhealthy = nodes_with_health(&cluster.store.view(), |health| health != Health::Healthy);
    let mut others = cluster.roster.all();
    others.retain(|member| member.node_id() != node && !unhealthy.contains(&member.name));

    let probes = others.iter().map(async |other| {
        let response = cluster.mesh.request(node, Request::Find { node: other.id }).await;
        matches!(response, Ok(Response::ProbeResult(ProbeResult::Agent)))
    });
    join_all(probes).await.into_iter().all(|reached| reached)
}
