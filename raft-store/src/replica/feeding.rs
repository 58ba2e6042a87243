//! Connects feeds to Raft. A batch from a feeder becomes an append that Raft validates like a leader's, and
//! Raft's response becomes the feed's acknowledgement once it is durable. `installing` handles snapshots.
//!
//! A feed must never look like a leader: it does not change the leader or election state of a voter or
//! learner.

use raft::eraftpb::{Message, MessageType};

use super::Replica;
use crate::disk::Disk;
use crate::feed::follow::{self, BatchCheck, ReplicaStatus};
use crate::feed::serve::{Feeder, FeederContext, Outgoing};
use crate::feed::{self, Batch, FeedMessage, FeederStatus, LogPosition};
use crate::ids::{Millis, NodeId};
use crate::replica::reads::ReadContext;
use crate::{limits, timing, version, wire};

impl<D: Disk> Replica<D> {
    pub(super) fn handle_feed_message(&mut self, from: NodeId, stream: u64, message: FeedMessage) {
        match message {
            FeedMessage::Subscribe { scope, from: position } => {
                let would_loop = self.follower.is_fed_by(from);
                let now = self.now;
                let result = self.with_feeder(|feeder, context| {
                    if would_loop {
                        Err(feed::RejectReason::Behind)
                    } else {
                        feeder.subscribe(now, (from, stream), (scope, position), context)
                    }
                });

                if let Err(reason) = result {
                    let others =
                        self.feeder.suggestions(reason, &self.other_voters(), self.state.applied_index);
                    self.send_feed(from, stream, &FeedMessage::Rejected { reason, others });
                }
            }
            FeedMessage::Batch(batch) => self.handle_batch(from, stream, batch),
            FeedMessage::Snapshot(_) => self.reject(from, "single-message snapshots are not supported"),
            FeedMessage::Chunk(chunk) => self.handle_chunk(from, stream, chunk),
            FeedMessage::ChunkAck { index, chunks, response } => {
                self.feeder.handle_chunk_ack(self.now, from, stream, (index, chunks, response));
            }
            FeedMessage::Ack { index, fits } => self.feeder.handle_ack(self.now, from, stream, (index, fits)),
            FeedMessage::Idle { index, heartbeat_ms } => {
                self.feeder.handle_idle(self.now, from, stream, index, heartbeat_ms);
            }
            FeedMessage::Leave => self.feeder.unsubscribe(from, stream),
            FeedMessage::Rejected { reason, others } if self.follower.is_from(from, stream) => {
                if reason == feed::RejectReason::Diverged {
                    return self.report_divergence(self.state.applied_index);
                }

                self.follower.handle_rejection(self.now, reason, others);
                self.update_subscription();
            }
            FeedMessage::Rejected { .. } => {}
            FeedMessage::ReadIndexRequest { boot, counter } => {
                self.handle_read_index_request(ReadContext { requester: from, boot, counter })
            }
            FeedMessage::ReadIndexResponse { boot, counter, index } => {
                let context = ReadContext { requester: self.config.id, boot, counter };
                self.reads.confirm(context, index);
                self.request_flush(index);
            }
            FeedMessage::Flush { index } => {
                self.feeder.flush(from, stream, index);
                self.request_flush(index);
            }
            FeedMessage::SnapshotNeeded { term, base } => self.handle_snapshot_notice(from, term, base),
        }
    }

    /// Notifies the voters and learners that need a snapshot too large for one message, so that they request a feed.
    pub(super) fn send_snapshot_notices(&mut self) {
        let peers = self.node.mut_store().take_snapshot_requests();
        let notice =
            FeedMessage::SnapshotNeeded { term: self.node.raft.term, base: self.node.store().base() };

        if !self.is_leader() {
            return;
        }

        for peer in peers {
            if self.housekeeping.claim_snapshot_notice(peer, self.now) {
                self.send_feed(peer, 0, &notice);
            }
        }
    }

    /// Handles the leader's notice that its log starts after `base`. A replica that is behind that index
    /// requests a feed. Once it has caught up, it passes Raft an empty append from the leader. Raft's
    /// response reports the committed index, and is sent only when that data is durable.
    fn handle_snapshot_notice(&mut self, from: NodeId, term: u64, base: u64) {
        let raft = &self.node.raft;
        if self.leader() != Some(from) || raft.term != term || self.is_leader() {
            return;
        }

        if self.state.applied_index < base {
            self.follower.record_snapshot_needed(self.now);
            return self.update_subscription();
        }

        let kind = MessageType::MsgAppend as i32;
        let append = Message { msg_type: kind, from: from.0, to: raft.id, term, ..Message::default() };
        if let Err(error) = self.node.step(append) {
            self.reject(from, &error.to_string());
        }
    }

