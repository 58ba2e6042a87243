//! Linearizable reads. A read is served once a read index requested after its arrival has been applied.
//! Waiting reads share one request.
//!
//! Every attempt has its own context, because Raft would answer a reused context with the older index. Leader
//! leases are not used.

use raft::{RawNode, ReadState, StateRole};

use crate::effect::{Effect, ReadFailure};
use crate::ids::{Millis, NodeId, ReadId, Revision};
use crate::log::identity::to_array;
use crate::storage::MemoryStorage;
use crate::timing;

const CONTEXT_BYTES: usize = 24;
/// The maximum number of read index requests in flight. Later reads wait for the next one.
const MAX_ROUNDS: usize = 32;
const MAX_BACKOFF: u64 = 8;

/// Identifies one attempt: the requesting node, its log's start count, and a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadContext {
    pub(crate) requester: NodeId,
    pub(crate) boot: u64,
    pub(crate) counter: u64,
}

impl ReadContext {
    pub(crate) fn encode(&self) -> Vec<u8> {
        [self.requester.0, self.boot, self.counter].iter().flat_map(|number| number.to_le_bytes()).collect()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<ReadContext> {
        let number = |n: usize| u64::from_le_bytes(to_array(&bytes[8 * n..]));
        (bytes.len() == CONTEXT_BYTES).then(|| ReadContext {
            requester: NodeId(number(0)),
            boot: number(1),
            counter: number(2),
        })
    }
}

/// The state that a read is served from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadSource {
    Durable,
    /// The volatile state, if that is newer.
    Newest,
}

struct PendingRead {
    id: ReadId,
    source: ReadSource,
    arrived: Millis,
}

/// One read index request, and the reads that wait for it.
struct Round {
    context: ReadContext,
    reads: Vec<PendingRead>,
    started: Millis,
    /// The `backoff` at that time.
    backoff: u64,
    index: Option<u64>,
}

/// All pending reads.
pub(super) struct Reads {
    next_context: ReadContext,
    waiting: Vec<PendingRead>,
    rounds: Vec<Round>,
    /// Multiplies the retry timeout. A retry discards the request before it, so with a fixed timeout no read would
    /// ever succeed over a slower link.
    backoff: u64,
    now: Millis,
}

