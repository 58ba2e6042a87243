//! The driver of [`clock::comparison`]: reads the voters' clocks, and moves leadership away from a suspect one.
//!
//! Voters ask each other. Every other node asks only the leader, which passes on what it knows, so that no further
//! connection stays open.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::{self, comparison::Verdict};
use agent_cluster::cluster::Cluster;
use agent_cluster::keyring::Ring;
use agent_cluster::mesh::wire::{Request, Response};
use control::features;
use futures_util::future::join_all;
use raft_store::{Input, NodeId};
use tracing::{info, warn};

use super::voters;

pub use control::health::CLOCK_SUSPECT;

/// How often the other clocks are read.
const ROUND_MS: u64 = 10_000;
/// How often this node looks for a jump of its own clock, and retries while readings are missing.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bounds the error of a reading.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a new leader waits for readings that it lacks.
const LEADER_WAIT: Duration = Duration::from_secs(1);
/// How long a suspect leader waits before each transfer. Clocks that are corrected together have settled by then.
const TRANSFER_DELAY: Duration = Duration::from_secs(5);

/// Runs until the process ends.
pub async fn run(cluster: Arc<Cluster>) {
    let mut next_round_ms = 0;
    let mut last_verdict = Verdict::Undecided;
    let mut membership = cluster.store.subscribe().membership();

    loop {
        update_voters(&cluster);

        let has_changed = !is_same_kind(clock::verdict(), last_verdict);
        let lacks_readings = clock::with_comparison(|comparison, now| comparison.lacks_readings(now));
        if has_changed || lacks_readings || clock::millis() >= next_round_ms {
            read_clocks(&cluster).await;
            publish_suspicion(&cluster);
            next_round_ms = clock::millis() + ROUND_MS;
            last_verdict = clock::verdict();
        }

        // Until it has read the clocks of new voters, this node cannot notice a jump of its own.
        tokio::select! {
            () = clock::tick(CHECK_INTERVAL) => {}
            Ok(()) = membership.changed() => {}
        }
    }
}

/// Lets a leader that has only just started learn whether its clock is wrong, before it acts on it.
pub async fn prepare_to_lead(cluster: &Cluster) {
    update_voters(cluster);

    if clock::with_comparison(|comparison, now| comparison.lacks_readings(now)) {
        let _ = tokio::time::timeout(LEADER_WAIT, read_clocks(cluster)).await;
    }
}

/// Runs while this node is the leader.
pub async fn lead(cluster: &Cluster) {
    loop {
        tokio::time::sleep(TRANSFER_DELAY).await;

        if cluster.clock_suspicion.borrow().is_some()
            && let Some(to) = better_leader(cluster).await
        {
            warn!(to = %cluster.mesh.name_of(to), "transferring leadership: this node's clock is suspect");
            cluster.store.send_input(Input::TransferLeadership { to });
        }
    }
}

/// Handles another node's request.
pub fn handle_request() -> Response {
    let times = clock::with_comparison(|comparison, now| comparison.voter_times(now));
    Response::Clocks(times.into_iter().map(|(voter, wall_ms)| (voter.0, wall_ms)).collect())
}

fn is_same_kind(verdict: Verdict, other: Verdict) -> bool {
    std::mem::discriminant(&verdict) == std::mem::discriminant(&other)
}

fn update_voters(cluster: &Cluster) {
    let view = cluster.store.view();
    let is_supported = view.version() >= features::CLOCK_CHECKS;
    let voters = if is_supported { view.members().voters.clone() } else { Vec::new() };

    clock::with_comparison(|comparison, _| comparison.set_voters(voters));
}

async fn read_clocks(cluster: &Cluster) {
    let view = cluster.store.view();
    let voters = view.members().voters.clone();
    if view.version() < features::CLOCK_CHECKS {
        return;
    }
    drop(view);

    if voters.contains(&cluster.me()) {
        let others = voters.into_iter().filter(|voter| *voter != cluster.me());
        join_all(others.map(|voter| read_from(cluster, voter, move |owner| owner == voter))).await;
    } else if let Some(leader) = cluster.store.leader() {
        read_from(cluster, leader, |_| true).await;
    }
}

/// Asks a voter, and records the clocks in its response that `is_wanted` selects.
async fn read_from(cluster: &Cluster, voter: NodeId, is_wanted: impl Fn(NodeId) -> bool) {
    let response = tokio::time::timeout(REQUEST_TIMEOUT, cluster.mesh.request(voter, Request::Clocks)).await;
    let Ok(Ok(Response::Clocks(times))) = response else { return };

    for (owner, wall_ms) in times {
        if is_wanted(NodeId(owner)) {
            clock::with_comparison(|comparison, now| comparison.record(NodeId(owner), wall_ms, now));
        }
    }
}

fn publish_suspicion(cluster: &Cluster) {
    let suspicion = clock::with_comparison(|comparison, now| comparison.update_suspicion(now));
    if suspicion == *cluster.clock_suspicion.borrow() {
        return;
    }

    match suspicion {
        Some(suspicion) => warn!("this node is not ready: {suspicion}"),
        None => info!("this node's clock is no longer suspect"),
    }
    cluster.clock_suspicion.send_replace(suspicion);
}

/// A responsive voter with a trusted clock, which has no other reason to transfer leadership back.
async fn better_leader(cluster: &Cluster) -> Option<NodeId> {
    let status = cluster.store.status().await?;
    let trusted_voters = clock::with_comparison(|comparison, now| comparison.trusted_voters(now));
    let view = cluster.store.view();
    let holders = Ring::from_view(&view)?.holders();
    let full_disks = cluster.store.full_disks();

    let is_responsive = |id: NodeId| status.peers.iter().any(|peer| peer.id == id && peer.recent_active);
    let candidates = voters::candidates(&view).into_iter();
    let mut eligible = candidates
        .filter(|candidate| !candidate.dead && !candidate.avoid_as_voter)
        .map(|candidate| candidate.id);

    eligible.find(|id| {
        trusted_voters.contains(id)
            && holders.contains_key(id)
            && !full_disks.contains(id)
            && is_responsive(*id)
    })
}
