//! Checks property C6 during a run: one membership change at a time, joint configurations end, and three
//! voters never shrink to fewer. It uses only the leader's messages, applied entries and network
//! reachability, never a replica's own opinion.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use raft::eraftpb::{EntryType, Message, MessageType};
use raft_store::{MemberChange, NodeId, Replica, View};

use crate::world::{ENVELOPE_BYTES, World};

/// A joint configuration must end within this time, provided that one leader and a majority of both voter
/// sets are healthy and connected.
pub const JOINT_MS: u64 = 3_000;
/// Fewer voters than this cannot tolerate a failure.
const MIN_SAFE_VOTERS: usize = 3;
/// The first bytes of an encoded append: the tag of the message type field, and its value.
const APPEND_PREFIX: [u8; 2] = [0x08, MessageType::MsgAppend as u8];

#[derive(Default)]
pub struct MembershipChecker {
    /// The last entry that is known to be committed.
    committed: u64,
    /// The indexes of membership changes that are not known to be committed, by the leader's term.
    uncommitted: BTreeMap<u64, BTreeSet<u64>>,
    /// The voters whose removal or demotion was explicitly requested.
    requested_removals: BTreeSet<NodeId>,
    /// The highest index that any node has applied, and the voters at that index.
    voters: (u64, Vec<NodeId>),
    /// The leader and term that could end the current joint configuration, and since when.
    could_leave: Option<(u64, u64, u64)>,
    /// The longest time for which a joint configuration could have been ended but was not.
    pub longest_joint_ms: u64,
}

impl MembershipChecker {
    /// Records changes that were requested explicitly, not by the autopilot.
    pub fn record_request(&mut self, changes: &[MemberChange]) {
        let removes_vote = |change: &&MemberChange| !matches!(change, MemberChange::AddVoter(_));
        self.requested_removals.extend(changes.iter().filter(removes_vote).map(MemberChange::node));
    }

    /// Checks that each leader's log has at most one uncommitted membership change.
    pub fn check_message(&mut self, bytes: &[u8]) {
        // Envelope version 1 holds a Raft message.
        if bytes[0] != 1 || !bytes[ENVELOPE_BYTES..].starts_with(&APPEND_PREFIX) {
            return;
        }

        let Ok(message) = Message::decode(&bytes[ENVELOPE_BYTES..]) else { return };
        self.committed = self.committed.max(message.commit);

        let uncommitted = self.uncommitted.entry(message.term).or_default();
        let changes =
            message.entries.iter().filter(|entry| entry.entry_type != EntryType::EntryNormal as i32);
        uncommitted.extend(changes.map(|entry| entry.index));
        uncommitted.retain(|index| *index > self.committed);
        assert!(
            uncommitted.len() <= 1,
            "C6: membership changes at {uncommitted:?}, committed is {}",
            self.committed
        );
    }

    /// Checks that three voters shrink to fewer only on request, or if fewer than three nodes remain in the cluster.
    fn check_view(&mut self, view: &View, nodes: usize) {
        let (newest_index, old_voters) = &self.voters;
        let members = view.members();

        let (index, _) = view.applied();
        if index <= *newest_index {
            return;
        }

        let removed_voters: Vec<NodeId> =
            old_voters.iter().copied().filter(|id| !members.voters.contains(id)).collect();
        let is_requested = removed_voters.iter().all(|id| self.requested_removals.contains(id));
        let shrinks = old_voters.len() >= MIN_SAFE_VOTERS && members.voters.len() < MIN_SAFE_VOTERS;
        assert!(
            !shrinks || is_requested || nodes < MIN_SAFE_VOTERS,
            "C6: the voters shrank from {old_voters:?} to {:?} with {nodes} nodes, without a request",
            members.voters
        );

        self.requested_removals.retain(|id| old_voters.contains(id) || !members.voters.contains(id));
        self.voters = (index, members.voters.clone());
    }
}

/// Checks a view that a replica has just applied.
pub fn check_view(world: &mut World, view: &View) {
    // Permanently broken nodes count as removed by an operator.
    let nodes = world.nodes.values().filter(|node| !node.broken).count();
    world.checks.membership.check_view(view, nodes);
}

/// Checks that a joint configuration does not last too long.
pub fn check_joint_duration(world: &mut World) {
    let opportunity =
        leader_able_to_leave(world).map(|(leader, term)| match world.checks.membership.could_leave {
            Some((before, at, since)) if (before, at) == (leader, term) => (leader, term, since),
            _ => (leader, term, world.now),
        });
    let checker = &mut world.checks.membership;
    checker.could_leave = opportunity;

    if let Some((leader, term, since)) = opportunity {
        let duration_ms = world.now - since;
        checker.longest_joint_ms = checker.longest_joint_ms.max(duration_ms);
        assert!(
            duration_ms < JOINT_MS,
            "C6: joint for {duration_ms} ms, though {leader} leads in term {term} and has a quorum"
        );
    }
}

/// The leader and its term, if the configuration is joint and a majority of both voter sets is able to end it.
fn leader_able_to_leave(world: &World) -> Option<(u64, u64)> {
    let members = &world.checks.members;
    if !members.is_joint() {
        return None;
    }

    let leader = world.leader()?;
    let term = world.nodes[&leader].replica.as_ref().and_then(Replica::established_term)?;

    let is_healthy = |id: &u64| {
        let is_slow = world.nodes.get(id).is_none_or(|node| {
            let until = node.slow_until.max(node.starved_until);
            until > world.now || node.clock.stopped_until(world.now).is_some()
        });
        !is_slow && world.is_awake(*id) && world.status(*id).is_some_and(|status| !status.disk_full)
    };

    // A peer learns from a feed message that it needs a large snapshot, and those of a muted leader are lost.
    let peers = world.status(leader)?.peers;
    let misses_snapshot = |id: &u64| {
        world.muted.contains(&leader) && peers.iter().any(|peer| peer.id.0 == *id && peer.in_snapshot)
    };

    let is_connected =
        |id: &u64| world.reaches(leader, *id) && world.reaches(*id, leader) && !misses_snapshot(id);
    let has_quorum = |set: &[NodeId]| {
        set.iter().map(|id| id.0).filter(|id| is_healthy(id) && is_connected(id)).count() * 2 > set.len()
    };

    (is_healthy(&leader) && has_quorum(&members.voters) && has_quorum(&members.voters_outgoing))
        .then_some((leader, term))
}
