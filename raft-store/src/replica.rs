//! One replica of the store, and the sole owner of its log, Raft node and state.
//!
//! Each round queues Raft's new data for the disk, sends the messages that depend on nothing unsynced, applies
//! committed entries and reports the results. It does I/O only through the log's disk, reads no clock, and
//! must never panic on a peer's input.

mod apply;
mod commit_notice;
mod deferred;
mod elections;
mod expiry;
mod feeding;
mod housekeeping;
mod installing;
mod membership;
mod open;
mod proposals;
pub(crate) mod reads;
mod slow_disk;
mod status;
#[cfg(test)]
mod tests;
mod volatile;
mod writing;

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{RawNode, SnapshotStatus, StateRole};

use crate::config::Config;
use crate::consistency::Marks;
use crate::disk::Disk;
use crate::effect::{Effect, Fatal, Input, Role, Status};
use crate::feed::FEED_NODE_ID;
use crate::feed::follow::Follower;
use crate::feed::partial_snapshot::PartialSnapshot;
use crate::feed::recent_hashes::RecentHashes;
use crate::feed::serve::Feeder;
use crate::gate::{self, Verdict};
use crate::ids::{Millis, NodeId, Revision};
use crate::log::Log;
use crate::log::job::LogSlot;
use crate::log::outbound::{Cleared, Outbound};
use crate::state::State;
use crate::storage::MemoryStorage;
use crate::view::View;
use crate::{limits, timing, wire};

use commit_notice::CommitNotice;
use deferred::{Deferred, Request};
use elections::Elections;
use expiry::Expiry;
use housekeeping::Housekeeping;
use installing::ReceivedSnapshot;
use membership::Membership;
use proposals::Proposals;
use reads::{ReadSource, Reads};
use slow_disk::SlowDisk;
use volatile::Volatile;
use writing::Writes;

/// One replica of the store. The crate documentation explains how a driver runs it.
pub struct Replica<D: Disk> {
    config: Config,
    timeout_factor: u64,
    log: LogSlot<D>,
    node: RawNode<MemoryStorage>,
    state: State,
    volatile: Volatile,
    /// The last index reported in an `Effect::Applied`, or the applied index at startup.
    reported_index: u64,
    proposals: Proposals,
    reads: Reads,
    membership: Membership,
    housekeeping: Housekeeping,
    expiry: Expiry,
    slow_disk: SlowDisk,
    commit_notice: CommitNotice,
    marks: Marks,
    recent_hashes: RecentHashes,
    follower: Follower,
    feeder: Feeder,
    partial_snapshot: Option<PartialSnapshot>,
    received_snapshot: Option<ReceivedSnapshot>,
    /// When Raft last heard from a leader.
    last_leader_contact: Option<Millis>,
    /// The time of the first tick.
    first_tick: Option<Millis>,
    now: Millis,
    effects: Vec<Effect>,
    deferred: Deferred,
    writes: Writes,
    outbound: Outbound,
    /// Committed and durable entries that have not been applied yet.
    unapplied: Vec<Entry>,
    incoming_state: Option<Box<State>>,
    reported_role: (u64, Role, Option<NodeId>),
    elections: Elections,
    rejected_messages: u64,
    /// Whether the log was written between the last two calls of `advance`.
    wrote_last_round: bool,
    /// The log's batch count after the last call of `advance`.
    batch_count: u64,
    /// Set if the leader relies on this index, but the local log no longer has it.
    lost_promised_index: Option<u64>,
    is_stopped: bool,
    has_started: bool,
}

impl<D: Disk> Replica<D> {
    /// Handles one input. Its effects are returned later in the round. No input can cause a panic.
    pub fn handle(&mut self, now: Millis, input: Input) {
        self.now = self.now.max(now);
        if !self.is_stopped {
            self.dispatch(input);
        }
    }

    /// Returns the Raft messages that are ready, so that they travel while entries are written and applied.
    /// This step is optional: call it after the last `handle`, and send the messages immediately. `poll` and
    /// `advance` return everything that it does not.
    pub fn outbox(&mut self, now: Millis) -> Vec<Effect> {
        self.now = self.now.max(now);
        if self.may_continue() {
            self.process_deferred();
        }
        if !self.may_continue() {
            return Vec::new();
        }

        self.submit_to_raft();
        if self.node.has_ready() {
            self.take_ready();
        }

        let other_effects = std::mem::take(&mut self.effects);
        self.send_cleared();
        std::mem::replace(&mut self.effects, other_effects)
    }

