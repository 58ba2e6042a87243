//! Tests of one leader against a scripted peer: limits, batching, timeouts and rejections.

mod appends;

use prost::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};

use super::*;
use crate::command::{Command, Compare, Expect, Op, Outcome, Refusal, Transaction};
use crate::effect::MemberChange;
use crate::feed::FeedMessage;
use crate::ids::{ClusterId, Epoch, ProposalId, ReadId, SessionId};
use crate::replica::reads::ReadContext;
use crate::sim_disk::MemDisk;
use crate::{limits, timing};

const CLUSTER: ClusterId = ClusterId([1; 16]);
const PEER: NodeId = NodeId(2);

/// Node 1 as the leader, after this first membership change.
fn leader(change: MemberChange) -> Replica<MemDisk> {
    leader_with_effects(change).0
}

/// Like `leader`, but also returns the change's effects.
fn leader_with_effects(change: MemberChange) -> (Replica<MemDisk>, Vec<Effect>) {
    let config = Config::new(NodeId(1), CLUSTER, 3);
    let mut replica = Replica::create_first(MemDisk::new(), config).unwrap();
    replica.advance(Millis(0)).unwrap();
    replica.handle(Millis(1), Input::ChangeMembers { id: ProposalId(1_000), changes: vec![change] });
    let effects = replica.advance(Millis(1)).unwrap();
    (replica, effects)
}

/// Delivers a message from node 2, and returns the effects.
fn deliver(replica: &mut Replica<MemDisk>, kind: MessageType, fields: Message) -> Vec<Effect> {
    let term = if kind == MessageType::MsgReadIndex { 0 } else { replica.status().term };
    let message = Message { msg_type: kind as i32, from: 2, to: 1, term, ..fields };
    let mut bytes = vec![1];
    bytes.extend_from_slice(&CLUSTER.0);
    message.encode(&mut bytes).unwrap();

    let now = replica.now;
    let rejected_before = replica.rejected_messages;
    replica.handle(now, Input::Message { from: PEER, bytes });
    assert_eq!(replica.rejected_messages, rejected_before, "{message:?} is valid");

    replica.advance(now).unwrap()
}

fn sent_messages(effects: &[Effect], kind: MessageType) -> Vec<Message> {
    let message = |effect: &Effect| match effect {
        // Skip the envelope's version byte and cluster ID.
        Effect::Send { bytes, .. } => Message::decode(&bytes[17..]).ok(),
        _ => None,
    };
    effects.iter().filter_map(message).filter(|message| message.msg_type == kind as i32).collect()
}

fn refused_ids(effects: &[Effect], refusal: Refusal) -> Vec<u64> {
    let refused_id = |effect: &Effect| match effect {
        Effect::Answer { id, outcome } => (*outcome == Outcome::Refused(refusal)).then_some(id.0),
        _ => None,
    };
    effects.iter().filter_map(refused_id).collect()
}

fn transact(compares: Vec<Compare>, ops: Vec<Op>) -> Command {
    let transaction = Transaction { compares, ops };
    Command::Transact { session: SessionId(1), sequence: 1, epoch: None, transaction }
}

fn put(key: &str, length: usize) -> Command {
    transact(vec![], vec![put_op(key, length)])
}

fn put_op(key: &str, length: usize) -> Op {
    Op::Put { key: key.into(), value: vec![7u8; length].into() }
}

#[test]
fn uncommitted_bytes_are_limited() {
    let mut replica = leader(MemberChange::AddVoter(PEER));
    let mut propose = |ids: std::ops::RangeInclusive<u64>, length: usize| {
        for id in ids {
            replica.handle(Millis(2), Input::Propose { id: ProposalId(id), command: put("k", length) });
        }
        refused_ids(&replica.advance(Millis(2)).unwrap(), Refusal::Busy)
    };

    // Fifteen values fit, including their overhead, even within one round.
    let capacity = (limits::UNCOMMITTED_BYTES / (limits::VALUE_BYTES as u64 + 1)) as usize;
    assert_eq!(propose(1..=20, limits::VALUE_BYTES), (capacity as u64 + 1..=20).collect::<Vec<_>>());
    assert_eq!(propose(21..=21, limits::VALUE_BYTES), [21], "nor in another one");
    assert_eq!(propose(22..=22, 1_000), [], "a small one still fits");

    let last_index = replica.status().last_index;
    let effects = deliver(
        &mut replica,
        MessageType::MsgAppendResponse,
        Message { index: last_index, ..Message::default() },
    );
    let answer_count = effects.iter().filter(|effect| matches!(effect, Effect::Answer { .. })).count();
    assert_eq!(answer_count, capacity + 1, "they are committed");

    replica.handle(Millis(3), Input::Propose { id: ProposalId(23), command: put("k", limits::VALUE_BYTES) });
    assert_eq!(refused_ids(&replica.advance(Millis(3)).unwrap(), Refusal::Busy), [], "there is room again");
}

