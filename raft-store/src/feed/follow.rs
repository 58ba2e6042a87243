//! The observer's side of a feed: whether it needs a feed, which feeder to use, when to switch, and whether a
//! batch continues the local log. One feeder's claim that the others are wrong is not trusted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::RaftLog;
use raft::eraftpb::{Message, MessageType};

use super::{Batch, FEED_NODE_ID, FeederStatus, LogPosition, RejectReason};
use crate::ids::{Millis, NodeId};
use crate::storage::MemoryStorage;
use crate::{limits, timing};

/// The maximum number of feeder hashes that wait for their entries to be applied.
const MAX_EXPECTED_HASHES: usize = 256;

/// The replica's status, which determines whether it needs a feed.
#[derive(Clone, Copy)]
pub(crate) struct ReplicaStatus {
    pub(crate) is_leader: bool,
    /// According to its own log, it is a voter or learner and is not being removed.
    pub(crate) is_member: bool,
    /// Milliseconds since Raft last heard from a leader.
    pub(crate) silent_ms: u64,
    /// The leader, if known.
    pub(crate) leader: Option<NodeId>,
    /// The last index that it has applied.
    pub(crate) applied: u64,
}

/// The feed that this replica receives or has requested.
#[derive(Clone, Copy, Debug)]
struct Subscription {
    feeder: NodeId,
    stream: u64,
    last_received: Millis,
    /// The feeder's latest status, or `None` before its first message.
    status: Option<FeederStatus>,
    leaderless_since: Option<Millis>,
    /// When the feed started.
    started: Millis,
    /// When the last acknowledgement was sent, and the bytes received since.
    last_ack: Millis,
    unacked_bytes: u64,
    /// The commit index to catch up with, and when it was set. Once it is reached, the feeder's current one
    /// replaces it.
    target: Option<(u64, Millis)>,
    /// The heartbeat interval that the last acknowledgement requested.
    idle_heartbeat_ms: Option<u64>,
}

/// An observer's feed state.
pub(crate) struct Follower {
    own_id: NodeId,
    pub(crate) timeout_factor: u64,
    seed: u64,
    last_stream: u64,
    /// The possible feeders, and whether each is suspected to be unresponsive.
    peers: BTreeMap<NodeId, bool>,
    /// The last known leader. It is remembered during an election, so that observers keep avoiding it as a feeder.
    last_leader: Option<NodeId>,
    /// The last node that rejected this replica. `suggested_feeders` holds the feeders it suggested, either voters or
    /// its own subscribers, until a feed starts.
    rejected_by: Option<NodeId>,
    suggested_feeders: BTreeSet<NodeId>,
    /// When each feeder may be tried again.
    not_before: BTreeMap<NodeId, Millis>,
    /// Feeders that did not respond or stopped responding, and when each record expires.
    silent_until: BTreeMap<NodeId, Millis>,
    subscription: Option<Subscription>,
    /// The feeder's state hashes at indexes that have not been applied here yet.
    expected_hashes: VecDeque<(u64, [u8; 32])>,
    /// The number of rejections since a feeder last sent anything. They delay requests until `paused_until`.
    rejections: u64,
    paused_until: Millis,
    /// Until this time, the replica is considered to need entries that the leader's log no longer has.
    needs_snapshot_until: Millis,
    /// The earliest time to look for a better feeder again. `failed_switches` counts the failed attempts.
    next_switch: Millis,
    failed_switches: u32,
    /// The last feeder whose data differed from this replica's, and the index of the difference.
    pub(crate) diverged: Option<(NodeId, u64)>,
}

/// How to handle a batch.
#[derive(Debug)]
pub(crate) enum BatchCheck {
    /// Pass this append to Raft.
    Step(Box<Message>),
    /// The batch does not continue the local log.
    Gap,
    /// The batch contradicts a locally committed entry at this index.
    Diverged(u64),
    /// The batch's indexes or terms are invalid.
    Invalid,
}

