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
    pub(crate) fn peers(&mut self, answering: &[NodeId], suspected: &[NodeId]) {
        let all =
            suspected.iter().map(|peer| (*peer, true)).chain(answering.iter().map(|peer| (*peer, false)));
        self.peers = all.filter(|(peer, _)| *peer != self.me).collect();
    }

    /// The feeder, its latest status and when that arrived. `None` before its first message.
    pub(crate) fn fed(&self) -> Option<(NodeId, News, Millis)> {
        let source = self.source.as_ref()?;
        source.news.map(|news| (source.feeder, news, source.heard))
    }

    /// The current or requested feeder, and the stream ID.
    pub(crate) fn stream(&self) -> Option<(NodeId, u64)> {
        self.source.map(|source| (source.feeder, source.stream))
    }

    /// Whether these are the current feeder and stream.
    pub(crate) fn is_from(&self, feeder: NodeId, stream: u64) -> bool {
        self.stream() == Some((feeder, stream))
    }

    /// Whether `peer` is this replica's feeder. If so, it must not subscribe to this replica.
    pub(crate) fn feeds_us(&self, peer: NodeId) -> bool {
        self.source.is_some_and(|source| source.feeder == peer)
    }

    /// Whether the feeder has timed out. One that has already sent data and responds to gossip may only be
    /// busy, so it gets a longer timeout.
    pub(crate) fn is_silent(&self, now: Millis) -> bool {
        self.source.is_some_and(|source| {
            let may_be_busy = source.news.is_some() && self.peers.get(&source.feeder) == Some(&false);
            let patience_ms = if may_be_busy { timing::FEED_MUTE_MS } else { timing::FEED_SILENCE_MS };
            now.since(source.heard) >= patience_ms * self.timeout_factor
        })
    }

    /// Leaves a feeder that is unresponsive or unnecessary, and picks a new one if needed. Returns the nodes to notify.
    pub(crate) fn look(&mut self, now: Millis, standing: Standing, voters: &[NodeId]) -> Look {
        self.led = standing.leader.or(self.led);
        let leader = self.led;

        // A member that needs a snapshot too large for one message gets it over a feed, like an observer.
        let standing = Standing { member: standing.member && !self.is_lacking(now), ..standing };
        self.follow_target(now, standing.applied);

        if self.fed().is_some() && self.better(leader, voters).next().is_none() {
            self.in_vain = 0;
        }

        let moves = self.could_do_better(now, leader, voters);
        if moves {
            // Exponential backoff: a voter may be behind only briefly, but one at its subscriber limit stays
            // so for long.
            let wait_ms = (timing::FEED_SETTLED_MS << self.in_vain.min(8)).min(timing::FEED_SHUN_MS);
            self.better_from = Millis(now.0 + wait_ms);
            self.in_vain += 1;
        }

        self.remember_silence(now);
        let rest_ms = self.to_leave(now, standing).or(moves.then_some(timing::FEED_RETRY_MS));
        let left = rest_ms.map(|rest_ms| self.leave(now, rest_ms));
        let left = left.flatten();

        // Other feeders may be briefly behind. Until they catch up, do not fall back to the leader.
        if moves && let Some(leader) = leader {
            self.not_before.insert(leader, Millis(now.0 + timing::FEED_REST_MS));
        }

        let asks = self.source.is_none() && needs(standing, left.is_some());
        Look { left, asked: asks.then(|| self.ask(now, voters, leader)).flatten() }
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
        let Some(source) = &mut self.source else { return };
        let Some(news) = source.news else { return };
        source.target = source.target.filter(|(commit, _)| applied < *commit).or(Some((news.commit, now)));
    }

    /// Whether this replica has been behind its feeder for too long. Its own subscribers would be just as far behind.
    pub(crate) fn lags(&self, now: Millis) -> bool {
        let target = self.source.and_then(|source| source.target);
        target.is_some_and(|(_, since)| now.since(since) >= timing::FEED_LAG_MS)
    }

    /// Records unresponsive feeders, so that any number of silent voters cannot keep an observer from trying
    /// other nodes.
    fn remember_silence(&mut self, now: Millis) {
        if let Some(source) = self.source.filter(|_| self.is_silent(now)) {
            self.silent.insert(source.feeder, Millis(now.0 + timing::FEED_SILENT_MS));
        }
        self.silent.retain(|_, until| *until > now);
    }

    /// If the feeder should be left now, returns how long to wait before trying it again.
    fn to_leave(&self, now: Millis, standing: Standing) -> Option<u64> {
        let source = self.source.as_ref()?;
        let hears = standing.member && standing.silent_ms < timing::FEED_SILENCE_MS;
        let leaderless = source.leaderless.is_some_and(|at| now.since(at) >= timing::FEED_LEADERLESS_MS);
        if standing.leads || hears {
            Some(0)
        } else if self.is_silent(now) {
            Some(timing::FEED_REST_MS)
        } else if leaderless {
            Some(timing::FEED_REST_MS)
        } else if source.news.is_some_and(|news| news.hops >= limits::FEED_HOPS) {
            Some(timing::FEED_REST_MS)
        } else {
            None
        }
    }

    /// Whether the feed has run for a while, and a better feeder is available.
    fn could_do_better(&self, now: Millis, leader: Option<NodeId>, voters: &[NodeId]) -> bool {
        let Some(source) = &self.source else { return false };
        // Add jitter, so that nodes that joined together do not switch together: a node that has left its
        // feeder briefly cannot feed others.
        let later_ms = crate::replica::mix(self.seed ^ self.streams) % timing::FEED_SETTLED_MS;
        let settled =
            now.since(source.began) >= timing::FEED_SETTLED_MS + later_ms && now >= self.better_from;
        let answers = |peer| self.peers.get(&peer) == Some(&false) && !self.silent.contains_key(&peer);
        let rests = |peer| self.not_before.get(&peer).is_some_and(|until| *until > now);

        settled && self.better(leader, voters).any(|peer| answers(peer) && !rests(peer))
    }

    /// The non-leader voters that would be better than the current feeder. Any of them is better than the
    /// leader, or than a feeder more than one hop from a voter. One hop is no reason to switch, because
    /// voters have few subscriber slots. If the feeder is a voter and a single observer could serve all
    /// others, voters with a lower ID are better, so that all feeds start at the first voter.
    fn better(&self, leader: Option<NodeId>, voters: &[NodeId]) -> impl Iterator<Item = NodeId> {
        let far = |source: &Source| source.news.is_some_and(|news| news.hops > 1);
        let any = self.source.is_some_and(|source| Some(source.feeder) == leader || far(&source));
        let second = self.source.map(|source| source.feeder);
        let second = second.filter(|feeder| voters.contains(feeder) && self.peers.len() <= limits::FEEDS);
        let voting =
            self.peers.keys().copied().filter(move |peer| voters.contains(peer) && Some(*peer) != leader);

        voting.filter(move |peer| any || second.is_some_and(|second| *peer < second))
    }

    fn leave(&mut self, now: Millis, rest_ms: u64) -> Option<(NodeId, u64)> {
        let source = self.source.take()?;
        self.expected.clear();
        self.not_before.insert(source.feeder, Millis(now.0 + rest_ms));
        Some((source.feeder, source.stream))
    }

    /// Picks the best available feeder, in this order: subscribers suggested by a voter, voters, other observers, the
    /// leader, and suspected or silent nodes. Ties are broken randomly, except that all nodes try the same voter first.
    /// That voter redirects them to its subscriber, so another voter has no feeds and writes are not delayed by one.
    fn ask(&mut self, now: Millis, voters: &[NodeId], leader: Option<NodeId>) -> Option<(NodeId, u64)> {
        self.not_before.retain(|_, at| *at > now);
        if self.rests_until > now {
            return None;
        }

        let votes = |peer: &NodeId| voters.contains(peer);
        let named_by_voter = self.refused_by.as_ref().is_some_and(votes);
        let rank = |peer: &NodeId| {
            if self.peers.get(peer) == Some(&true) || self.silent.contains_key(peer) {
                5
            } else if leader == Some(*peer) {
                4
            } else if self.hinted.contains(peer) && named_by_voter {
                0
            } else if votes(peer) {
                1
            } else if self.hinted.contains(peer) {
                2
            } else {
                3
            }
        };

        let chance = |peer: &NodeId| {
            if votes(peer) {
                0
            } else {
                crate::replica::mix(self.seed ^ peer.0.rotate_left(17) ^ self.streams)
            }
        };

        let free = self.peers.keys().filter(|peer| !self.not_before.contains_key(peer));
        let feeder = *free.min_by_key(|peer| (rank(peer), chance(peer), **peer))?;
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
    pub(crate) fn heard(&mut self, now: Millis, news: News) {
        let Some(source) = &mut self.source else { return };
        source.heard = now;
        self.refusals = 0;

        self.hinted.clear();
        self.silent.remove(&source.feeder);
        source.news = Some(news);
        source.leaderless = match news.leader {
            0 => source.leaderless.or(Some(now)),
            _ => None,
        };
    }

    /// Records a snapshot chunk. This postpones switching to a better feeder, which would discard the received chunks.
    pub(crate) fn takes_state(&mut self, now: Millis) {
        if let Some(source) = &mut self.source {
            source.began = now;
        }
    }

    /// Counts the bytes of a batch that is passed to Raft.
    pub(crate) fn took(&mut self, bytes: u64) {
        if let Some(source) = &mut self.source {
            source.since_bytes += bytes;
        }
    }

    /// The feeder and stream to send an acknowledgement to, if one is due. Not every batch is acknowledged:
    /// the feeder needs acknowledgements only for flow control and liveness.
    pub(crate) fn acknowledges(&mut self, now: Millis) -> Option<(NodeId, u64)> {
        let source = self.source.as_mut()?;
        let late = now.since(source.acknowledged) >= timing::FEED_ACK_MS;
        if !late && source.since_bytes < limits::FEED_CREDIT_BYTES / 8 {
            return None;
        }

        source.acknowledged = now;
        source.since_bytes = 0;
        Some((source.feeder, source.stream))
    }

    /// Handles a rejection by the feeder, and records the other feeders that it suggests.
    pub(crate) fn refused(&mut self, now: Millis, reason: Reason, others: Vec<NodeId>) {
        let rest_ms = match reason {
            Reason::Behind => timing::FEED_RETRY_MS,
            Reason::Full => timing::FEED_REST_MS,
            Reason::ScopeNotServed | Reason::Diverged => timing::FEED_SHUN_MS,
        };

        self.refused_by = self.source.map(|source| source.feeder);
        self.hinted = others.into_iter().take(limits::FEED_HINTS).collect();

        // Back off, so that nodes do not keep polling each other while no feeder has a free slot or the needed entries.
        self.refusals += 1;

        if self.refusals.is_multiple_of(limits::FEED_REFUSALS) {
            let turns = self.refusals / limits::FEED_REFUSALS;
            self.rests_until = Millis(now.0 + (turns * timing::FEED_RETRY_MS).min(timing::FEED_REST_MS));
        }

        self.leave(now, rest_ms);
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
fn needs(standing: Standing, had_one: bool) -> bool {
    let patience_ms = if had_one { timing::FEED_SILENCE_MS } else { timing::FEED_PATIENCE_MS };
    !standing.leads && (!standing.member || standing.silent_ms >= patience_ms)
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
        index = index + known as u64;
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
