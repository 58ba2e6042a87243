//! The feeder's side of feeds: which observers it serves, flow control, retransmission, and when to send a
//! snapshot instead of entries. It sends only applied entries, and sees Raft only through `FeederContext`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::recent_hashes::RecentHashes;
use super::transfer::SnapshotTransfer;
use super::{
    Batch, ChunkResponse, FeedEntry, FeedMessage, FeederStatus, LogPosition, RejectReason, Scope,
    TERM_INDEX_LIMIT, encode,
};
use crate::ids::{Millis, NodeId};
use crate::members::Members;
use crate::storage::MemoryStorage;
use crate::{limits, timing};

/// The replica's log and status, as the feeder needs them.
pub(crate) struct FeederContext<'a> {
    pub(crate) log: &'a MemoryStorage,
    pub(crate) recent_hashes: &'a RecentHashes,
    pub(crate) applied: LogPosition,
    pub(crate) status: FeederStatus,
    pub(crate) is_leader: bool,
    pub(crate) is_voter: bool,
    /// The replica is in contact with a leader, through Raft or few enough feeds, so its data is current.
    pub(crate) is_current: bool,
    /// The voters and learners. Writes may be waiting for one of them to catch up.
    pub(crate) members: &'a Members,
    /// The other voters, to suggest to rejected subscribers.
    pub(crate) other_voters: Vec<NodeId>,
    /// The size of a snapshot chunk.
    pub(crate) chunk_bytes: usize,
    pub(crate) timeout_factor: u64,
}

/// Subscribers are split into this many groups with staggered send times, so that they do not all work at once.
const SEND_GROUPS: usize = 4;

/// One subscriber's feed.
struct Subscriber {
    stream: u64,
    /// A serial number, in order of subscription.
    number: usize,
    /// The next index to be sent.
    next_index: u64,
    acked: u64,
    /// The last index and size of each unacknowledged batch.
    in_flight: VecDeque<(u64, u64)>,
    last_sent: Millis,
    /// The status in that message.
    sent_status: Option<FeederStatus>,
    /// The heartbeat interval that the subscriber has requested, while it has all entries.
    idle_heartbeat_ms: Option<u64>,
    last_received: Millis,
    /// When the subscriber was last nearly caught up. `last_progress` is when it last made progress or had everything.
    last_caught_up: Millis,
    last_progress: Millis,
    /// The subscriber is making no progress.
    is_stuck: bool,
    /// The subscriber's disk had no space for a snapshot.
    is_disk_full: bool,
    /// Entries up to this index are sent without the batching delay.
    flush_up_to: u64,
    /// The snapshot transfer in progress.
    transfer: Option<SnapshotTransfer>,
    /// The earliest time to start a snapshot transfer.
    next_transfer: Millis,
    /// Set from the start of a snapshot transfer until the subscriber reaches this index. The log is kept for
    /// it meanwhile.
    catch_up_index: Option<u64>,
    retransmit: Retransmit,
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
    subscribers: BTreeMap<NodeId, Subscriber>,
    stale_since: Option<Millis>,
    /// The total number of subscriptions so far.
    subscriptions: usize,
    /// When entries were last sent to each group of subscribers.
    last_sent: [Option<Millis>; SEND_GROUPS],
    /// When the entries that are held back for batching must be sent.
    due: Option<Millis>,
    /// Rejections to send to evicted subscribers.
    evictions: Vec<Outgoing>,
    /// This replica's last known hop count from a voter.
    hops: Option<u32>,
}

/// One message to be sent.
pub(crate) struct Outgoing {
    pub(crate) to: NodeId,
    pub(crate) stream: u64,
    pub(crate) body: Body,
}

/// An encoded message, which several subscribers may share.
type Body = Arc<Vec<u8>>;

/// The last encoded batch with its first and last index, cached because other subscribers need the same one.
type BatchCache = Option<(u64, u64, Body)>;