    /// Leaves the feeder or subscribes to a new one, as needed. Called on every tick.
    pub(super) fn update_subscription(&mut self) {
        let status = self.replica_status();
        // The leader's appends do not reach the volatile state, so a member then needs a feed like an observer.
        let feed_status =
            ReplicaStatus { is_member: status.is_member && !self.follows_in_memory(), ..status };
        let change = self.follower.select_feeder(self.now, feed_status, &self.state.members.voters);
        if let Some((feeder, stream)) = change.left {
            self.send_feed(feeder, stream, &FeedMessage::Leave);
        }

        if let Some((feeder, stream)) = change.subscribed {
            let scope = feed::Scope::Full;
            let from = self.feed_position();
            self.send_feed(feeder, stream, &FeedMessage::Subscribe { scope, from });
        }

        // An observer with neither a feed nor recent Raft messages no longer knows the leader.
        let is_isolated = self.follower.feeder_status().is_none()
            && status.silent_ms >= timing::FEED_LEADERLESS_MS * self.timeout_factor;
        if is_isolated && !status.is_member && !status.is_leader {
            self.node.raft.leader_id = raft::INVALID_ID;
        }
    }

    /// When a round must start even without new input, because messages are being held back until then.
    pub fn due(&self) -> Option<Millis> {
        [self.feeder.due(), self.commit_notice_due()].into_iter().flatten().min()
    }

    /// Until this time or the next input, the replica needs no ticks: it is an observer with nothing to do. A driver
    /// may ignore this. [`Replica::due`] still applies.
    pub fn idle_until(&self) -> Option<Millis> {
        let feeder_deadline = self.follower.idle_deadline()?;
        let has_disk_work = !self.is_disk_idle()
            || self.lacks_space()
            || self.partial_snapshot.is_some()
            || self.log.if_idle()?.has_snapshot_work();
        if self.is_member() || has_disk_work || !self.reads.is_empty() {
            return None;
        }

        let has_unstored_commit = self.durable_commit() > self.log.hard_state().commit;
        let commit_due = has_unstored_commit.then(|| self.writes.commit_due());
        [Some(feeder_deadline), commit_due, self.feeder.next_heartbeat()].into_iter().flatten().min()
    }

    /// Sends the pending messages to all subscribers.
    pub(super) fn serve_subscribers(&mut self) {
        if self.feeder.subscriber_count() == 0 {
            return;
        }

        let now = self.now;
        let messages = self.with_feeder(|feeder, context| feeder.poll(now, context));
        for Outgoing { to, stream, body } in messages {
            self.effects.push(wire::send_feed(&self.config.cluster, (to, stream), &body));
        }
    }

    /// Turns Raft's response to a feed batch into an acknowledgement. The appended entries are durable by now.
    pub(super) fn acknowledge_feed(&mut self, message: &Message) {
        let target =
            if message.reject { self.follower.stream() } else { self.follower.take_due_ack(self.now) };
        let Some((feeder, stream)) = target else { return };

        let index = message.index;
        let may_idle = !message.reject && !self.is_member() && self.state.version >= version::IDLE_FEEDS;
        if may_idle && let Some(heartbeat_ms) = self.follower.request_idle(index) {
            self.send_feed(feeder, stream, &FeedMessage::Idle { index, heartbeat_ms });
        } else {
            self.send_feed(feeder, stream, &FeedMessage::Ack { index, fits: !message.reject });
        }
    }

    /// Keeps both ends of a feed from timing out while its messages wait for a slow disk.
    pub(super) fn keep_feed_alive(&mut self, from: NodeId, stream: u64, message: &FeedMessage) {
        if self.writes.running_ms(self.now) < timing::SLOW_SYNC_MS || !self.follower.is_from(from, stream) {
            return;
        }

        let status = match message {
            FeedMessage::Batch(batch) if batch.is_valid() => batch.status,
            FeedMessage::Chunk(chunk) if chunk.is_valid() => chunk.status,
            _ => return,
        };

        self.follower.record_status(self.now, status);
        self.learn_leader(status);
        if self.follower.take_due_ack(self.now).is_some() {
            self.send_feed(from, stream, &FeedMessage::Ack { index: self.durable_commit(), fits: true });
        }
    }

    /// Records the state hash after an entry is applied, and compares it with the feeder's.
    pub(super) fn compare_with_feeder(&mut self) {
        let index = self.state.applied_index;
        let hash = self.state.hash;
        self.recent_hashes.record(index, hash);

        if !self.follower.check_hash(index, hash) && !planted!(FeedsNotCompared) {
            self.report_divergence(index);
        }
    }