impl Follower {
    /// `first_stream` must never repeat on one disk.
    pub(crate) fn new(me: NodeId, seed: u64, first_stream: u64) -> Follower {
        Follower {
            own_id: me,
            timeout_factor: 1,
            seed,
            last_stream: first_stream,
            peers: BTreeMap::new(),
            last_leader: None,
            rejected_by: None,
            suggested_feeders: BTreeSet::new(),
            not_before: BTreeMap::new(),
            silent_until: BTreeMap::new(),
            subscription: None,
            expected_hashes: VecDeque::new(),
            rejections: 0,
            paused_until: Millis(0),
            needs_snapshot_until: Millis(0),
            next_switch: Millis(0),
            failed_switches: 0,
            diverged: None,
        }
    }

    /// Replaces the set of possible feeders.
    pub(crate) fn set_peers(&mut self, answering: &[NodeId], suspected: &[NodeId]) {
        let peers =
            suspected.iter().map(|peer| (*peer, true)).chain(answering.iter().map(|peer| (*peer, false)));
        self.peers = peers.filter(|(peer, _)| *peer != self.own_id).collect();
    }

    /// The feeder, its latest status and when that arrived. `None` before its first message.
    pub(crate) fn feeder_status(&self) -> Option<(NodeId, FeederStatus, Millis)> {
        let subscription = self.subscription.as_ref()?;
        subscription
            .status
            .map(|feeder_status| (subscription.feeder, feeder_status, subscription.last_received))
    }

    /// The current or requested feeder, and the stream ID.
    pub(crate) fn stream(&self) -> Option<(NodeId, u64)> {
        self.subscription.map(|subscription| (subscription.feeder, subscription.stream))
    }

    /// Whether these are the current feeder and stream.
    pub(crate) fn is_from(&self, feeder: NodeId, stream: u64) -> bool {
        self.stream() == Some((feeder, stream))
    }

    /// Whether `peer` is this replica's feeder. If so, it must not subscribe to this replica.
    pub(crate) fn is_fed_by(&self, peer: NodeId) -> bool {
        self.subscription.is_some_and(|subscription| subscription.feeder == peer)
    }

    /// Whether the feeder has timed out.
    pub(crate) fn is_silent(&self, now: Millis) -> bool {
        self.subscription.is_some_and(|subscription| now >= self.deadline(&subscription))
    }

    /// A feeder that has already sent data and responds to gossip may only be busy, so it gets a longer timeout.
    fn deadline(&self, subscription: &Subscription) -> Millis {
        let may_be_busy = subscription.status.is_some() && self.is_unsuspected(subscription.feeder);
        let timeout_ms = if may_be_busy { timing::BUSY_FEEDER_TIMEOUT_MS } else { timing::FEEDER_TIMEOUT_MS };
        let extension_ms = subscription.idle_heartbeat_ms.filter(|ms| *ms > timing::IDLE_FEED_HEARTBEAT_MS);

        let factor = self.timeout_factor.max(self.patience_with(subscription.feeder));

        Millis(subscription.last_received.0 + timeout_ms * factor + extension_ms.unwrap_or(0))
    }

    /// Grows with the other feeders that have just timed out. They are then probably overloaded, or this node is, and
    /// each switch costs a connection and discards the entries in flight.
    fn patience_with(&self, feeder: NodeId) -> u64 {
        if self.is_small_cluster() {
            return 1;
        }

        let silent_count = self.silent_until.keys().filter(|peer| **peer != feeder).count();
        (1 + silent_count as u64).min(timing::MAX_FEEDER_PATIENCE)
    }

    fn is_small_cluster(&self) -> bool {
        self.peers.len() < limits::SMALL_CLUSTER_NODES
    }

    fn is_unsuspected(&self, peer: NodeId) -> bool {
        self.peers.get(&peer) == Some(&false)
    }

    /// The heartbeat interval to request with the acknowledgement of `index`, if the feed is healthy and has no more entries.
    pub(crate) fn request_idle(&mut self, index: u64) -> Option<u64> {
        let (feeder, status, _) = self.feeder_status()?;
        if index < status.commit || status.leader == 0 || !self.is_unsuspected(feeder) {
            return None;
        }

        let heartbeat_ms = if self.is_small_cluster() {
            timing::IDLE_FEED_HEARTBEAT_MS
        } else {
            timing::QUIET_FEED_HEARTBEAT_MS
        };

        self.subscription.as_mut()?.idle_heartbeat_ms = Some(heartbeat_ms);
        Some(heartbeat_ms)
    }

