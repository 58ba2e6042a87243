//! Tests of feeds: batches, choice of feeder and failure cases.

mod search;
mod slots;

use std::collections::BTreeMap;

use raft::RaftLog;
use raft::eraftpb::HardState;

use super::follow::{BatchCheck, Follower, ReplicaStatus, check_batch};
use super::recent_hashes::RecentHashes;
use super::serve::{Feeder, FeederContext};
use super::*;
use crate::ids::{Millis, NodeId};
use crate::members::Members;
use crate::state::State;
use crate::storage::MemoryStorage;
use crate::timing;

fn feeder_status(commit: u64) -> FeederStatus {
    FeederStatus { term: 5, leader: 1, commit, hops: 0 }
}

fn entries(terms: &[u64]) -> Vec<FeedEntry> {
    terms.iter().map(|term| FeedEntry { kind: 0, term: *term, data: vec![1], context: vec![] }).collect()
}

fn batch(after: (u64, u64), terms: &[u64]) -> Batch {
    let end = after.0 + terms.len() as u64;
    Batch { status: feeder_status(end), after, entries: entries(terms), hash: None }
}

/// A log that starts after index 10, term 2, with entries of these terms.
fn log(terms: &[u64], committed: u64) -> RaftLog<MemoryStorage> {
    let log_entries = entries(terms).into_iter().zip(11..).map(|(entry, index)| entry.into_entry(index));
    let state = State { applied_index: 10, applied_term: 2, ..State::first(NodeId(9)) };
    let memory = MemoryStorage::new((10, 2), log_entries.collect(), HardState::default(), state);
    let mut log = RaftLog::new(memory, crate::raft_log_drain::logger());
    log.committed = committed;
    log
}

/// The resulting append as (index, log term, entry count, commit, term), or the reason why there is none.
fn check(batch: Batch, log: &RaftLog<MemoryStorage>) -> Result<(u64, u64, usize, u64, u64), String> {
    match check_batch(batch, 9, 3, log) {
        BatchCheck::Step(message) => {
            Ok((message.index, message.log_term, message.entries.len(), message.commit, message.term))
        }
        other => Err(format!("{other:?}")),
    }
}

#[test]
fn batch_becomes_an_append_with_the_higher_term() {
    let log = log(&[3, 3], 12);
    let mut incoming = batch((12, 3), &[3, 4]);
    incoming.status.commit = 90;
    assert_eq!(check(incoming, &log), Ok((12, 3, 2, 14, 5)));
}

#[test]
fn committed_entries_are_skipped() {
    let log = log(&[3, 3], 12);
    assert_eq!(check(batch((10, 2), &[3, 3, 4]), &log), Ok((12, 3, 1, 13, 5)));
    assert_eq!(check(batch((10, 2), &[3]), &log), Ok((11, 3, 0, 11, 5)));
    assert_eq!(check(batch((4, 1), &[1]), &log), Ok((5, 1, 0, 5, 5)), "older than the snapshot");
}

#[test]
fn gap_is_distinguished_from_divergence() {
    let log = log(&[3, 3], 11);
    assert_eq!(check(batch((13, 3), &[3]), &log), Err("Gap".into()));
    assert_eq!(
        check(batch((12, 4), &[4]), &log),
        Err("Gap".into()),
        "a tail of ours that was never committed"
    );

    assert_eq!(check(batch((11, 4), &[4]), &log), Err("Diverged(11)".into()));
    assert_eq!(check(batch((10, 2), &[4, 4]), &log), Err("Diverged(11)".into()));
    assert_eq!(check(batch((11, 3), &[4]), &log), Ok((11, 3, 1, 12, 5)), "it replaces the tail");
}