#[test]
fn state_limit_rejects_new_client_keys_first() {
    let mut config = Config::new(NodeId(1), CLUSTER, 3);
    config.state_bytes = 120_000;

    let mut replica = Replica::create_first(MemDisk::new(), config).unwrap();
    replica.advance(Millis(0)).unwrap();

    let epoch = replica.view().epoch();
    let mut now = 0;
    let mut sequence = 0;
    let mut answer = |epoch: Option<Epoch>, ops: Vec<Op>| {
        now += 1;
        sequence += 1;

        let session = SessionId(1);
        let transaction = Transaction { compares: vec![], ops };
        let command = match sequence {
            1 => Command::OpenSession { session },
            _ => Command::Transact { session, sequence, epoch, transaction },
        };
        replica.handle(Millis(now), Input::Propose { id: ProposalId(sequence), command });

        let effects = replica.advance(Millis(now)).unwrap();
        let answer = effects.into_iter().find_map(|effect| match effect {
            Effect::Answer { outcome, .. } => Some(outcome),
            _ => None,
        });

        answer.unwrap()
    };

    answer(None, vec![]);
    let state_full = Outcome::Refused(Refusal::Full);
    let put = |n: usize, length: usize| put_op(&format!("k{n}"), length);
    let delete = |n: usize| Op::Delete { key: format!("k{n}").as_str().into() };
    let added_count = (0..1_000).take_while(|n| answer(None, vec![put(*n, 1_000)]) != state_full).count();
    assert_eq!(added_count, 120_000 / 1_060 + 1, "as many as fit, and the one that comes to the bound");

    // Existing keys may exceed the limit by a twelfth, and a leader's decisions by another twelfth.
    let grown_count =
        (0..added_count).take_while(|n| answer(None, vec![put(*n, 2_000)]) != state_full).count();
    assert_eq!(grown_count, 10);

    let leader_added_count =
        (0..1_000).take_while(|n| answer(Some(epoch), vec![put(1_000 + n, 1_000)]) != state_full).count();
    assert_eq!(leader_added_count, 9);
    assert_ne!(
        answer(None, vec![delete(0), put(5_000, 1_000)]),
        state_full,
        "one for another, which is smaller"
    );
    assert_eq!(answer(None, vec![put(5_001, 1)]), state_full);

    for n in 1..21 {
        assert_ne!(answer(None, vec![delete(n)]), state_full);
    }

    assert_ne!(answer(None, vec![put(5_001, 1)]), state_full, "there is room again");
}

#[test]
fn oversized_and_internal_commands_are_rejected() {
    let mut replica = leader(MemberChange::AddLearner(PEER));
    let last_index = replica.status().last_index;

    let too_many_compares =
        vec![Compare { key: "k".into(), expect: Expect::Present }; limits::TRANSACTION_PARTS + 1];
    let three_large_puts = ["a", "b", "c"].map(|key| put_op(key, limits::VALUE_BYTES - 1_000));
    let refusals = [
        (put("", 1), Refusal::TooLarge),
        (put(&"k".repeat(limits::KEY_BYTES + 1), 1), Refusal::TooLarge),
        (put("k", limits::VALUE_BYTES + 1), Refusal::TooLarge),
        (transact(too_many_compares, vec![]), Refusal::TooLarge),
        (transact(vec![], three_large_puts.to_vec()), Refusal::TooLarge),
        (Command::Epoch { term: 99 }, Refusal::NotForDrivers),
    ];

    for (n, (command, refusal)) in (0..).zip(refusals) {
        replica.handle(Millis(2), Input::Propose { id: ProposalId(n), command });
        assert_eq!(refused_ids(&replica.advance(Millis(2)).unwrap(), refusal), [n]);
    }

    assert_eq!(replica.status().last_index, last_index);
    let longest = put(&"k".repeat(limits::KEY_BYTES), limits::VALUE_BYTES);
    replica.handle(Millis(2), Input::Propose { id: ProposalId(9), command: longest });
    replica.advance(Millis(2)).unwrap();
    assert_eq!(replica.status().last_index, last_index + 1, "the longest that there may be");
}