impl Feeder {
    /// The number of subscribers.
    pub(crate) fn subscriber_count(&self) -> usize {
        self.subscribers.len()
    }

    /// The hop count to advertise: `hops`, or else the last known value. This keeps a brief loss of contact from
    /// driving all subscribers away. They see that no leader is known, and are dropped only if that persists.
    pub(crate) fn advertised_hops(&mut self, hops: Option<u32>) -> u32 {
        self.hops = hops.or(self.hops);
        self.hops.unwrap_or(limits::FEED_HOPS)
    }

    /// The feeders to suggest to a rejected node: if there is no free slot, the subscribers that have caught
    /// up with `applied`; otherwise, or if none has, the voters.
    pub(crate) fn suggestions(&self, reason: RejectReason, voters: &[NodeId], applied: u64) -> Vec<NodeId> {
        let caught_up = self
            .subscribers
            .iter()
            .filter(|(_, subscriber)| subscriber.has_caught_up(applied))
            .map(|(id, _)| *id);
        let caught_up: Vec<NodeId> = caught_up.take(limits::SUGGESTED_FEEDERS).collect();
        if reason == RejectReason::Full && !caught_up.is_empty() { caught_up } else { voters.to_vec() }
    }

    /// Accepts a subscription, or returns the reason for rejecting it.
    pub(crate) fn subscribe(
        &mut self,
        now: Millis,
        (from, stream): (NodeId, u64),
        (scope, position): (Scope, LogPosition),
        context: &FeederContext<'_>,
    ) -> Result<(), RejectReason> {
        // Ignore duplicate and delayed requests: each stream is requested once, and stream IDs increase.
        // Restarting the feed would lose the data in flight.
        if self.subscribers.get(&from).is_some_and(|subscriber| subscriber.stream >= stream) {
            return Ok(());
        }

        self.subscribers.remove(&from);

        if scope != Scope::Full {
            Err(RejectReason::ScopeNotServed)
        } else if !context.is_current || context.applied.index == 0 || !has_position(&position, context) {
            Err(RejectReason::Behind)
        } else if has_diverged(&position, context) {
            Err(RejectReason::Diverged)
        } else if !self.find_slot(now, from, context) {
            Err(RejectReason::Full)
        } else {
            self.stale_since = None;
            self.subscribers.insert(from, Subscriber::new(now, (stream, self.subscriptions), position.index));
            self.subscriptions += 1;
            Ok(())
        }
    }

    /// Finds a slot for a subscriber. A voter or learner always gets one: it may have no other reachable
    /// feeder, and commits may depend on it.
    fn find_slot(&mut self, now: Millis, node: NodeId, context: &FeederContext<'_>) -> bool {
        let is_free =
            self.subscribers.len() < self.subscriber_limit(context) || context.members.contains(node);
        is_free || self.evict_lagging(now, context)
    }

    /// The current subscriber limit. Voters and learners get extra slots. So do snapshot receivers, because a
    /// transfer can take long and they cannot feed others until they catch up.
    fn subscriber_limit(&self, context: &FeederContext<'_>) -> usize {
        let is_receiving = |(id, subscriber): &(&NodeId, &Subscriber)| {
            subscriber.is_in_snapshot() && !context.members.contains(**id)
        };
        let member_count = self.subscribers.keys().filter(|id| context.members.contains(**id)).count();
        base_limit(context)
            + member_count
            + self.subscribers.iter().filter(is_receiving).count().min(limits::SNAPSHOT_TRANSFERS)
    }

