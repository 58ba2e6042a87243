//! Scenarios with observers: choice of feeder, feeder failure, and the requests that observers serve.

use std::collections::BTreeMap;

use raft_store::*;

use crate::scenarios::{is_applied, propose, put, settle, world};
use crate::world::World;

fn write(world: &mut World, from: u64, to: u64) {
    for n in from..=to {
        let outcome =
            propose(world, put(n, &format!("k{}", n % 20), &format!("{n} {}", "x".repeat(200)), None));
        assert!(is_applied(&outcome));
    }
}

fn feeder_of(world: &World, id: u64) -> Option<u64> {
    Some(world.status(id)?.fed_by?.feeder.0)
}

/// Whether all of these observers have a feed.
fn all_fed(world: &World, observers: std::ops::RangeInclusive<u64>) -> bool {
    observers.into_iter().all(|id| feeder_of(world, id).is_some())
}

#[test]
fn observer_replicates_without_joining_raft() {
    let mut world = world(4, &[2, 3], &[]);
    write(&mut world, 1, 5);
    settle(&mut world);

    // Its first feeder was the sole voter at the time. Give it time to switch.
    world.run_for(11_000);
    let status = world.status(4).unwrap();
    assert_eq!((status.voters.len(), status.learners.len()), (3, 0));
    assert_eq!(world.view(4).hash(), world.view(1).hash());

    let feed = status.fed_by.expect("it is fed");
    assert_eq!(feed.hops, 1);
    assert_ne!(Some(feed.feeder.0), world.leader(), "not by the leader, while others can");
    assert_eq!(status.leader, world.leader().map(NodeId), "it knows whom to send writes to");

    world.run_for(30_000);
    assert_eq!(feeder_of(&world, 4), Some(feed.feeder.0), "at rest it stays with its feeder");
}

#[test]
fn observer_resumes_after_its_feeder_dies() {
    let mut world = world(4, &[2, 3], &[]);
    write(&mut world, 1, 5);
    settle(&mut world);

    let crashed_node = feeder_of(&world, 4).unwrap();
    let snapshots_before = world.snapshots_sent;
    let chunks = *world.feed_messages.get("chunk").unwrap_or(&0);
    world.crash(crashed_node);
    assert!(world.run_until(2_000, |w| feeder_of(w, 4).is_some_and(|feeder| feeder != crashed_node)));

    write(&mut world, 6, 40);
    let revision = world.view(world.leader().unwrap()).revision();
    assert!(world.run_until(2_000, |w| w.view(4).revision() == revision));
    assert_eq!(
        (world.snapshots_sent, *world.feed_messages.get("chunk").unwrap_or(&0)),
        (snapshots_before, chunks),
        "no snapshot was sent"
    );
}

#[test]
fn silent_feeder_is_replaced() {
    let mut world = world(4, &[2, 3], &[]);
    let muted = feeder_of(&world, 4).unwrap();
    world.muted.insert(muted);
    assert!(world.run_until(2_000, |w| feeder_of(w, 4).is_some_and(|feeder| feeder != muted)));

    write(&mut world, 1, 5);
    settle(&mut world);
}

#[test]
fn observer_snapshot_leaves_no_gap_in_its_watch() {
    let mut world = world(4, &[2, 3], &[]);
    world.isolate(4);

    let old_revision = world.view(4).revision();
    write(&mut world, 1, 400);

    let chunks = *world.feed_messages.get("chunk").unwrap();
    world.cut_links.clear();
    settle(&mut world);
    assert!(world.feed_messages["chunk"] > chunks, "by snapshot");

    let changes =
        world.view(4).changes(old_revision).unwrap().map(|change| change.revision.0).collect::<Vec<_>>();
    assert_eq!(changes, (old_revision.0 + 1..=400).collect::<Vec<_>>());

    world.crash(4);
    world.restart(4);
    settle(&mut world);
}

