//! Asks nodes how much of the log they have applied, and answers that request.
//!
//! Raft cannot tell: the leader does not replicate to observers, and a node that it cannot reach may follow through another.

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::cluster::Cluster;
use agent_cluster::mesh::wire::{Request, Response};
use agent_cluster::store::Store;
use agent_cores::fitness::Progress;
use agent_cores::timing;
use futures_util::future::{join_all, select_ok};
use raft_store::{NodeId, View};
use tokio::time::timeout;

/// How many voters are asked to relay a request that the node did not answer.
const MAX_RELAYS: usize = 2;

/// The progress of those nodes that respond.
pub async fn collect(cluster: &Cluster, view: &View, nodes: Vec<NodeId>) -> BTreeMap<NodeId, Progress> {
    if nodes.is_empty() {
        return BTreeMap::new();
    }

    let responses = nodes.into_iter().map(async |node| {
        let progress = match query(cluster, node).await {
            Some(progress) => progress,
            None => query_through_voters(cluster, view, node).await?,
        };
        Some((node, progress))
    });
    let mut progress: BTreeMap<NodeId, Progress> = join_all(responses).await.into_iter().flatten().collect();

    // A voter does not know of a snapshot that is sent in one message until all of it has arrived.
    let peers = cluster.store.status().await.into_iter().flat_map(|status| status.peers);
    for peer in peers.filter(|peer| peer.in_snapshot) {
        progress.entry(peer.id).and_modify(|progress| progress.is_loading = true);
    }
    progress
}

/// Responds to [`Request::Progress`].
pub async fn answer(cluster: &Cluster, node: NodeId) -> Response {
    query(cluster, node).await.map_or(Response::NotYet, Response::Progress)
}

async fn query(cluster: &Cluster, node: NodeId) -> Option<Progress> {
    if node == cluster.me() {
        return Some(local_progress(&cluster.store).await);
    }
    request(cluster, node, node, timing::PROGRESS_REQUEST_TIMEOUT.get()).await
}

async fn query_through_voters(cluster: &Cluster, view: &View, node: NodeId) -> Option<Progress> {
    let suspects = cluster.suspects();
    let voters = view.members().voters.iter().copied();
    let relays = voters.filter(|voter| *voter != node && *voter != cluster.me() && !suspects.contains(voter));

    let limit = 2 * timing::PROGRESS_REQUEST_TIMEOUT.get();
    let request_through =
        |relay| Box::pin(async move { request(cluster, relay, node, limit).await.ok_or(()) });
    let requests: Vec<_> = relays.take(MAX_RELAYS).map(request_through).collect();
    if requests.is_empty() {
        return None;
    }

    let (progress, _) = select_ok(requests).await.ok()?;
    Some(progress)
}

async fn request(cluster: &Cluster, to: NodeId, node: NodeId, limit: Duration) -> Option<Progress> {
    match cluster.mesh.request_with_timeout(to, Request::Progress { node: node.0 }, limit).await {
        Ok(Response::Progress(progress)) => Some(progress),
        _ => None,
    }
}

async fn local_progress(store: &Store) -> Progress {
    // A stalled disk can block the replica's thread during a snapshot, and the response must not depend on it.
    let limit = timing::PROGRESS_REQUEST_TIMEOUT.get() / 4;
    let is_loading_snapshot = timeout(limit, store.is_loading_snapshot()).await.unwrap_or(false);
    let is_starting = store.staleness_warning().is_some();
    // Entries that are only in memory say nothing about the disk.
    let applied = store.durable_index();

    Progress { applied, is_loading: is_loading_snapshot || is_starting }
}