#[test]
fn pending_read_indexes_are_limited() {
    let mut replica = leader(MemberChange::AddVoter(PEER));
    let context = |counter: u64| ReadContext { requester: PEER, boot: 1, counter };

    for counter in 0..limits::PENDING_READS as u64 {
        let data = context(counter).encode();
        let entries = vec![Entry { data, ..Entry::default() }];
        deliver(&mut replica, MessageType::MsgReadIndex, Message { entries, ..Message::default() });
    }

    assert_eq!(replica.node.raft.pending_read_count(), limits::PENDING_READS);
    let entries = vec![Entry { data: context(1 << 40).encode(), ..Entry::default() }];
    let kind = MessageType::MsgReadIndex;
    let message = Message { msg_type: kind as i32, from: 2, to: 1, entries, ..Message::default() };
    let verdict = gate::validate(&replica.node, PEER, &message);
    assert!(matches!(verdict, Verdict::Reject(_)), "one more of a member");

    replica.handle_feed_message(NodeId(3), 0, FeedMessage::ReadIndexRequest { boot: 1, counter: 1 });
    assert_eq!(replica.node.raft.pending_read_count(), limits::PENDING_READS, "one more of an observer");
}

#[test]
fn waiting_reads_share_one_round() {
    let mut replica = leader(MemberChange::AddVoter(PEER));
    let mut read = |ids: std::ops::Range<u64>| {
        for id in ids {
            replica.handle(Millis(2), Input::Read { id: ReadId(id) });
        }

        let heartbeats = sent_messages(&replica.advance(Millis(2)).unwrap(), MessageType::MsgHeartbeat);
        heartbeats.into_iter().map(|message| message.context).collect::<Vec<_>>()
    };

    let first_contexts = read(0..200);
    assert_eq!(first_contexts.len(), 1, "one request for all of them");

    let later_contexts = read(200..300);
    assert_eq!(later_contexts.len(), 1);
    assert_ne!(first_contexts, later_contexts, "later reads get their own round");

    let mut confirm = |context: &Vec<u8>| {
        let message = Message { context: context.clone(), ..Message::default() };
        let effects = deliver(&mut replica, MessageType::MsgHeartbeatResponse, message);
        effects.iter().filter(|effect| matches!(effect, Effect::ReadReady { .. })).count()
    };
    assert_eq!(confirm(&first_contexts[0]), 200, "one answer serves all that it was asked for, and no other");
    assert_eq!(confirm(&later_contexts[0]), 100);
}

#[test]
fn unreported_snapshot_times_out_and_is_resent() {
    let (mut replica, effects) = leader_with_effects(MemberChange::AddLearner(PEER));
    // The peer has none of the entries before the first append.
    let rejected_index = sent_messages(&effects, MessageType::MsgAppend)[0].index;
    let rejection = Message { reject: true, index: rejected_index, ..Message::default() };

    let count_snapshots = |effects: &[Effect]| {
        effects.iter().filter(|effect| matches!(effect, Effect::Send { bulk: true, .. })).count()
    };
    let effects = deliver(&mut replica, MessageType::MsgAppendResponse, rejection);
    assert_eq!(count_snapshots(&effects), 1, "it is sent a snapshot");

    let in_snapshot = |replica: &Replica<MemDisk>| replica.status().peers[0].in_snapshot;
    let snapshots_sent_at = |replica: &mut Replica<MemDisk>, now: u64| {
        replica.handle(Millis(now), Input::Tick);
        replica.advance(Millis(now)).unwrap();
        let effects = deliver(replica, MessageType::MsgHeartbeatResponse, Message::default());
        count_snapshots(&effects)
    };
    assert_eq!(snapshots_sent_at(&mut replica, 1 + timing::SNAPSHOT_REPORT_MS - 1), 0);
    assert!(in_snapshot(&replica), "it may still be on its way");
    assert_eq!(snapshots_sent_at(&mut replica, 1 + timing::SNAPSHOT_REPORT_MS), 1, "another one is sent");
    assert_eq!(snapshots_sent_at(&mut replica, 20 + timing::SNAPSHOT_REPORT_MS), 0, "and waited for as long");
    assert!(in_snapshot(&replica));
}
