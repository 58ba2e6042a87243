//! The observer's side of a feed: whether it needs a feed, which feeder to use, when to switch, and whether a
//! batch continues the local log. One feeder's claim that the others are wrong is not trusted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::RaftLog;
use raft::eraftpb::{Message, MessageType};

use super::{Batch, FEED, News, Place, Reason};
use crate::ids::{Millis, NodeId};
use crate::storage::Memory;
use crate::{limits, timing};

/// The maximum number of feeder hashes that wait for their entries to be applied.
const EXPECTED: usize = 256;

/// The replica's status, which determines whether it needs a feed.
#[derive(Clone, Copy)]
pub(crate) struct Standing {
    pub(crate) leads: bool,
    /// According to its own log, it is a voter or learner and is not being removed.
    pub(crate) member: bool,
    /// Milliseconds since Raft last heard from a leader.
    pub(crate) silent_ms: u64,
    /// The leader, if known.
    pub(crate) leader: Option<NodeId>,
    /// The last index that it has applied.
    pub(crate) applied: u64,
}

/// The feed that this replica receives or has requested.
#[derive(Clone, Copy, Debug)]
struct Source {
    feeder: NodeId,
    stream: u64,
    heard: Millis,
    /// The feeder's latest status, or `None` before its first message.
    news: Option<News>,
    leaderless: Option<Millis>,
    /// When the feed started.
    began: Millis,
    /// When the last acknowledgement was sent, and the bytes received since.
    acknowledged: Millis,
    since_bytes: u64,
    /// The commit index to catch up with, and when it was set. Once it is reached, the feeder's current one
    /// replaces it.
    target: Option<(u64, Millis)>,
}

/// An observer's feed state.
pub(crate) struct Follower {
    me: NodeId,
    pub(crate) timeout_factor: u64,
    seed: u64,
    streams: u64,
    /// The possible feeders, and whether each is suspected to be unresponsive.
    peers: BTreeMap<NodeId, bool>,
    /// The last known leader. It is remembered during an election, so that observers keep avoiding it as a feeder.
    led: Option<NodeId>,
    /// The last node that rejected this replica. `hinted` holds the feeders it suggested, either voters or
    /// its own subscribers, until a feed starts.
    refused_by: Option<NodeId>,
    hinted: BTreeSet<NodeId>,
    not_before: BTreeMap<NodeId, Millis>,
    /// Feeders that did not respond or stopped responding, and when each record expires.
    silent: BTreeMap<NodeId, Millis>,
    source: Option<Source>,
    expected: VecDeque<(u64, [u8; 32])>,
    /// The number of rejections since a feeder last sent anything. They delay requests until `rests_until`.
    refusals: u64,
    rests_until: Millis,
    /// Until this time, the replica is considered to need entries that the leader's log no longer has.
    lacks_until: Millis,
    /// The earliest time to look for a better feeder again. `in_vain` counts the failed attempts.
    better_from: Millis,
    in_vain: u32,
    /// The last feeder whose data differed from this replica's, and the index of the difference.
    pub(crate) diverged: Option<(NodeId, u64)>,
}

/// How to handle a batch.
#[derive(Debug)]
pub(crate) enum Fit {
    /// Pass this append to Raft.
    Step(Box<Message>),
    /// The batch does not continue the local log.
    Gap,
    /// The batch contradicts a locally committed entry at this index.
    Diverged(u64),
    /// The batch's indexes or terms are invalid.
    Nonsense,
}

impl Follower {
    /// `first_stream` must never repeat on one disk.
    pub(crate) fn new(me: NodeId, seed: u64, first_stream: u64) -> Follower {
        Follower {
            me,
            timeout_factor: 1,
            seed,
            streams: first_stream,
            peers: BTreeMap::new(),
            led: None,
            refused_by: None,
            hinted: BTreeSet::new(),
            not_before: BTreeMap::new(),
            silent: BTreeMap::new(),
            source: None,
            expected: VecDeque::new(),
            refusals: 0,
            rests_until: Millis(0),
            lacks_until: Millis(0),
            better_from: Millis(0),
            in_vain: 0,
            diverged: None,
        }
    }