    /// When the feeder times out, if the feed is idle.
    pub(crate) fn idle_deadline(&self) -> Option<Millis> {
        let subscription = self.subscription.as_ref()?;
        let is_idle = subscription.idle_heartbeat_ms.is_some() && subscription.leaderless_since.is_none();

        is_idle.then(|| self.deadline(subscription))
    }

    /// Leaves a feeder that is unresponsive or unnecessary, and picks a new one if needed. Returns the nodes to notify.
    pub(crate) fn select_feeder(
        &mut self,
        now: Millis,
        status: ReplicaStatus,
        voters: &[NodeId],
    ) -> FeederChange {
        self.last_leader = status.leader.or(self.last_leader);
        let leader = self.last_leader;

        // A member that needs a snapshot too large for one message gets it over a feed, like an observer.
        let status = ReplicaStatus { is_member: status.is_member && !self.needs_snapshot(now), ..status };
        self.update_target(now, status.applied);

        if self.feeder_status().is_some() && self.better_feeders(leader, voters).next().is_none() {
            self.failed_switches = 0;
        }

        let should_switch = self.has_better_feeder(now, leader, voters);
        if should_switch {
            // Exponential backoff: a voter may be behind only briefly, but one at its subscriber limit stays
            // so for long.
            let wait_ms =
                (timing::FEEDER_SWITCH_DELAY_MS << self.failed_switches.min(8)).min(timing::FEEDER_BAN_MS);
            self.next_switch = Millis(now.0 + wait_ms);
            self.failed_switches += 1;
        }

        self.record_silence(now);
        let backoff_ms =
            self.leave_backoff_ms(now, status).or(should_switch.then_some(timing::FEED_RETRY_MS));
        let old_feed = backoff_ms.and_then(|backoff_ms| self.leave(now, backoff_ms));

        // Other feeders may be briefly behind. Until they catch up, do not fall back to the leader.
        if should_switch && let Some(leader) = leader {
            self.not_before.insert(leader, Millis(now.0 + timing::FEEDER_BACKOFF_MS));
        }

        let needs_feeder = self.subscription.is_none() && needs_feed(status, old_feed.is_some());
        let new_feed = if needs_feeder { self.subscribe_to_best(now, voters, leader) } else { None };
        FeederChange { left: old_feed, subscribed: new_feed }
    }

    /// Records that the leader's log no longer has the next entry that this replica needs. The leader repeats
    /// the notice for as long as that is true.
    pub(crate) fn record_snapshot_needed(&mut self, now: Millis) {
        self.needs_snapshot_until = Millis(now.0 + timing::SNAPSHOT_NOTICE_TTL_MS);
    }

    /// Whether the leader sent such a notice recently.
    pub(crate) fn needs_snapshot(&self, now: Millis) -> bool {
        now < self.needs_snapshot_until
    }

    fn update_target(&mut self, now: Millis, applied: u64) {
        let Some(subscription) = &mut self.subscription else { return };
        let Some(feeder_status) = subscription.status else { return };
        subscription.target =
            subscription.target.filter(|(commit, _)| applied < *commit).or(Some((feeder_status.commit, now)));
    }

    /// Whether this replica has been behind its feeder for too long. Its own subscribers would be just as far behind.
    pub(crate) fn is_lagging(&self, now: Millis) -> bool {
        let target = self.subscription.and_then(|subscription| subscription.target);
        target.is_some_and(|(_, since)| now.since(since) >= timing::FEED_LAG_MS)
    }

    /// Records unresponsive feeders, so that any number of silent voters cannot keep an observer from trying
    /// other nodes.
    fn record_silence(&mut self, now: Millis) {
        if let Some(subscription) = self.subscription
            && self.is_silent(now)
        {
            self.silent_until.insert(subscription.feeder, Millis(now.0 + timing::FEEDER_PENALTY_MS));
        }
        self.silent_until.retain(|_, until| *until > now);
    }