#[test]
fn observer_reads_need_a_reachable_leader() {
    let mut world = world(4, &[2, 3], &[]);
    let Outcome::Applied { revision, .. } = propose(&mut world, put(1, "a", "1", None)) else { panic!() };

    world.input(4, Input::Read { id: ReadId(1) });
    assert!(world.run_until(500, |w| w.reads.len() == 1));
    assert!(world.reads[0].2.is_ok_and(|seen| seen >= revision));

    let leader = world.leader().unwrap();
    world.cut_links.extend((1..=4).flat_map(|id| [(id, leader), (leader, id)]));
    world.input(4, Input::Read { id: ReadId(2) });
    assert!(world.run_until(4_000, |w| w.reads.len() == 2), "an election later it is answered, or it fails");

    world.isolate(4);
    world.run_for(2_000);
    world.input(4, Input::Read { id: ReadId(3) });
    assert!(world.run_until(4_000, |w| w.reads.len() == 3));
    assert_eq!(world.reads[2].2, Err(ReadFailure::Timeout));
    assert_eq!(world.status(4).unwrap().leader, None, "it does not claim to know who leads");
}

#[test]
fn promotion_and_demotion_need_no_snapshot() {
    let mut world = world(4, &[2, 3], &[]);
    write(&mut world, 1, 300);
    settle(&mut world);

    let snapshots_before = world.snapshots_sent;
    let leader = world.leader().unwrap();
    let removed_voter = (1..=3).find(|id| *id != leader).unwrap();

    world.change_members_until(vec![MemberChange::AddLearner(NodeId(4))], |s| s.learners == [NodeId(4)]);
    let has_caught_up = |w: &World| {
        let status = w.leader().and_then(|leader| w.status(leader));
        status.is_some_and(|s| s.peers.iter().any(|p| p.id.0 == 4 && p.matched == s.last_index))
    };
    assert!(world.run_until(500, has_caught_up), "its log ends where the leader's does");

    let swap = vec![MemberChange::Remove(NodeId(removed_voter)), MemberChange::AddVoter(NodeId(4))];
    world.change_members_until(swap, |s| {
        s.voters.contains(&NodeId(4)) && !s.voters.contains(&NodeId(removed_voter))
    });
    assert!(
        world.run_until(500, |w| feeder_of(w, removed_voter).is_some()),
        "it asks for a feed as soon as it knows"
    );

    write(&mut world, 301, 310);
    settle(&mut world);
    assert_eq!(world.snapshots_sent, snapshots_before, "no snapshot was sent");

    let members = |id: u64| world.status(id).unwrap().voters;
    assert_eq!(members(removed_voter), members(leader));
    assert!(world.run_until(2_000, |w| feeder_of(w, 4).is_none()), "a voter hears its leader and is not fed");
}

#[test]
fn voter_removed_while_down_returns_as_an_observer() {
    let mut world = world(4, &[2, 3, 4], &[]);
    write(&mut world, 1, 5);

    let leader = world.leader().unwrap();
    let crashed_node = (1..=4).find(|id| *id != leader).unwrap();
    world.crash(crashed_node);
    world.change_members_until(vec![MemberChange::Remove(NodeId(crashed_node))], |s| s.voters.len() == 3);

    write(&mut world, 6, 9);
    world.restart(crashed_node);
    settle(&mut world);
    assert!(!world.status(crashed_node).unwrap().voters.contains(&NodeId(crashed_node)));
    assert!(world.run_until(500, |w| w.status(crashed_node).unwrap().leader == Some(NodeId(leader))));
}

#[test]
fn observers_feed_each_other_without_a_voter() {
    let mut world = world(5, &[2, 3], &[]);
    // Node 5 can reach only node 4.
    for voter in 1..=3 {
        world.cut_links.extend([(5, voter), (voter, 5)]);
    }

    assert!(world.run_until(5_000, |w| feeder_of(w, 5) == Some(4)));
    write(&mut world, 1, 5);
    settle(&mut world);
    assert_eq!(world.status(5).unwrap().fed_by.unwrap().hops, 2);

    // With node 4 cut off too, neither may pretend to feed the other.
    world.cut_links.extend((1..=3).flat_map(|voter| [(4, voter), (voter, 4)]));
    let know_no_leader =
        |w: &World| [4, 5].iter().all(|id| w.status(*id).is_some_and(|s| s.leader.is_none()));
    assert!(world.run_until(10_000, know_no_leader), "{:?} {:?}", world.status(4), world.status(5));

    world.cut_links.clear();
    settle(&mut world);
}