    /// Replaces the set of possible feeders.
    pub(crate) fn set_peers(&mut self, answering: &[NodeId], suspected: &[NodeId]) {
        let all =
            suspected.iter().map(|peer| (*peer, true)).chain(answering.iter().map(|peer| (*peer, false)));
        self.peers = all.filter(|(peer, _)| *peer != self.me).collect();
    }

    /// The feeder, its latest status and when that arrived. `None` before its first message.
    pub(crate) fn fed(&self) -> Option<(NodeId, News, Millis)> {
        let subscription = self.source.as_ref()?;
        subscription.news.map(|feeder_status| (subscription.feeder, feeder_status, subscription.heard))
    }

    /// The current or requested feeder, and the stream ID.
    pub(crate) fn stream(&self) -> Option<(NodeId, u64)> {
        self.source.map(|subscription| (subscription.feeder, subscription.stream))
    }

    /// Whether these are the current feeder and stream.
    pub(crate) fn is_from(&self, feeder: NodeId, stream: u64) -> bool {
        self.stream() == Some((feeder, stream))
    }

    /// Whether `peer` is this replica's feeder. If so, it must not subscribe to this replica.
    pub(crate) fn feeds_us(&self, peer: NodeId) -> bool {
        self.source.is_some_and(|subscription| subscription.feeder == peer)
    }

    /// Whether the feeder has timed out. One that has already sent data and responds to gossip may only be
    /// busy, so it gets a longer timeout.
    pub(crate) fn is_silent(&self, now: Millis) -> bool {
        self.source.is_some_and(|subscription| {
            let may_be_busy =
                subscription.news.is_some() && self.peers.get(&subscription.feeder) == Some(&false);
            let timeout_ms = if may_be_busy { timing::FEED_MUTE_MS } else { timing::FEED_SILENCE_MS };
            now.since(subscription.heard) >= timeout_ms * self.timeout_factor
        })
    }

    /// Leaves a feeder that is unresponsive or unnecessary, and picks a new one if needed. Returns the nodes to notify.
    pub(crate) fn look(&mut self, now: Millis, status: Standing, voters: &[NodeId]) -> Look {
        self.led = status.leader.or(self.led);
        let leader = self.led;

        // A member that needs a snapshot too large for one message gets it over a feed, like an observer.
        let status = Standing { member: status.member && !self.is_lacking(now), ..status };
        self.follow_target(now, status.applied);

        if self.fed().is_some() && self.better(leader, voters).next().is_none() {
            self.in_vain = 0;
        }

        let should_switch = self.could_do_better(now, leader, voters);
        if should_switch {
            // Exponential backoff: a voter may be behind only briefly, but one at its subscriber limit stays
            // so for long.
            let wait_ms = (timing::FEED_SETTLED_MS << self.in_vain.min(8)).min(timing::FEED_SHUN_MS);
            self.better_from = Millis(now.0 + wait_ms);
            self.in_vain += 1;
        }

        self.remember_silence(now);
        let backoff_ms = self.to_leave(now, status).or(should_switch.then_some(timing::FEED_RETRY_MS));
        let left = backoff_ms.and_then(|backoff_ms| self.leave(now, backoff_ms));

        // Other feeders may be briefly behind. Until they catch up, do not fall back to the leader.
        if should_switch && let Some(leader) = leader {
            self.not_before.insert(leader, Millis(now.0 + timing::FEED_REST_MS));
        }

        let needs_feeder = self.source.is_none() && needs(status, left.is_some());
        let asked = if needs_feeder { self.ask(now, voters, leader) } else { None };
        Look { left, asked }
    }

    /// Records that the leader's log no longer has the next entry that this replica needs. The leader repeats
    /// the notice for as long as that is true.
    pub(crate) fn lacks(&mut self, now: Millis) {
        self.lacks_until = Millis(now.0 + timing::FEED_LACKS_MS);
    }

    /// Whether the leader sent such a notice recently.
    pub(crate) fn is_lacking(&self, now: Millis) -> bool {
        now < self.lacks_until
    }

    fn follow_target(&mut self, now: Millis, applied: u64) {
        let Some(subscription) = &mut self.source else { return };
        let Some(feeder_status) = subscription.news else { return };
        subscription.target =
            subscription.target.filter(|(commit, _)| applied < *commit).or(Some((feeder_status.commit, now)));
    }

