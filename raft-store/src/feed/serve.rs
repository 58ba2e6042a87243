//! The feeder's side of feeds: which observers it serves, flow control, retransmission, and when to send a
//! snapshot instead of entries. It sends only applied entries, and sees Raft only through `Stock`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::recent::Recent;
use super::sending::Sending;
use super::{Batch, FedEntry, Feed, News, Place, Reason, Scope, TERM_INDEX_LIMIT, Want, encode};
use crate::ids::{Millis, NodeId};
use crate::members::Members;
use crate::storage::Memory;
use crate::{limits, timing};

/// The replica's log and status, as the feeder needs them.
pub(crate) struct Stock<'a> {
    pub(crate) log: &'a Memory,
    pub(crate) recent: &'a Recent,
    pub(crate) applied: Place,
    pub(crate) news: News,
    pub(crate) leads: bool,
    pub(crate) votes: bool,
    /// The replica is in contact with a leader, through Raft or few enough feeds, so its data is current.
    pub(crate) fresh: bool,
    /// The voters and learners. Writes may be waiting for one of them to catch up.
    pub(crate) members: &'a Members,
    /// The other voters, to suggest to rejected subscribers.
    pub(crate) others: Vec<NodeId>,
    /// The size of a snapshot chunk.
    pub(crate) piece_bytes: usize,
}

/// Subscribers are split into this many groups with staggered send times, so that they do not all work at once.
const PARTS: usize = 4;

/// One subscriber's feed.
struct Feeding {
    stream: u64,
    /// A serial number, in order of subscription.
    number: usize,
    /// The next index to be sent.
    next: u64,
    acked: u64,
    /// The last index and size of each unacknowledged batch.
    under_way: VecDeque<(u64, u64)>,
    said: Millis,
    heard: Millis,
    /// When the subscriber was last nearly caught up. `moved` is when it last made progress or had everything.
    near: Millis,
    moved: Millis,
    /// The subscriber is making no progress.
    stuck: bool,
    /// The subscriber's disk had no space for a snapshot.
    roomless: bool,
    /// Entries up to this index are sent without the batching delay.
    hurried: u64,
    /// The snapshot transfer in progress.
    state: Option<Sending>,
    /// The earliest time to start a snapshot transfer.
    no_state_before: Millis,
    /// Set from the start of a snapshot transfer until the subscriber reaches this index. The log is kept for
    /// it meanwhile.
    behind: Option<u64>,
    /// The last retransmission: the index it followed, its time, and the delay before the next.
    again: (u64, Millis, u64),
}

/// All feeds of a feeder.
#[derive(Default)]
pub(crate) struct Feeder {
    feeds: BTreeMap<NodeId, Feeding>,
    stale_since: Option<Millis>,
    /// The total number of subscriptions so far.
    subscribed: usize,
    /// When entries were last sent to each group of subscribers.
    fed: [Option<Millis>; PARTS],
    /// When the entries that are held back for batching must be sent.
    due: Option<Millis>,
    /// Rejections to send to evicted subscribers.
    parting: Vec<Said>,
    /// This replica's last known hop count from a voter.
    hops: Option<u32>,
}

/// One message to be sent.
pub(crate) struct Said {
    pub(crate) to: NodeId,
    pub(crate) stream: u64,
    pub(crate) body: Body,
}

/// An encoded message, which several subscribers may share.
type Body = Arc<Vec<u8>>;

/// The last encoded batch with its first and last index, cached because other subscribers need the same one.
type Shared = Option<(u64, u64, Body)>;

impl Feeder {
    /// The number of subscribers.
    pub(crate) fn feeds(&self) -> usize {
        self.feeds.len()
    }

    /// The hop count to advertise: `hops`, or else the last known value. This keeps a brief loss of contact from
    /// driving all subscribers away. They see that no leader is known, and are dropped only if that persists.
    pub(crate) fn comes_from(&mut self, hops: Option<u32>) -> u32 {
        self.hops = hops.or(self.hops);
        self.hops.unwrap_or(limits::FEED_HOPS)
    }

    /// The feeders to suggest to a rejected node: if there is no free slot, the subscribers that have caught
    /// up with `applied`; otherwise, or if none has, the voters.
    pub(crate) fn better(&self, reason: Reason, voters: &[NodeId], applied: u64) -> Vec<NodeId> {
        let fed = self.feeds.iter().filter(|(_, feed)| feed.has_caught_up(applied)).map(|(id, _)| *id);
        let fed: Vec<NodeId> = fed.take(limits::FEED_HINTS).collect();
        if reason == Reason::Full && !fed.is_empty() { fed } else { voters.to_vec() }
    }