#[test]
fn invalid_terms_and_indexes_are_rejected() {
    let log = log(&[3, 3], 12);
    let assert_invalid = |change: fn(&mut Batch)| {
        let mut incoming = batch((12, 3), &[3, 4]);
        change(&mut incoming);
        assert_eq!(check(incoming, &log), Err("Invalid".into()));
    };

    assert_invalid(|incoming| incoming.status.term = 0);
    assert_invalid(|incoming| incoming.status.term = u64::MAX);
    assert_invalid(|incoming| incoming.status.commit = 13);
    assert_invalid(|incoming| incoming.after.1 = 0);
    assert_invalid(|incoming| incoming.after = (0, 3));
    assert_invalid(|incoming| incoming.entries[1].term = 2);
    assert_invalid(|incoming| incoming.entries[1].term = 6);
    assert_invalid(|incoming| incoming.entries[0].kind = 9);
}

const OBSERVER: ReplicaStatus =
    ReplicaStatus { is_leader: false, is_member: false, silent_ms: 0, leader: Some(NodeId(1)), applied: 5 };

fn follower() -> Follower {
    let mut follower = Follower::new(NodeId(9), 7, 1 << 32);
    follower.set_peers(&[1, 2, 3, 8, 9].map(NodeId), &[]);
    follower
}

#[test]
fn feeder_order_is_voters_observers_then_leader() {
    let mut follower = follower();
    let voters = [1, 2, 3].map(NodeId);

    let mut feeders_tried = Vec::new();
    while let Some((feeder, _)) = follower.select_feeder(Millis(1), OBSERVER, &voters).subscribed {
        feeders_tried.push(feeder.0);
        follower.handle_rejection(Millis(1), RejectReason::Full, vec![]);
    }

    assert_eq!(feeders_tried, [2, 3, 8, 1], "all ask the same voter first");

    follower.set_peers(&[NodeId(1)], &[2, 3].map(NodeId));
    let (first, _) = follower.select_feeder(Millis(9_000), OBSERVER, &voters).subscribed.unwrap();
    follower.handle_rejection(Millis(9_000), RejectReason::Full, vec![]);
    let (second, _) = follower.select_feeder(Millis(9_000), OBSERVER, &voters).subscribed.unwrap();
    assert!(first == NodeId(1) && second != first, "a suspected node is still tried, but last");
}

#[test]
fn last_leader_is_avoided_during_an_election() {
    let mut follower = follower();
    let voters = [1, 2, 3].map(NodeId);
    let (feeder, _) = follower.select_feeder(Millis(0), OBSERVER, &voters).subscribed.unwrap();
    assert_eq!(feeder, NodeId(2));

    let leaderless = ReplicaStatus { leader: None, ..OBSERVER };
    for now in (1..60).map(|second| Millis(second * 1_000)) {
        follower.record_status(now, feeder_status(3));
        assert!(follower.select_feeder(now, leaderless, &voters).left.is_none());
    }

    follower.handle_rejection(Millis(60_000), RejectReason::Full, vec![]);
    assert_eq!(follower.select_feeder(Millis(60_000), leaderless, &voters).subscribed.unwrap().0, NodeId(3));
}

#[test]
fn switch_to_the_first_voter_waits_for_its_penalty() {
    let mut follower = follower();
    let voters = [1, 2, 3].map(NodeId);
    follower.select_feeder(Millis(0), OBSERVER, &voters).subscribed.unwrap();

    // The first voter ignores the subscription, but keeps responding to gossip.
    let subscription =
        follower.select_feeder(Millis(timing::FEEDER_TIMEOUT_MS), OBSERVER, &voters).subscribed.unwrap();
    assert_eq!(subscription.0, NodeId(3));

    let mut switched_at = None;
    for now in (1..30).map(|second| Millis(second * 1_000)) {
        follower.record_status(now, feeder_status(3));
        if follower
            .select_feeder(now, OBSERVER, &voters)
            .subscribed
            .is_some_and(|(feeder, _)| feeder == NodeId(2))
        {
            switched_at = Some(now.0);
            break;
        }
    }

    assert!(switched_at.is_some_and(|at| at > timing::FEEDER_PENALTY_MS), "{switched_at:?}");
}