    /// Whether this replica has been behind its feeder for too long. Its own subscribers would be just as far behind.
    pub(crate) fn lags(&self, now: Millis) -> bool {
        let target = self.source.and_then(|subscription| subscription.target);
        target.is_some_and(|(_, since)| now.since(since) >= timing::FEED_LAG_MS)
    }

    /// Records unresponsive feeders, so that any number of silent voters cannot keep an observer from trying
    /// other nodes.
    fn remember_silence(&mut self, now: Millis) {
        if let Some(subscription) = self.source
            && self.is_silent(now)
        {
            self.silent.insert(subscription.feeder, Millis(now.0 + timing::FEED_SILENT_MS));
        }
        self.silent.retain(|_, until| *until > now);
    }

    /// If the feeder should be left now, returns how long to wait before trying it again.
    fn to_leave(&self, now: Millis, status: Standing) -> Option<u64> {
        let subscription = self.source.as_ref()?;
        let has_leader = status.member && status.silent_ms < timing::FEED_SILENCE_MS;
        let is_leaderless =
            subscription.leaderless.is_some_and(|at| now.since(at) >= timing::FEED_LEADERLESS_MS);
        let is_too_far =
            subscription.news.is_some_and(|feeder_status| feeder_status.hops >= limits::FEED_HOPS);

        if status.leads || has_leader {
            Some(0)
        } else if self.is_silent(now) || is_leaderless || is_too_far {
            Some(timing::FEED_REST_MS)
        } else {
            None
        }
    }

    /// Whether the feed has run for a while, and a better feeder is available.
    fn could_do_better(&self, now: Millis, leader: Option<NodeId>, voters: &[NodeId]) -> bool {
        let Some(subscription) = &self.source else { return false };

        // Add jitter, so that nodes that joined together do not switch together: a node that has left its
        // feeder briefly cannot feed others.
        let jitter_ms = crate::replica::mix(self.seed ^ self.streams) % timing::FEED_SETTLED_MS;
        let settled =
            now.since(subscription.began) >= timing::FEED_SETTLED_MS + jitter_ms && now >= self.better_from;
        let is_responsive = |peer| self.peers.get(&peer) == Some(&false) && !self.silent.contains_key(&peer);
        let is_backing_off = |peer| self.not_before.get(&peer).is_some_and(|until| *until > now);

        settled && self.better(leader, voters).any(|peer| is_responsive(peer) && !is_backing_off(peer))
    }

    /// The non-leader voters that would be better than the current feeder. Any of them is better than the
    /// leader, or than a feeder more than one hop from a voter. One hop is no reason to switch, because
    /// voters have few subscriber slots. If the feeder is a voter and a single observer could serve all
    /// others, voters with a lower ID are better, so that all feeds start at the first voter.
    fn better(&self, leader: Option<NodeId>, voters: &[NodeId]) -> impl Iterator<Item = NodeId> {
        let is_far =
            |subscription: &Source| subscription.news.is_some_and(|feeder_status| feeder_status.hops > 1);
        let is_any_better = self
            .source
            .is_some_and(|subscription| Some(subscription.feeder) == leader || is_far(&subscription));

        let is_small_cluster = self.peers.len() <= limits::FEEDS;
        let feeder = self.source.map(|subscription| subscription.feeder);
        let feeding_voter = feeder.filter(|feeder| voters.contains(feeder) && is_small_cluster);

        let candidates =
            self.peers.keys().copied().filter(move |peer| voters.contains(peer) && Some(*peer) != leader);
        candidates.filter(move |peer| is_any_better || feeding_voter.is_some_and(|voter| *peer < voter))
    }

    fn leave(&mut self, now: Millis, backoff_ms: u64) -> Option<(NodeId, u64)> {
        let subscription = self.source.take()?;
        self.expected.clear();
        self.not_before.insert(subscription.feeder, Millis(now.0 + backoff_ms));
        Some((subscription.feeder, subscription.stream))
    }