    /// If the feeder should be left now, returns how long to wait before trying it again.
    fn leave_backoff_ms(&self, now: Millis, status: ReplicaStatus) -> Option<u64> {
        let subscription = self.subscription.as_ref()?;
        let has_leader = status.is_member && status.silent_ms < timing::FEEDER_TIMEOUT_MS;
        let is_leaderless = subscription
            .leaderless_since
            .is_some_and(|at| now.since(at) >= timing::FEED_LEADERLESS_MS * self.timeout_factor);
        let is_too_far =
            subscription.status.is_some_and(|feeder_status| feeder_status.hops >= limits::FEED_HOPS);

        if status.is_leader || has_leader {
            Some(0)
        } else if self.is_silent(now) || is_leaderless || is_too_far {
            Some(timing::FEEDER_BACKOFF_MS)
        } else {
            None
        }
    }

    /// Whether the feed has run for a while, and a better feeder is available.
    fn has_better_feeder(&self, now: Millis, leader: Option<NodeId>, voters: &[NodeId]) -> bool {
        let Some(subscription) = &self.subscription else { return false };

        // Add jitter, so that nodes that joined together do not switch together: a node that has left its
        // feeder briefly cannot feed others.
        let jitter_ms =
            crate::replica::mix_bits(self.seed ^ self.last_stream) % timing::FEEDER_SWITCH_DELAY_MS;
        let has_settled = now.since(subscription.started) >= timing::FEEDER_SWITCH_DELAY_MS + jitter_ms
            && now >= self.next_switch;
        let is_responsive = |peer| self.is_unsuspected(peer) && !self.silent_until.contains_key(&peer);
        let is_backing_off = |peer| self.not_before.get(&peer).is_some_and(|until| *until > now);

        has_settled
            && self.better_feeders(leader, voters).any(|peer| is_responsive(peer) && !is_backing_off(peer))
    }

    /// The non-leader voters that would be better than the current feeder. Any of them is better than the
    /// leader, or than a feeder more than one hop from a voter. One hop is no reason to switch, because
    /// voters have few subscriber slots. If the feeder is a voter and a single observer could serve all
    /// others, voters with a lower ID are better, so that all feeds start at the first voter.
    fn better_feeders(&self, leader: Option<NodeId>, voters: &[NodeId]) -> impl Iterator<Item = NodeId> {
        let is_far = |subscription: &Subscription| {
            subscription.status.is_some_and(|feeder_status| feeder_status.hops > 1)
        };
        let is_any_better = self
            .subscription
            .is_some_and(|subscription| Some(subscription.feeder) == leader || is_far(&subscription));

        let is_small_cluster = self.peers.len() <= limits::FEEDS;
        let feeder = self.subscription.map(|subscription| subscription.feeder);
        let feeding_voter = feeder.filter(|feeder| voters.contains(feeder) && is_small_cluster);

        let candidates =
            voters.iter().copied().filter(move |peer| self.peers.contains_key(peer) && Some(*peer) != leader);
        candidates.filter(move |peer| is_any_better || feeding_voter.is_some_and(|voter| *peer < voter))
    }

    fn leave(&mut self, now: Millis, backoff_ms: u64) -> Option<(NodeId, u64)> {
        let subscription = self.subscription.take()?;
        self.expected_hashes.clear();
        self.not_before.insert(subscription.feeder, Millis(now.0 + backoff_ms));
        Some((subscription.feeder, subscription.stream))
    }

    /// Picks the best available feeder, in this order: subscribers suggested by a voter, voters, other observers, the
    /// leader, and suspected or silent nodes. Ties are broken randomly, except that all nodes try the same voter first.
    /// That voter redirects them to its subscriber, so another voter has no feeds and writes are not delayed by one.
    fn subscribe_to_best(
        &mut self,
        now: Millis,
        voters: &[NodeId],
        leader: Option<NodeId>,
    ) -> Option<(NodeId, u64)> {
        self.not_before.retain(|_, at| *at > now);
        if self.paused_until > now {
            return None;
        }

        let is_voter = |peer: &NodeId| voters.contains(peer);
        let suggested_by_voter = self.rejected_by.as_ref().is_some_and(is_voter);
        let rank = |peer: &NodeId| {
            if self.peers.get(peer) == Some(&true) || self.silent_until.contains_key(peer) {
                5
            } else if leader == Some(*peer) {
                4
            } else if self.suggested_feeders.contains(peer) && suggested_by_voter {
                0
            } else if is_voter(peer) {
                1
            } else if self.suggested_feeders.contains(peer) {
                2
            } else {
                3
            }
        };

        // While nobody can feed, a new order for each attempt would connect all nodes with each other within seconds.
        let order = if self.is_small_cluster() { self.last_stream } else { now.0 / timing::FEEDER_ORDER_MS };
        let tie_breaker = |peer: &NodeId| {
            if is_voter(peer) {
                0
            } else {
                crate::replica::mix_bits(self.seed ^ peer.0.rotate_left(17) ^ order)
            }
        };

        let available = self.peers.keys().filter(|peer| !self.not_before.contains_key(peer));
        let feeder = *available.min_by_key(|peer| (rank(peer), tie_breaker(peer), **peer))?;
        self.last_stream += 1;
        self.subscription = Some(Subscription {
            feeder,
            stream: self.last_stream,
            last_received: now,
            status: None,
            leaderless_since: None,
            started: now,
            last_ack: Millis(0),
            unacked_bytes: 0,
            target: None,
            idle_heartbeat_ms: None,
        });

        Some((feeder, self.last_stream))
    }