#[test]
fn feeder_timeout_is_shorter_if_suspected() {
    for (is_suspected, timeout_ms) in
        [(true, timing::FEEDER_TIMEOUT_MS), (false, timing::BUSY_FEEDER_TIMEOUT_MS)]
    {
        let mut follower = follower();
        let (first, stream) = follower.select_feeder(Millis(0), OBSERVER, &[]).subscribed.unwrap();
        assert!(follower.is_from(first, stream));

        if is_suspected {
            let others: Vec<NodeId> =
                [1, 2, 3, 8].map(NodeId).into_iter().filter(|id| *id != first).collect();
            follower.set_peers(&others, &[first]);
        }

        follower.record_status(Millis(500), feeder_status(3));
        let change = follower.select_feeder(Millis(499 + timeout_ms), OBSERVER, &[]);
        assert!(change.left.is_none() && change.subscribed.is_none());

        let change = follower.select_feeder(Millis(500 + timeout_ms), OBSERVER, &[]);
        assert_eq!(change.left, Some((first, stream)));
        assert!(change.subscribed.is_some_and(|(next, _)| next != first), "another at once");
    }
}

#[test]
fn voter_subscribes_only_while_the_leader_is_silent() {
    let mut follower = follower();
    let member = |silent_ms| ReplicaStatus { is_member: true, silent_ms, ..OBSERVER };
    assert!(follower.select_feeder(Millis(9_000), member(1_900), &[]).subscribed.is_none());
    assert!(follower.select_feeder(Millis(9_100), member(2_000), &[]).subscribed.is_some());

    follower.record_status(Millis(9_200), feeder_status(1));
    assert!(follower.select_feeder(Millis(9_300), member(2_200), &[]).left.is_none());
    assert!(follower.select_feeder(Millis(9_400), member(50), &[]).left.is_some());

    let leader_status = ReplicaStatus { is_leader: true, ..OBSERVER };
    assert!(follower.select_feeder(Millis(99_000), leader_status, &[]).subscribed.is_none());
}

#[test]
fn diverged_feeder_is_banned_and_reported() {
    let mut follower = follower();
    let (feeder, _) = follower.select_feeder(Millis(0), OBSERVER, &[]).subscribed.unwrap();
    follower.expect_hash(20, [1; 32]);
    assert!(follower.check_hash(19, [9; 32]), "no hash is expected");
    assert!(!follower.check_hash(20, [9; 32]));
    assert!(follower.record_divergence(Millis(0), 20).is_some());
    assert_eq!(follower.diverged, Some((feeder, 20)));

    for _ in 0..20 {
        if let Some((candidate, _)) = follower.select_feeder(Millis(30_000), OBSERVER, &[]).subscribed {
            assert_ne!(candidate, feeder);
            follower.handle_rejection(Millis(30_000), RejectReason::Behind, vec![]);
        }
    }
}

struct Store {
    log: MemoryStorage,
    recent: RecentHashes,
    members: Members,
}

impl Store {
    /// Entries 11 to 10 + n of term 3, all applied but the last.
    fn with_entries(n: usize) -> Store {
        let log_entries =
            entries(&vec![3; n]).into_iter().zip(11..).map(|(entry, index)| entry.into_entry(index));
        let log =
            MemoryStorage::new((10, 2), log_entries.collect(), HardState::default(), State::first(NodeId(1)));
        Store { log, recent: RecentHashes::default(), members: Members::default() }
    }

    fn context(&self, applied: u64) -> FeederContext<'_> {
        FeederContext {
            log: &self.log,
            recent_hashes: &self.recent,
            applied: LogPosition { index: applied, term: 3, hash: [0; 32] },
            status: feeder_status(applied),
            is_leader: false,
            is_voter: false,
            is_current: true,
            members: &self.members,
            other_voters: vec![NodeId(2)],
            chunk_bytes: 8,
            timeout_factor: 1,
        }
    }
}

