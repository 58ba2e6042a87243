//! Enforces "sync before send" with types. Only a `Cleared` message can be sent, and only [`Outbound`] clears
//! one, once everything that the message claims is on disk.

use raft::Ready;
use raft::eraftpb::{Entry, HardState, Message, MessageType};

/// A message that may be sent.
#[derive(Debug)]
pub(crate) struct Cleared(Message);

impl Cleared {
    pub(crate) fn as_message(&self) -> &Message {
        &self.0
    }

    pub(crate) fn into_message(self) -> Message {
        self.0
    }

    /// Whether the message has several entries whose total size exceeds `max_bytes` bytes.
    pub(crate) fn is_longer_than(&self, max_bytes: u64) -> bool {
        self.0.entries.len() > 1 && self.0.entries.iter().map(data_length).sum::<u64>() > max_bytes
    }

    /// Splits an append whose entries exceed `max_bytes` bytes. raft-rs extends an unsent append without a size
    /// limit, so everything that a follower is missing could end up in one message, which the follower would
    /// reject as too large.
    pub(crate) fn split(self, max_bytes: u64) -> Vec<Cleared> {
        let Cleared(mut current_part) = self;
        let mut parts = Vec::new();
        let mut bytes = 0;
        for entry in std::mem::take(&mut current_part.entries) {
            bytes += data_length(&entry);
            if bytes > max_bytes
                && let Some(last) = current_part.entries.last()
            {
                let next_part = part_after(&current_part, last);
                parts.push(Cleared(std::mem::replace(&mut current_part, next_part)));
                bytes = data_length(&entry);
            }

            current_part.entries.push(entry);
        }

        parts.push(Cleared(current_part));
        parts
    }
}

fn data_length(entry: &Entry) -> u64 {
    entry.data.len() as u64
}

/// An empty append that continues after the last entry of `before`.
fn part_after(before: &Message, last: &Entry) -> Message {
    Message {
        msg_type: before.msg_type,
        from: before.from,
        to: before.to,
        term: before.term,
        commit: before.commit,
        index: last.index,
        log_term: last.term,
        ..Message::default()
    }
}

/// What would survive a power loss now.
pub(crate) struct Durable<'a> {
    pub(crate) hard_state: &'a HardState,
    /// The log is on disk up to this entry.
    pub(crate) index: u64,
}

/// What must be on disk before a message is sent.
#[derive(PartialEq)]
enum Claim {
    Nothing,
    Term,
    /// The term, and the vote for the message's recipient.
    Vote,
    /// The entries up to the message's index.
    Entries,
    TermAndEntries,
}

impl Claim {
    fn of_message(message: &Message) -> Claim {
        use MessageType::*;

        match MessageType::from_i32(message.msg_type) {
            _ if message.reject => Claim::Nothing,
            Some(MsgHeartbeatResponse | MsgReadIndex | MsgRequestPreVote | MsgRequestPreVoteResponse) => {
                Claim::Nothing
            }
            // The candidate and the voters sync their votes at the same time. It counts none before its own is durable.
            Some(MsgRequestVote) => Claim::Entries,
            Some(MsgRequestVoteResponse) if planted!(VoteBeforeSync) => Claim::Nothing,
            Some(MsgRequestVoteResponse) => Claim::Vote,
            Some(MsgAppendResponse) if planted!(AppendAckBeforeSync) => Claim::Nothing,
            Some(MsgAppendResponse) => Claim::TermAndEntries,
            // A leader's entries travel while its own disk writes them. But a sole voter wins in the step in
            // which it campaigns, and after a crash it could reuse that term for different entries.
            _ => Claim::Term,
        }
    }
}

impl Durable<'_> {
    fn covers(&self, message: &Message) -> bool {
        let has_term = message.term == self.hard_state.term;
        let has_entries = message.index <= self.index;

        match Claim::of_message(message) {
            Claim::Nothing => true,
            Claim::Term => has_term,
            Claim::Vote => has_term && message.to == self.hard_state.vote,
            Claim::Entries => has_entries,
            Claim::TermAndEntries => has_term && has_entries,
        }
    }
}

/// The messages that Raft has produced and that have not been sent yet.
#[derive(Default)]
pub(crate) struct Outbound(Vec<Message>);

impl Outbound {
    pub(crate) fn take_from(&mut self, ready: &mut Ready) {
        self.0.extend(ready.take_messages());
        self.0.extend(ready.take_persisted_messages());
    }

    /// Removes and returns the messages that may be sent. Claims from before the current `term` are dropped,
    /// because their entries may have been replaced without ever reaching the disk.
    pub(crate) fn release(&mut self, term: u64, durable: &Durable<'_>) -> Vec<Cleared> {
        self.0.retain(|message| message.term == term || Claim::of_message(message) == Claim::Nothing);
        self.0.extract_if(.., |message| durable.covers(message)).map(Cleared).collect()
    }
}