#[test]
fn observer_with_a_full_disk_lags_until_it_has_space() {
    let mut world = world(4, &[2, 3], &[]);
    let used = world.nodes[&4].disk.used();
    world.nodes[&4].disk.set_capacity(Some(used));
    write(&mut world, 1, 200);
    assert!(world.view(4).revision() < world.view(1).revision(), "it lags, and runs");

    world.nodes[&4].disk.set_capacity(None);
    settle(&mut world);
}

#[test]
fn idle_observer_neither_campaigns_nor_writes() {
    let mut world = world(4, &[2, 3], &[]);
    write(&mut world, 1, 3);
    world.run_for(1_000);

    let term = world.status(4).unwrap().term;
    let syncs = world.nodes[&4].disk.syncs();
    world.run_for(60_000);
    assert_eq!(world.nodes[&4].disk.syncs(), syncs);

    world.isolate(4);
    world.run_for(20_000);
    assert_eq!(world.status(4).unwrap().term, term);
    assert_eq!(world.status(4).unwrap().role, Role::Follower);
}

/// The largest number of feeds between an observer and a voter.
fn max_hops(world: &World) -> u32 {
    (4..=203).filter_map(|id| Some(world.status(id)?.fed_by?.hops)).max().unwrap_or(u32::MAX)
}

#[test]
fn feed_limits_hold_with_two_hundred_observers() {
    let mut world = world(203, &[2, 3], &[]);
    assert!(world.run_until(20_000, |w| all_fed(w, 4..=203)), "all find a feeder");

    write(&mut world, 1, 20);
    settle(&mut world);

    let assert_within_limits = |world: &World| {
        let feeds: BTreeMap<u64, usize> =
            (1..=203).map(|id| (id, world.status(id).map_or(0, |s| s.feeds))).collect();
        let leader = world.leader().unwrap();
        assert!(feeds.values().all(|feeds| *feeds <= limits::FEEDS), "{feeds:?}");
        assert!(feeds[&leader] <= limits::LEADER_FEEDS, "the leader feeds {}", feeds[&leader]);

        let voters = (1..=3).filter(|id| *id != leader);
        assert!(voters.clone().all(|id| feeds[&id] <= limits::VOTER_FEEDS), "voters feed {feeds:?}");
        assert!(max_hops(world) <= limits::FEED_HOPS, "{}", max_hops(world));
    };

    assert_within_limits(&world);

    // Distant observers move closer, because the voters' direct subscribers have enough slots for all.
    assert!(world.run_until(20_000, |w| max_hops(w) <= 3), "one is {} feeds away", max_hops(&world));

    assert_within_limits(&world);

    // A non-leader voter, which many feeds depend on, crashes.
    let leader = world.leader().unwrap();
    let crashed_node = (1..=3).find(|id| *id != leader).unwrap();
    world.crash(crashed_node);
    write(&mut world, 21, 40);

    let revision = world.view(leader).revision();
    let have_all_caught_up = |w: &World| (4..=203).all(|id| w.view(id).revision() == revision);
    assert!(world.run_until(20_000, have_all_caught_up), "all catch up");

    // Its subscribers have found other feeders.
    let are_all_near = |w: &World| all_fed(w, 4..=203) && max_hops(w) <= limits::FEED_HOPS;
    assert!(world.run_until(5_000, are_all_near), "one is {} feeds away", max_hops(&world));

    assert_within_limits(&world);
}

#[test]
fn voters_serve_only_one_feed() {
    let mut world = world(11, &[2, 3], &[]);
    let feeds = |w: &World| (1..=3).map(|id| w.status(id).unwrap().feeds).sum::<usize>();
    assert!(
        world.run_until(20_000, |w| all_fed(w, 4..=11) && feeds(w) == 1),
        "voters feed {}",
        feeds(&world)
    );

    write(&mut world, 1, 20);
    world.run_for(60_000);
    assert!(all_fed(&world, 4..=11));
    assert_eq!(feeds(&world), 1, "and so it stays");
}

