//! Tests what the search for a feeder costs while there is none.

use std::collections::BTreeSet;

use super::*;

const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// The time and the feeder of each subscription. With `are_rejected` each is rejected at once, and otherwise none is answered.
fn attempts(nodes: u64, duration_ms: u64, are_rejected: bool) -> Vec<(u64, NodeId)> {
    let mut follower = Follower::new(NodeId(9), 7, 1 << 32);
    follower.set_peers(&Vec::from_iter((1..=nodes).map(NodeId)), &[]);

    let mut attempts = Vec::new();
    for now in (0..duration_ms).step_by(timing::TICK_MS as usize) {
        while let Some((feeder, _)) = follower.select_feeder(Millis(now), OBSERVER, &VOTERS).subscribed {
            attempts.push((now, feeder));
            if are_rejected {
                follower.handle_rejection(Millis(now), RejectReason::Behind, VOTERS.to_vec());
            }
        }
    }

    attempts
}

#[test]
fn rejected_node_of_a_large_cluster_moves_on_to_new_peers_slowly() {
    let peer_count = |duration_ms| {
        let peers: BTreeSet<NodeId> =
            attempts(250, duration_ms, true).iter().map(|(_, peer)| *peer).collect();
        peers.len()
    };

    assert_eq!(peer_count(timing::FEEDER_ORDER_MS), 8);
    assert!(peer_count(6 * timing::FEEDER_ORDER_MS) > 24, "a partition may leave only a few that can feed");
}

#[test]
fn successive_timeouts_grow_only_in_a_large_cluster() {
    let timeouts = |nodes| {
        let attempts = attempts(nodes, 7_000, false);
        Vec::from_iter(attempts.windows(2).take(4).map(|pair| pair[1].0 - pair[0].0))
    };

    assert_eq!(timeouts(20), [600, 600, 600, 600]);
    assert_eq!(timeouts(21), [600, 1_200, 1_800, 2_400]);
}
