//! Election timeouts. To avoid split votes, the timeout range is divided into one slot per voter, excluding
//! the lost leader, in ID order starting after that leader. Each voter picks a random time within its slot.
//! The time depends only on the seed, term and attempt, so runs are reproducible.
//!
//! A sync can take longer than the timeout, so an election is not restarted while its votes are being synced.
//!
//! If the first voter in the order is dead too, the election starts 0.2 s later than with random timeouts.

use std::sync::Arc;

use raft::StateRole;
use raft::eraftpb::{Message, MessageType};

use super::{Replica, mix_bits};
use crate::disk::Disk;
use crate::ids::{Millis, NodeId};
use crate::members::Members;
use crate::timing;

/// State carried over from earlier elections.
pub(super) struct Elections {
    /// The attempt counter. It includes the log's start count, so it differs after a restart.
    attempts: u64,
    /// The last known leader.
    last_leader: Option<NodeId>,
    cached_timeout: Option<CachedTimeout>,
    ticks: u64,
    /// Until then, the election timer does not run unless a leader is known.
    paused_until: Millis,
}

/// The last computed timeout in ticks, with its inputs. It is cached because it is needed several times per
/// round and rarely changes.
struct CachedTimeout {
    ticks: usize,
    /// The term, role and leader ID.
    raft_state: (u64, StateRole, u64),
    members: Arc<Members>,
}

impl Elections {
    pub(super) fn new(boot: u64) -> Elections {
        Elections {
            attempts: boot << 16,
            last_leader: None,
            cached_timeout: None,
            ticks: 0,
            paused_until: Millis(0),
        }
    }

    /// This replica's vote took `took_ms` to sync. Equally slow disks may have had to finish another sync first.
    pub(super) fn wait_for_other_disks(&mut self, now: Millis, took_ms: u64) {
        self.paused_until = Millis(now.0 + took_ms.min(timing::VOTE_SYNC_MS));
    }
}

impl<D: Disk> Replica<D> {
    /// Raft's timeouts are fixed when it starts. To stretch them, only one tick in `timeout_factor` counts
    /// towards an election or a quorum check. Every tick counts towards a heartbeat.
    pub(super) fn tick_raft(&mut self) {
        self.elections.ticks += 1;
        if self.elections.ticks.is_multiple_of(timing::HEARTBEAT_TICKS as u64) {
            self.announce_pending_vote();
        }
        if self.is_election_timer_paused() {
            return;
        }

        if self.elections.ticks.is_multiple_of(self.timeout_factor) {
            self.node.tick();
        } else if self.is_leader() {
            let elapsed = std::mem::take(&mut self.node.raft.election_elapsed);
            self.node.tick();
            self.node.raft.election_elapsed = elapsed;
        }
    }

    fn is_election_timer_paused(&self) -> bool {
        let awaits_others = self.leader().is_none() && self.now < self.elections.paused_until;
        // A sole voter wins at once, and Raft requires a new leader's log to be durable.
        let would_win_unsynced = self.state.members.voters == [self.config.id] && self.has_unsynced_entries();

        !self.is_leader() && (!self.is_ballot_durable() || awaits_others || would_win_unsynced)
    }

    /// Asks a candidate to wait for the vote that is being synced. A heartbeat response promises nothing, and
    /// candidates of older releases ignore it.
    fn announce_pending_vote(&mut self) {
        let has_stalled = self.writes.running_ms(self.now) >= timing::VOTE_SYNC_MS;
        if self.is_ballot_durable() || self.leader().is_some() || has_stalled {
            return;
        }

        let raft = &mut self.node.raft;
        if raft.vote != raft::INVALID_ID && raft.vote != raft.id {
            let msg_type = MessageType::MsgHeartbeatResponse as i32;
            let notice =
                Message { msg_type, from: raft.id, to: raft.vote, term: raft.term, ..Message::default() };
            raft.msgs.push(notice);
        }
    }

    /// Applies the rules for elections on slow disks to a valid message, and returns whether Raft gets it.
    pub(super) fn admit_to_election(&mut self, message: &Message) -> bool {
        let raft = &mut self.node.raft;
        let is_for_candidate = raft.state == StateRole::Candidate && message.term == raft.term;

        match MessageType::from_i32(message.msg_type) {
            Some(MessageType::MsgHeartbeatResponse) if is_for_candidate => {
                raft.election_elapsed = 0;
                false
            }
            Some(MessageType::MsgRequestPreVote) => self.is_ballot_durable(),
            Some(MessageType::MsgTimeoutNow) => !self.has_unsynced_entries(),
            _ => true,
        }
    }

