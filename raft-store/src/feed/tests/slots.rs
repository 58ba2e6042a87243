//! Tests of a feeder's subscriber limit: who is admitted, who is evicted, and where rejected observers are
//! redirected.

use super::*;

#[test]
fn full_voter_suggests_caught_up_subscribers() {
    let store = Store::with_entries(5);
    let voter = || FeederContext { is_voter: true, ..store.context(14) };
    let subscribe = |feeder: &mut Feeder, from: u64, position| {
        feeder.subscribe(Millis(1), (NodeId(from), 1), (FULL_SCOPE, position), &voter())
    };

    let full_feeder = |position: fn(u64) -> LogPosition| {
        let mut feeder = Feeder::default();
        let subscribers = (0..limits::VOTER_FEEDS as u64).map(|from| NodeId(100 + from));
        for from in subscribers.clone() {
            subscribe(&mut feeder, from.0, position(14)).unwrap();
        }

        assert_eq!(subscribe(&mut feeder, 9, position_at(12, 3)), Err(RejectReason::Full));
        poll_messages(&mut feeder, 1, &voter());
        (feeder, subscribers.collect::<Vec<_>>())
    };

    let (feeder_of_empty_nodes, _) = full_feeder(|_| LogPosition::default());
    assert_eq!(
        feeder_of_empty_nodes.suggestions(RejectReason::Full, &[NodeId(2)], 14),
        [NodeId(2)],
        "those have nothing yet"
    );

    let (feeder, subscribers) = full_feeder(|index| position_at(index, 3));
    assert_eq!(feeder.suggestions(RejectReason::Full, &[NodeId(2)], 14), subscribers);
    assert_eq!(feeder.suggestions(RejectReason::Behind, &[NodeId(2)], 14), [NodeId(2)]);
    assert_eq!(
        feeder.suggestions(RejectReason::Full, &[NodeId(2)], 14 + limits::SUBSCRIBER_LAG_ENTRIES + 1),
        [NodeId(2)]
    );
    assert_eq!(Feeder::default().suggestions(RejectReason::Full, &[NodeId(2)], 14), [NodeId(2)]);
}

#[test]
fn lagging_subscriber_is_evicted_for_a_new_one() {
    const MANY: u64 = limits::SUBSCRIBER_LAG_ENTRIES + 100;

    let store = Store::with_entries(MANY as usize + 1);
    let voter = || FeederContext { is_voter: true, other_voters: vec![], ..store.context(10 + MANY) };
    let mut feeder = Feeder::default();
    let subscribe = |feeder: &mut Feeder, now, from: u64| {
        feeder.subscribe(Millis(now), (NodeId(from), 1), (FULL_SCOPE, position_at(11, 3)), &voter())
    };

    let subscribers = 100..100 + limits::SOLE_VOTER_FEEDS as u64;
    for from in subscribers.clone() {
        subscribe(&mut feeder, 1, from).unwrap();
    }

    // All subscribers keep acknowledging. One stays behind, and the others are up to date.
    for now in (0..timing::SUBSCRIBER_EVICTION_MS).step_by(1_000) {
        for from in subscribers.clone() {
            let acked_index = if from == 100 { 12 } else { 10 + MANY };
            feeder.handle_ack(Millis(now), NodeId(from), 1, (acked_index, true));
        }

        poll_messages(&mut feeder, now, &voter());
        assert_eq!(subscribe(&mut feeder, now, 9), Err(RejectReason::Full), "after {now} ms");
    }

    let now = timing::SUBSCRIBER_EVICTION_MS + 1;
    assert_eq!(subscribe(&mut feeder, now, 9), Ok(()));

    let sent = feeder.poll(Millis(now), &voter());
    let others = subscribers.clone().skip(1).map(NodeId).collect();
    let rejection = FeedMessage::Rejected { reason: RejectReason::Full, others };
    assert!(
        sent.iter()
            .any(|message| message.to == NodeId(100) && decode(&message.body) == Ok(rejection.clone()))
    );
    assert_eq!(subscribe(&mut feeder, now, 99), Err(RejectReason::Full), "the others keep theirs");
    assert_eq!(feeder.subscriber_count(), limits::SOLE_VOTER_FEEDS);
}