#[test]
fn leader_sheds_its_subscribers_under_load() {
    let mut world = world(11, &[2, 3], &[]);
    assert!(world.run_until(20_000, |w| all_fed(w, 4..=11)), "all find a feeder");

    let mut writes = 0;
    let started_at = world.now;
    while world.now < started_at + 20_000 {
        write(&mut world, writes + 1, writes + 20);
        writes += 20;
    }

    let leader = world.leader().unwrap();
    assert_eq!(world.status(leader).unwrap().feeds, 0, "after {writes} writes");
}

#[test]
fn full_disks_do_not_block_other_subscribers() {
    let mut world = world(8, &[2, 3], &[]);
    let full_nodes: Vec<u64> = (4..=7).collect();
    for id in &full_nodes {
        world.isolate(*id);
    }

    world.isolate(8);
    write(&mut world, 1, 400);

    for id in &full_nodes {
        let used = world.nodes[id].disk.used();
        world.nodes[id].disk.set_capacity(Some(used + (8 << 10)));
    }

    // The nodes with full disks reconnect first, and take the available slots.
    world.cut_links.retain(|(from, to)| *from == 8 || *to == 8);
    world.run_for(10_000);
    assert!(full_nodes.iter().all(|id| world.view(*id).revision().0 < 400), "none of them has room");

    world.cut_links.clear();

    // Node 8 may try one of those first. Such a node stops feeding once it has lagged for ten seconds.
    assert!(world.run_until(15_000, |w| w.view(8).revision().0 == 400), "{:?}", world.status(8));

    for id in &full_nodes {
        world.nodes[id].disk.set_capacity(None);
    }

    settle(&mut world);
}

/// Isolates an observer until it needs a snapshot of many chunks, then reconnects it until some have arrived.
/// Returns its feeder.
fn start_transfer(world: &mut World, observer: u64) -> u64 {
    world.isolate(observer);
    write(world, 1, 400);

    let chunks_before = world.feed_messages.get("chunk").copied().unwrap_or(0);
    world.cut_links.clear();

    let has_chunks =
        |w: &World| w.feed_messages.get("chunk").is_some_and(|chunks| *chunks > chunks_before + 8);
    for _ in 0..5_000 {
        if has_chunks(world) {
            break;
        }
        world.run_for(1);
    }

    assert!(has_chunks(world) && world.view(observer).revision().0 < 400, "it is receiving a snapshot");
    feeder_of(world, observer).expect("somebody feeds it")
}

#[test]
fn snapshot_restarts_if_its_feeder_dies() {
    let mut world = world(4, &[2, 3], &[]);
    let feeder = start_transfer(&mut world, 4);
    world.crash(feeder);
    assert!(world.run_until(10_000, |w| w.view(4).revision().0 == 400), "{:?}", world.status(4));
    assert_ne!(feeder_of(&world, 4), Some(feeder));

    world.restart(feeder);
    settle(&mut world);
    assert_eq!(world.view(4).hash(), world.view(1).hash());
}

#[test]
fn snapshot_restarts_if_its_receiver_dies() {
    let mut world = world(4, &[2, 3], &[]);
    start_transfer(&mut world, 4);
    let has_partial_file =
        |world: &World| world.nodes[&4].disk.list().unwrap().iter().any(|name| name == "fed.new");
    assert!(has_partial_file(&world), "what came is on the disk");

    world.crash(4);
    world.restart(4);
    assert!(!has_partial_file(&world), "the partial file is removed");
    assert!(world.run_until(10_000, |w| w.view(4).revision().0 == 400));

    settle(&mut world);
    assert!(!has_partial_file(&world));
    assert_eq!(world.view(4).hash(), world.view(1).hash());
}