    /// Accepts a subscription, or returns the reason for rejecting it.
    pub(crate) fn subscribe(
        &mut self,
        now: Millis,
        (from, stream): (NodeId, u64),
        (scope, place): (Scope, Place),
        stock: &Stock<'_>,
    ) -> Result<(), Reason> {
        // Ignore duplicate and delayed requests: each stream is requested once, and stream IDs increase.
        // Restarting the feed would lose the data in flight.
        if self.feeds.get(&from).is_some_and(|feed| feed.stream >= stream) {
            return Ok(());
        }

        self.feeds.remove(&from);

        if scope != Scope::Full {
            Err(Reason::ScopeNotServed)
        } else if !stock.fresh || stock.applied.index == 0 || !has(&place, stock) {
            Err(Reason::Behind)
        } else if differs(&place, stock) {
            Err(Reason::Diverged)
        } else if !self.has_place(now, from, stock) {
            Err(Reason::Full)
        } else {
            self.stale_since = None;
            self.feeds.insert(from, Feeding::new(now, (stream, self.subscribed), place.index));
            self.subscribed += 1;
            Ok(())
        }
    }

    /// Finds a slot for a subscriber. A voter or learner always gets one: it may have no other reachable
    /// feeder, and commits may depend on it.
    fn has_place(&mut self, now: Millis, asker: NodeId, stock: &Stock<'_>) -> bool {
        let is_free = self.feeds.len() < self.places(stock) || stock.members.contains(asker);
        is_free || self.take_place(now, stock)
    }

    /// The current subscriber limit. Voters and learners get extra slots. So do snapshot receivers, because a
    /// transfer can take long and they cannot feed others until they catch up.
    fn places(&self, stock: &Stock<'_>) -> usize {
        let takes = |(id, feed): &(&NodeId, &Feeding)| feed.takes_state() && !stock.members.contains(**id);
        let members = self.feeds.keys().filter(|id| stock.members.contains(**id)).count();
        bound(stock) + members + self.feeds.iter().filter(takes).count().min(limits::FEED_STATES)
    }

    /// Evicts a lagging subscriber, so that slow nodes do not lock out all others. One that is receiving or
    /// waiting for a snapshot does not count as lagging, unless its disk had no space.
    fn take_place(&mut self, now: Millis, stock: &Stock<'_>) -> bool {
        let lags = |(id, feed): &(&NodeId, &Feeding)| {
            let late = feed.roomless || now.since(feed.near) >= timing::FEED_HELD_MS;
            late && !stock.members.contains(**id)
        };
        let slowest = self.feeds.iter().filter(lags).min_by_key(|(_, feed)| feed.acked).map(|(to, _)| *to);
        let Some(to) = slowest.filter(|_| self.feeds.len() <= self.places(stock)) else { return false };
        let Some(feed) = self.feeds.remove(&to) else { return false };

        let others = self.better(Reason::Full, &stock.others, stock.applied.index);
        self.parting.push(feed.refused(to, Reason::Full, &others));
        true
    }

    /// Handles a subscriber's acknowledgement.
    pub(crate) fn acknowledged(
        &mut self,
        now: Millis,
        from: NodeId,
        stream: u64,
        (index, fits): (u64, bool),
    ) {
        let known = |feed: &&mut Feeding| feed.stream == stream && index < TERM_INDEX_LIMIT;
        let Some(feed) = self.feeds.get_mut(&from).filter(known) else { return };

        feed.heard = now;
        if index > feed.acked {
            feed.acked = index;
            feed.moved = now;
            feed.again.2 = timing::FEED_AGAIN_MS;
        }

        while feed.under_way.front().is_some_and(|(end, _)| *end <= index) {
            feed.under_way.pop_front();
        }

        if feed.state.as_ref().is_some_and(|state| state.index() <= index) {
            feed.state = None;
            feed.next = feed.next.max(index + 1);
        }

        if !fits && feed.state.is_none() {
            feed.send_again(now, index);
        }
    }

    /// Removes a subscriber that has left, if the stream ID matches.
    pub(crate) fn left(&mut self, from: NodeId, stream: u64) {
        if self.feeds.get(&from).is_some_and(|feed| feed.stream == stream) {
            self.feeds.remove(&from);
        }
    }

