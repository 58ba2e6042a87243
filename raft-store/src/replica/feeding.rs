//! Connects feeds to Raft. A batch from a feeder becomes an append that Raft validates like a leader's, and
//! Raft's response becomes the feed's acknowledgement once it is durable. `installing` handles snapshots.
//!
//! A feed must never look like a leader: it does not change the leader or election state of a voter or
//! learner.

use raft::eraftpb::{Message, MessageType};

use super::Replica;
use crate::disk::Disk;
use crate::feed::follow::{self, Fit, Standing};
use crate::feed::serve::{Feeder, Said, Stock};
use crate::feed::{self, Batch, Feed, News, Place};
use crate::ids::{Millis, NodeId};
use crate::replica::reads::ReadContext;
use crate::{limits, timing, wire};

impl<D: Disk> Replica<D> {
    pub(super) fn take_feed(&mut self, from: NodeId, stream: u64, message: Feed) {
        match message {
            Feed::Subscribe { scope, from: position } => {
                let would_loop = self.follower.feeds_us(from);
                let now = self.now;
                let result = self.with_feeder(|feeder, context| {
                    if would_loop {
                        Err(feed::Reason::Behind)
                    } else {
                        feeder.subscribe(now, (from, stream), (scope, position), context)
                    }
                });

                if let Err(reason) = result {
                    let others = self.feeder.better(reason, &self.others(), self.state.applied_index);
                    self.say(from, stream, &Feed::Refused { reason, others });
                }
            }
            Feed::Batch(batch) => self.take_batch(from, stream, batch),
            Feed::Snapshot(_) => self.refuse(from, "single-message snapshots are not supported"),
            Feed::Piece(chunk) => self.take_piece(from, stream, chunk),
            Feed::Took { index, pieces: chunks, want: response } => {
                self.feeder.took(self.now, from, stream, (index, chunks, response));
            }
            Feed::Ack { index, fits } => self.feeder.acknowledged(self.now, from, stream, (index, fits)),
            Feed::Leave => self.feeder.left(from, stream),
            Feed::Refused { reason, others } if self.follower.is_from(from, stream) => {
                if reason == feed::Reason::Diverged {
                    return self.differs(self.state.applied_index);
                }

                self.follower.refused(self.now, reason, others);
                self.look_for_a_feed();
            }
            Feed::Refused { .. } => {}
            Feed::AskIndex { boot, counter } => self.ask_index(ReadContext { asker: from, boot, counter }),
            Feed::Index { boot, counter, index } => {
                let context = ReadContext { asker: self.config.id, boot, counter };
                self.reads.confirmed(context, index);
                self.hurry(index);
            }
            Feed::Hurry { index } => {
                self.feeder.hurry(from, stream, index);
                self.hurry(index);
            }
            Feed::Lacks { term, base } => self.take_lack(from, term, base),
        }
    }

    /// Notifies the voters and learners that need a snapshot too large for one message, so that they request a feed.
    pub(super) fn tell_who_lacks(&mut self) {
        let peers = self.node.mut_store().take_lacking();
        let notice = Feed::Lacks { term: self.node.raft.term, base: self.node.store().base() };

        if !self.leads() {
            return;
        }

        for peer in peers {
            if self.housekeeping.tells_lack(peer, self.now) {
                self.say(peer, 0, &notice);
            }
        }
    }

    /// Handles the leader's notice that its log starts after `base`. A replica that is behind that index
    /// requests a feed. Once it has caught up, it passes Raft an empty append from the leader. Raft's
    /// response reports the committed index, and is sent only when that data is durable.
    fn take_lack(&mut self, from: NodeId, term: u64, base: u64) {
        let raft = &self.node.raft;
        if self.leader() != Some(from) || raft.term != term || self.leads() {
            return;
        }

        if self.state.applied_index < base {
            self.follower.lacks(self.now);
            return self.look_for_a_feed();
        }

        let kind = MessageType::MsgAppend as i32;
        let append = Message { msg_type: kind, from: from.0, to: raft.id, term, ..Message::default() };
        if let Err(error) = self.node.step(append) {
            self.refuse(from, &error.to_string());
        }
    }

