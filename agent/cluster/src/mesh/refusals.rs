//! Detects that other nodes keep rejecting this node's key, for longer than a member list update would take.
//!
//! This is the only way for a node to learn that it was removed while unreachable. It keeps its state until
//! an operator resets it.

use std::collections::{BTreeMap, BTreeSet};

use agent_cores::timing;
use parking_lot::Mutex;
use quinn::ConnectionError;
use raft_store::NodeId;

use super::tls::UNKNOWN_KEY_MESSAGE;

/// The close reason for connections to a node that was removed from the member list.
pub const REMOVED_REASON: &[u8] = b"removed from the cluster";
/// The close reason for a non-member's resumed session, for which TLS does not check the certificate again.
pub const NOT_A_MEMBER_REASON: &[u8] = b"not a member";

#[derive(Default)]
struct State {
    /// The time of the first refusal since this node was last accepted, in milliseconds of [`crate::clock::millis`].
    since: Option<u64>,
    reported: bool,
    /// The times of each peer's first and latest refusal since it last accepted this node.
    by_peer: BTreeMap<NodeId, (u64, u64)>,
    /// The peers that have accepted this node since the agent started.
    accepting_peers: BTreeSet<NodeId>,
}

/// The peers' refusals of this node's key.
#[derive(Default)]
pub struct Refusals(Mutex<State>);

impl Refusals {
    /// Records the end of a connection. Returns true, once, when it is time to report that this node is no
    /// longer a member.
    pub fn record_close(&self, peer: NodeId, why: &ConnectionError, now: u64) -> bool {
        if !is_refusal(why) {
            return false;
        }

        let mut state = self.0.lock();
        // Keeps the time of the first refusal, and updates that of the latest.
        state.by_peer.entry(peer).or_insert((now, now)).1 = now;

        let duration_ms = now.saturating_sub(*state.since.get_or_insert(now));
        duration_ms >= timing::KEY_REFUSAL_GRACE.get().as_millis() as u64
            && !std::mem::replace(&mut state.reported, true)
    }

    /// Whether that was reported, and no peer has accepted this node since.
    pub fn is_reported(&self) -> bool {
        self.0.lock().reported
    }

    /// Records that a member has accepted this node, or has connected to it.
    pub fn record_accepted(&self, peer: NodeId) {
        let mut state = self.0.lock();
        state.since = None;
        state.reported = false;
        state.by_peer.remove(&peer);
        state.accepting_peers.insert(peer);
    }

    /// Whether the refusals cannot come from nodes that were merely down when this one joined. That is so if a peer refuses that
    /// knew this node, if a quorum refuses, or if this node has itself seen its removal.
    pub fn is_removal_proven(&self, voters: &[NodeId], is_unlisted: bool) -> bool {
        let state = self.0.lock();
        let is_persistent = |(first, latest): &(u64, u64)| {
            latest.saturating_sub(*first) >= timing::KEY_REFUSAL_GRACE.get().as_millis() as u64
        };
        let refusing_peers: Vec<&NodeId> =
            state.by_peer.iter().filter(|(_, times)| is_persistent(times)).map(|(peer, _)| peer).collect();

        refusing_peers.iter().any(|peer| is_unlisted || state.accepting_peers.contains(peer))
            || voters.iter().filter(|voter| refusing_peers.contains(voter)).count() * 2 > voters.len()
    }
}

pub(super) fn is_refusal(why: &ConnectionError) -> bool {
    let reason = match why {
        ConnectionError::ApplicationClosed(close) => {
            return [REMOVED_REASON, NOT_A_MEMBER_REASON].contains(&&close.reason[..]);
        }
        ConnectionError::ConnectionClosed(close) => &close.reason,
        _ => return false,
    };

    reason.windows(UNKNOWN_KEY_MESSAGE.len()).any(|part| part == UNKNOWN_KEY_MESSAGE.as_bytes())
}

#[cfg(test)]
mod tests {
    use quinn::{ApplicationClose, VarInt};

    use super::*;

    #[test]
    fn refusals_are_reported_once_until_accepted() {
        let close = ApplicationClose { error_code: VarInt::from_u32(1), reason: REMOVED_REASON.into() };
        let refusal = ConnectionError::ApplicationClosed(close);
        let refusals = Refusals::default();
        assert!(
            !refusals.record_close(NodeId(2), &refusal, 1_000),
            "the member list may still be propagating"
        );
        assert!(!refusals.record_close(NodeId(2), &ConnectionError::TimedOut, 9_000));
        assert!(refusals.record_close(NodeId(2), &refusal, 9_000));
        assert!(!refusals.record_close(NodeId(2), &refusal, 20_000), "once");
        assert!(refusals.is_reported());

        refusals.record_accepted(NodeId(2));
        assert!(!refusals.is_reported());
        assert!(!refusals.record_close(NodeId(2), &refusal, 30_000));
        assert!(refusals.record_close(NodeId(2), &refusal, 40_000));
    }

    #[test]
    fn stale_voter_does_not_prove_removal() {
        let close = ApplicationClose { error_code: VarInt::from_u32(1), reason: NOT_A_MEMBER_REASON.into() };
        let refusal = ConnectionError::ApplicationClosed(close);
        let voters = [1, 2, 3].map(NodeId);

        let refuse = |refusals: &Refusals, peer| {
            [0, 6_000].map(|now| refusals.record_close(NodeId(peer), &refusal, now))
        };
        let refusals = Refusals::default();
        refuse(&refusals, 2);
        assert!(!refusals.is_removal_proven(&voters, false));
        assert!(refusals.is_removal_proven(&voters, true));

        refuse(&refusals, 3);
        assert!(refusals.is_removal_proven(&voters, false), "a quorum refuses");

        refusals.record_accepted(NodeId(3));
        assert!(!refusals.is_removal_proven(&voters, false));

        let refusals = Refusals::default();
        refusals.record_accepted(NodeId(3));
        refuse(&refusals, 3);
        refusals.record_accepted(NodeId(4));
        assert!(
            refusals.is_removal_proven(&voters, false),
            "a peer that knew this node refuses, whatever others do"
        );
    }
}