    /// Evicts a lagging subscriber, so that slow nodes do not lock out all others. One that is receiving or
    /// waiting for a snapshot does not count as lagging, unless its disk had no space.
    fn evict_lagging(&mut self, now: Millis, context: &FeederContext<'_>) -> bool {
        let is_lagging = |(id, subscriber): &(&NodeId, &Subscriber)| {
            let is_late = subscriber.is_disk_full
                || now.since(subscriber.last_caught_up) >= timing::SUBSCRIBER_EVICTION_MS;
            is_late && !context.members.contains(**id)
        };
        let slowest = self
            .subscribers
            .iter()
            .filter(is_lagging)
            .min_by_key(|(_, subscriber)| subscriber.acked)
            .map(|(to, _)| *to);
        let Some(to) = slowest else { return false };
        if self.subscribers.len() > self.subscriber_limit(context) {
            return false;
        }
        let Some(subscriber) = self.subscribers.remove(&to) else { return false };

        let others = self.suggestions(RejectReason::Full, &context.other_voters, context.applied.index);
        self.evictions.push(subscriber.rejection(to, RejectReason::Full, &others));
        true
    }

    /// Handles a subscriber's acknowledgement.
    pub(crate) fn handle_ack(&mut self, now: Millis, from: NodeId, stream: u64, (index, fits): (u64, bool)) {
        let is_valid_ack =
            |subscriber: &&mut Subscriber| subscriber.stream == stream && index < TERM_INDEX_LIMIT;
        let Some(subscriber) = self.subscribers.get_mut(&from).filter(is_valid_ack) else { return };

        subscriber.last_received = now;
        subscriber.idle_heartbeat_ms = None;
        if index > subscriber.acked {
            subscriber.acked = index;
            subscriber.last_progress = now;
            subscriber.retransmit.delay_ms = timing::RETRANSMIT_DELAY_MS;
        }

        while subscriber.in_flight.front().is_some_and(|(end, _)| *end <= index) {
            subscriber.in_flight.pop_front();
        }

        if subscriber.transfer.as_ref().is_some_and(|transfer| transfer.index() <= index) {
            subscriber.transfer = None;
            subscriber.next_index = subscriber.next_index.max(index + 1);
        }

        if !fits && subscriber.transfer.is_none() {
            subscriber.resend_after(now, index);
        }
    }

    /// Handles the acknowledgement of a subscriber that has caught up.
    pub(crate) fn handle_idle(
        &mut self,
        now: Millis,
        from: NodeId,
        stream: u64,
        index: u64,
        heartbeat_ms: u64,
    ) {
        self.handle_ack(now, from, stream, (index, true));

        if let Some(subscriber) = self.subscribers.get_mut(&from)
            && subscriber.stream == stream
        {
            let heartbeat_ms = heartbeat_ms.clamp(timing::FEED_HEARTBEAT_MS, timing::QUIET_FEED_HEARTBEAT_MS);
            subscriber.idle_heartbeat_ms = Some(heartbeat_ms);
        }
    }

    /// When the next heartbeat is due.
    pub(crate) fn next_heartbeat(&self) -> Option<Millis> {
        self.subscribers.values().map(Subscriber::next_heartbeat).min()
    }

    /// Removes a subscriber that has left, if the stream ID matches.
    pub(crate) fn unsubscribe(&mut self, from: NodeId, stream: u64) {
        if self.subscribers.get(&from).is_some_and(|subscriber| subscriber.stream == stream) {
            self.subscribers.remove(&from);
        }
    }

    /// Handles a subscriber's response to snapshot chunks.
    pub(crate) fn handle_chunk_ack(
        &mut self,
        now: Millis,
        from: NodeId,
        stream: u64,
        (index, chunks, response): (u64, u64, ChunkResponse),
    ) {
        let Some(subscriber) =
            self.subscribers.get_mut(&from).filter(|subscriber| subscriber.stream == stream)
        else {
            return;
        };

        subscriber.last_received = now;
        let Some(transfer) = subscriber.transfer.as_mut().filter(|transfer| transfer.index() == index) else {
            return;
        };
        match response {
            ChunkResponse::More | ChunkResponse::Missing => {
                transfer.handle_ack(now, chunks, response == ChunkResponse::Missing);
                subscriber.is_disk_full &= chunks == 0;
            }
            ChunkResponse::DiskFull => {
                subscriber.cancel_transfer(Millis(now.0 + timing::DISK_FULL_RETRY_MS));
                subscriber.is_disk_full = true;
            }
        }
    }

