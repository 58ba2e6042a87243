//! Validates messages before Raft sees them. raft-rs trusts every sender and panics on malformed input, so
//! malformed and unauthorized messages are rejected here. The checks only read Raft's state. See
//! docs/decisions for the rationale.

use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{INVALID_ID, RawNode, StateRole};

use crate::ids::NodeId;
use crate::members::Members;
use crate::replica::reads::ReadContext;
use crate::snapshot;
use crate::state::State;
use crate::storage::MemoryStorage;

/// The context that raft-rs sets on the vote request of a leadership transfer.
const TRANSFER_CONTEXT: &[u8] = b"CampaignTransfer";
/// Larger terms and indexes are invalid and could overflow.
const TERM_INDEX_LIMIT: u64 = u64::MAX / 4;

/// The result of validating a message.
pub(crate) enum Verdict {
    /// Pass the message to Raft.
    Step,
    /// Pass the message to Raft. This is the decoded state from its snapshot.
    StepSnapshot(Box<State>),
    /// Drop the message, for this reason.
    Reject(&'static str),
    /// The leader relies on entries that this node no longer has.
    RolledBack {
        /// The index that the leader relies on.
        promised: u64,
    },
}

/// Validates a message from the authenticated peer `from`.
pub(crate) fn validate(node: &RawNode<MemoryStorage>, from: NodeId, message: &Message) -> Verdict {
    let gate = Gate { node, message, last_index: node.raft.raft_log.last_index() };
    if gate.is_addressed_correctly(from) && gate.has_valid_numbers() {
        gate.check_by_type()
    } else {
        Verdict::Reject("wrong sender or recipient, or invalid numeric fields")
    }
}

struct Gate<'a> {
    node: &'a RawNode<MemoryStorage>,
    message: &'a Message,
    last_index: u64,
}

