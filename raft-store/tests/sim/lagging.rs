//! Scenarios with a follower that is missing more entries or state than fit in one message.

use raft_store::*;

use crate::scenarios::{grow_and_open_session, propose, put, settle};
use crate::world::World;

/// How many bytes the follower misses. All of them are kept in memory for a responsive peer.
const MISSED_BYTES: usize = limits::MESSAGE_BYTES + (12 << 20);

#[test]
fn large_backlog_is_sent_as_several_appends() {
    let mut world = World::new(42, 0);
    world.uses_production_sizes = true;

    for id in 1..=3 {
        world.add(id);
    }

    let mut world = grow_and_open_session(world, &[2, 3], &[]);
    settle(&mut world);

    let leader = world.leader().unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();

    // Messages between two nodes use one stream, so they stay in order.
    world.faults.max_delay_ms = 1;

    let snapshots_before = world.snapshots_sent;
    world.nodes.get_mut(&follower).unwrap().paused_until = world.now + 3_000;

    let value = "x".repeat(limits::VALUE_BYTES - 100);
    for n in 1..=(MISSED_BYTES / value.len()) as u64 {
        propose(&mut world, put(n, "k", &format!("{n} {value}"), None));
    }

    assert!(world.nodes[&follower].paused_until > world.now, "it lacks all of that");
    world.run_for(3_000);
    settle(&mut world);
    assert_eq!(world.status(follower).unwrap().refused_messages, 0, "messages that are too long");
    assert_eq!(world.snapshots_sent, snapshots_before, "no snapshot");
}

#[test]
fn voter_gets_a_large_snapshot_over_a_feed() {
    let mut world = grow_and_open_session(World::new(45, 3), &[2, 3], &[]);
    settle(&mut world);

    let snapshots_before = world.snapshots_sent;
    let (leader, term) = leader_and_term(&world);
    let follower = (1..=3).find(|id| *id != leader).unwrap();

    let mut sequence = 0;
    let mut write = |world: &mut World| {
        sequence += 1;
        propose(world, put(sequence, &format!("k{}", sequence % 20), &"x".repeat(200), None));
    };

    world.isolate(follower);
    for _ in 0..300 {
        write(&mut world);
    }

    // Entries are kept for the follower for this long.
    world.run_for(timing::PEER_RETENTION_MS);
    write(&mut world);
    world.cut_links.clear();

    let reconnected_at = world.now;
    let has_caught_up = |world: &World| {
        let peers = world.status(leader).unwrap().peers;
        peers.iter().any(|peer| peer.id.0 == follower && peer.matched + 5 > world.view(leader).applied().0)
    };

    while !has_caught_up(&world) {
        assert!(world.now < reconnected_at + 5_000, "{:?}", world.status(follower));
        write(&mut world);
        world.run_for(20);
    }

    // After that the leader replicates to it directly, so it needs no feed.
    world.run_for(timing::SNAPSHOT_NOTICE_TTL_MS + 100);
    write(&mut world);
    settle(&mut world);
    assert_eq!(world.status(follower).unwrap().fed_by, None);
    assert_eq!(world.view(follower).hash(), world.view(leader).hash());
    assert_eq!(
        (leader_and_term(&world), world.snapshots_sent),
        ((leader, term), snapshots_before),
        "nobody else led, and no snapshot was sent"
    );
}

fn leader_and_term(world: &World) -> (u64, u64) {
    let leader = world.leader().unwrap();
    (leader, world.status(leader).unwrap().term)
}