    /// raft-rs draws an election timeout from the thread's RNG at every role change. This replaces it with a
    /// deterministic one after each step.
    pub(super) fn set_election_timeout(&mut self) {
        let raft = &self.node.raft;
        let raft_state = (raft.term, raft.state, raft.leader_id);
        let is_current = |cached: &CachedTimeout| {
            raft.randomized_election_timeout() == cached.ticks
                && cached.raft_state == raft_state
                && Arc::ptr_eq(&cached.members, &self.state.members)
        };

        if self.elections.cached_timeout.as_ref().is_some_and(is_current) {
            return;
        }

        let term = raft.term;
        let leader = self.leader();
        let elections = &mut self.elections;
        let was_candidate =
            elections.cached_timeout.as_ref().is_some_and(|cached| is_candidate(cached.raft_state.1));
        elections.attempts += u64::from(is_candidate(raft_state.1) && !was_candidate);
        elections.last_leader = leader.or(elections.last_leader);

        let random = mix_bits(self.config.seed ^ mix_bits(term) ^ mix_bits(elections.attempts << 32));
        let slot = election_slot(&self.state.members.voters, elections.last_leader, self.config.id);
        let ticks = ticks(timing::ELECTION_MIN_TICKS, timing::ELECTION_MAX_TICKS, slot, random);
        self.node.raft.set_randomized_election_timeout(ticks);
        elections.cached_timeout =
            Some(CachedTimeout { ticks, raft_state, members: self.state.members.clone() });
    }
}

fn is_candidate(role: StateRole) -> bool {
    matches!(role, StateRole::Candidate | StateRole::PreCandidate)
}

/// The slot of `own_id` and the number of slots. `None` for a non-voter or the last leader.
pub(super) fn election_slot(
    voters: &[NodeId],
    leader: Option<NodeId>,
    own_id: NodeId,
) -> Option<(usize, usize)> {
    let position = |id: NodeId| voters.iter().position(|voter| *voter == id);
    let own_position = position(own_id)?;
    let count = voters.len();
    match leader.and_then(position) {
        Some(leader_position) if leader_position == own_position => None,
        Some(leader_position) => Some(((own_position + count - leader_position - 1) % count, count - 1)),
        None => Some((own_position, count)),
    }
}

/// Picks a timeout in `min..max` ticks. One tick is left unused between slots, because the voters' ticks are
/// not aligned. `min` itself is avoided if possible: a voter whose ticks are offset from ours would still
/// trust the leader, and ignore the request.
fn ticks(min: usize, max: usize, slot: Option<(usize, usize)>, random: u64) -> usize {
    let first_tick = if max - min > 1 { min + 1 } else { min };
    let tick_count = max - first_tick;
    let (slot_start, slot_end) = match slot {
        Some((slot, slots)) if slots <= tick_count => {
            (tick_count * slot / slots, tick_count * (slot + 1) / slots)
        }
        _ => (0, tick_count),
    };
    let is_last_slot = first_tick + slot_end == max;
    let slot_end = if !is_last_slot && slot_end - slot_start > 1 { slot_end - 1 } else { slot_end };

    first_tick + slot_start + (random % (slot_end - slot_start) as u64) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: usize = 20;
    const MAX: usize = 36;

    fn ids(ids: &[u64]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn voters_get_distinct_slots() {
        for voters in [ids(&[3, 7]), ids(&[1, 2, 9]), ids(&[1, 2, 3, 4, 5])] {
            for leader in &voters {
                let others = voters.iter().filter(|id| *id != leader);
                let mut slots: Vec<_> =
                    others.map(|id| election_slot(&voters, Some(*leader), *id).unwrap()).collect();
                slots.sort_unstable();

                let count = voters.len() - 1;
                assert_eq!(slots, (0..count).map(|slot| (slot, count)).collect::<Vec<_>>());
                assert_eq!(election_slot(&voters, Some(*leader), *leader), None);
            }
        }
    }

    #[test]
    fn slots_without_a_leader_or_a_vote() {
        let voters = ids(&[1, 2, 3]);
        assert_eq!(election_slot(&voters, None, NodeId(2)), Some((1, 3)));
        assert_eq!(
            election_slot(&voters, Some(NodeId(8)), NodeId(3)),
            Some((2, 3)),
            "a leader that was removed"
        );
        assert_eq!(election_slot(&voters, Some(NodeId(1)), NodeId(8)), None);
    }

    #[test]
    fn slots_are_one_tick_apart() {
        for slots in 1..=5 {
            let mut next_start = MIN + 1;
            for slot in 0..slots {
                let mut timeouts: Vec<usize> =
                    (0..1000).map(|draw| ticks(MIN, MAX, Some((slot, slots)), draw)).collect();
                timeouts.sort_unstable();
                timeouts.dedup();
                assert_eq!(timeouts.first(), Some(&next_start), "slot {slot} of {slots}");

                next_start += timeouts.len() + 1;
                assert_eq!(timeouts.last(), Some(&(next_start - 2)));
            }

            assert_eq!(next_start, MAX + 1);
        }
    }

    #[test]
    fn timeouts_are_within_rafts_range() {
        for (min, max) in [(1, 2), (2, 4), (20, 36), (80, 144)] {
            for slots in 1..40 {
                for draw in 0..40 {
                    let ticks = ticks(min, max, Some((slots - 1, slots)), draw);
                    assert!((min..max).contains(&ticks), "{ticks} of {min}..{max}");
                }
            }
        }
    }
}
