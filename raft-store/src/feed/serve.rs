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
    again: Retransmit,
}

/// The last retransmission of entries to a subscriber.
#[derive(Clone, Copy)]
struct Retransmit {
    /// The index that the resent entries follow.
    after: u64,
    at: Millis,
    /// The delay before the next retransmission from the same index.
    delay_ms: u64,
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
    pub(crate) fn subscriber_count(&self) -> usize {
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
        let caught_up =
            self.feeds.iter().filter(|(_, subscriber)| subscriber.has_caught_up(applied)).map(|(id, _)| *id);
        let caught_up: Vec<NodeId> = caught_up.take(limits::FEED_HINTS).collect();
        if reason == Reason::Full && !caught_up.is_empty() { caught_up } else { voters.to_vec() }
    }

    /// Accepts a subscription, or returns the reason for rejecting it.
    pub(crate) fn subscribe(
        &mut self,
        now: Millis,
        (from, stream): (NodeId, u64),
        (scope, position): (Scope, Place),
        context: &Stock<'_>,
    ) -> Result<(), Reason> {
        // Ignore duplicate and delayed requests: each stream is requested once, and stream IDs increase.
        // Restarting the feed would lose the data in flight.
        if self.feeds.get(&from).is_some_and(|subscriber| subscriber.stream >= stream) {
            return Ok(());
        }

        self.feeds.remove(&from);

        if scope != Scope::Full {
            Err(Reason::ScopeNotServed)
        } else if !context.fresh || context.applied.index == 0 || !has(&position, context) {
            Err(Reason::Behind)
        } else if differs(&position, context) {
            Err(Reason::Diverged)
        } else if !self.has_place(now, from, context) {
            Err(Reason::Full)
        } else {
            self.stale_since = None;
            self.feeds.insert(from, Feeding::new(now, (stream, self.subscribed), position.index));
            self.subscribed += 1;
            Ok(())
        }
    }

    /// Finds a slot for a subscriber. A voter or learner always gets one: it may have no other reachable
    /// feeder, and commits may depend on it.
    fn has_place(&mut self, now: Millis, node: NodeId, context: &Stock<'_>) -> bool {
        let is_free = self.feeds.len() < self.places(context) || context.members.contains(node);
        is_free || self.take_place(now, context)
    }

    /// The current subscriber limit. Voters and learners get extra slots. So do snapshot receivers, because a
    /// transfer can take long and they cannot feed others until they catch up.
    fn places(&self, context: &Stock<'_>) -> usize {
        let is_receiving = |(id, subscriber): &(&NodeId, &Feeding)| {
            subscriber.takes_state() && !context.members.contains(**id)
        };
        let members = self.feeds.keys().filter(|id| context.members.contains(**id)).count();
        bound(context) + members + self.feeds.iter().filter(is_receiving).count().min(limits::FEED_STATES)
    }

    /// Evicts a lagging subscriber, so that slow nodes do not lock out all others. One that is receiving or
    /// waiting for a snapshot does not count as lagging, unless its disk had no space.
    fn take_place(&mut self, now: Millis, context: &Stock<'_>) -> bool {
        let is_lagging = |(id, subscriber): &(&NodeId, &Feeding)| {
            let late = subscriber.roomless || now.since(subscriber.near) >= timing::FEED_HELD_MS;
            late && !context.members.contains(**id)
        };
        let slowest = self
            .feeds
            .iter()
            .filter(is_lagging)
            .min_by_key(|(_, subscriber)| subscriber.acked)
            .map(|(to, _)| *to);
        let Some(to) = slowest else { return false };
        if self.feeds.len() > self.places(context) {
            return false;
        }
        let Some(subscriber) = self.feeds.remove(&to) else { return false };

        let others = self.better(Reason::Full, &context.others, context.applied.index);
        self.parting.push(subscriber.refused(to, Reason::Full, &others));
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
        let known = |subscriber: &&mut Feeding| subscriber.stream == stream && index < TERM_INDEX_LIMIT;
        let Some(subscriber) = self.feeds.get_mut(&from).filter(known) else { return };

        subscriber.heard = now;
        if index > subscriber.acked {
            subscriber.acked = index;
            subscriber.moved = now;
            subscriber.again.delay_ms = timing::FEED_AGAIN_MS;
        }

        while subscriber.under_way.front().is_some_and(|(end, _)| *end <= index) {
            subscriber.under_way.pop_front();
        }

        if subscriber.state.as_ref().is_some_and(|transfer| transfer.index() <= index) {
            subscriber.state = None;
            subscriber.next = subscriber.next.max(index + 1);
        }

        if !fits && subscriber.state.is_none() {
            subscriber.send_again(now, index);
        }
    }