    /// Ends a round without waiting for the disk: applies the entries that are committed and durable, and
    /// returns the effects. After an error the replica has stopped: exit the process without performing any
    /// effects.
    pub fn poll(&mut self, now: Millis) -> Result<Vec<Effect>, Fatal> {
        self.now = self.now.max(now);
        let result = self.begin_round().and_then(|()| {
            self.compare_disk_with_quorum();
            self.end_round()
        });

        self.take_effects(result)
    }

    /// For a driver that calls `advance`: syncs what `outbox` has queued, and returns the effects that need
    /// not wait. These are a follower's acknowledgements (before it applies entries) and a leader's responses
    /// (before it maintains its log). This step is optional: call it between those two, and perform the
    /// effects immediately. It fails like `poll`.
    pub fn persist(&mut self, now: Millis) -> Result<Vec<Effect>, Fatal> {
        self.now = self.now.max(now);
        if !self.may_continue() {
            // `advance` reports an error. Nothing more is acknowledged.
            return Ok(Vec::new());
        }

        let result = self.persist_queued();
        self.take_effects(result)
    }

    /// Like `poll`, but runs the disk jobs on this thread, so that the results of all inputs are durable
    /// when it returns.
    pub fn advance(&mut self, now: Millis) -> Result<Vec<Effect>, Fatal> {
        self.now = self.now.max(now);
        let result = self.blocking_round();

        let batches = self.log.if_idle().map_or(self.batch_count, Log::batch_count);
        self.wrote_last_round = std::mem::replace(&mut self.batch_count, batches) != batches;
        self.take_effects(result)
    }

    /// Multiplies the timeouts of elections, reads and silent feeders, from the next tick on. Heartbeats keep
    /// their interval, so replicas with different factors work together. Safety never depends on it.
    pub fn set_timeout_factor(&mut self, factor: u32) {
        self.timeout_factor = factor.max(1).into();
        self.follower.timeout_factor = self.timeout_factor;
    }

    /// False while the end of the round has to report an error or install a snapshot first.
    fn may_continue(&self) -> bool {
        !self.is_stopped && self.lost_promised_index.is_none() && self.node.snap().is_none()
    }

    fn take_effects(&mut self, result: Result<(), Fatal>) -> Result<Vec<Effect>, Fatal> {
        self.is_stopped |= result.is_err();
        result.map(|()| std::mem::take(&mut self.effects))
    }

    /// The latest view whose entries are on disk. After `persist` or an error, it may be newer than the last `Effect::Applied`.
    pub fn view(&self) -> View {
        self.node.store().view().clone()
    }

    /// The replica's term, role, membership and replication progress.
    pub fn status(&self) -> Status {
        status::collect(self)
    }