impl Reads {
    pub(super) fn new(requester: NodeId, boot: u64) -> Reads {
        let next_context = ReadContext { requester, boot, counter: 0 };
        Reads { next_context, waiting: Vec::new(), rounds: Vec::new(), backoff: 1, now: Millis(0) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.rounds.is_empty()
    }

    pub(super) fn enqueue(&mut self, id: ReadId, source: ReadSource, now: Millis) {
        self.waiting.push(PendingRead { id, source, arrived: now });
    }

    /// Requests a read index for all waiting reads. A leader must be known. A non-member cannot use Raft for
    /// this, and sends the returned context to the leader itself.
    pub(super) fn begin_rounds(
        &mut self,
        node: &mut RawNode<MemoryStorage>,
        now: Millis,
        through_raft: bool,
    ) -> Option<ReadContext> {
        // A confirmed round may wait long for a blocked disk, and must not hold up reads from memory.
        let in_flight = self.rounds.iter().filter(|round| round.index.is_none());
        if self.waiting.is_empty() || in_flight.count() >= MAX_ROUNDS {
            return None;
        }

        let context = self.next_context;
        self.next_context.counter += u64::from(!planted!(ReadContextReused));

        let by_lease = planted!(ReadByLease) && node.raft.state == StateRole::Leader;
        let index = by_lease.then_some(node.raft.raft_log.committed);

        if through_raft {
            node.read_index(context.encode());
        }

        let reads = std::mem::take(&mut self.waiting);
        self.rounds.push(Round { context, reads, started: now, backoff: self.backoff, index });
        (!through_raft).then_some(context)
    }

    /// Handles Raft's read states, and returns those that other nodes requested.
    pub(super) fn handle_read_states(&mut self, states: Vec<ReadState>) -> Vec<(ReadContext, u64)> {
        if states.is_empty() {
            return Vec::new();
        }

        let contexts = states.iter().map(|state| (ReadContext::decode(&state.request_ctx), state.index));
        let answers: Vec<(ReadContext, u64)> =
            contexts.filter_map(|(context, index)| Some((context?, index))).collect();
        let (own_states, other_states): (Vec<_>, Vec<_>) =
            answers.into_iter().partition(|(context, _)| context.requester == self.next_context.requester);

        for (context, index) in own_states {
            self.confirm(context, index);
        }

        other_states
    }

    /// Records the read index for the request with this context.
    pub(super) fn confirm(&mut self, context: ReadContext, index: u64) {
        if let Some(round) = self.rounds.iter_mut().find(|round| round.context == context) {
            round.index.get_or_insert(index);
            // Adapt the retry timeout to twice the observed round trip.
            self.backoff =
                (2 * self.now.since(round.started)).div_ceil(timing::READ_RETRY_MS).clamp(1, MAX_BACKOFF);
        }
    }

    /// Releases the reads from `source` whose read index it has applied.
    pub(super) fn release(
        &mut self,
        source: ReadSource,
        applied: u64,
        revision: Revision,
        effects: &mut Vec<Effect>,
    ) {
        let is_ready = |round: &&mut Round| {
            round.index.is_some_and(|index| index <= applied || planted!(ReadBeforeApply))
        };
        for round in self.rounds.iter_mut().filter(is_ready) {
            let reads = round.reads.extract_if(.., |read| read.source == source);
            effects.extend(reads.map(|read| Effect::ReadReady { id: read.id, revision }));
        }

        self.rounds.retain(|round| !round.reads.is_empty());
    }

    /// Retries unanswered requests, and fails reads that have timed out.
    pub(super) fn tick(&mut self, now: Millis, timeout_factor: u64, effects: &mut Vec<Effect>) {
        self.now = now;
        if self.waiting.is_empty() && self.rounds.is_empty() {
            return;
        }

        let is_due = |round: &Round| {
            now.since(round.started) >= timing::READ_RETRY_MS * round.backoff.max(timeout_factor)
        };
        let due_rounds = self.rounds.iter().filter(|round| round.index.is_none() && is_due(round));
        self.backoff = due_rounds
            .map(|round| 2 * round.backoff.max(timeout_factor))
            .fold(self.backoff, u64::max)
            .min(MAX_BACKOFF);
        self.retry(is_due);

        let is_late =
            |read: &mut PendingRead| now.since(read.arrived) >= timing::READ_DEADLINE_MS * timeout_factor;
        let take_late_reads =
            |reads: &mut Vec<PendingRead>| reads.extract_if(.., is_late).collect::<Vec<_>>();
        let mut failed_reads = take_late_reads(&mut self.waiting);
        for round in &mut self.rounds {
            failed_reads.extend(take_late_reads(&mut round.reads));
        }

        self.rounds.retain(|round| !round.reads.is_empty());
        let reason = ReadFailure::Timeout;
        effects.extend(failed_reads.into_iter().map(|read| Effect::ReadFailed { id: read.id, reason }));
    }

    /// Retries all requests, because raft-rs silently drops them when the leader changes.
    pub(super) fn leader_changed(&mut self) {
        self.backoff = 1;
        self.retry(|_| true);
    }

    /// Discards confirmed indexes and retries all reads, because the node that confirmed them may have
    /// diverged.
    pub(super) fn discard_confirmations(&mut self) {
        let rounds = std::mem::take(&mut self.rounds);
        self.waiting.extend(rounds.into_iter().flat_map(|round| round.reads));
    }

    fn retry(&mut self, is_due: impl Fn(&Round) -> bool) {
        let abandoned_rounds = self.rounds.extract_if(.., |round| round.index.is_none() && is_due(round));
        self.waiting.extend(abandoned_rounds.flat_map(|round| round.reads));
    }
}
