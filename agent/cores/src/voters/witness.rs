//! Decides to which voters a witness that leads may hand over.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use raft_store::autopilot::Candidate;
use raft_store::{NodeId, PeerStatus, Status};

use crate::voters::SealKeys;

/// The voters that have caught up and would stay the leader, best first. A transfer stops all writes until its target has
/// the whole log, so the witness keeps leading while there is none.
pub fn successors(
    status: &Status,
    members: &[Candidate],
    holders: &SealKeys,
    unsuitable: &BTreeSet<NodeId>,
) -> Vec<NodeId> {
    if !status.established || status.joint {
        return Vec::new();
    }

    let is_fit = |id| members.iter().any(|member| member.id == id && !member.dead && !member.avoid_as_voter);
    let is_successor = |peer: &&PeerStatus| {
        let has_caught_up = peer.recent_active && !peer.in_snapshot && peer.matched >= status.commit;
        let can_open_keyring = holders.contains_key(&peer.id) || !holders.contains_key(&status.id);

        status.voters.contains(&peer.id)
            && has_caught_up
            && can_open_keyring
            && is_fit(peer.id)
            && !unsuitable.contains(&peer.id)
    };

    let mut peers: Vec<&PeerStatus> = status.peers.iter().filter(is_successor).collect();
    peers.sort_by_key(|peer| Reverse(peer.matched));
    peers.iter().map(|peer| peer.id).collect()
}