#[test]
fn voter_evicts_its_only_subscriber_if_it_lags() {
    const MANY: u64 = limits::SUBSCRIBER_LAG_ENTRIES + 100;

    let store = Store::with_entries(MANY as usize + 1);
    let voter = || FeederContext { is_voter: true, ..store.context(10 + MANY) };
    let mut feeder = Feeder::default();
    let subscribe = |feeder: &mut Feeder, now, from: u64| {
        feeder.subscribe(Millis(now), (NodeId(from), 1), (FULL_SCOPE, position_at(11, 3)), &voter())
    };
    subscribe(&mut feeder, 1, 100).unwrap();

    for now in (0..timing::SUBSCRIBER_EVICTION_MS).step_by(1_000) {
        feeder.handle_ack(Millis(now), NodeId(100), 1, (12, true));
        poll_messages(&mut feeder, now, &voter());
        assert_eq!(subscribe(&mut feeder, now, 9), Err(RejectReason::Full), "after {now} ms");
    }

    let now = timing::SUBSCRIBER_EVICTION_MS + 1;
    assert_eq!(subscribe(&mut feeder, now, 9), Ok(()));

    let sent = feeder.poll(Millis(now), &voter());
    let rejection = FeedMessage::Rejected { reason: RejectReason::Full, others: vec![NodeId(2)] };
    assert!(
        sent.iter()
            .any(|message| message.to == NodeId(100) && decode(&message.body) == Ok(rejection.clone())),
        "nobody has caught up, so voters are named"
    );
    assert_eq!(feeder.subscriber_count(), limits::VOTER_FEEDS);
}

#[test]
fn promoted_feeder_keeps_caught_up_subscribers() {
    const MANY: u64 = limits::SUBSCRIBER_LAG_ENTRIES + 100;

    let store = Store::with_entries(MANY as usize + 1);
    let last_index = 10 + MANY;
    let sole_voter_slots = limits::SOLE_VOTER_FEEDS;
    for (is_leader, others, slots) in [
        (true, vec![NodeId(2)], limits::LEADER_FEEDS),
        (false, vec![NodeId(2)], limits::VOTER_FEEDS),
        (true, vec![], sole_voter_slots),
    ] {
        let mut feeder = Feeder::default();
        for from in 100..140 {
            feeder
                .subscribe(
                    Millis(1),
                    (NodeId(from), 1),
                    (FULL_SCOPE, position_at(11, 3)),
                    &store.context(last_index),
                )
                .unwrap();
        }

        poll_messages(&mut feeder, 1, &store.context(last_index));
        for id in 120..140 {
            feeder.handle_ack(Millis(2), NodeId(id), 1, (last_index, true));
        }

        // The oldest of the caught-up subscribers are kept.
        let survivors: Vec<NodeId> = (120..120 + slots as u64).map(NodeId).collect();

        let voter_context =
            FeederContext { is_leader, is_voter: true, other_voters: others, ..store.context(last_index) };
        let sent = feeder.poll(Millis(2), &voter_context);

        let rejections: Vec<_> = sent
            .iter()
            .filter_map(|message| match decode(&message.body) {
                Ok(FeedMessage::Rejected { reason: RejectReason::Full, others }) => {
                    Some((message.to, others))
                }
                _ => None,
            })
            .collect();
        assert_eq!(rejections.len(), 40 - slots);
        assert!(
            rejections.iter().all(|(to, others)| !survivors.contains(to) && *others == survivors),
            "{rejections:?}"
        );
        assert_eq!(feeder.subscriber_count(), slots);
    }
}

#[test]
fn snapshot_receiver_gets_an_extra_slot() {
    let mut store = Store::with_entries(5);
    store.log.set_state(State { applied_index: 12, applied_term: 3, ..State::first(NodeId(1)) });

    let voter = || FeederContext { is_voter: true, ..store.context(14) };
    let mut feeder = Feeder::default();
    let subscribe = |feeder: &mut Feeder, now, from: u64, position| {
        feeder.subscribe(Millis(now), (NodeId(from), 1), (FULL_SCOPE, position), &voter())
    };
    subscribe(&mut feeder, 1, 100, LogPosition::default()).unwrap();

    let has_chunks = |sent: &[FeedMessage]| sent.iter().any(|feed| matches!(feed, FeedMessage::Chunk(_)));
    assert!(has_chunks(&poll_messages(&mut feeder, 1, &voter())), "it is sent a snapshot");
    assert_eq!(subscribe(&mut feeder, 2, 101, position_at(14, 3)), Ok(()), "one more");
    assert_eq!(subscribe(&mut feeder, 2, 102, position_at(14, 3)), Err(RejectReason::Full), "and no more");

    // The subscriber has the snapshot, but not the later entries. The log keeps those while it stays subscribed.
    feeder.handle_ack(Millis(9), NodeId(100), 1, (12, true));
    poll_messages(&mut feeder, 9, &voter());
    assert_eq!((feeder.subscriber_count(), feeder.needed_indexes().min()), (2, Some(13)), "both are fed");

    feeder.handle_ack(Millis(10), NodeId(100), 1, (14, true));
    let sent = feeder.poll(Millis(11), &voter());
    let rejection = FeedMessage::Rejected { reason: RejectReason::Full, others: vec![NodeId(100)] };
    assert!(
        sent.iter()
            .any(|message| message.to == NodeId(101) && decode(&message.body) == Ok(rejection.clone()))
    );
    assert_eq!(feeder.subscriber_count(), limits::VOTER_FEEDS);
}