    /// Records that a read on a subscriber is waiting for this index.
    pub(crate) fn flush(&mut self, from: NodeId, stream: u64, index: u64) {
        if let Some(subscriber) =
            self.subscribers.get_mut(&from).filter(|subscriber| subscriber.stream == stream)
        {
            subscriber.flush_up_to = subscriber.flush_up_to.max(index);
        }
    }

    /// For each subscriber, the first index that the log should keep, memory permitting.
    pub(crate) fn needed_indexes(&self) -> impl Iterator<Item = u64> + '_ {
        self.subscribers.values().map(|subscriber| {
            subscriber.transfer.as_ref().map_or(subscriber.acked, SnapshotTransfer::index) + 1
        })
    }

    /// When the entries that are held back for batching must be sent.
    pub(crate) fn due(&self) -> Option<Millis> {
        self.due.filter(|_| !self.subscribers.is_empty())
    }

    /// Returns all messages to send now. Entries are batched briefly and sent to many subscribers at once,
    /// because each batch costs every subscriber a message and a sync.
    pub(crate) fn poll(&mut self, now: Millis, context: &FeederContext<'_>) -> Vec<Outgoing> {
        for subscriber in self.subscribers.values_mut() {
            subscriber.update_progress(now, context);
        }

        let mut messages = self.drop_subscribers(now, context);
        let mut cache: BatchCache = None;
        let mut transfers =
            self.subscribers.values().filter(|subscriber| subscriber.transfer.is_some()).count();
        let send_times: Vec<Millis> =
            (0..SEND_GROUPS).map(|group| next_send_time(group, self.last_sent[group])).collect();
        self.due = None;

        for (to, subscriber) in &mut self.subscribers {
            let send_time = send_times[subscriber.number % SEND_GROUPS];
            let mut bodies = Vec::new();
            if now >= send_time || subscriber.flush_up_to >= subscriber.next_index {
                bodies = subscriber.take_batches(context, &mut cache);
            } else if subscriber.has_entries_to_send(context) {
                self.due = Some(self.due.map_or(send_time, |due| due.min(send_time)));
            }

            if !bodies.is_empty() {
                self.last_sent[subscriber.number % SEND_GROUPS] = Some(now);
            }

            if subscriber.needs_snapshot(context)
                && now >= subscriber.next_transfer
                && transfers < limits::SNAPSHOT_TRANSFERS
            {
                transfers += 1;
                subscriber.start_transfer(now, context);
            }

            if let Some(transfer) = &mut subscriber.transfer {
                bodies.extend(
                    transfer.messages(now, context.status, context.chunk_bytes).into_iter().map(Arc::new),
                );
            }

            if bodies.is_empty() && subscriber.needs_heartbeat(now, context.status) {
                bodies.push(subscriber.heartbeat(context));
            }
            if !bodies.is_empty() {
                subscriber.last_sent = now;
                subscriber.sent_status = Some(context.status);
            }

            let stream = subscriber.stream;
            messages.extend(bodies.into_iter().map(|body| Outgoing { to: *to, stream, body }));
        }

        messages
    }

    /// Drops subscribers that timed out or exceed the limit, and all of them if this replica is stale.
    fn drop_subscribers(&mut self, now: Millis, context: &FeederContext<'_>) -> Vec<Outgoing> {
        // A snapshot receiver writes chunks as they arrive, and is silent while its disk stalls. The transfer
        // has its own timeout.
        self.subscribers.retain(|_, subscriber| {
            subscriber.transfer.is_some()
                || now.since(subscriber.last_received)
                    < timing::SUBSCRIBER_TIMEOUT_MS * context.timeout_factor
        });
        self.stale_since = if context.is_current { None } else { self.stale_since.or(Some(now)) };

        let is_stale = self
            .stale_since
            .is_some_and(|at| now.since(at) >= timing::FEED_STALE_MS * context.timeout_factor);
        let (limit, reason) = if is_stale {
            (0, RejectReason::Behind)
        } else {
            (self.subscriber_limit(context), RejectReason::Full)
        };

        let mut messages = std::mem::take(&mut self.evictions);
        let surplus = self.subscribers.len().saturating_sub(limit);
        if surplus == 0 {
            return messages;
        }

        // Keep snapshot receivers until they catch up, because they would have to start over elsewhere.
        let is_evictable = |(id, subscriber): &(&NodeId, &Subscriber)| {
            is_stale || !(subscriber.is_in_snapshot() || context.members.contains(**id))
        };
        let with_rank =
            |(id, subscriber): (&NodeId, &Subscriber)| (subscriber.rank(context.applied.index), *id);
        let mut candidates: Vec<_> = self.subscribers.iter().filter(is_evictable).map(with_rank).collect();

        // Prefer to keep caught-up subscribers, which can serve the evicted ones and are suggested to them.
        // The oldest subscribers feed the most nodes.
        candidates.sort_unstable();
        let candidates = candidates.into_iter().rev().take(surplus);
        let evicted: Vec<_> =
            candidates.filter_map(|(_, id)| Some((id, self.subscribers.remove(&id)?))).collect();
        let others = self.suggestions(reason, &context.other_voters, context.applied.index);
        messages
            .extend(evicted.into_iter().map(|(to, subscriber)| subscriber.rejection(to, reason, &others)));

        messages
    }
}

