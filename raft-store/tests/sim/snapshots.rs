//! Scenarios with snapshot transfers over a failing connection.

use raft_store::*;

use crate::membership::JOINT_MS;
use crate::scenarios::{grow_and_open_session, propose, put, settle, world};
use crate::world::{Faults, NO_FAULTS, World};

/// Isolates a follower until it needs a snapshot. The writes continue from `sequence`.
fn fall_behind(world: &mut World, follower: u64, sequence: &mut u64) {
    world.isolate(follower);
    for _ in 0..300 {
        *sequence += 1;
        let value = format!("{sequence} {}", "x".repeat(200));
        propose(world, put(*sequence, &format!("k{}", *sequence % 20), &value, None));
    }

    // Entries are kept for the follower for this long.
    world.run_for(timing::PEER_RETENTION_MS);
    *sequence += 1;
    propose(world, put(*sequence, "k", "v", None));
}

#[test]
fn snapshot_survives_broken_and_repeated_transfers() {
    let outcomes = ["snapshot lost", "snapshot delivered but reported lost", "snapshot duplicated"];
    let mut world = world(3, &[2, 3], &[]);
    settle(&mut world);

    // Block all feeds, so that Raft has to send the snapshot.
    world.muted.extend(1..=3);

    let follower = (1..=3).find(|id| Some(*id) != world.leader()).unwrap();
    let mut sequence = 0;
    for round in 0..8 {
        fall_behind(&mut world, follower, &mut sequence);
        let snapshots_before = world.snapshots_sent;
        world.faults = Faults { snapshot_failure: 1.0, max_delay_ms: 50, ..NO_FAULTS };
        world.cut_links.clear();

        let leader = world.leader().unwrap();
        let revision = world.view(leader).revision();

        // This must not take until the timeout for an unreported snapshot.
        assert!(
            world.run_until(10_000, |w| w.view(follower).revision() >= revision),
            "in round {round}: {:?}",
            world.counters
        );

        assert!(
            world.snapshots_sent > snapshots_before,
            "by snapshot, in round {round}: {:?} {:?}",
            world.counters,
            world.status(leader)
        );

        world.faults = NO_FAULTS;
        settle(&mut world);

        // A late duplicate changes nothing.
        world.run_for(500);
        assert_eq!(world.view(follower).hash(), world.view(leader).hash());

        let peers = world.status(leader).unwrap().peers;
        assert!(peers.iter().all(|peer| !peer.in_snapshot), "{peers:?}");
    }

    assert!(outcomes.iter().all(|outcome| world.counters.contains_key(*outcome)), "{:?}", world.counters);
}

/// Regression test for seed 684699549: the check of joint configurations counted a voter that could not learn that
/// it needs a snapshot.
#[test]
fn joint_configuration_waits_for_a_muted_leaders_snapshot() {
    /// With this seed, no snapshot fits into a Raft message.
    const SEED: u64 = 45;
    const LEARNER: u64 = 4;

    let mut world = grow_and_open_session(World::new(SEED, 4), &[2, 3], &[LEARNER]);
    assert_eq!(world.config(1, 0).snapshot_message_bytes, 0);
    settle(&mut world);

    let leader = world.leader().unwrap();
    let lagging_voter = leader % 3 + 1;
    let removed_voter = lagging_voter % 3 + 1;

    world.muted.extend(1..=4);
    fall_behind(&mut world, lagging_voter, &mut 0);
    world.cut_links.clear();

    let needs_snapshot = |w: &World| {
        let peers = w.status(leader).unwrap().peers;
        peers.iter().any(|peer| peer.id.0 == lagging_voter && peer.in_snapshot)
    };
    assert!(world.run_until(5_000, needs_snapshot), "{:?}", world.status(leader));

    // The new voters then have no majority without the lagging one.
    world.crash(LEARNER);
    let id = world.clients.next_proposal_id();
    let changes = vec![MemberChange::Remove(NodeId(removed_voter)), MemberChange::AddVoter(NodeId(LEARNER))];
    world.input(leader, Input::ChangeMembers { id, changes });

    world.run_for(2 * JOINT_MS);
    assert_eq!(world.leader(), Some(leader));
    assert!(world.members().is_joint());

    world.muted.clear();
    assert!(world.run_until(10_000, |w| !w.members().is_joint()), "{:?}", world.status(leader));
}