    /// Removes a subscriber that has left, if the stream ID matches.
    pub(crate) fn left(&mut self, from: NodeId, stream: u64) {
        if self.feeds.get(&from).is_some_and(|subscriber| subscriber.stream == stream) {
            self.feeds.remove(&from);
        }
    }

    /// Handles a subscriber's response to snapshot chunks.
    pub(crate) fn took(
        &mut self,
        now: Millis,
        from: NodeId,
        stream: u64,
        (index, chunks, response): (u64, u64, Want),
    ) {
        let Some(subscriber) = self.feeds.get_mut(&from).filter(|subscriber| subscriber.stream == stream)
        else {
            return;
        };
        subscriber.heard = now;

        let Some(transfer) = subscriber.state.as_mut().filter(|transfer| transfer.index() == index) else {
            return;
        };
        match response {
            Want::More | Want::Missing => {
                transfer.took(now, chunks, response == Want::Missing);
                subscriber.roomless &= chunks == 0;
            }
            Want::Room => {
                subscriber.begin_anew(Millis(now.0 + timing::FEED_ROOM_MS));
                subscriber.roomless = true;
            }
        }
    }

    /// Records that a read on a subscriber is waiting for this index.
    pub(crate) fn hurry(&mut self, from: NodeId, stream: u64, index: u64) {
        if let Some(subscriber) = self.feeds.get_mut(&from).filter(|subscriber| subscriber.stream == stream) {
            subscriber.hurried = subscriber.hurried.max(index);
        }
    }