impl Subscriber {
    fn new(now: Millis, (stream, number): (u64, usize), acked: u64) -> Subscriber {
        Subscriber {
            stream,
            number,
            next_index: acked + 1,
            acked,
            in_flight: VecDeque::new(),
            // Zero, so that the first message is sent immediately.
            last_sent: Millis(0),
            sent_status: None,
            idle_heartbeat_ms: None,
            last_received: now,
            last_caught_up: now,
            last_progress: now,
            is_stuck: false,
            is_disk_full: false,
            flush_up_to: 0,
            transfer: None,
            next_transfer: Millis(0),
            catch_up_index: None,
            retransmit: Retransmit { after: 0, at: Millis(0), delay_ms: timing::RETRANSMIT_DELAY_MS },
        }
    }

    /// Whether the subscriber is receiving a snapshot, or has not caught up since it received one.
    fn is_in_snapshot(&self) -> bool {
        self.transfer.is_some() || self.catch_up_index.is_some()
    }

    /// Whether other nodes can be redirected to this subscriber.
    fn has_caught_up(&self, applied: u64) -> bool {
        let is_near = self.acked > 0 && self.acked + limits::SUBSCRIBER_LAG_ENTRIES >= applied;
        is_near && !self.is_in_snapshot() && !self.is_stuck
    }

    /// The sort key for keeping subscribers: caught-up ones first, oldest first, then the others by their progress.
    fn rank(&self, applied: u64) -> (bool, u64) {
        if self.has_caught_up(applied) { (false, self.number as u64) } else { (true, u64::MAX - self.acked) }
    }

    /// The rejection message that ends this feed.
    fn rejection(&self, to: NodeId, reason: RejectReason, others: &[NodeId]) -> Outgoing {
        let message = FeedMessage::Rejected { reason, others: others.to_vec() };
        Outgoing { to, stream: self.stream, body: Arc::new(encode(&message)) }
    }

    fn next_heartbeat(&self) -> Millis {
        // Only a heartbeat reveals that the last batch was lost.
        let has_everything = self.acked + 1 >= self.next_index;

        match self.idle_heartbeat_ms {
            // At the same time for all subscribers, which wakes the feeder once.
            Some(interval_ms) if has_everything => {
                Millis((self.last_sent.0 + 1).next_multiple_of(interval_ms))
            }
            _ => Millis(self.last_sent.0 + timing::FEED_HEARTBEAT_MS),
        }
    }

