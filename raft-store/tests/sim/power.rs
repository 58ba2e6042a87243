//! Scenarios with a power loss between sending a message and syncing the disk.

use raft_store::*;

use crate::scenarios::{propose, put, settle, world};
use crate::world::World;

#[test]
pub fn applied_membership_survives_a_power_cut() {
    for delay in 0..30 {
        let mut world = world(2, &[], &[2]);
        settle(&mut world);
        world.run_for(delay);

        let id = world.clients.next_proposal_id();
        world.input(1, Input::ChangeMembers { id, changes: vec![MemberChange::AddVoter(NodeId(2))] });

        while world.status(1).unwrap().voters.len() < 2 {
            world.run_for(1);
        }

        world.crash(1);
        world.isolate(1);

        let leaders = world.checks.leaders();
        world.restart(1);
        world.run_for(3_000);
        assert_eq!(world.checks.leaders(), leaders, "it led alone again, changed after {delay} ms");
    }
}

#[test]
pub fn vote_is_not_cast_twice_across_a_power_cut() {
    let mut lost_votes = 0;
    for delay in 0..20 {
        let mut world = world(3, &[2, 3], &[]);
        world.run_for(delay);

        let old_leader = world.leader().unwrap();
        let old_term = world.status(old_leader).unwrap().term;

        // Voters campaign in the order of their IDs.
        let candidate = old_leader % 3 + 1;
        // The three IDs add up to 6.
        let voter = 6 - old_leader - candidate;
        world.nodes.get_mut(&voter).unwrap().slow_until = world.now + 1_000;

        world.crash(old_leader);
        assert!(world.run_until(10_000, |w| w.status(candidate).unwrap().term > old_term));
        assert!(world.run_until(1_000, |w| w.status(voter).unwrap().leader != Some(NodeId(old_leader))));

        // Power fails after the early messages are sent, but before the sync. A vote sent early would elect
        // its candidate.
        world.crash_after_outbox(voter);
        world.run_for(10);
        world.isolate(candidate);

        world.restart(old_leader);
        world.restart(voter);
        lost_votes += usize::from(world.status(voter).unwrap().term == old_term);
        assert!(world.run_until(10_000, |w| w.leader().is_some_and(|leader| leader != candidate)));
    }

    assert!(lost_votes > 0, "no vote was cut off on its way to the disk");
}

/// After a failed sync, the data that a restarted process reads is only in the page cache, and another sync
/// does not make it durable.
#[test]
pub fn data_of_a_failed_sync_is_made_durable_at_start() {
    let mut world = world(1, &[], &[]);
    let first = put(1, "a", "1", None);
    propose(&mut world, first);

    let disk = world.nodes[&1].disk.clone();
    disk.fail_sync(Some(0));

    let replica = world.nodes.get_mut(&1).unwrap().replica.as_mut().unwrap();
    let command = put(2, "a", "2", None);
    replica.handle(Millis(9_999), Input::Propose { id: ProposalId(7), command });
    assert!(matches!(replica.advance(Millis(9_999)), Err(Fatal::Log(_))));

    disk.fail_sync(None);
    world.kill(1);
    world.restart(1);
    assert!(world.run_until(10_000, |world| world.leader().is_some()));

    settle(&mut world);
    let value = |world: &World| world.view(1).get(b"a").map(|object| object.value().to_vec());
    assert_eq!(value(&world).as_deref(), Some(b"2".as_slice()), "the batch was there to be read");

    world.crash(1);
    world.restart(1);
    assert!(world.run_until(10_000, |world| world.leader().is_some()));

    settle(&mut world);
    assert_eq!(value(&world).as_deref(), Some(b"2".as_slice()), "what was served stays");
}

#[test]
pub fn snapshot_is_resent_after_its_receiver_crashes() {
    let mut world = world(3, &[2, 3], &[]);
    let follower = (1..=3).find(|id| Some(*id) != world.leader()).unwrap();
    world.isolate(follower);

    for n in 1..=400 {
        propose(&mut world, put(n, "k", &format!("{n} {}", "x".repeat(200)), None));
    }

    world.run_for(timing::PEER_RETENTION_MS);
    propose(&mut world, put(401, "k", "401", None));

    // Keep the snapshot in flight long enough to be lost.
    world.faults.max_delay_ms = 100;

    let mut snapshots_before = world.snapshots_sent;
    world.cut_links.clear();

    let mut lost_snapshots = 0;
    while lost_snapshots < 3 {
        world.run_for(1);
        if world.snapshots_sent > snapshots_before {
            world.crash(follower);
            world.run_for(200);
            world.restart(follower);
            snapshots_before = world.snapshots_sent;
            lost_snapshots += 1;
        }

        assert!(world.now < 60_000, "it is not sent again, after {lost_snapshots}");
    }

    world.faults = crate::world::NO_FAULTS;
    settle(&mut world);
}