const FULL_SCOPE: Scope = Scope::Full;

fn position_at(index: u64, term: u64) -> LogPosition {
    LogPosition { index, term, hash: [0; 32] }
}

fn poll_messages(feeder: &mut Feeder, now: u64, context: &FeederContext<'_>) -> Vec<FeedMessage> {
    feeder.poll(Millis(now), context).into_iter().map(|message| decode(&message.body).unwrap()).collect()
}

#[test]
fn feeder_sends_applied_entries_or_a_snapshot() {
    let store = Store::with_entries(5);
    let context = store.context(14);
    let mut feeder = Feeder::default();
    feeder.subscribe(Millis(1), (NodeId(9), 1), (FULL_SCOPE, position_at(12, 3)), &context).unwrap();
    let [FeedMessage::Batch(batch)] = &poll_messages(&mut feeder, 1, &context)[..] else { panic!() };
    assert_eq!((batch.after, batch.end()), ((12, 3), 14));

    feeder.subscribe(Millis(1), (NodeId(9), 2), (FULL_SCOPE, LogPosition::default()), &context).unwrap();
    assert!(matches!(&poll_messages(&mut feeder, 1, &context)[..], [FeedMessage::Chunk(_), ..]));
}

#[test]
fn subscriptions_are_rejected_with_a_reason() {
    let store = Store::with_entries(5);
    let mut feeder = Feeder::default();
    let mut subscribe = |from: u64, scope, position, context: &FeederContext<'_>| {
        feeder.subscribe(Millis(1), (NodeId(from), 1), (scope, position), context)
    };

    let context = store.context(14);
    assert_eq!(subscribe(9, Scope::Node, position_at(12, 3), &context), Err(RejectReason::ScopeNotServed));
    assert_eq!(subscribe(9, FULL_SCOPE, position_at(16, 3), &context), Err(RejectReason::Behind));
    assert_eq!(subscribe(9, FULL_SCOPE, position_at(12, 2), &context), Err(RejectReason::Diverged));

    let stale = FeederContext { is_current: false, ..store.context(14) };
    assert_eq!(subscribe(9, FULL_SCOPE, position_at(12, 3), &stale), Err(RejectReason::Behind));

    for from in 0..limits::FEEDS as u64 {
        assert_eq!(subscribe(100 + from, FULL_SCOPE, position_at(12, 3), &context), Ok(()));
    }

    assert_eq!(subscribe(9, FULL_SCOPE, position_at(12, 3), &context), Err(RejectReason::Full));
    assert_eq!(
        subscribe(100, FULL_SCOPE, position_at(12, 3), &context),
        Ok(()),
        "a subscriber may repeat its request"
    );
}

#[test]
fn subscriber_ahead_is_accepted_if_the_log_matches() {
    let store = Store::with_entries(5);
    let mut feeder = Feeder::default();
    let mut subscribe = |position, context: &FeederContext<'_>| {
        feeder.subscribe(Millis(1), (NodeId(9), 1), (FULL_SCOPE, position), context)
    };
    assert_eq!(
        subscribe(position_at(14, 4), &store.context(12)),
        Err(RejectReason::Behind),
        "the entry has another term"
    );
    assert_eq!(
        subscribe(position_at(16, 3), &store.context(12)),
        Err(RejectReason::Behind),
        "not here yet, or lost"
    );
    assert_eq!(subscribe(position_at(14, 3), &store.context(12)), Ok(()));

    let sent: Vec<_> = poll_messages(&mut feeder, timing::FEED_HEARTBEAT_MS, &store.context(12));
    assert!(
        matches!(&sent[..], [FeedMessage::Batch(batch)] if batch.is_status_only()),
        "no entries are resent: {sent:?}"
    );
    assert_eq!(
        poll_messages(&mut feeder, timing::FEED_HEARTBEAT_MS + 1, &store.context(14)),
        [],
        "nor when it is applied"
    );

    let messages = poll_messages(&mut feeder, timing::FEED_HEARTBEAT_MS + 2, &store.context(15));
    assert!(
        matches!(&messages[..], [FeedMessage::Batch(batch)] if batch.after == (14, 3) && batch.end() == 15),
        "{messages:?}"
    );
}