    /// Records the time if Raft accepted a message from the current leader.
    pub(super) fn record_leader_contact(&mut self, kind: Option<MessageType>, term: u64) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot};
        if matches!(kind, Some(MsgAppend | MsgHeartbeat | MsgSnapshot)) && term == self.node.raft.term {
            self.last_leader_contact = Some(self.now);
        }
    }

    /// Requests a read index with a feed message, because Raft would not respond to a non-member.
    pub(super) fn request_read_index(&mut self, leader: NodeId, context: ReadContext) {
        let ReadContext { boot, counter, .. } = context;
        self.send_feed(leader, 0, &FeedMessage::ReadIndexRequest { boot, counter });
    }

    /// Asks the feeder to skip batching, because a read here or on a subscriber is waiting for `index`.
    fn request_flush(&mut self, index: u64) {
        if index > self.state.applied_index
            && let Some((feeder, _, _)) = self.follower.feeder_status()
            && let Some((_, stream)) = self.follower.stream()
        {
            self.send_feed(feeder, stream, &FeedMessage::Flush { index });
        }
    }

    /// Sends an observer the read index that Raft confirmed for it.
    pub(super) fn send_read_index(&mut self, context: ReadContext, index: u64) {
        let ReadContext { requester, boot, counter } = context;
        self.send_feed(requester, 0, &FeedMessage::ReadIndexResponse { boot, counter, index });
    }

    /// Whether this replica is a voter or learner according to its own log.
    pub(super) fn is_member(&self) -> bool {
        self.state.members.contains(self.config.id)
    }

    fn handle_batch(&mut self, from: NodeId, stream: u64, batch: Batch) {
        if self.is_leader() || !self.follower.is_from(from, stream) {
            return self.send_feed(from, stream, &FeedMessage::Leave);
        }
        if !batch.is_valid() {
            return self.reject(from, "invalid replication batch");
        }

        self.follower.record_status(self.now, batch.status);
        let status = batch.status;
        self.learn_leader(status);

        if !batch.entries.is_empty() && self.log.is_disk_full() {
            return self.reject(from, "the disk is full");
        }

        let raft = &self.node.raft;
        let index = self.durable_commit();
        if batch.is_status_only() {
            return self.send_feed(from, stream, &FeedMessage::Ack { index, fits: true });
        }

        let expected_hash = batch.hash.map(|hash| (batch.end(), hash));
        let bytes = batch.data_bytes();
        match follow::check_batch(batch, raft.id, raft.term, &raft.raft_log) {
            BatchCheck::Step(message) => {
                self.follower.record_batch(bytes);
                if let Some((end, hash)) = expected_hash.filter(|(end, _)| *end > self.state.applied_index) {
                    self.follower.expect_hash(end, hash);
                }
                self.step_feed_append(*message, status);
            }
            BatchCheck::Gap => self.send_feed(from, stream, &FeedMessage::Ack { index, fits: false }),
            BatchCheck::Diverged(index) => self.report_divergence(index),
            BatchCheck::Invalid => self.reject(from, "invalid replication batch"),
        }
    }

    /// Passes a batch to Raft as a leader's append, then restores the leader and election timer, so that Raft
    /// does not mistake the feeder for a leader.
    pub(super) fn step_feed_append(&mut self, message: Message, status: FeederStatus) {
        let raft = &self.node.raft;
        let term = raft.term;
        let leader = raft.leader_id;
        let elapsed = raft.election_elapsed;
        let was_follower = raft.state == raft::StateRole::Follower;

        if let Err(error) = self.node.step(message) {
            self.reject(NodeId(feed::FEED_NODE_ID), &error.to_string());
        }

        let is_member = self.is_member();
        let raft = &mut self.node.raft;
        let is_unchanged = raft.term == term && was_follower;
        raft.leader_id = if is_member && is_unchanged { leader } else { raft::INVALID_ID };
        raft.election_elapsed = if is_member && !is_unchanged { raft.election_elapsed } else { elapsed };
        self.learn_leader(status);
    }

    /// An observer learns the leader's ID from its feed.
    pub(super) fn learn_leader(&mut self, status: FeederStatus) {
        if self.is_member() || self.is_leader() {
            return;
        }

        let leader = if status.leader == self.config.id.0 { raft::INVALID_ID } else { status.leader };
        self.node.raft.leader_id = leader;
    }

    /// Reports that this replica and its feeder have diverged, and leaves that feeder.
    pub(super) fn report_divergence(&mut self, index: u64) {
        let Some((feeder, stream)) = self.follower.record_divergence(self.now, index) else { return };
        tracing::error!(%feeder, index, "this node's state differs from its replication source, which should never happen; \
            replication from that source has stopped. The leader compares all nodes and reports the \
            one that diverged");
        self.send_feed(feeder, stream, &FeedMessage::Leave);

        // The leader that this feeder named may have diverged too, so do not serve reads that it confirmed.
        if !self.is_member() {
            self.node.raft.leader_id = raft::INVALID_ID;
        }
        if !self.is_member() || self.follows_in_memory() {
            self.reads.discard_confirmations();
        }
    }

    fn handle_read_index_request(&mut self, context: ReadContext) {
        let has_capacity = self.node.raft.pending_read_count() < limits::PENDING_READS;
        if self.is_leader() && has_capacity {
            self.node.read_index(context.encode());
        }
    }

    fn replica_status(&self) -> ReplicaStatus {
        let id = self.config.id;
        let members = &self.state.members;
        let incoming_members = [&members.voters, &members.learners, &members.learners_next];
        ReplicaStatus {
            is_leader: self.is_leader(),
            is_member: incoming_members.iter().any(|list| list.contains(&id)),
            silent_ms: self
                .now
                .since(self.last_leader_contact.unwrap_or(self.first_tick.unwrap_or(self.now))),
            leader: self.leader(),
            applied: self.state.applied_index,
        }
    }

    /// The number of feeds between this replica and a voter. `None` if its data is not current.
    fn hops(&self) -> Option<u32> {
        let status = self.replica_status();
        let hops_over_feed = || {
            let (_, status, _) = self.follower.feeder_status()?;
            let is_near = status.hops + 1 < limits::FEED_HOPS && !self.follower.is_lagging(self.now);
            (is_near && self.is_feeder_current()).then_some(status.hops + 1)
        };

        // A member that hears from the leader but needs a snapshot is not current.
        let needs_snapshot = self.follower.needs_snapshot(self.now);
        let has_leader = self.last_leader_contact.is_some()
            && status.silent_ms < timing::FEEDER_TIMEOUT_MS
            && !needs_snapshot;
        if status.is_leader || (status.is_member && has_leader) { Some(0) } else { hops_over_feed() }
    }

    /// Whether the feeder is responsive and knows a leader.
    pub(super) fn is_feeder_current(&self) -> bool {
        self.follower.feeder_status().is_some_and(|(_, status, _)| status.leader != 0)
            && !self.follower.is_silent(self.now)
    }

    /// False if the disk is full or has stalled. Subscribers are then better served by another node.
    fn can_store_entries(&self) -> bool {
        !self.lacks_space() && !self.is_disk_stalled()
    }

    /// The voters to suggest as feeders, with the leader last.
    fn other_voters(&self) -> Vec<NodeId> {
        let id = self.config.id;
        let leader = self.leader();
        let voters = self.state.members.voters.iter().copied().filter(|voter| *voter != id);
        let (leaders, others): (Vec<_>, Vec<_>) = voters.partition(|voter| Some(*voter) == leader);
        others.into_iter().chain(leaders).take(limits::SUGGESTED_FEEDERS).collect()
    }

    fn with_feeder<T>(&mut self, work: impl FnOnce(&mut Feeder, &FeederContext<'_>) -> T) -> T {
        let mut feeder = std::mem::take(&mut self.feeder);
        let hops = self.hops();
        let is_too_far = hops.is_none() && self.is_feeder_current();

        let raft = &self.node.raft;
        let leader = if hops.is_some() { self.leader().map_or(0, |leader| leader.0) } else { 0 };
        let context = FeederContext {
            log: self.node.store(),
            recent_hashes: &self.recent_hashes,
            applied: LogPosition::of(&self.state),
            status: FeederStatus {
                term: raft.term,
                leader,
                commit: raft.raft_log.committed,
                hops: if is_too_far { limits::FEED_HOPS } else { feeder.advertised_hops(hops) },
            },
            is_leader: self.is_leader(),
            is_voter: self.state.members.voters.contains(&self.config.id),
            // A leader is never behind, even if its disk is full.
            is_current: hops.is_some() && (self.is_leader() || self.can_store_entries()),
            members: &self.state.members,
            other_voters: self.other_voters(),
            chunk_bytes: self.config.feed_piece_bytes,
            timeout_factor: self.timeout_factor,
        };

        let result = work(&mut feeder, &context);
        self.feeder = feeder;
        result
    }

    pub(super) fn send_feed(&mut self, to: NodeId, stream: u64, message: &FeedMessage) {
        self.effects.push(wire::send_feed(&self.config.cluster, (to, stream), &feed::encode(message)));
    }
}