    /// Handles a subscriber's response to snapshot chunks.
    pub(crate) fn took(
        &mut self,
        now: Millis,
        from: NodeId,
        stream: u64,
        (index, pieces, want): (u64, u64, Want),
    ) {
        let Some(feed) = self.feeds.get_mut(&from).filter(|feed| feed.stream == stream) else { return };
        feed.heard = now;

        let Some(state) = feed.state.as_mut().filter(|state| state.index() == index) else { return };
        match want {
            Want::More | Want::Missing => {
                state.took(now, pieces, want == Want::Missing);
                feed.roomless &= pieces == 0;
            }
            Want::Room => {
                feed.begin_anew(Millis(now.0 + timing::FEED_ROOM_MS));
                feed.roomless = true;
            }
        }
    }

    /// Records that a read on a subscriber is waiting for this index.
    pub(crate) fn hurry(&mut self, from: NodeId, stream: u64, index: u64) {
        if let Some(feed) = self.feeds.get_mut(&from).filter(|feed| feed.stream == stream) {
            feed.hurried = feed.hurried.max(index);
        }
    }

    /// For each subscriber, the first index that the log should keep, memory permitting.
    pub(crate) fn needs(&self) -> impl Iterator<Item = u64> + '_ {
        self.feeds.values().map(|feed| feed.state.as_ref().map_or(feed.acked, Sending::index) + 1)
    }

    /// When the entries that are held back for batching must be sent.
    pub(crate) fn due(&self) -> Option<Millis> {
        self.due.filter(|_| !self.feeds.is_empty())
    }

    /// Returns all messages to send now. Entries are batched briefly and sent to many subscribers at once,
    /// because each batch costs every subscriber a message and a sync.
    pub(crate) fn pump(&mut self, now: Millis, stock: &Stock<'_>) -> Vec<Said> {
        for feed in self.feeds.values_mut() {
            feed.look(now, stock);
        }

        let mut said = self.shed(now, stock);
        let mut shared: Shared = None;
        let mut states = self.feeds.values().filter(|feed| feed.state.is_some()).count();
        let turns: Vec<Millis> = (0..PARTS).map(|part| turn(part, self.fed[part])).collect();
        self.due = None;

        for (to, feed) in &mut self.feeds {
            let turn = turns[feed.number % PARTS];
            let mut out = Vec::new();
            if now >= turn || feed.hurried >= feed.next {
                out = feed.batches(stock, &mut shared);
            } else if feed.waits(stock) {
                self.due = self.due.map_or(Some(turn), |due| Some(due.min(turn)));
            }

            if !out.is_empty() {
                self.fed[feed.number % PARTS] = Some(now);
            }

            if feed.lacks(stock) && now >= feed.no_state_before && states < limits::FEED_STATES {
                states += 1;
                feed.begin_state(now, stock);
            }

            if let Some(state) = &mut feed.state {
                out.extend(state.messages(now, stock.news, stock.piece_bytes).into_iter().map(Arc::new));
            }
            if out.is_empty() && now.since(feed.said) >= timing::FEED_BEAT_MS {
                out.push(feed.beat(stock));
            }
            if !out.is_empty() {
                feed.said = now;
            }

            let stream = feed.stream;
            said.extend(out.into_iter().map(|body| Said { to: *to, stream, body }));
        }

        said
    }

    /// Drops subscribers that timed out or exceed the limit, and all of them if this replica is stale.
    fn shed(&mut self, now: Millis, stock: &Stock<'_>) -> Vec<Said> {
        // A snapshot receiver writes chunks as they arrive, and is silent while its disk stalls. The transfer
        // has its own timeout.
        self.feeds.retain(|_, feed| feed.state.is_some() || now.since(feed.heard) < timing::FEED_LOST_MS);
        self.stale_since = if stock.fresh { None } else { self.stale_since.or(Some(now)) };

        let stale = self.stale_since.is_some_and(|at| now.since(at) >= timing::FEED_STALE_MS);
        let (keep, reason) = if stale { (0, Reason::Behind) } else { (self.places(stock), Reason::Full) };

        let mut said = std::mem::take(&mut self.parting);
        let surplus = self.feeds.len().saturating_sub(keep);
        if surplus == 0 {
            return said;
        }

        // Keep snapshot receivers until they catch up, because they would have to start over elsewhere.
        let may_go =
            |(id, feed): &(&NodeId, &Feeding)| stale || !(feed.takes_state() || stock.members.contains(**id));
        let ranked = |(id, feed): (&NodeId, &Feeding)| (feed.rank(stock.applied.index), *id);
        let mut going: Vec<_> = self.feeds.iter().filter(may_go).map(ranked).collect();

        // Prefer to keep caught-up subscribers, which can serve the evicted ones and are suggested to them.
        // The oldest subscribers feed the most nodes.
        going.sort_unstable();

        let going = going.into_iter().rev().take(surplus);
        let gone: Vec<_> = going.filter_map(|(_, id)| Some((id, self.feeds.remove(&id)?))).collect();
        let others = self.better(reason, &stock.others, stock.applied.index);
        said.extend(gone.into_iter().map(|(to, feed)| feed.refused(to, reason, &others)));

        said
    }
}

