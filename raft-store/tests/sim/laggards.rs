//! Scenarios with a follower that is missing more entries or state than fit in one message.

use raft_store::*;

use crate::scenarios::{grown, propose, put, settle};
use crate::world::World;

/// How many bytes the follower misses. All of them are kept in memory for a responsive peer.
const LACKS: usize = limits::MESSAGE_BYTES + (12 << 20);

#[test]
fn a_follower_that_lacks_more_than_a_message_may_hold_is_sent_entries() {
    let mut world = World::new(42, 0);
    world.roomy = true;

    for id in 1..=3 {
        world.add(id);
    }

    let mut world = grown(world, &[2, 3], &[]);
    settle(&mut world);

    let leader = world.leader().unwrap();
    let lagging = (1..=3).find(|id| *id != leader).unwrap();

    // Messages between two nodes use one stream, so they stay in order.
    world.faults.max_delay_ms = 1;

    let sent = world.bulk_sent;
    world.nodes.get_mut(&lagging).unwrap().paused_until = world.now + 3_000;

    let value = "x".repeat(limits::VALUE_BYTES - 100);
    for n in 1..=(LACKS / value.len()) as u64 {
        propose(&mut world, put(n, "k", &format!("{n} {value}"), None));
    }

    assert!(world.nodes[&lagging].paused_until > world.now, "it lacks all of that");
    world.run_for(3_000);
    settle(&mut world);
    assert_eq!(world.status(lagging).unwrap().refused_messages, 0, "messages that are too long");
    assert_eq!(world.bulk_sent, sent, "no snapshot");
}

#[test]
fn a_voter_that_lacks_a_state_too_big_for_a_message_is_fed_it_while_its_leader_leads_on() {
    let mut world = grown(World::new(45, 3), &[2, 3], &[]);
    settle(&mut world);

    let sent = world.bulk_sent;
    let (leader, term) = leads(&world);
    let lagging = (1..=3).find(|id| *id != leader).unwrap();

    let mut sequence = 0;
    let mut write = |world: &mut World| {
        sequence += 1;
        propose(world, put(sequence, &format!("k{}", sequence % 20), &"x".repeat(200), None));
    };
    world.isolate(lagging);

    for _ in 0..300 {
        write(&mut world);
    }

    // Entries are kept for the follower for this long.
    world.run_for(timing::LAGGARD_MS);
    write(&mut world);
    world.cut.clear();

    let reconnected_at = world.now;
    let has_caught_up = |world: &World| {
        let peers = world.status(leader).unwrap().peers;
        peers.iter().any(|peer| peer.id.0 == lagging && peer.matched + 5 > world.view(leader).applied().0)
    };

    while !has_caught_up(&world) {
        assert!(world.now < reconnected_at + 5_000, "{:?}", world.status(lagging));
        write(&mut world);
        world.run_for(20);
    }

    // After that the leader replicates to it directly, so it needs no feed.
    world.run_for(timing::FEED_LACKS_MS + 100);
    write(&mut world);

    settle(&mut world);
    assert_eq!(world.status(lagging).unwrap().fed_by, None);
    assert_eq!(world.view(lagging).hash(), world.view(leader).hash());
    assert_eq!(
        (leads(&world), world.bulk_sent),
        ((leader, term), sent),
        "nobody else led, and no snapshot was sent"
    );
}

fn leads(world: &World) -> (u64, u64) {
    let leader = world.leader().unwrap();
    (leader, world.status(leader).unwrap().term)
}
