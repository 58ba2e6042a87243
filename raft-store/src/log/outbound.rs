//! Enforces "sync before send" with types. Only a `Cleared` message can be sent, and there are two ways to
//! get one:
//!
//! - `early` returns the messages that Raft allows before the sync, provided that the term and vote are
//!   already durable.
//! - `Unsynced` holds the messages that depend on the sync, and only `Log::sync` releases them.

use raft::eraftpb::{Entry, HardState, Message, MessageType};
use raft::{LightReady, Ready};

use crate::state::State;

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

    /// Whether the message has several entries whose total size exceeds `most` bytes.
    pub(crate) fn is_longer_than(&self, most: u64) -> bool {
        self.0.entries.len() > 1 && self.0.entries.iter().map(length).sum::<u64>() > most
    }

    /// Splits an append whose entries exceed `most` bytes. raft-rs extends an unsent append without a size
    /// limit, so everything that a follower is missing could end up in one message, which the follower would
    /// reject as too large.
    pub(crate) fn split(self, most: u64) -> Vec<Cleared> {
        let Cleared(mut rest) = self;
        let mut parts = Vec::new();
        let mut bytes = 0;
        for entry in std::mem::take(&mut rest.entries) {
            bytes += length(&entry);
            if bytes > most
                && let Some(last) = rest.entries.last()
            {
                let next = part_after(&rest, last);
                parts.push(Cleared(std::mem::replace(&mut rest, next)));
                bytes = length(&entry);
            }
            rest.entries.push(entry);
        }
        parts.push(Cleared(rest));
        parts
    }
}

fn length(entry: &Entry) -> u64 {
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

/// The data that one `Ready` must persist, and the messages that wait for the sync.
pub(crate) struct Unsynced {
    hard_state: HardState,
    promises: Promises,
}

/// The data that has been synced, and the messages that acknowledge it.
pub(crate) struct Promises {
    pub(super) entries: Vec<Entry>,
    pub(super) install: Option<Box<State>>,
    messages: Vec<Message>,
}

/// The contents of a `Promises`.
pub(crate) struct Durable {
    pub(crate) entries: Vec<Entry>,
    pub(crate) install: Option<Box<State>>,
    pub(crate) messages: Vec<Cleared>,
}

/// Takes the messages that may be sent immediately from a `Ready`: a leader's messages, unless this `Ready`
/// also changes the term or vote. A sole voter wins in the same step in which it campaigns. raft-rs then
/// offers appends for learners before the new term is durable, and after a crash that term could be reused
/// for different entries.
pub(crate) fn early(ready: &mut Ready, durable: &HardState) -> Vec<Cleared> {
    let term_is_durable = ready.hs().is_none_or(|hs| hs.term == durable.term && hs.vote == durable.vote);
    let says = |kind: MessageType| ready.persisted_messages().iter().any(|m| m.msg_type == kind as i32);
    let vote_early = planted!(VoteBeforeSync) && says(MessageType::MsgRequestVoteResponse);
    let ack_early = planted!(AppendAckBeforeSync) && says(MessageType::MsgAppendResponse);
    if vote_early || ack_early {
        let mut all = ready.take_messages();
        all.extend(ready.take_persisted_messages());
        return all.into_iter().map(Cleared).collect();
    }
    match term_is_durable {
        true => ready.take_messages().into_iter().map(Cleared).collect(),
        false => Vec::new(),
    }
}

/// Takes the messages that Raft produced once a `Ready` was durable. Only a leader has any. The `Durable`
/// argument proves that the `Ready` was persisted.
pub(crate) fn after_sync(light: &mut LightReady, _proof: &Durable) -> Vec<Cleared> {
    light.take_messages().into_iter().map(Cleared).collect()
}

impl Promises {
    /// Unwraps the result of `Log::sync`.
    pub(crate) fn open(self) -> Durable {
        let messages = self.messages.into_iter().map(Cleared).collect();
        Durable { entries: self.entries, install: self.install, messages }
    }
}

impl Unsynced {
    /// Takes everything that must be persisted from a `Ready`: its entries, the current hard state, a
    /// snapshot's decoded state, and all remaining messages.
    pub(crate) fn take(ready: &mut Ready, hard_state: HardState, install: Option<Box<State>>) -> Unsynced {
        let (mut messages, persisted) = (ready.take_messages(), ready.take_persisted_messages());
        match messages.is_empty() {
            true => messages = persisted,
            false => messages.extend(persisted),
        }
        Unsynced { hard_state, promises: Promises { entries: ready.take_entries(), install, messages } }
    }

    /// A snapshot received from a feed, with the resulting hard state.
    pub(crate) fn installing(hard_state: HardState, state: State) -> Unsynced {
        let promises = Promises { entries: Vec::new(), install: Some(Box::new(state)), messages: Vec::new() };
        Unsynced { hard_state, promises }
    }

    /// Only for `Log::prepare_write`.
    pub(super) fn into_parts(self) -> (HardState, Promises) {
        (self.hard_state, self.promises)
    }
}