impl Feeding {
    fn new(now: Millis, (stream, number): (u64, usize), acked: u64) -> Feeding {
        Feeding {
            stream,
            number,
            next: acked + 1,
            acked,
            under_way: VecDeque::new(),
            // Zero, so that the first message is sent immediately.
            said: Millis(0),
            heard: now,
            near: now,
            moved: now,
            stuck: false,
            roomless: false,
            hurried: 0,
            state: None,
            no_state_before: Millis(0),
            behind: None,
            again: (0, Millis(0), timing::FEED_AGAIN_MS),
        }
    }

    /// Whether the subscriber is receiving a snapshot, or has not caught up since it received one.
    fn takes_state(&self) -> bool {
        self.state.is_some() || self.behind.is_some()
    }

    /// Whether other nodes can be redirected to this subscriber.
    fn has_caught_up(&self, applied: u64) -> bool {
        let near = self.acked > 0 && self.acked + limits::FEED_LACKS >= applied;
        near && !self.takes_state() && !self.stuck
    }

    /// The sort key for keeping subscribers: caught-up ones first, oldest first, then the others by their progress.
    fn rank(&self, applied: u64) -> (bool, u64) {
        if self.has_caught_up(applied) { (false, self.number as u64) } else { (true, u64::MAX - self.acked) }
    }

    /// The rejection message that ends this feed.
    fn refused(&self, to: NodeId, reason: Reason, others: &[NodeId]) -> Said {
        let refused = Feed::Refused { reason, others: others.to_vec() };
        Said { to, stream: self.stream, body: Arc::new(encode(&refused)) }
    }

    fn has_room(&self) -> bool {
        self.under_way.iter().map(|(_, bytes)| bytes).sum::<u64>() < limits::FEED_CREDIT_BYTES
    }

    /// Resumes sending after `index`. Retransmissions from the same index back off, because several batches
    /// may be rejected.
    fn send_again(&mut self, now: Millis, index: u64) {
        let (after, at, wait_ms) = self.again;
        if after == index && now.since(at) < wait_ms {
            return;
        }

        let wait_ms = if after == index { (wait_ms * 2).min(timing::FEED_AGAIN_MOST_MS) } else { wait_ms };
        self.again = (index, now, wait_ms);
        self.next = index + 1;
        self.under_way.clear();
    }

    /// Cancels a stalled snapshot transfer, and tracks whether the subscriber has caught up.
    fn look(&mut self, now: Millis, stock: &Stock<'_>) {
        if self.state.as_ref().is_some_and(|state| state.is_stuck(now)) {
            self.begin_anew(now);
        }

        let lacks = self.lacks(stock);
        let sent_a_state = self.state.is_some() || (lacks && now >= self.no_state_before);

        if self.acked >= stock.applied.index {
            self.moved = now;
        }

        // A subscriber with a full disk keeps responding, but stores nothing.
        let takes = now.since(self.moved) < timing::FEED_LAG_MS;
        if sent_a_state || (!lacks && takes && self.acked + limits::FEED_LACKS >= stock.applied.index) {
            self.near = now;
        }

        self.stuck = !sent_a_state && !takes;
        if self.state.is_none() {
            self.behind = self.behind.map(|index| index.min(stock.applied.index));
            self.behind.take_if(|index| *index <= self.acked);
        }
    }

    /// Cancels the snapshot transfer. The next one starts no earlier than `not_before`.
    fn begin_anew(&mut self, not_before: Millis) {
        self.state = None;
        self.behind = None;
        self.no_state_before = not_before;
        self.next = self.acked + 1;
    }

    /// Whether there are entries that could be sent.
    fn waits(&self, stock: &Stock<'_>) -> bool {
        self.state.is_none() && self.next <= offered(stock) && self.has_room() && !self.lacks(stock)
    }