    /// Leaves the feeder or subscribes to a new one, as needed. Called on every tick.
    pub(super) fn look_for_a_feed(&mut self) {
        let status = self.standing();
        let change = self.follower.look(self.now, status, &self.state.members.voters);
        if let Some((feeder, stream)) = change.left {
            self.say(feeder, stream, &Feed::Leave);
        }

        if let Some((feeder, stream)) = change.asked {
            let scope = feed::Scope::Full;
            let from = self.place();
            self.say(feeder, stream, &Feed::Subscribe { scope, from });
        }

        // An observer with neither a feed nor recent Raft messages no longer knows the leader.
        let is_isolated = self.follower.fed().is_none() && status.silent_ms >= timing::FEED_LEADERLESS_MS;
        if is_isolated && !status.member && !status.leads {
            self.node.raft.leader_id = raft::INVALID_ID;
        }
    }

    /// When a round must start even without new input, because messages are being held back until then.
    pub fn due(&self) -> Option<Millis> {
        [self.feeder.due(), self.telling_due()].into_iter().flatten().min()
    }

    /// Sends the pending messages to all subscribers.
    pub(super) fn feed(&mut self) {
        if self.feeder.subscriber_count() == 0 {
            return;
        }

        let now = self.now;
        let messages = self.with_feeder(|feeder, context| feeder.pump(now, context));
        for Said { to, stream, body } in messages {
            self.effects.push(wire::send_feed(&self.config.cluster, (to, stream), &body));
        }
    }

    /// Turns Raft's response to a feed batch into an acknowledgement. The appended entries are durable by now.
    pub(super) fn acknowledge_feed(&mut self, message: &Message) {
        let target =
            if message.reject { self.follower.stream() } else { self.follower.acknowledges(self.now) };
        if let Some((feeder, stream)) = target {
            self.say(feeder, stream, &Feed::Ack { index: message.index, fits: !message.reject });
        }
    }

    /// Keeps both ends of a feed from timing out while its messages wait for a slow disk.
    pub(super) fn keep_feed_alive(&mut self, from: NodeId, stream: u64, message: &Feed) {
        if self.writes.running_ms(self.now) < timing::SLOW_SYNC_MS || !self.follower.is_from(from, stream) {
            return;
        }
        let status = match message {
            Feed::Batch(batch) if batch.is_sound() => batch.news,
            Feed::Piece(chunk) if chunk.is_sound() => chunk.news,
            _ => return,
        };

        self.follower.heard(self.now, status);
        self.learn_leader(status);
        if self.follower.acknowledges(self.now).is_some() {
            self.say(from, stream, &Feed::Ack { index: self.durable_commit(), fits: true });
        }
    }

    /// Records the state hash after an entry is applied, and compares it with the feeder's.
    pub(super) fn compare_with_feeder(&mut self) {
        let index = self.state.applied_index;
        let hash = self.state.hash;
        self.recent.applied(index, hash);

        if !self.follower.agrees(index, hash) && !planted!(FeedsNotCompared) {
            self.differs(index);
        }
    }