#[test]
fn snapshot_waits_for_disk_space() {
    let mut world = world(4, &[2, 3], &[]);
    start_transfer(&mut world, 4);

    let used = world.nodes[&4].disk.used();
    world.nodes[&4].disk.set_capacity(Some(used + (16 << 10)));
    world.run_for(4_000);
    assert!(world.view(4).revision().0 < 400);
    assert!(world.nodes[&4].disk.used() < used, "the partial file was removed");
    assert!(world.status(4).unwrap().fed_by.is_some(), "it still hears who leads");

    let chunks_before = world.feed_messages["chunk"];
    world.run_for(4_000);
    assert!(world.feed_messages["chunk"] < chunks_before + 100, "it is not sent over and over");

    world.nodes[&4].disk.set_capacity(None);
    assert!(world.run_until(10_000, |w| w.view(4).revision().0 == 400));

    settle(&mut world);
}

#[test]
fn snapshot_survives_loss_and_reordering() {
    let mut world = world(4, &[2, 3], &[]);
    start_transfer(&mut world, 4);
    world.faults.loss = 0.2;
    world.faults.duplicate = 0.3;
    world.faults.max_delay_ms = 30;

    assert!(
        world.run_until(60_000, |w| w.view(4).revision().0 == 400),
        "{:?} {:?}",
        world.status(4),
        world.feed_messages
    );

    world.faults = crate::world::NO_FAULTS;
    settle(&mut world);
}

/// Regression test for `sim-long` seed 1795724014331: a duplicated subscription must not start a second
/// snapshot, whose acknowledged chunks could then be replaced by delayed chunks of the first.
#[test]
fn snapshot_survives_duplicated_messages() {
    for loss in [0.0, 0.02, 0.05, 0.1] {
        let mut world = world(4, &[2, 3], &[]);
        world.isolate(4);
        write(&mut world, 1, 400);
        world.cut_links.clear();
        world.faults.loss = loss;
        world.faults.duplicate = 1.0;
        world.faults.max_delay_ms = 30;
        write(&mut world, 401, 460);

        let has_caught_up = world.run_until(8_000, |w| w.view(4).revision().0 >= 400);
        assert!(has_caught_up, "{:?} {:?}", world.status(4), world.feed_messages);

        world.faults = crate::world::NO_FAULTS;
        settle(&mut world);
    }
}

#[test]
fn writes_during_a_transfer_need_no_second_snapshot() {
    let mut world = world(4, &[2, 3], &[]);
    start_transfer(&mut world, 4);

    let subscriptions_before = world.feed_messages["subscribe"];
    // Write far more than the log keeps in memory, enough to trigger snapshots.
    write(&mut world, 401, 700);
    assert!(world.run_until(10_000, |w| w.view(4).revision().0 == 700));
    assert_eq!(world.feed_messages["subscribe"], subscriptions_before, "by the same feed");

    settle(&mut world);
}

/// The heartbeats that a sole voter sends to its observer in ten idle seconds, and the requests to slow down.
fn idle_messages(version: Version) -> [u64; 2] {
    let mut world = World::with_binaries(1, 2, [(1, version), (2, version)].into());
    world.run_for(5_000);
    world.feed_messages.clear();
    world.run_for(10_000);

    assert!(!world.feed_messages.contains_key("subscribe"), "the feed was interrupted");
    ["batch", "idle"].map(|kind| world.feed_messages.get(kind).copied().unwrap_or(0))
}

#[test]
fn idle_feed_slows_down_from_version_7() {
    let [heartbeats, requests] = idle_messages(Version(6));
    assert!(heartbeats > 45 && requests == 0, "{heartbeats} heartbeats, {requests} requests");

    let [heartbeats, _] = idle_messages(Version(7));
    assert!((19..=21).contains(&heartbeats), "{heartbeats} heartbeats");
}

#[test]
fn idle_observer_needs_ticks_only_for_a_read() {
    let mut world = world(4, &[2, 3], &[]);
    world.run_for(15_000);
    let is_idle = |world: &World, id| world.nodes[&id].replica.as_ref().unwrap().idle_until().is_some();
    assert_eq!([1, 2, 3, 4].map(|id| is_idle(&world, id)), [false, false, false, true]);

    world.input(4, Input::Read { id: ReadId(1) });
    assert!(!is_idle(&world, 4));
    assert!(world.run_until(1_000, |w| w.reads.len() == 1 && is_idle(w, 4)));
}