    /// Records a message from the feeder.
    pub(crate) fn record_status(&mut self, now: Millis, feeder_status: FeederStatus) {
        let Some(subscription) = &mut self.subscription else { return };
        subscription.last_received = now;
        self.rejections = 0;

        self.suggested_feeders.clear();
        self.silent_until.remove(&subscription.feeder);
        subscription.status = Some(feeder_status);
        subscription.leaderless_since = match feeder_status.leader {
            0 => subscription.leaderless_since.or(Some(now)),
            _ => None,
        };
    }

    /// Records a snapshot chunk. This postpones switching to a better feeder, which would discard the received chunks.
    pub(crate) fn record_chunk(&mut self, now: Millis) {
        if let Some(subscription) = &mut self.subscription {
            subscription.started = now;
        }
    }

    /// Counts the bytes of a batch that is passed to Raft.
    pub(crate) fn record_batch(&mut self, bytes: u64) {
        if let Some(subscription) = &mut self.subscription {
            subscription.unacked_bytes += bytes;
        }
    }

    /// The feeder and stream to send an acknowledgement to, if one is due. Not every batch is acknowledged:
    /// the feeder needs acknowledgements only for flow control and liveness.
    pub(crate) fn take_due_ack(&mut self, now: Millis) -> Option<(NodeId, u64)> {
        let subscription = self.subscription.as_mut()?;
        let is_due = now.since(subscription.last_ack) >= timing::FEED_ACK_MS;
        if !is_due && subscription.unacked_bytes < limits::FEED_CREDIT_BYTES / 8 {
            return None;
        }

        subscription.last_ack = now;
        subscription.unacked_bytes = 0;
        subscription.idle_heartbeat_ms = None;
        Some((subscription.feeder, subscription.stream))
    }

    /// Handles a rejection by the feeder, and records the other feeders that it suggests.
    pub(crate) fn handle_rejection(&mut self, now: Millis, reason: RejectReason, others: Vec<NodeId>) {
        let backoff_ms = match reason {
            RejectReason::Behind => timing::FEED_RETRY_MS,
            RejectReason::Full => timing::FEEDER_BACKOFF_MS,
            RejectReason::ScopeNotServed | RejectReason::Diverged => timing::FEEDER_BAN_MS,
        };

        self.rejected_by = self.subscription.map(|subscription| subscription.feeder);
        self.suggested_feeders = others.into_iter().take(limits::SUGGESTED_FEEDERS).collect();

        // Back off, so that nodes do not keep polling each other while no feeder has a free slot or the needed entries.
        self.rejections += 1;
        if self.rejections.is_multiple_of(limits::REJECTIONS_BEFORE_PAUSE) {
            let rounds = self.rejections / limits::REJECTIONS_BEFORE_PAUSE;
            self.paused_until =
                Millis(now.0 + (rounds * timing::FEED_RETRY_MS).min(timing::FEEDER_BACKOFF_MS));
        }

        self.leave(now, backoff_ms);
    }

    /// Records that the feeder's state differs from this replica's at `index`, and avoids that feeder for a long time.
    pub(crate) fn record_divergence(&mut self, now: Millis, index: u64) -> Option<(NodeId, u64)> {
        let old_feed = self.leave(now, timing::FEEDER_BAN_MS)?;
        self.diverged = Some((old_feed.0, index));
        Some(old_feed)
    }