impl Gate<'_> {
    fn is_addressed_correctly(&self, from: NodeId) -> bool {
        let message = self.message;
        let own_id = self.node.raft.id;
        message.from == from.0 && message.to == own_id && message.from != own_id && message.from != INVALID_ID
    }

    fn has_valid_numbers(&self) -> bool {
        let message = self.message;
        let numbers = [
            message.term,
            message.log_term,
            message.index,
            message.commit,
            message.commit_term,
            message.reject_hint,
        ];
        let are_in_range = numbers.iter().all(|number| *number < TERM_INDEX_LIMIT);
        let are_unused_fields_zero =
            message.priority == 0 && message.deprecated_priority == 0 && message.request_snapshot == 0;
        are_in_range && are_unused_fields_zero
    }

    fn check_by_type(&self) -> Verdict {
        let message = self.message;
        let Some(kind) = MessageType::from_i32(message.msg_type) else {
            return Verdict::Reject("unknown message type");
        };

        let has_term = message.term > 0;
        match kind {
            MessageType::MsgPropose if planted!(ForeignProposals) => Verdict::Step,
            MessageType::MsgReadIndex => {
                step_if(self.is_read_index_allowed(), "read index request not allowed")
            }
            _ if !has_term => Verdict::Reject("missing term"),
            MessageType::MsgHeartbeat => self.check_heartbeat(),
            MessageType::MsgAppend => step_if(self.is_valid_append(), "inconsistent append"),
            MessageType::MsgSnapshot => self.check_snapshot(),
            MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
                step_if(self.is_vote_allowed(), "vote request from a non-member")
            }
            MessageType::MsgAppendResponse => {
                step_if(self.is_valid_append_response(), "invalid append response")
            }
            MessageType::MsgHeartbeatResponse
            | MessageType::MsgRequestVoteResponse
            | MessageType::MsgRequestPreVoteResponse => {
                step_if(self.is_member() && message.entries.is_empty(), "response from a non-member")
            }
            MessageType::MsgTimeoutNow => {
                step_if(self.is_from_leader(), "leadership transfer not sent by the leader")
            }
            MessageType::MsgReadIndexResp => {
                step_if(self.is_read_index_expected(), "unsolicited read index response")
            }
            MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgPropose
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgTransferLeader => Verdict::Reject("local-only message type"),
        }
    }

    fn is_member(&self) -> bool {
        self.node.raft.prs().get(self.message.from).is_some()
    }

    fn is_from_leader(&self) -> bool {
        self.message.term == self.node.raft.term && self.message.from == self.node.raft.leader_id
    }

    /// A leader's heartbeat never has a commit index beyond what this node acknowledged in that term, and
    /// raft-rs would panic on one. If it comes from a voter, or no voters are known yet, it proves that the
    /// local disk was rolled back or replaced.
    fn check_heartbeat(&self) -> Verdict {
        let message = self.message;
        if message.commit <= self.last_index || message.term < self.node.raft.term {
            return Verdict::Step;
        }

        let voters = self.node.raft.prs().conf().voters();
        match voters.contains(message.from) || voters.ids().is_empty() {
            true if planted!(RollbackUnnoticed) => Verdict::Reject("commit index beyond the local log"),
            true => Verdict::RolledBack { promised: message.commit },
            false => Verdict::Reject("heartbeat from a non-voter with a commit index beyond the local log"),
        }
    }

    /// raft-rs treats log term 0 at an index beyond its log as a match, and does not check the entries'
    /// indexes and terms.
    fn is_valid_append(&self) -> bool {
        let message = self.message;
        let has_valid_predecessor =
            (message.index == 0) == (message.log_term == 0) && message.log_term <= message.term;
        // The index and term of the previous entry.
        let mut previous = (message.index, message.log_term);
        let follows_previous = |entry: &Entry| {
            let is_next = entry.index == previous.0 + 1
                && entry.term >= previous.1.max(1)
                && entry.term <= message.term;
            previous = (entry.index, entry.term);
            is_next && EntryType::from_i32(entry.entry_type).is_some()
        };

        has_valid_predecessor && message.entries.iter().all(follows_previous)
    }

    fn is_valid_append_response(&self) -> bool {
        let message = self.message;
        let is_within_log = message.index <= self.last_index
            && message.reject_hint <= self.last_index
            && message.commit <= self.last_index;
        // A message from an older leader gets an empty response with the newer term.
        self.is_member() && (is_within_log || message.term != self.node.raft.term)
    }

    /// Any node may campaign, because the local membership may be outdated. But a non-member may not
    /// challenge a leader, or use the transfer context, which overrides the leader's lease.
    fn is_vote_allowed(&self) -> bool {
        let message = self.message;
        let is_disruptive = self.node.raft.state == StateRole::Leader || message.context == TRANSFER_CONTEXT;
        message.entries.is_empty() && (self.is_member() || !is_disruptive)
    }

    fn is_read_index_allowed(&self) -> bool {
        let message = self.message;
        let has_capacity = self.node.raft.pending_read_count() < crate::limits::PENDING_READS;

        let is_from_requester = match message.entries.as_slice() {
            [entry] => ReadContext::decode(&entry.data)
                .is_some_and(|context| context.requester == NodeId(message.from)),
            _ => false,
        };

        message.term == 0 && self.is_member() && has_capacity && is_from_requester
    }

    fn is_read_index_expected(&self) -> bool {
        let own_id = NodeId(self.node.raft.id);
        let is_own_request = match self.message.entries.as_slice() {
            [entry] => ReadContext::decode(&entry.data).is_some_and(|context| context.requester == own_id),
            _ => false,
        };
        is_own_request && self.is_from_leader()
    }

    fn check_snapshot(&self) -> Verdict {
        let message = self.message;
        let Some((metadata, data)) = message
            .snapshot
            .as_ref()
            .and_then(|snapshot| snapshot.metadata.as_ref().map(|md| (md, &snapshot.data)))
        else {
            return Verdict::Reject("snapshot without metadata");
        };

        let is_in_range = metadata.index > 0
            && metadata.index < TERM_INDEX_LIMIT
            && metadata.term > 0
            && metadata.term <= message.term;
        if !is_in_range || !message.entries.is_empty() {
            return Verdict::Reject("invalid snapshot metadata");
        }

        let log = &self.node.raft.raft_log;
        let is_committed = metadata.index == log.committed && log.match_term(metadata.index, metadata.term);
        let is_stale = message.term < self.node.raft.term || metadata.index < log.committed || is_committed;
        if is_stale {
            // Raft responds by itself, with its current index.
            return if self.conf_is_valid() {
                Verdict::Step
            } else {
                Verdict::Reject("invalid snapshot membership")
            };
        }

        match snapshot::decode(data) {
            Ok(state) if self.matches_metadata(&state) => Verdict::StepSnapshot(Box::new(state)),
            _ => Verdict::Reject("invalid snapshot"),
        }
    }

    fn conf_is_valid(&self) -> bool {
        let metadata = self.message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        let conf = metadata.and_then(|metadata| metadata.conf_state.as_ref());
        conf.is_some_and(|conf| Members::from_raft(conf).is_valid())
    }

    fn matches_metadata(&self, state: &State) -> bool {
        let metadata = self.message.snapshot.as_ref().and_then(|snapshot| snapshot.metadata.as_ref());
        metadata.is_some_and(|metadata| {
            let members = metadata.conf_state.as_ref().map(Members::from_raft);
            metadata.index == state.applied_index
                && metadata.term == state.applied_term
                && members.as_ref() == Some(state.members.as_ref())
                && state.members.is_valid()
        })
    }
}

fn step_if(is_allowed: bool, reason: &'static str) -> Verdict {
    if is_allowed { Verdict::Step } else { Verdict::Reject(reason) }
}

#[cfg(test)]
mod tests;