#[test]
fn rejected_subscriber_backs_off() {
    let mut follower = follower();
    let mut requests = 0;
    for now in 1..=10_000 {
        // Every request is rejected immediately, because the other nodes are behind too.
        while follower.select_feeder(Millis(now), OBSERVER, &[1, 2, 3].map(NodeId)).subscribed.is_some() {
            requests += 1;
            follower.handle_rejection(Millis(now), RejectReason::Behind, vec![]);
        }
    }

    assert!((40..=110).contains(&requests), "{requests} requests in ten seconds");
}

#[test]
fn failed_switches_from_the_leader_back_off() {
    let mut follower = follower();
    let voters = [1, 2, 3].map(NodeId);
    let mut requests_by_minute = BTreeMap::<u64, u64>::new();
    for now in (100..=300_000).step_by(100) {
        while let Some((feeder, _)) = follower.select_feeder(Millis(now), OBSERVER, &voters).subscribed {
            if feeder != NodeId(1) {
                *requests_by_minute.entry(now / 60_000).or_default() += 1;
                follower.handle_rejection(Millis(now), RejectReason::Behind, vec![]);
            }
        }

        follower.record_status(Millis(now), feeder_status(3));
    }

    let request_counts: Vec<u64> = requests_by_minute.into_values().collect();
    assert!(request_counts[0] > 3 * request_counts[4] && request_counts[4] < 15, "{request_counts:?}");
}

#[test]
fn subscriber_lags_until_it_reaches_its_target() {
    let mut follower = follower();
    let voters = [1, 2, 3].map(NodeId);
    let is_lagging = |follower: &mut Follower, now, applied, commit| {
        follower.select_feeder(Millis(now), ReplicaStatus { applied, ..OBSERVER }, &voters);
        follower.record_status(Millis(now), feeder_status(commit));
        follower.select_feeder(Millis(now), ReplicaStatus { applied, ..OBSERVER }, &voters);
        follower.is_lagging(Millis(now))
    };
    assert!(!is_lagging(&mut follower, 1, 5, 9));

    for now in (100..=10_000).step_by(100) {
        assert!(!is_lagging(&mut follower, now, 8, 9 + now), "{now}");
    }

    assert!(is_lagging(&mut follower, 10_001, 8, 20_000));
    assert!(!is_lagging(&mut follower, 10_100, 9, 20_000), "the target is reached");
}

#[test]
fn suggested_feeders_are_tried_first() {
    let mut follower = follower();
    let voters = [1, 2, 3].map(NodeId);
    follower.set_peers(&[1, 2, 3, 5, 6, 7, 8, 9].map(NodeId), &[]);

    let mut feeders_tried = Vec::new();
    for _ in 0..4 {
        feeders_tried.extend(
            follower.select_feeder(Millis(1), OBSERVER, &voters).subscribed.map(|(feeder, _)| feeder.0),
        );
        follower.handle_rejection(Millis(1), RejectReason::Full, [5, 7].map(NodeId).to_vec());
    }

    feeders_tried.sort_unstable();
    assert_eq!(feeders_tried, [2, 3, 5, 7]);
}