    /// Records the time if Raft accepted a message from the current leader.
    pub(super) fn heard_leader(&mut self, kind: Option<MessageType>, term: u64) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
        if matches!(kind, Some(MsgAppend | MsgHeartbeat | MsgSnapshot)) && term == self.node.raft.term {
            self.heard = Some(self.now);
        }
    }

    /// Requests a read index with a feed message, because Raft would not respond to a non-member.
    pub(super) fn ask_for_index(&mut self, context: ReadContext) {
        if let Some(leader) = self.leader() {
            let ReadContext { boot, counter, .. } = context;
            self.say(leader, 0, &Feed::AskIndex { boot, counter });
        }
    }

    /// Asks the feeder to skip batching, because a read here or on a subscriber is waiting for `index`.
    fn hurry(&mut self, index: u64) {
        if index > self.state.applied_index
            && let Some((feeder, _, _)) = self.follower.fed()
            && let Some((_, stream)) = self.follower.stream()
        {
            self.say(feeder, stream, &Feed::Hurry { index });
        }
    }

    /// Sends an observer the read index that Raft confirmed for it.
    pub(super) fn tell_index(&mut self, context: ReadContext, index: u64) {
        let ReadContext { asker, boot, counter } = context;
        self.say(asker, 0, &Feed::Index { boot, counter, index });
    }

    /// Whether this replica is a voter or learner according to its own log.
    pub(super) fn is_member(&self) -> bool {
        self.state.members.contains(self.config.id)
    }

    fn take_batch(&mut self, from: NodeId, stream: u64, batch: Batch) {
        if self.leads() || !self.follower.is_from(from, stream) {
            return self.say(from, stream, &Feed::Leave);
        }
        if !batch.is_sound() {
            return self.refuse(from, "invalid replication batch");
        }

        self.follower.heard(self.now, batch.news);
        let status = batch.news;
        self.learn_leader(status);

        if !batch.entries.is_empty() && self.log.is_disk_full() {
            return self.refuse(from, "the disk is full");
        }

        let raft = &self.node.raft;
        let index = self.durable_commit();

        if batch.is_news() {
            return self.say(from, stream, &Feed::Ack { index, fits: true });
        }

        let expected = batch.hash.map(|hash| (batch.end(), hash));
        let bytes = batch.entries.iter().map(|entry| entry.data.len() as u64).sum();
        match follow::fit(batch, raft.id, raft.term, &raft.raft_log) {
            Fit::Step(message) => {
                self.follower.took(bytes);
                if let Some((end, hash)) = expected.filter(|(end, _)| *end > self.state.applied_index) {
                    self.follower.expect(end, hash);
                }
                self.step_fed(*message, status);
            }
            Fit::Gap => self.say(from, stream, &Feed::Ack { index, fits: false }),
            Fit::Diverged(index) => self.differs(index),
            Fit::Nonsense => self.refuse(from, "invalid replication batch"),
        }
    }

    /// Passes a batch to Raft as a leader's append, then restores the leader and election timer, so that Raft
    /// does not mistake the feeder for a leader.
    pub(super) fn step_fed(&mut self, message: Message, status: News) {
        let raft = &self.node.raft;
        let term = raft.term;
        let leader = raft.leader_id;
        let elapsed = raft.election_elapsed;
        let was_follower = raft.state == raft::StateRole::Follower;

        if let Err(error) = self.node.step(message) {
            self.refuse(NodeId(feed::FEED), &error.to_string());
        }

        let member = self.is_member();
        let raft = &mut self.node.raft;
        let is_unchanged = raft.term == term && was_follower;
        raft.leader_id = if member && is_unchanged { leader } else { raft::INVALID_ID };
        raft.election_elapsed = if member && !is_unchanged { raft.election_elapsed } else { elapsed };
        self.learn_leader(status);
    }

    /// An observer learns the leader's ID from its feed.
    pub(super) fn learn_leader(&mut self, status: News) {
        if self.is_member() || self.leads() {
            return;
        }

        let leader = if status.leader == self.config.id.0 { raft::INVALID_ID } else { status.leader };
        self.node.raft.leader_id = leader;
    }

    /// Reports that this replica and its feeder have diverged, and leaves that feeder.
    fn differs(&mut self, index: u64) {
        let Some((feeder, stream)) = self.follower.differs(self.now, index) else { return };
        tracing::error!(%feeder, index, "this node's state differs from its replication source, which should never happen; \
            replication from that source has stopped. The leader compares all nodes and reports the \
            one that diverged");
        self.say(feeder, stream, &Feed::Leave);

        // The leader that this feeder named may have diverged too, so do not serve reads that it confirmed.
        if !self.is_member() {
            self.node.raft.leader_id = raft::INVALID_ID;
            self.reads.discard_confirmations();
        }
    }

    fn ask_index(&mut self, context: ReadContext) {
        let has_capacity = self.node.raft.pending_read_count() < limits::PENDING_READS;
        if self.leads() && has_capacity {
            self.node.read_index(context.encode());
        }
    }

    fn standing(&self) -> Standing {
        let id = self.config.id;
        let members = &self.state.members;
        let remaining = [&members.voters, &members.learners, &members.learners_next];
        Standing {
            leads: self.leads(),
            member: remaining.iter().any(|list| list.contains(&id)),
            silent_ms: self.now.since(self.heard.unwrap_or(self.begun.unwrap_or(self.now))),
            leader: self.leader(),
            applied: self.state.applied_index,
        }
    }

    /// The number of feeds between this replica and a voter. `None` if its data is not current.
    fn hops(&self) -> Option<u32> {
        let status = self.standing();
        let hops_over_feed = || {
            let (_, status, _) = self.follower.fed()?;
            let near = status.hops + 1 < limits::FEED_HOPS && !self.follower.lags(self.now);
            (near && self.has_news()).then_some(status.hops + 1)
        };

        // A member that hears from the leader but needs a snapshot is not current.
        let needs_snapshot = self.follower.is_lacking(self.now);
        let has_leader =
            self.heard.is_some() && status.silent_ms < timing::FEED_SILENCE_MS && !needs_snapshot;
        if status.leads || (status.member && has_leader) { Some(0) } else { hops_over_feed() }
    }

    /// Whether the feeder is responsive and knows a leader.
    fn has_news(&self) -> bool {
        self.follower.fed().is_some_and(|(_, status, _)| status.leader != 0)
            && !self.follower.is_silent(self.now)
    }

    /// False if the disk is full or has stalled. Subscribers are then better served by another node.
    fn stores_entries(&self) -> bool {
        !self.log.is_disk_full() && self.writes.running_ms(self.now) < timing::FEED_LOST_MS
    }

    fn place(&self) -> Place {
        let state = &self.state;
        Place { index: state.applied_index, term: state.applied_term, hash: state.hash }
    }

    fn others(&self) -> Vec<NodeId> {
        let id = self.config.id;
        let leader = self.leader();
        let voters = self.state.members.voters.iter().copied().filter(|voter| *voter != id);
        let (leading, others): (Vec<_>, Vec<_>) = voters.partition(|voter| Some(*voter) == leader);
        others.into_iter().chain(leading).take(limits::FEED_HINTS).collect()
    }

    fn with_feeder<T>(&mut self, work: impl FnOnce(&mut Feeder, &Stock<'_>) -> T) -> T {
        let mut feeder = std::mem::take(&mut self.feeder);
        let hops = self.hops();
        let is_too_far = hops.is_none() && self.has_news();

        let raft = &self.node.raft;
        let leader = if hops.is_some() { self.leader().map_or(0, |leader| leader.0) } else { 0 };
        let context = Stock {
            log: self.node.store(),
            recent: &self.recent,
            applied: self.place(),
            news: News {
                term: raft.term,
                leader,
                commit: raft.raft_log.committed,
                hops: if is_too_far { limits::FEED_HOPS } else { feeder.comes_from(hops) },
            },
            leads: self.leads(),
            votes: self.state.members.voters.contains(&self.config.id),
            // A leader is never behind, even if its disk is full.
            fresh: hops.is_some() && (self.leads() || self.stores_entries()),
            members: &self.state.members,
            others: self.others(),
            piece_bytes: self.config.feed_piece_bytes,
        };

        let result = work(&mut feeder, &context);
        self.feeder = feeder;
        result
    }

    pub(super) fn say(&mut self, to: NodeId, stream: u64, message: &Feed) {
        self.effects.push(wire::send_feed(&self.config.cluster, (to, stream), &feed::encode(message)));
    }
}
