//! Collects the replica's status for operators and the autopilot.

use raft::ProgressState;

use super::Replica;
use crate::disk::Disk;
use crate::effect::{FedBy, PeerStatus, Status};
use crate::ids::NodeId;

pub(super) fn collect<D: Disk>(replica: &Replica<D>) -> Status {
    let raft = &replica.node.raft;
    let members = &replica.state.members;
    Status {
        id: replica.config.id,
        term: replica.log.hard_state().term,
        role: replica.role(),
        leader: replica.known_leader(),
        commit: raft.raft_log.committed,
        applied: replica.state.applied_index,
        last_index: raft.raft_log.last_index(),
        last_term: raft.raft_log.last_term(),
        voters: members.voters.clone(),
        learners: members.learners.clone(),
        joint: members.is_joint(),
        caught_up: replica.housekeeping.is_caught_up(replica.state.applied_index),
        established: replica.is_established(),
        marks: replica.marks.clone(),
        disk_full: replica.log.is_disk_full(),
        refused_messages: replica.rejected_messages,
        peers: if replica.is_leader() { peer_statuses(replica) } else { Vec::new() },
        fed_by: replica.follower.feeder_status().map(|(feeder, status, received_at)| FedBy {
            feeder,
            hops: status.hops.saturating_add(1),
            commit: status.commit,
            silent_ms: replica.now.since(received_at),
        }),
        feeds: replica.feeder.subscriber_count(),
        diverged: replica.follower.diverged,
    }
}

fn peer_statuses<D: Disk>(replica: &Replica<D>) -> Vec<PeerStatus> {
    let base = replica.node.store().base();
    let is_fed = |id: &u64, matched: u64| {
        matched < base && replica.housekeeping.needs_snapshot(NodeId(*id), replica.now)
    };
    let progress = replica.node.raft.prs().iter().filter(|(id, _)| **id != replica.config.id.0);
    let mut peers: Vec<PeerStatus> = progress
        .map(|(id, progress)| PeerStatus {
            id: NodeId(*id),
            matched: progress.matched,
            recent_active: progress.recent_active,
            in_snapshot: progress.state == ProgressState::Snapshot || is_fed(id, progress.matched),
        })
        .collect();

    peers.sort_by_key(|peer| peer.id);
    peers
}