    /// The current term, if this replica is the leader and its epoch has been applied. A cheap form of
    /// `Status::established`.
    pub fn established_term(&self) -> Option<u64> {
        self.is_established().then_some(self.node.raft.term)
    }

    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Tick => self.tick(),
            Input::Message { from, bytes } => self.receive(from, &bytes),
            Input::Propose { id, command } => self.enqueue_request(id, Request::Propose(command)),
            Input::Read { id } => self.reads.enqueue(id, ReadSource::Durable, self.now),
            Input::ChangeMembers { id, changes } => self.enqueue_request(id, Request::ChangeMembers(changes)),
            Input::Unreachable { peer } => self.node.report_unreachable(peer.0),
            Input::SnapshotSent { peer, ok } => self.report_snapshot(peer, ok),
            Input::TransferLeadership { to } => self.transfer_leadership(to),
            Input::Peers { answering, suspected } => self.follower.set_peers(&answering, &suspected),
            Input::Synced { took_ms } if self.wrote_last_round => self.slow_disk.record_sync(took_ms),
            Input::Synced { .. } => {}
        }

        self.set_election_timeout();
    }

    fn tick(&mut self) {
        self.track_responsive_peers();
        self.tick_raft();
        self.drop_appends_of_lost_leader();
        self.reads.tick(self.now, self.timeout_factor, &mut self.effects);

        for peer in self.housekeeping.take_overdue_snapshots(self.now) {
            if planted!(SnapshotNeverReported) {
                continue;
            }
            self.node.report_snapshot(peer.0, SnapshotStatus::Failure);
        }

        self.housekeeping.record_tick();
        if planted!(HistoryByLocalClock) && self.now.0 % 1_000 < timing::TICK_MS {
            self.state.history.compact(Revision(self.state.revision.0.saturating_sub(20)));
        }
        if planted!(RevisionByRole) && self.is_leader() && self.now.0 % 5_000 < timing::TICK_MS {
            self.state.revision.0 += 1;
        }

        self.sample_history();
        self.expire();
        self.broadcast_commit();
        self.first_tick.get_or_insert(self.now);
        self.update_subscription();
    }

    /// Validates a peer's message and passes it to Raft.
    fn step(&mut self, from: NodeId, mut message: Message) {
        // Messages that a full disk cannot store are dropped. The leader treats them as lost and resends them.
        let kind = MessageType::from_i32(message.msg_type);
        if self.log.is_disk_full() {
            let fits_on_disk = match kind {
                Some(MessageType::MsgAppend) => self.trim_for_full_disk(&mut message.entries),
                kind => kind != Some(MessageType::MsgSnapshot),
            };
            if !fits_on_disk {
                return self.reject(from, "the disk is full");
            }
        }

        match gate::validate(&self.node, from, &message) {
            Verdict::Step => {}
            Verdict::StepSnapshot(_)
                if !self.log.expect_idle().has_free_space(prost::Message::encoded_len(&message) as u64) =>
            {
                self.record_refused_snapshot();
                return self.reject(from, "not enough disk space for the snapshot");
            }
            Verdict::StepSnapshot(state) => self.incoming_state = Some(state),
            Verdict::Reject(reason) => return self.reject(from, reason),
            Verdict::RolledBack { promised } => {
                self.lost_promised_index = Some(promised);
                return;
            }
        }

        if !self.admit_to_election(&message) {
            return;
        }

        let term = message.term;
        match self.node.step(message) {
            Ok(()) => self.record_leader_contact(kind, term),
            Err(error) => self.reject(from, &error.to_string()),
        }
    }

    fn reject(&mut self, from: NodeId, reason: &str) {
        self.rejected_messages += 1;
        tracing::debug!(peer = %from, reason, "Raft message rejected");
    }

    fn report_snapshot(&mut self, peer: NodeId, was_delivered: bool) {
        if planted!(SnapshotNeverReported) {
            return;
        }

        self.housekeeping.record_snapshot_report(peer);
        let status = if was_delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(peer.0, status);
    }

    fn transfer_leadership(&mut self, to: NodeId) {
        let is_other_voter = to != self.config.id && self.state.members.voters.contains(&to);
        // The epoch must be applied first, because Raft accepts no entries during a leadership transfer.
        if self.is_established() && is_other_voter {
            self.node.transfer_leader(to.0);
        }
    }

    fn persist_queued(&mut self) -> Result<(), Fatal> {
        while !self.is_disk_idle() && self.run_job()? {}
        self.send_cleared();

        if self.is_leader() {
            self.run_raft()?;
            self.report_changes();
        }
        Ok(())
    }

    fn blocking_round(&mut self) -> Result<(), Fatal> {
        self.begin_round()?;
        while self.run_job()? {
            self.run_raft()?;
        }
        self.end_round()
    }

    fn begin_round(&mut self) -> Result<(), Fatal> {
        if self.is_stopped {
            return Err(Fatal::Stopped);
        }

        self.housekeeping.begin_round();
        self.check_disk();
        self.broadcast_commit_if_due();
        self.run_raft()?;

        if !self.has_started && self.is_disk_idle() {
            self.has_started = true;
            self.campaign_if_sole_voter()?;
            self.run_raft()?;
        }
        Ok(())
    }

    fn end_round(&mut self) -> Result<(), Fatal> {
        if self.is_disk_idle() {
            self.process_chunks()?;
            self.install_feed_snapshot()?;
        }
        self.run_raft()?;

        self.housekeeping.record_log_end(self.node.raft.raft_log.last_index());
        self.send_snapshot_notices();
        self.serve_subscribers();
        self.compact_memory_log();
        self.release_volatile();
        self.report_changes();
        Ok(())
    }

    fn stop_if_rolled_back(&self) -> Result<(), Fatal> {
        match self.lost_promised_index {
            Some(promised) => Err(Fatal::RolledBack { last: self.node.raft.raft_log.last_index(), promised }),
            None => Ok(()),
        }
    }

    /// Does everything that Raft can do until the next input arrives or the next disk job ends.
    fn run_raft(&mut self) -> Result<(), Fatal> {
        loop {
            self.stop_if_rolled_back()?;
            if self.node.snap().is_some() {
                self.install_leaders_snapshot()?;
            }

            self.send_cleared();
            self.apply_committed()?;
            self.submit_to_raft();
            if self.node.has_ready() {
                self.take_ready();
                continue;
            }

            self.deferred.end_batch();
            if !self.process_deferred() {
                return Ok(());
            }
        }
    }

    /// A sole voter campaigns immediately. This is checked after the known committed entries are applied, so
    /// that the membership is current.
    fn campaign_if_sole_voter(&mut self) -> Result<(), Fatal> {
        let members = &self.state.members;
        if members.voters != [self.config.id] || members.is_joint() {
            return Ok(());
        }
        self.node.campaign().map_err(|error| Fatal::Consensus(error.to_string()))
    }

    /// Submits what has been collected for Raft: proposals, reads, and leaving a joint configuration.
    fn submit_to_raft(&mut self) {
        self.step_down_if_removed();
        self.flush_proposals();
        self.leave_joint_state();

        // A member that follows in memory may have been removed, and Raft would not respond to it.
        let through_raft = self.is_leader() || (self.is_member() && !self.follows_in_memory());
        if let Some(leader) = self.known_leader()
            && let Some(context) = self.reads.begin_rounds(&mut self.node, self.now, through_raft)
        {
            self.request_read_index(leader, context);
        }

        self.set_election_timeout();
    }

    fn send(&mut self, messages: Vec<Cleared>) {
        for message in messages {
            if message.is_longer_than(limits::APPEND_BYTES) {
                for part in message.split(limits::APPEND_BYTES) {
                    self.send_one(part);
                }
            } else {
                self.send_one(message)
            }
        }
    }

    fn send_one(&mut self, message: Cleared) {
        if message.as_message().to == FEED_NODE_ID {
            return self.acknowledge_feed(message.as_message());
        }

        let effect = wire::send(&self.config.cluster, message);
        if let Effect::Send { to, bulk: true, .. } = &effect {
            self.housekeeping.record_snapshot_sent(*to, self.now);
        }

        self.effects.push(effect);
    }

    fn report_changes(&mut self) {
        let current_role = (self.log.hard_state().term, self.role(), self.known_leader());
        if current_role != self.reported_role {
            self.reported_role = current_role;
            self.reads.leader_changed();
            let (term, role, leader) = current_role;
            self.effects.push(Effect::RoleChanged { term, role, leader });
        }

        self.fail_lost_requests();
        self.release_reads();

        if self.reported_index != self.state.applied_index {
            self.reported_index = self.state.applied_index;
            self.effects.push(Effect::Applied { view: self.view() });
        }
    }

    fn release_reads(&mut self) {
        for source in [ReadSource::Durable, ReadSource::Newest] {
            let is_durable = source == ReadSource::Durable && !planted!(VolatileCountsAsDurable);
            let state = if is_durable { &self.state } else { self.newest_state() };
            self.reads.release(source, state.applied_index, state.revision, &mut self.effects);
        }
    }

    fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    /// Whether this replica is the leader and its epoch has been applied, so that it has all earlier
    /// committed entries.
    fn is_established(&self) -> bool {
        self.is_leader() && self.state.epoch.0 == self.node.raft.term
    }

    fn role(&self) -> Role {
        match self.node.raft.state {
            StateRole::Leader if self.is_ballot_durable() => Role::Leader,
            StateRole::Leader | StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Follower => Role::Follower,
        }
    }

    fn leader(&self) -> Option<NodeId> {
        Some(NodeId(self.node.raft.leader_id)).filter(|leader| leader.0 != raft::INVALID_ID)
    }
}

/// Mixes the bits of a number (the splitmix64 finalizer).
pub(crate) fn mix_bits(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