    /// Picks the best available feeder, in this order: subscribers suggested by a voter, voters, other observers, the
    /// leader, and suspected or silent nodes. Ties are broken randomly, except that all nodes try the same voter first.
    /// That voter redirects them to its subscriber, so another voter has no feeds and writes are not delayed by one.
    fn ask(&mut self, now: Millis, voters: &[NodeId], leader: Option<NodeId>) -> Option<(NodeId, u64)> {
        self.not_before.retain(|_, at| *at > now);
        if self.rests_until > now {
            return None;
        }

        let is_voter = |peer: &NodeId| voters.contains(peer);
        let suggested_by_voter = self.refused_by.as_ref().is_some_and(is_voter);
        let rank = |peer: &NodeId| {
            if self.peers.get(peer) == Some(&true) || self.silent.contains_key(peer) {
                5
            } else if leader == Some(*peer) {
                4
            } else if self.hinted.contains(peer) && suggested_by_voter {
                0
            } else if is_voter(peer) {
                1
            } else if self.hinted.contains(peer) {
                2
            } else {
                3
            }
        };

        let tie_breaker = |peer: &NodeId| {
            if is_voter(peer) {
                0
            } else {
                crate::replica::mix(self.seed ^ peer.0.rotate_left(17) ^ self.streams)
            }
        };

        let available = self.peers.keys().filter(|peer| !self.not_before.contains_key(peer));
        let feeder = *available.min_by_key(|peer| (rank(peer), tie_breaker(peer), **peer))?;
        self.streams += 1;
        self.source = Some(Source {
            feeder,
            stream: self.streams,
            heard: now,
            news: None,
            leaderless: None,
            began: now,
            acknowledged: Millis(0),
            since_bytes: 0,
            target: None,
        });

        Some((feeder, self.streams))
    }

    /// Records a message from the feeder.
    pub(crate) fn heard(&mut self, now: Millis, feeder_status: News) {
        let Some(subscription) = &mut self.source else { return };
        subscription.heard = now;
        self.refusals = 0;

        self.hinted.clear();
        self.silent.remove(&subscription.feeder);
        subscription.news = Some(feeder_status);
        subscription.leaderless = match feeder_status.leader {
            0 => subscription.leaderless.or(Some(now)),
            _ => None,
        };
    }

    /// Records a snapshot chunk. This postpones switching to a better feeder, which would discard the received chunks.
    pub(crate) fn takes_state(&mut self, now: Millis) {
        if let Some(subscription) = &mut self.source {
            subscription.began = now;
        }
    }

    /// Counts the bytes of a batch that is passed to Raft.
    pub(crate) fn took(&mut self, bytes: u64) {
        if let Some(subscription) = &mut self.source {
            subscription.since_bytes += bytes;
        }
    }

    /// The feeder and stream to send an acknowledgement to, if one is due. Not every batch is acknowledged:
    /// the feeder needs acknowledgements only for flow control and liveness.
    pub(crate) fn acknowledges(&mut self, now: Millis) -> Option<(NodeId, u64)> {
        let subscription = self.source.as_mut()?;
        let is_due = now.since(subscription.acknowledged) >= timing::FEED_ACK_MS;
        if !is_due && subscription.since_bytes < limits::FEED_CREDIT_BYTES / 8 {
            return None;
        }

        subscription.acknowledged = now;
        subscription.since_bytes = 0;
        Some((subscription.feeder, subscription.stream))
    }

    /// Handles a rejection by the feeder, and records the other feeders that it suggests.
    pub(crate) fn refused(&mut self, now: Millis, reason: Reason, others: Vec<NodeId>) {
        let backoff_ms = match reason {
            Reason::Behind => timing::FEED_RETRY_MS,
            Reason::Full => timing::FEED_REST_MS,
            Reason::ScopeNotServed | Reason::Diverged => timing::FEED_SHUN_MS,
        };

        self.refused_by = self.source.map(|subscription| subscription.feeder);
        self.hinted = others.into_iter().take(limits::FEED_HINTS).collect();

        // Back off, so that nodes do not keep polling each other while no feeder has a free slot or the needed entries.
        self.refusals += 1;
        if self.refusals.is_multiple_of(limits::FEED_REFUSALS) {
            let rounds = self.refusals / limits::FEED_REFUSALS;
            self.rests_until = Millis(now.0 + (rounds * timing::FEED_RETRY_MS).min(timing::FEED_REST_MS));
        }

        self.leave(now, backoff_ms);
    }