#[test]
fn rejected_batches_are_resent_with_backoff() {
    let store = Store::with_entries(5);
    let context = store.context(14);
    let mut feeder = Feeder::default();
    feeder.subscribe(Millis(1), (NodeId(9), 1), (FULL_SCOPE, position_at(11, 3)), &context).unwrap();
    assert_eq!(poll_messages(&mut feeder, 1, &context).len(), 1);

    feeder.handle_ack(Millis(200), NodeId(9), 1, (11, false));
    feeder.handle_ack(Millis(201), NodeId(9), 1, (11, false));
    let [FeedMessage::Batch(batch)] = &poll_messages(&mut feeder, 202, &context)[..] else { panic!() };
    assert_eq!(batch.after, (11, 3));

    feeder.handle_ack(Millis(203), NodeId(9), 1, (11, false));
    assert_eq!(poll_messages(&mut feeder, 204, &context), []);

    feeder.handle_ack(Millis(210), NodeId(9), 1, (14, true));
    let [FeedMessage::Batch(heartbeat)] = &poll_messages(&mut feeder, 500, &context)[..] else { panic!() };
    assert_eq!(
        (heartbeat.after, heartbeat.entries.len()),
        ((14, 3), 0),
        "a heartbeat names the last entry sent"
    );

    let patient = FeederContext { timeout_factor: 3, ..store.context(14) };
    poll_messages(&mut feeder, 500 + timing::SUBSCRIBER_TIMEOUT_MS, &patient);
    assert_eq!(feeder.subscriber_count(), 1, "the timeout factor gives it more time");

    assert!(
        poll_messages(&mut feeder, 500 + timing::SUBSCRIBER_TIMEOUT_MS, &context).is_empty(),
        "a silent subscriber is dropped"
    );
    assert_eq!(feeder.subscriber_count(), 0);
}

#[test]
fn bytes_in_flight_are_limited() {
    let large_entry = |index: u64| {
        let entry = FeedEntry { kind: 0, term: 3, data: vec![0; 900 << 10], context: vec![] };
        entry.into_entry(index)
    };
    let log = MemoryStorage::new(
        (10, 2),
        (11..31).map(large_entry).collect(),
        HardState::default(),
        State::first(NodeId(1)),
    );
    let store = Store { log, recent: RecentHashes::default(), members: Members::default() };
    let context = store.context(30);

    let mut feeder = Feeder::default();
    feeder.subscribe(Millis(1), (NodeId(9), 1), (FULL_SCOPE, position_at(10, 2)), &context).unwrap();

    let total_bytes =
        |sent: Vec<super::serve::Outgoing>| sent.iter().map(|message| message.body.len() as u64).sum::<u64>();
    let first_bytes = total_bytes(feeder.poll(Millis(1), &context));
    assert!(
        (limits::FEED_CREDIT_BYTES..limits::FEED_CREDIT_BYTES + (1 << 20)).contains(&first_bytes),
        "{first_bytes}"
    );
    assert_eq!(total_bytes(feeder.poll(Millis(2), &context)), 0);

    feeder.handle_ack(Millis(3), NodeId(9), 1, (12, true));
    assert!(total_bytes(feeder.poll(Millis(2 + timing::FEED_BATCH_DELAY_MS), &context)) > 0);
}

#[test]
fn entries_are_batched_and_sends_are_staggered() {
    let store = Store::with_entries(9);
    let mut feeder = Feeder::default();
    for from in 1..=8 {
        feeder
            .subscribe(Millis(1_000), (NodeId(from), 1), (FULL_SCOPE, position_at(11, 3)), &store.context(12))
            .unwrap();
    }

    assert_eq!(poll_messages(&mut feeder, 1_000, &store.context(12)).len(), 8, "the first goes at once");
    assert_eq!(feeder.due(), None);

    feeder.flush(NodeId(8), 1, 13);
    let flushed_messages = poll_messages(&mut feeder, 1_001, &store.context(13));
    assert!(
        matches!(&flushed_messages[..], [FeedMessage::Batch(batch)] if batch.end() == 13),
        "a read waits for it"
    );
    assert!(feeder.due().is_some());

    feeder.handle_ack(Millis(1_001), NodeId(8), 1, (13, true));
    let mut batches_by_time = BTreeMap::new();
    let mut now = 1_001;
    while let Some(due) = feeder.due() {
        assert!(now <= due.0 && due.0 <= 1_001 + 2 * timing::FEED_BATCH_DELAY_MS);
        now = due.0;
        let batches = poll_messages(&mut feeder, now, &store.context(18));
        assert!(
            batches.iter().all(|message| matches!(message, FeedMessage::Batch(batch) if batch.end() == 18)),
            "{batches:?}"
        );
        assert!(!batches.is_empty());

        *batches_by_time.entry(now).or_insert(0) += batches.len();
    }

    assert_eq!(batches_by_time.values().sum::<usize>(), 8);
    assert_eq!(poll_messages(&mut feeder, now + 1, &store.context(19)), []);
    assert!(feeder.due().is_some());

    for from in 1..=8 {
        feeder.unsubscribe(NodeId(from), 1);
    }

    assert_eq!(feeder.due(), None, "nobody waits: a driver would not sleep for a time that has passed");
    assert!(
        batches_by_time.len() >= 4 && batches_by_time.values().all(|batches_by_time| *batches_by_time <= 2),
        "{batches_by_time:?}"
    );
}