    fn needs_heartbeat(&self, now: Millis, status: FeederStatus) -> bool {
        // A new commit index travels with its entries.
        let has_changed =
            self.sent_status.is_some_and(|sent| FeederStatus { commit: status.commit, ..sent } != status);

        now >= self.next_heartbeat() || (self.idle_heartbeat_ms.is_some() && has_changed)
    }

    fn has_credit(&self) -> bool {
        self.in_flight.iter().map(|(_, bytes)| bytes).sum::<u64>() < limits::FEED_CREDIT_BYTES
    }

    /// Resumes sending after `index`. Retransmissions from the same index back off, because several batches
    /// may be rejected.
    fn resend_after(&mut self, now: Millis, index: u64) {
        let Retransmit { after, at, delay_ms } = self.retransmit;
        if after == index && now.since(at) < delay_ms {
            return;
        }

        let delay_ms =
            if after == index { (delay_ms * 2).min(timing::MAX_RETRANSMIT_DELAY_MS) } else { delay_ms };
        self.retransmit = Retransmit { after: index, at: now, delay_ms };
        self.next_index = index + 1;
        self.in_flight.clear();
    }

    /// Cancels a stalled snapshot transfer, and tracks whether the subscriber has caught up.
    fn update_progress(&mut self, now: Millis, context: &FeederContext<'_>) {
        if self.transfer.as_ref().is_some_and(|transfer| transfer.is_stuck(now, context.timeout_factor)) {
            self.cancel_transfer(now);
        }

        let needs_snapshot = self.needs_snapshot(context);
        let is_being_served = self.transfer.is_some() || (needs_snapshot && now >= self.next_transfer);

        if self.acked >= context.applied.index {
            self.last_progress = now;
        }

        // A subscriber with a full disk keeps responding, but stores nothing.
        let is_progressing = now.since(self.last_progress) < timing::FEED_LAG_MS;
        if is_being_served
            || (!needs_snapshot
                && is_progressing
                && self.acked + limits::SUBSCRIBER_LAG_ENTRIES >= context.applied.index)
        {
            self.last_caught_up = now;
        }

        self.is_stuck = !is_being_served && !is_progressing;
        if self.transfer.is_none() {
            self.catch_up_index = self.catch_up_index.map(|index| index.min(context.applied.index));
            self.catch_up_index.take_if(|index| *index <= self.acked);
        }
    }

    /// Cancels the snapshot transfer. The next one starts no earlier than `not_before`.
    fn cancel_transfer(&mut self, not_before: Millis) {
        self.transfer = None;
        self.catch_up_index = None;
        self.next_transfer = not_before;
        self.next_index = self.acked + 1;
    }

    /// Whether there are entries that could be sent.
    fn has_entries_to_send(&self, context: &FeederContext<'_>) -> bool {
        self.transfer.is_none()
            && self.next_index <= last_sendable_index(context)
            && self.has_credit()
            && !self.needs_snapshot(context)
    }

    /// Builds the next batches, as far as the log has the entries and flow control allows.
    fn take_batches(&mut self, context: &FeederContext<'_>, cache: &mut BatchCache) -> Vec<Body> {
        let mut bodies = Vec::new();
        while self.transfer.is_none() && self.has_credit() && self.next_index <= last_sendable_index(context)
        {
            let Some((end, body)) = batch(context, self.next_index, cache) else { break };
            self.in_flight.push_back((end, body.len() as u64));
            self.next_index = end + 1;
            bodies.push(body);
        }

        bodies
    }

    /// Whether the entries that the subscriber needs next have been compacted away.
    fn needs_snapshot(&self, context: &FeederContext<'_>) -> bool {
        self.transfer.is_none()
            && self.next_index <= context.applied.index
            && context.log.term_of(self.next_index - 1).is_none()
    }

