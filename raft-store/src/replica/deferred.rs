//! Holds back the inputs that add to the log while the disk is busy. They form the next batch.
//!
//! Raft has not seen them, so they cannot delay an election, and a disk that turns out to be full can still reject them.

use std::collections::VecDeque;

use raft::eraftpb::MessageType;

use super::Replica;
use crate::command::{Command, Outcome, Refusal};
use crate::disk::Disk;
use crate::effect::MemberChange;
use crate::feed::FeedMessage;
use crate::ids::{NodeId, ProposalId};
use crate::limits;
use crate::wire::{self, Payload};

/// The fixed cost of an input, which bounds the number of small ones.
const INPUT_OVERHEAD_BYTES: usize = 1 << 10;

/// A driver's request that a leader appends to its log.
pub(super) enum Request {
    Propose(Command),
    ChangeMembers(Vec<MemberChange>),
}

#[derive(Default)]
pub(super) struct Deferred {
    requests: Queue<(ProposalId, Request)>,
    messages: Queue<(NodeId, Payload)>,
    /// The size of the inputs that Raft has been given for the next batch.
    batch_bytes: usize,
}

impl Deferred {
    /// Records that Raft's output has been taken.
    pub(super) fn end_batch(&mut self) {
        self.batch_bytes = 0;
    }

    fn has_room_in_batch(&self) -> bool {
        self.batch_bytes < limits::BATCH_BYTES
    }
}

/// Inputs in their order of arrival, each with its size.
struct Queue<T> {
    inputs: VecDeque<(T, usize)>,
    bytes: usize,
}

impl<T> Default for Queue<T> {
    fn default() -> Queue<T> {
        Queue { inputs: VecDeque::new(), bytes: 0 }
    }
}

impl<T> Queue<T> {
    fn is_full(&self) -> bool {
        self.bytes >= limits::DEFERRED_BYTES
    }

    fn push(&mut self, input: T, payload_bytes: usize) {
        let bytes = INPUT_OVERHEAD_BYTES + payload_bytes;
        self.bytes += bytes;
        self.inputs.push_back((input, bytes));
    }

    fn pop(&mut self) -> Option<(T, usize)> {
        let (input, bytes) = self.inputs.pop_front()?;
        self.bytes -= bytes;
        Some((input, bytes))
    }
}

/// Appends without entries wait too, because they must not overtake the others. Votes wait until the
/// candidate's own vote is durable.
fn needs_idle_disk(message: &Payload) -> bool {
    use MessageType::{MsgAppend, MsgRequestVoteResponse, MsgSnapshot};

    match message {
        Payload::Raft(message) => {
            matches!(
                MessageType::from_i32(message.msg_type),
                Some(MsgAppend | MsgSnapshot | MsgRequestVoteResponse)
            )
        }
        Payload::Feed(_, message) => matches!(message, FeedMessage::Batch(_) | FeedMessage::Chunk(_)),
    }
}

impl<D: Disk> Replica<D> {
    pub(super) fn enqueue_request(&mut self, id: ProposalId, request: Request) {
        if self.deferred.requests.is_full() {
            return self.respond(Some(id), Outcome::Refused(Refusal::Busy));
        }

        let bytes = match &request {
            Request::Propose(Command::Transact { transaction, .. }) => transaction.weight(),
            _ => 0,
        };
        self.deferred.requests.push((id, request), bytes);
        self.process_deferred();
    }

    pub(super) fn receive(&mut self, from: NodeId, bytes: &[u8]) {
        let message = match wire::decode(&self.config.cluster, bytes) {
            Ok(message) => message,
            Err(error) => return self.reject(from, &error.to_string()),
        };
        let message = match message {
            Payload::Feed(stream, message) => {
                let Some(message) = self.divert_to_memory(from, stream, message) else { return };
                Payload::Feed(stream, message)
            }
            message => message,
        };

        if !needs_idle_disk(&message) {
            return self.handle_message(from, message);
        }

        if let Payload::Feed(stream, message) = &message {
            self.keep_feed_alive(from, *stream, message);
        }
        if self.deferred.messages.is_full() {
            return self.reject(from, "the disk is too far behind");
        }

        self.deferred.messages.push((from, message), bytes.len());
        self.process_deferred();
    }

    /// Handles as many waiting inputs as the next batch may hold, and returns whether there were any.
    pub(super) fn process_deferred(&mut self) -> bool {
        let bytes_before = self.deferred.batch_bytes;

        while self.deferred.has_room_in_batch()
            && self.is_disk_idle()
            && let Some(((from, message), bytes)) = self.deferred.messages.pop()
        {
            self.deferred.batch_bytes += bytes;
            self.handle_message(from, message);
        }

        // A leader also replicates during maintenance, which shows whether its disk has stalled.
        while self.deferred.has_room_in_batch()
            && !(self.is_leader() && self.has_unsynced_entries())
            && let Some(((id, request), bytes)) = self.deferred.requests.pop()
        {
            self.deferred.batch_bytes += bytes;
            match request {
                Request::Propose(command) => self.handle_proposal(id, command),
                Request::ChangeMembers(changes) => self.handle_member_change(id, &changes),
            }
        }

        self.deferred.batch_bytes > bytes_before
    }

    /// Once the leader has timed out, its waiting appends would delay the election by a sync. They could also
    /// make this log longer than that of a candidate that it has just supported.
    pub(super) fn drop_appends_of_lost_leader(&mut self) {
        let raft = &self.node.raft;
        if self.leader().is_some() && self.is_member() && raft.election_elapsed == raft.election_timeout() {
            self.deferred.messages = Queue::default();
        }
    }

    fn handle_message(&mut self, from: NodeId, message: Payload) {
        match message {
            Payload::Raft(message) => self.step(from, message),
            Payload::Feed(stream, message) => self.handle_feed_message(from, stream, message),
        }
    }
}