#[test]
fn snapshot_chunks_in_flight_are_limited() {
    let store = Store::with_entries(5);
    let context = store.context(14);
    let mut feeder = Feeder::default();
    feeder.subscribe(Millis(1), (NodeId(9), 1), (FULL_SCOPE, LogPosition::default()), &context).unwrap();

    let mut partial = super::partial_snapshot::PartialSnapshot::new(NodeId(1), 1, (1, 1), Default::default());
    let mut now = 1;
    let mut chunks = 0;
    while !partial.is_complete() {
        for message in poll_messages(&mut feeder, now, &context) {
            let FeedMessage::Chunk(chunk) = message else { panic!("{message:?}") };
            assert!(
                chunk.is_valid() && chunk.number < partial.chunks_written() + limits::INFLIGHT_CHUNKS as u64
            );
            assert!(partial.receive(chunk).is_none());
        }

        // Acknowledging one chunk allows another to be sent.
        let data = partial.next_pending().expect("one came");
        partial.push_written(&data);
        chunks += 1;
        feeder.handle_chunk_ack(Millis(now), NodeId(9), 1, (1, chunks, ChunkResponse::More));
        now += 1;
    }

    assert!(chunks > limits::INFLIGHT_CHUNKS as u64, "{chunks}");
    assert_eq!(feeder.needed_indexes().min(), Some(2), "the later entries are kept");

    let state = partial.finish().unwrap();
    assert_eq!(crate::snapshot::encode(&state), crate::snapshot::encode(&State::first(NodeId(1))));

    feeder.handle_ack(Millis(now), NodeId(9), 1, (14, true));
    poll_messages(&mut feeder, now, &context);
    assert_eq!(feeder.needed_indexes().min(), Some(15));
}

#[test]
fn duplicate_subscription_starts_no_second_snapshot() {
    let store = Store::with_entries(5);
    let context = store.context(14);

    let mut feeder = Feeder::default();
    let subscribe = |feeder: &mut Feeder, stream| {
        feeder
            .subscribe(Millis(1), (NodeId(9), stream), (FULL_SCOPE, LogPosition::default()), &context)
            .unwrap();
        poll_messages(feeder, 1, &context).len()
    };
    assert_eq!(subscribe(&mut feeder, 2), limits::INFLIGHT_CHUNKS);
    assert_eq!(subscribe(&mut feeder, 2), 0, "it came twice");
    assert_eq!(subscribe(&mut feeder, 1), 0, "it came late");
    assert_eq!(subscribe(&mut feeder, 3), limits::INFLIGHT_CHUNKS);
}