    /// Records that the feeder's state differs from this replica's at `index`, and avoids that feeder for a long time.
    pub(crate) fn differs(&mut self, now: Millis, index: u64) -> Option<(NodeId, u64)> {
        let left = self.leave(now, timing::FEED_SHUN_MS)?;
        self.diverged = Some((left.0, index));
        Some(left)
    }

    /// Leaves a feeder that sent unusable data, and avoids it for a long time.
    pub(crate) fn shun(&mut self, now: Millis) -> Option<(NodeId, u64)> {
        self.leave(now, timing::FEED_SHUN_MS)
    }

    /// Records the feeder's state hash at `index`, to compare once that entry is applied.
    pub(crate) fn expect(&mut self, index: u64, hash: [u8; 32]) {
        if self.expected.len() < EXPECTED {
            self.expected.push_back((index, hash));
        }
    }

    /// Whether the state hash at an applied index matches the feeder's. True if the feeder's is unknown.
    pub(crate) fn agrees(&mut self, index: u64, hash: [u8; 32]) -> bool {
        while let Some((expected, theirs)) = self.expected.front().copied()
            && expected <= index
        {
            self.expected.pop_front();
            if expected == index && theirs != hash {
                return false;
            }
        }

        true
    }
}

/// The result of `look`.
#[derive(Debug)]
pub(crate) struct Look {
    /// The feeder and stream to send `Leave` to.
    pub(crate) left: Option<(NodeId, u64)>,
    /// The feeder and stream to send `Subscribe` to.
    pub(crate) asked: Option<(NodeId, u64)>,
}

/// Whether a replica without a feed needs one. A voter or learner does only if the leader has been silent for long.
fn needs(status: Standing, had_feed: bool) -> bool {
    let timeout_ms = if had_feed { timing::FEED_SILENCE_MS } else { timing::FEED_PATIENCE_MS };
    !status.leads && (!status.member || status.silent_ms >= timeout_ms)
}

/// Decides how to handle a batch, given the replica's log and term.
pub(crate) fn fit(batch: Batch, me: u64, term: u64, log: &RaftLog<Memory>) -> Fit {
    if !batch.is_sound() || batch.is_news() {
        return Fit::Nonsense;
    }

    let end = batch.end();
    let commit = batch.news.commit.min(end);
    let term = term.max(batch.news.term);

    let (mut index, mut anchor_term) = batch.after;
    if planted!(StaleFeedWithGap) && index > log.last_index() {
        index = log.last_index();
        anchor_term = log.last_term();
    }

    // Skip entries that are already committed locally, and check only the last of them.
    let known = (log.committed.saturating_sub(index) as usize).min(batch.entries.len());
    if known > 0 {
        index += known as u64;
        anchor_term = batch.entries[known - 1].term;
    }

    if index > log.last_index() {
        return Fit::Gap;
    }

    let ours = log.term(index).unwrap_or(0);
    if ours != anchor_term {
        return match (index > log.committed, ours) {
            (true, _) => Fit::Gap,
            // The entry is covered by a snapshot, so it is older than anything that can still differ.
            (false, 0) => step(append(me, term, (index, anchor_term), commit, Vec::new())),
            (false, _) => Fit::Diverged(index),
        };
    }

    let rest = batch.entries.into_iter().skip(known).zip(index + 1..);
    let entries = rest.map(|(entry, index)| entry.into_entry(index)).collect();
    step(append(me, term, (index, anchor_term), commit, entries))
}

fn step(message: Message) -> Fit {
    Fit::Step(Box::new(message))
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
        from: FEED,
        to: me,
        term,
        index: after.0,
        log_term: after.1,
        commit,
        entries,
        ..Message::default()
    }
}

impl Place {
    /// Whether the other side's hash at this position matches or is unknown.
    pub(crate) fn may_be(&self, theirs: Option<[u8; 32]>) -> bool {
        theirs.is_none_or(|theirs| theirs == self.hash)
    }
}