    /// For each subscriber, the first index that the log should keep, memory permitting.
    pub(crate) fn needs(&self) -> impl Iterator<Item = u64> + '_ {
        self.feeds
            .values()
            .map(|subscriber| subscriber.state.as_ref().map_or(subscriber.acked, Sending::index) + 1)
    }

    /// When the entries that are held back for batching must be sent.
    pub(crate) fn due(&self) -> Option<Millis> {
        self.due.filter(|_| !self.feeds.is_empty())
    }

    /// Returns all messages to send now. Entries are batched briefly and sent to many subscribers at once,
    /// because each batch costs every subscriber a message and a sync.
    pub(crate) fn pump(&mut self, now: Millis, context: &Stock<'_>) -> Vec<Said> {
        for subscriber in self.feeds.values_mut() {
            subscriber.look(now, context);
        }

        let mut messages = self.shed(now, context);
        let mut cache: Shared = None;
        let mut transfers = self.feeds.values().filter(|subscriber| subscriber.state.is_some()).count();
        let send_times: Vec<Millis> = (0..PARTS).map(|group| turn(group, self.fed[group])).collect();
        self.due = None;

        for (to, subscriber) in &mut self.feeds {
            let send_time = send_times[subscriber.number % PARTS];
            let mut bodies = Vec::new();
            if now >= send_time || subscriber.hurried >= subscriber.next {
                bodies = subscriber.batches(context, &mut cache);
            } else if subscriber.waits(context) {
                self.due = Some(self.due.map_or(send_time, |due| due.min(send_time)));
            }

            if !bodies.is_empty() {
                self.fed[subscriber.number % PARTS] = Some(now);
            }

            if subscriber.lacks(context)
                && now >= subscriber.no_state_before
                && transfers < limits::FEED_STATES
            {
                transfers += 1;
                subscriber.begin_state(now, context);
            }

            if let Some(transfer) = &mut subscriber.state {
                bodies.extend(
                    transfer.messages(now, context.news, context.piece_bytes).into_iter().map(Arc::new),
                );
            }
            if bodies.is_empty() && now.since(subscriber.said) >= timing::FEED_BEAT_MS {
                bodies.push(subscriber.beat(context));
            }
            if !bodies.is_empty() {
                subscriber.said = now;
            }

            let stream = subscriber.stream;
            messages.extend(bodies.into_iter().map(|body| Said { to: *to, stream, body }));
        }

        messages
    }

    /// Drops subscribers that timed out or exceed the limit, and all of them if this replica is stale.
    fn shed(&mut self, now: Millis, context: &Stock<'_>) -> Vec<Said> {
        // A snapshot receiver writes chunks as they arrive, and is silent while its disk stalls. The transfer
        // has its own timeout.
        self.feeds.retain(|_, subscriber| {
            subscriber.state.is_some() || now.since(subscriber.heard) < timing::FEED_LOST_MS
        });
        self.stale_since = if context.fresh { None } else { self.stale_since.or(Some(now)) };

        let stale = self.stale_since.is_some_and(|at| now.since(at) >= timing::FEED_STALE_MS);
        let (keep, reason) = if stale { (0, Reason::Behind) } else { (self.places(context), Reason::Full) };

        let mut messages = std::mem::take(&mut self.parting);
        let surplus = self.feeds.len().saturating_sub(keep);
        if surplus == 0 {
            return messages;
        }

        // Keep snapshot receivers until they catch up, because they would have to start over elsewhere.
        let is_evictable = |(id, subscriber): &(&NodeId, &Feeding)| {
            stale || !(subscriber.takes_state() || context.members.contains(**id))
        };
        let ranked = |(id, subscriber): (&NodeId, &Feeding)| (subscriber.rank(context.applied.index), *id);
        let mut candidates: Vec<_> = self.feeds.iter().filter(is_evictable).map(ranked).collect();

        // Prefer to keep caught-up subscribers, which can serve the evicted ones and are suggested to them.
        // The oldest subscribers feed the most nodes.
        candidates.sort_unstable();

        let candidates = candidates.into_iter().rev().take(surplus);
        let evicted: Vec<_> = candidates.filter_map(|(_, id)| Some((id, self.feeds.remove(&id)?))).collect();
        let others = self.better(reason, &context.others, context.applied.index);
        messages.extend(evicted.into_iter().map(|(to, subscriber)| subscriber.refused(to, reason, &others)));

        messages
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
            again: Retransmit { after: 0, at: Millis(0), delay_ms: timing::FEED_AGAIN_MS },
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
        let Retransmit { after, at, delay_ms } = self.again;
        if after == index && now.since(at) < delay_ms {
            return;
        }

        let delay_ms = if after == index { (delay_ms * 2).min(timing::FEED_AGAIN_MOST_MS) } else { delay_ms };
        self.again = Retransmit { after: index, at: now, delay_ms };
        self.next = index + 1;
        self.under_way.clear();
    }

    /// Cancels a stalled snapshot transfer, and tracks whether the subscriber has caught up.
    fn look(&mut self, now: Millis, context: &Stock<'_>) {
        if self.state.as_ref().is_some_and(|transfer| transfer.is_stuck(now)) {
            self.begin_anew(now);
        }

        let needs_snapshot = self.lacks(context);
        let is_being_served = self.state.is_some() || (needs_snapshot && now >= self.no_state_before);

        if self.acked >= context.applied.index {
            self.moved = now;
        }

        // A subscriber with a full disk keeps responding, but stores nothing.
        let is_progressing = now.since(self.moved) < timing::FEED_LAG_MS;
        if is_being_served
            || (!needs_snapshot && is_progressing && self.acked + limits::FEED_LACKS >= context.applied.index)
        {
            self.near = now;
        }

        self.stuck = !is_being_served && !is_progressing;
        if self.state.is_none() {
            self.behind = self.behind.map(|index| index.min(context.applied.index));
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
    fn waits(&self, context: &Stock<'_>) -> bool {
        self.state.is_none() && self.next <= offered(context) && self.has_room() && !self.lacks(context)
    }

    /// Builds the next batches, as far as the log has the entries and flow control allows.
    fn batches(&mut self, context: &Stock<'_>, cache: &mut Shared) -> Vec<Body> {
        let mut out = Vec::new();
        while self.state.is_none() && self.has_room() && self.next <= offered(context) {
            let Some((end, body)) = batch(context, self.next, cache) else { break };
            self.under_way.push_back((end, body.len() as u64));
            self.next = end + 1;
            out.push(body);
        }

        out
    }

    /// Whether the entries that the subscriber needs next have been compacted away.
    fn lacks(&self, context: &Stock<'_>) -> bool {
        self.state.is_none()
            && self.next <= context.applied.index
            && context.log.term_of(self.next - 1).is_none()
    }

    fn begin_state(&mut self, now: Millis, context: &Stock<'_>) {
        let transfer = Sending::new(now, context.log.state_to_feed());
        self.next = transfer.index() + 1;
        self.under_way.clear();
        self.behind = Some(u64::MAX);
        self.state = Some(transfer);
    }

    /// A heartbeat: an empty batch, which also reveals whether earlier batches were lost.
    fn beat(&self, context: &Stock<'_>) -> Body {
        let last = self.next - 1;
        let known = self.state.is_none() && last <= context.applied.index;
        let term = if known { context.log.term_of(last) } else { None };
        let after = term.map_or((0, 0), |term| (last, term));
        Arc::new(encode(&Feed::Batch(Batch { news: context.news, after, entries: Vec::new(), hash: None })))
    }
}

/// The next send time of a subscriber group that was last served at `fed`. The groups' times are evenly staggered.
fn turn(group: usize, last_sent: Option<Millis>) -> Millis {
    let period = timing::FEED_GATHER_MS;
    let offset = group as u64 * timing::FEED_GATHER_MS / PARTS as u64;
    last_sent
        .map_or(Millis(0), |last_sent| Millis((last_sent.0 + period - offset) / period * period + offset))
}

/// The base subscriber limit for this replica's role.
fn bound(context: &Stock<'_>) -> usize {
    if !context.leads && !context.votes {
        limits::FEEDS
    } else if context.others.is_empty() {
        limits::LONE_VOTER_FEEDS
    } else if context.leads {
        limits::LEADER_FEEDS
    } else {
        limits::VOTER_FEEDS
    }
}

/// Whether this replica has applied the subscriber's position, or soon will. Under write load, replicas are
/// briefly behind each other, and a log entry with the same index and term will be applied. The index alone
/// is not enough: the subscriber may have entries that were lost here.
fn has(position: &Place, context: &Stock<'_>) -> bool {
    position.index <= context.applied.index || context.log.term_of(position.index) == Some(position.term)
}

/// Whether the subscriber's position is known to conflict with the local term or hash at that index.
fn differs(position: &Place, context: &Stock<'_>) -> bool {
    let term = context.log.term_of(position.index);
    let last = (position.index == context.applied.index).then_some(context.applied.hash);
    let hash = context.recent.at(position.index).or(last);
    position.index > 0 && (term.is_some_and(|term| term != position.term) || !position.may_be(hash))
}

/// The last index that may be sent: the applied index.
fn offered(context: &Stock<'_>) -> u64 {
    if planted!(StaleFeedUncommitted) { context.log.last_index_held() } else { context.applied.index }
}

/// The encoded batch that starts at `next`, and its last index. `None` if the entries have been compacted away.
fn batch(context: &Stock<'_>, next: u64, cache: &mut Shared) -> Option<(u64, Body)> {
    if let Some((_, end, body)) = cache.as_ref().filter(|(first, ..)| *first == next) {
        return Some((*end, body.clone()));
    }

    let last = offered(context);
    let term = context.log.term_of(next - 1)?;
    let entries = context.log.some(next, last, limits::FEED_BATCH_BYTES)?;
    let mut batch = Batch {
        news: context.news,
        after: (next - 1, term),
        entries: entries.into_iter().map(FedEntry::of).collect(),
        hash: None,
    };

    if planted!(StaleFeedUncommitted) {
        batch.news.commit = batch.news.commit.max(batch.end());
    }

    let end = batch.end();
    batch.hash = context.recent.at(end);

    let body = Arc::new(encode(&Feed::Batch(batch)));
    *cache = Some((next, end, body.clone()));
    Some((end, body))
}