    fn start_transfer(&mut self, now: Millis, context: &FeederContext<'_>) {
        let transfer = SnapshotTransfer::new(now, context.log.state_to_feed());
        self.next_index = transfer.index() + 1;
        self.in_flight.clear();
        // `update_progress` lowers this to the applied index once the transfer has ended.
        self.catch_up_index = Some(u64::MAX);
        self.transfer = Some(transfer);
    }

    /// A heartbeat: an empty batch, which also reveals whether earlier batches were lost.
    fn heartbeat(&self, context: &FeederContext<'_>) -> Body {
        let last_sent_index = self.next_index - 1;
        let is_applied = self.transfer.is_none() && last_sent_index <= context.applied.index;
        let term = if is_applied { context.log.term_of(last_sent_index) } else { None };
        let after = term.map_or((0, 0), |term| (last_sent_index, term));
        Arc::new(encode(&FeedMessage::Batch(Batch {
            status: context.status,
            after,
            entries: Vec::new(),
            hash: None,
        })))
    }
}

/// The next send time of a subscriber group that was last served at `last_sent`. The groups' times are evenly staggered.
fn next_send_time(group: usize, last_sent: Option<Millis>) -> Millis {
    let period = timing::FEED_BATCH_DELAY_MS;
    let offset = group as u64 * timing::FEED_BATCH_DELAY_MS / SEND_GROUPS as u64;
    last_sent
        .map_or(Millis(0), |last_sent| Millis((last_sent.0 + period - offset) / period * period + offset))
}

/// The base subscriber limit for this replica's role.
fn base_limit(context: &FeederContext<'_>) -> usize {
    if !context.is_leader && !context.is_voter {
        limits::FEEDS
    } else if context.other_voters.is_empty() {
        limits::SOLE_VOTER_FEEDS
    } else if context.is_leader {
        limits::LEADER_FEEDS
    } else {
        limits::VOTER_FEEDS
    }
}

/// Whether this replica has applied the subscriber's position, or soon will. Under write load, replicas are
/// briefly behind each other, and a log entry with the same index and term will be applied. The index alone
/// is not enough: the subscriber may have entries that were lost here.
fn has_position(position: &LogPosition, context: &FeederContext<'_>) -> bool {
    position.index <= context.applied.index || context.log.term_of(position.index) == Some(position.term)
}

/// Whether the subscriber's position is known to conflict with the local term or hash at that index.
fn has_diverged(position: &LogPosition, context: &FeederContext<'_>) -> bool {
    let term = context.log.term_of(position.index);
    let applied_hash = (position.index == context.applied.index).then_some(context.applied.hash);
    let hash = context.recent_hashes.hash_at(position.index).or(applied_hash);
    position.index > 0 && (term.is_some_and(|term| term != position.term) || !position.matches_hash(hash))
}

/// The last index that may be sent: the applied index.
fn last_sendable_index(context: &FeederContext<'_>) -> u64 {
    if planted!(StaleFeedUncommitted) { context.log.last_stored_index() } else { context.applied.index }
}

/// The encoded batch that starts at `next`, and its last index. `None` if the entries have been compacted away.
fn batch(context: &FeederContext<'_>, next: u64, cache: &mut BatchCache) -> Option<(u64, Body)> {
    if let Some((_, end, body)) = cache.as_ref().filter(|(first, ..)| *first == next) {
        return Some((*end, body.clone()));
    }

    let last = last_sendable_index(context);
    let term = context.log.term_of(next - 1)?;
    let entries = context.log.entries_in(next, last, limits::FEED_BATCH_BYTES)?;
    let mut batch = Batch {
        status: context.status,
        after: (next - 1, term),
        entries: entries.into_iter().map(FeedEntry::from_raft).collect(),
        hash: None,
    };

    if planted!(StaleFeedUncommitted) {
        batch.status.commit = batch.status.commit.max(batch.end());
    }

    let end = batch.end();
    batch.hash = context.recent_hashes.hash_at(end);

    let body = Arc::new(encode(&FeedMessage::Batch(batch)));
    *cache = Some((next, end, body.clone()));
    Some((end, body))
}