    /// Builds the next batches, as far as the log has the entries and flow control allows.
    fn batches(&mut self, stock: &Stock<'_>, shared: &mut Shared) -> Vec<Body> {
        let mut out = Vec::new();
        while self.state.is_none() && self.has_room() && self.next <= offered(stock) {
            let Some((end, body)) = batch(stock, self.next, shared) else { break };
            self.under_way.push_back((end, body.len() as u64));
            self.next = end + 1;
            out.push(body);
        }

        out
    }

    /// Whether the entries that the subscriber needs next have been compacted away.
    fn lacks(&self, stock: &Stock<'_>) -> bool {
        self.state.is_none() && self.next <= stock.applied.index && stock.log.term_of(self.next - 1).is_none()
    }

    fn begin_state(&mut self, now: Millis, stock: &Stock<'_>) {
        let state = Sending::new(now, stock.log.state_to_feed());
        self.next = state.index() + 1;
        self.under_way.clear();
        self.behind = Some(u64::MAX);
        self.state = Some(state);
    }

    /// A heartbeat: an empty batch, which also reveals whether earlier batches were lost.
    fn beat(&self, stock: &Stock<'_>) -> Body {
        let last = self.next - 1;
        let known = self.state.is_none() && last <= stock.applied.index;
        let term = if known { stock.log.term_of(last) } else { None };
        let after = term.map_or((0, 0), |term| (last, term));
        Arc::new(encode(&Feed::Batch(Batch { news: stock.news, after, entries: Vec::new(), hash: None })))
    }
}

/// The next send time of a subscriber group that was last served at `fed`. The groups' times are evenly staggered.
fn turn(part: usize, fed: Option<Millis>) -> Millis {
    let whole = timing::FEED_GATHER_MS;
    let offset = part as u64 * timing::FEED_GATHER_MS / PARTS as u64;
    fed.map_or(Millis(0), |fed| Millis((fed.0 + whole - offset) / whole * whole + offset))
}

/// The base subscriber limit for this replica's role.
fn bound(stock: &Stock<'_>) -> usize {
    if !stock.leads && !stock.votes {
        limits::FEEDS
    } else if stock.others.is_empty() {
        limits::LONE_VOTER_FEEDS
    } else if stock.leads {
        limits::LEADER_FEEDS
    } else {
        limits::VOTER_FEEDS
    }
}

/// Whether this replica has applied the subscriber's position, or soon will. Under write load, replicas are
/// briefly behind each other, and a log entry with the same index and term will be applied. The index alone
/// is not enough: the subscriber may have entries that were lost here.
fn has(place: &Place, stock: &Stock<'_>) -> bool {
    place.index <= stock.applied.index || stock.log.term_of(place.index) == Some(place.term)
}

/// Whether the subscriber's position is known to conflict with the local term or hash at that index.
fn differs(place: &Place, stock: &Stock<'_>) -> bool {
    let term = stock.log.term_of(place.index);
    let last = (place.index == stock.applied.index).then_some(stock.applied.hash);
    let hash = stock.recent.at(place.index).or(last);
    place.index > 0 && (term.is_some_and(|term| term != place.term) || !place.may_be(hash))
}

/// The last index that may be sent: the applied index.
fn offered(stock: &Stock<'_>) -> u64 {
    if planted!(StaleFeedUncommitted) { stock.log.last_index_held() } else { stock.applied.index }
}

/// The encoded batch that starts at `next`, and its last index. `None` if the entries have been compacted away.
fn batch(stock: &Stock<'_>, next: u64, shared: &mut Shared) -> Option<(u64, Body)> {
    if let Some((_, end, body)) = shared.as_ref().filter(|(first, ..)| *first == next) {
        return Some((*end, body.clone()));
    }

    let last = offered(stock);
    let term = stock.log.term_of(next - 1)?;
    let entries = stock.log.some(next, last, limits::FEED_BATCH_BYTES)?;
    let mut batch = Batch {
        news: stock.news,
        after: (next - 1, term),
        entries: entries.into_iter().map(FedEntry::of).collect(),
        hash: None,
    };

    if planted!(StaleFeedUncommitted) {
        batch.news.commit = batch.news.commit.max(batch.end());
    }

    let end = batch.end();
    batch.hash = stock.recent.at(end);

    let body = Arc::new(encode(&Feed::Batch(batch)));
    *shared = Some((next, end, body.clone()));
    Some((end, body))
}