#[test]
fn stuck_subscriber_is_not_suggested_and_is_evicted() {
    let store = Store::with_entries(5);
    let voter = || FeederContext { is_voter: true, ..store.context(14) };
    let mut feeder = Feeder::default();
    let subscribe = |feeder: &mut Feeder, now, from: u64| {
        feeder.subscribe(Millis(now), (NodeId(from), 1), (FULL_SCOPE, position_at(12, 3)), &voter())
    };
    subscribe(&mut feeder, 1, 100).unwrap();

    poll_messages(&mut feeder, 1, &voter());
    assert_eq!(feeder.suggestions(RejectReason::Full, &[NodeId(2)], 14), [NodeId(100)], "it may be about to");

    // The subscriber's disk is full: it receives every batch, and reports a gap each time.
    let mut now = 0;
    while now < timing::FEED_LAG_MS + timing::SUBSCRIBER_EVICTION_MS {
        assert_eq!(subscribe(&mut feeder, now, 9), Err(RejectReason::Full), "after {now} ms");
        now += 1_000;
        feeder.handle_ack(Millis(now), NodeId(100), 1, (12, false));
        poll_messages(&mut feeder, now, &voter());
    }

    assert_eq!(feeder.suggestions(RejectReason::Full, &[NodeId(2)], 14), [NodeId(2)]);
    assert_eq!(subscribe(&mut feeder, now + 1, 9), Ok(()));
    assert_eq!(feeder.subscriber_count(), limits::VOTER_FEEDS);
}

#[test]
fn subscriber_with_a_full_disk_is_evicted() {
    let store = Store::with_entries(5);
    let voter = || FeederContext { is_voter: true, ..store.context(14) };
    let mut feeder = Feeder::default();
    let subscribe = |feeder: &mut Feeder, now, from: u64, position| {
        feeder.subscribe(Millis(now), (NodeId(from), 1), (FULL_SCOPE, position), &voter())
    };
    subscribe(&mut feeder, 1, 100, LogPosition::default()).unwrap();
    poll_messages(&mut feeder, 1, &voter());

    let index = store.log.state_to_feed().applied_index;
    feeder.handle_chunk_ack(
        Millis(timing::SUBSCRIBER_EVICTION_MS),
        NodeId(100),
        1,
        (index, 0, ChunkResponse::DiskFull),
    );
    poll_messages(&mut feeder, timing::SUBSCRIBER_EVICTION_MS, &voter());
    assert_eq!(subscribe(&mut feeder, timing::SUBSCRIBER_EVICTION_MS + 1, 101, position_at(14, 3)), Ok(()));
    assert_eq!(feeder.subscriber_count(), limits::VOTER_FEEDS);
}

#[test]
fn hop_count_survives_a_brief_loss_of_contact() {
    let mut feeder = Feeder::default();
    assert_eq!(feeder.advertised_hops(None), limits::FEED_HOPS, "it never had any");
    assert_eq!(feeder.advertised_hops(Some(1)), 1);
    assert_eq!(feeder.advertised_hops(None), 1);
}

#[test]
fn voter_gets_an_extra_slot_at_a_full_leader() {
    let mut store = Store::with_entries(5);
    store.members.voters = [1, 2, 3].map(NodeId).to_vec();

    let leader = || FeederContext { is_voter: true, is_leader: true, ..store.context(14) };
    let mut feeder = Feeder::default();
    let subscribe = |feeder: &mut Feeder, from: u64| {
        feeder.subscribe(Millis(1), (NodeId(from), 1), (FULL_SCOPE, position_at(12, 3)), &leader())
    };

    let subscribers = 100..100 + limits::LEADER_FEEDS as u64;
    for from in subscribers {
        subscribe(&mut feeder, from).unwrap();
    }

    assert_eq!(subscribe(&mut feeder, 9), Err(RejectReason::Full));
    assert_eq!(subscribe(&mut feeder, 3), Ok(()));

    poll_messages(&mut feeder, 1, &leader());
    assert_eq!(feeder.subscriber_count(), limits::LEADER_FEEDS + 1, "no subscriber is evicted");
    assert_eq!(subscribe(&mut feeder, 9), Err(RejectReason::Full), "no slot is freed either");
}
