//! Scenarios with snapshot transfers over a failing connection.

use raft_store::*;

use crate::scenarios::{propose, put, settle, world};
use crate::world::{CALM, Faults, World};

/// Isolates a follower until it needs a snapshot. The writes continue from `sequence`.
fn fall_behind(world: &mut World, behind: u64, sequence: &mut u64) {
    world.isolate(behind);
    for _ in 0..300 {
        *sequence += 1;
        let value = format!("{sequence} {}", "x".repeat(200));
        propose(world, put(*sequence, &format!("k{}", *sequence % 20), &value, None));
    }

    // Entries are kept for the follower for this long.
    world.run_for(timing::LAGGARD_MS);
    *sequence += 1;
    propose(world, put(*sequence, "k", "v", None));
}

#[test]
fn a_snapshot_gets_through_though_its_connection_breaks_or_it_comes_again() {
    let outcomes = ["snapshot lost", "snapshot delivered but reported lost", "snapshot duplicated"];
    let mut world = world(3, &[2, 3], &[]);
    settle(&mut world);

    // Block all feeds, so that Raft has to send the snapshot.
    world.muted.extend(1..=3);

    let behind = (1..=3).find(|id| Some(*id) != world.leader()).unwrap();
    let mut sequence = 0;
    for round in 0..8 {
        fall_behind(&mut world, behind, &mut sequence);
        let sent = world.bulk_sent;
        world.faults = Faults { broken: 1.0, max_delay_ms: 50, ..CALM };
        world.cut.clear();

        let leader = world.leader().unwrap();
        let revision = world.view(leader).revision();

        // This must not take until the timeout for an unreported snapshot.
        assert!(
            world.run_until(10_000, |w| w.view(behind).revision() >= revision),
            "in round {round}: {:?}",
            world.done
        );

        assert!(
            world.bulk_sent > sent,
            "by snapshot, in round {round}: {:?} {:?}",
            world.done,
            world.status(leader)
        );

        world.faults = CALM;
        settle(&mut world);

        // A late duplicate changes nothing.
        world.run_for(500);
        assert_eq!(world.view(behind).hash(), world.view(leader).hash());

        let peers = world.status(leader).unwrap().peers;
        assert!(peers.iter().all(|peer| !peer.in_snapshot), "{peers:?}");
    }

    assert!(outcomes.iter().all(|outcome| world.done.contains_key(*outcome)), "{:?}", world.done);
}