#[test]
fn snapshot_restarts_if_the_receiver_lost_chunks() {
    let store = Store::with_entries(5);
    let context = store.context(14);
    let mut feeder = Feeder::default();
    feeder.subscribe(Millis(1), (NodeId(9), 1), (FULL_SCOPE, LogPosition::default()), &context).unwrap();

    let first_chunk_number = |feeder: &mut Feeder, now: u64| {
        let number =
            |message| if let FeedMessage::Chunk(chunk) = message { Some(chunk.number) } else { None };
        poll_messages(feeder, now, &context).into_iter().find_map(number)
    };
    assert_eq!(first_chunk_number(&mut feeder, 1), Some(0));

    feeder.handle_chunk_ack(Millis(2), NodeId(9), 1, (1, 2, ChunkResponse::More));
    assert_eq!(first_chunk_number(&mut feeder, 2), Some(4));

    feeder.handle_chunk_ack(Millis(3), NodeId(9), 1, (1, 0, ChunkResponse::Missing));
    assert_eq!(first_chunk_number(&mut feeder, 3), None, "it may be a delayed response");

    let now = 2 + timing::CHUNK_RETRANSMIT_MS;
    assert_eq!(first_chunk_number(&mut feeder, now), Some(2), "chunks in flight are resent");

    feeder.handle_chunk_ack(Millis(now + 1), NodeId(9), 1, (1, 0, ChunkResponse::Missing));
    assert_eq!(first_chunk_number(&mut feeder, now + 1), Some(0));
}

#[test]
fn lost_chunks_are_resent_and_stalls_restart() {
    let store = Store::with_entries(5);
    let context = store.context(14);
    let mut feeder = Feeder::default();
    feeder.subscribe(Millis(1), (NodeId(9), 1), (FULL_SCOPE, LogPosition::default()), &context).unwrap();

    let chunk_numbers = |messages: Vec<FeedMessage>| -> Vec<u64> {
        let number =
            |message| if let FeedMessage::Chunk(chunk) = message { Some(chunk.number) } else { None };
        messages.into_iter().filter_map(number).collect()
    };
    assert_eq!(chunk_numbers(poll_messages(&mut feeder, 1, &context)), [0, 1, 2, 3]);

    feeder.handle_chunk_ack(Millis(2), NodeId(9), 1, (1, 1, ChunkResponse::More));
    assert_eq!(chunk_numbers(poll_messages(&mut feeder, 2, &context)), [4]);

    feeder.handle_chunk_ack(Millis(3), NodeId(9), 1, (1, 1, ChunkResponse::Missing));
    assert_eq!(chunk_numbers(poll_messages(&mut feeder, 4, &context)), [], "retransmission is delayed");
    assert_eq!(
        chunk_numbers(poll_messages(&mut feeder, 2 + timing::RETRANSMIT_DELAY_MS, &context)),
        [1, 2, 3, 4]
    );

    let mut now = 200;
    let mut sent = Vec::new();
    while now < 100 + timing::TRANSFER_STALL_MS {
        feeder.handle_ack(Millis(now), NodeId(9), 1, (0, true));
        sent.extend(chunk_numbers(poll_messages(&mut feeder, now, &context)));
        now += 25;
    }

    assert!(sent.contains(&1) && sent.ends_with(&[0, 1, 2, 3]), "{sent:?}");

    feeder.handle_chunk_ack(Millis(now), NodeId(9), 1, (1, 0, ChunkResponse::DiskFull));
    assert_eq!(chunk_numbers(poll_messages(&mut feeder, now, &context)), [], "the receiver's disk is full");
    assert_eq!(feeder.needed_indexes().min(), Some(1), "it needs the compacted start of the log");

    now += 2_000;
    feeder.handle_ack(Millis(now), NodeId(9), 1, (0, true));
    now += 2_000;
    feeder.handle_ack(Millis(now), NodeId(9), 1, (0, true));
    assert_eq!(chunk_numbers(poll_messages(&mut feeder, now, &context)), []);
    assert_eq!(
        chunk_numbers(poll_messages(&mut feeder, now + 1_100, &context)),
        [0, 1, 2, 3],
        "retried after a delay"
    );
}