    /// Leaves a feeder that sent unusable data, and avoids it for a long time.
    pub(crate) fn ban_feeder(&mut self, now: Millis) -> Option<(NodeId, u64)> {
        self.leave(now, timing::FEEDER_BAN_MS)
    }

    /// Records the feeder's state hash at `index`, to compare once that entry is applied.
    pub(crate) fn expect_hash(&mut self, index: u64, hash: [u8; 32]) {
        if self.expected_hashes.len() < MAX_EXPECTED_HASHES {
            self.expected_hashes.push_back((index, hash));
        }
    }

    /// Whether the state hash at an applied index matches the feeder's. True if the feeder's is unknown.
    pub(crate) fn check_hash(&mut self, index: u64, hash: [u8; 32]) -> bool {
        while let Some((expected_index, feeder_hash)) = self.expected_hashes.front().copied()
            && expected_index <= index
        {
            self.expected_hashes.pop_front();
            if expected_index == index && feeder_hash != hash {
                return false;
            }
        }

        true
    }
}

/// The result of `select_feeder`.
#[derive(Debug)]
pub(crate) struct FeederChange {
    /// The feeder and stream to send `Leave` to.
    pub(crate) left: Option<(NodeId, u64)>,
    /// The feeder and stream to send `Subscribe` to.
    pub(crate) subscribed: Option<(NodeId, u64)>,
}

/// Whether a replica without a feed needs one. A voter or learner does only if the leader has been silent for long.
fn needs_feed(status: ReplicaStatus, had_feed: bool) -> bool {
    let timeout_ms = if had_feed { timing::FEEDER_TIMEOUT_MS } else { timing::MEMBER_FEED_DELAY_MS };
    !status.is_leader && (!status.is_member || status.silent_ms >= timeout_ms)
}

/// Decides how to handle a batch, given the replica's log and term.
pub(crate) fn check_batch(batch: Batch, me: u64, term: u64, log: &RaftLog<MemoryStorage>) -> BatchCheck {
    if !batch.is_valid() || batch.is_status_only() {
        return BatchCheck::Invalid;
    }

    let end = batch.end();
    let commit = batch.status.commit.min(end);
    let term = term.max(batch.status.term);

    let (mut index, mut anchor_term) = batch.after;
    if planted!(StaleFeedWithGap) && index > log.last_index() {
        index = log.last_index();
        anchor_term = log.last_term();
    }

    // Skip entries that are already committed locally, and check only the last of them.
    let committed_count = (log.committed.saturating_sub(index) as usize).min(batch.entries.len());
    if committed_count > 0 {
        index += committed_count as u64;
        anchor_term = batch.entries[committed_count - 1].term;
    }

    if index > log.last_index() {
        return BatchCheck::Gap;
    }

    let local_term = log.term(index).unwrap_or(0);
    if local_term != anchor_term {
        return match (index > log.committed, local_term) {
            (true, _) => BatchCheck::Gap,
            // The entry is covered by a snapshot, so it is older than anything that can still differ.
            (false, 0) => step_with(append(me, term, (index, anchor_term), commit, Vec::new())),
            (false, _) => BatchCheck::Diverged(index),
        };
    }

    let new_entries = batch.entries.into_iter().skip(committed_count).zip(index + 1..);
    let entries = new_entries.map(|(entry, index)| entry.into_entry(index)).collect();
    step_with(append(me, term, (index, anchor_term), commit, entries))
}

fn step_with(message: Message) -> BatchCheck {
    BatchCheck::Step(Box::new(message))
}

/// Builds the Raft append message for a feed batch.
pub(crate) fn append(
    me: u64,
    term: u64,
    after: (u64, u64),
    commit: u64,
    entries: Vec<raft::eraftpb::Entry>,
) -> Message {
    Message {
        msg_type: MessageType::MsgAppend as i32,
        from: FEED_NODE_ID,
        to: me,
        term,
        index: after.0,
        log_term: after.1,
        commit,
        entries,
        ..Message::default()
    }
}

impl LogPosition {
    /// Whether the other side's hash at this position matches or is unknown.
    pub(crate) fn matches_hash(&self, peer_hash: Option<[u8; 32]>) -> bool {
        peer_hash.is_none_or(|peer_hash| peer_hash == self.hash)
    }
}
