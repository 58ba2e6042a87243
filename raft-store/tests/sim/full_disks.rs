//! Scenarios with full disks (raft-store/src/replica/slow_disk.rs).

use raft_store::*;

use crate::scenarios::*;
use crate::world::World;

#[test]
fn leader_with_a_full_disk_transfers_leadership() {
    let mut world = world(3, &[2, 3], &[]);
    let old_leader = world.leader().unwrap();
    let used = world.nodes[&old_leader].disk.used();
    world.nodes[&old_leader].disk.set_capacity(Some(used));

    let mut sequence = 0;
    let has_new_leader = |w: &World| w.leader().is_some_and(|leader| leader != old_leader);
    while !has_new_leader(&world) {
        sequence += 1;
        let Some(leader) = world.leader() else {
            world.run_for(100);
            continue;
        };

        propose_at(&mut world, leader, put(sequence, "k", &"x".repeat(400), None));
        assert!(sequence < 500, "it never hands over");
    }

    let next_sequence = sequence + 1;
    assert!(world.run_until(5_000, |w| w.leader().is_some()));

    let mut outcomes =
        (0..20u64).map(|n| propose(&mut world, put(next_sequence + n, "after", &n.to_string(), None)));
    assert!(outcomes.any(|outcome| is_applied(&outcome)), "writes continue at the new leader");

    world.nodes[&old_leader].disk.set_capacity(None);
    settle(&mut world);
}

/// Takes away the node's free space, and writes until it reports a full disk.
fn fill_disk(world: &mut World, node: u64) {
    let used = world.nodes[&node].disk.used();
    world.nodes[&node].disk.set_capacity(Some(used));

    for sequence in 1..500 {
        if world.status(node).is_some_and(|status| status.disk_full) {
            return;
        }

        if let Some(leader) = world.leader() {
            let id = world.clients.next_proposal_id();
            let value = "x".repeat(if world.uses_production_sizes { 400_000 } else { 400 });
            let command = put(sequence, "k", &value, None);
            world.input(leader, Input::Propose { id, command });
        }

        world.run_for(20);
    }

    panic!("the disk never fills");
}

fn can_read_at(world: &mut World, id: u64) -> bool {
    let read = ReadId(world.clients.next_proposal_id().0);
    world.input(id, Input::Read { id: read });
    world
        .run_until(4_000, |w| w.reads.iter().any(|(_, answered, result)| *answered == read && result.is_ok()))
}

#[test]
fn reads_and_elections_survive_two_full_disks() {
    let mut world = world(3, &[2, 3], &[]);
    // Use production sizes, which determine the size of the reserve.
    world.uses_production_sizes = true;

    for id in 1..=3 {
        world.crash(id);
        world.restart(id);
        assert!(world.run_until(5_000, |w| w.leader().is_some()));
        settle(&mut world);
    }

    let leader = world.leader().unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();

    // The order matters: client entries that the third node accepted now would keep it from establishing
    // itself as leader.
    fill_disk(&mut world, follower);
    fill_disk(&mut world, leader);

    for _ in 0..3 {
        world.run_for(10_000);
        // The node that filled up first is missing what the other two have written since.
        assert!((1..=3).all(|id| id == follower || can_read_at(&mut world, id)), "reads continue");

        let old_leader = world.leader().expect("somebody leads");
        world.isolate(old_leader);
        world.run_for(5_000);
        world.cut_links.clear();
    }

    let last_index = |w: &World| (1..=3).filter_map(|id| w.status(id)).map(|status| status.last_index).max();
    world.run_for(100_000);

    let index_before = last_index(&world).unwrap();
    world.run_for(900_000);
    assert!(
        last_index(&world).unwrap() <= index_before + 6,
        "repeated leadership transfers use up the reserve"
    );

    for id in &[leader, follower] {
        world.nodes[id].disk.set_capacity(None);
    }

    settle(&mut world);
}

#[test]
fn membership_changes_despite_two_full_disks() {
    let mut world = world(4, &[2, 3], &[4]);
    world.uses_production_sizes = true;

    for id in 1..=3 {
        world.crash(id);
        world.restart(id);
        assert!(world.run_until(5_000, |w| w.leader().is_some()));
        settle(&mut world);
    }

    let leader = world.leader().unwrap();
    let full_nodes: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    for id in &full_nodes {
        fill_disk(&mut world, *id);
    }

    world.run_for(1_000);
    assert_eq!(world.leader(), Some(leader));

    let write_id = world.clients.next_proposal_id();
    world.input(leader, Input::Propose { id: write_id, command: put(1_000, "k", "small", None) });
    world.run_for(5_000);
    assert!(!world.outcomes.iter().any(|(_, id, _)| *id == write_id), "nobody takes it");

    let id = world.clients.next_proposal_id();
    let changes = vec![MemberChange::Remove(NodeId(full_nodes[0])), MemberChange::AddVoter(NodeId(4))];
    world.input(leader, Input::ChangeMembers { id, changes });

    // A write after the change does not block it either.
    let next_write_id = world.clients.next_proposal_id();
    world.input(leader, Input::Propose { id: next_write_id, command: put(1_001, "k", "behind it", None) });
    assert!(matches!(await_outcome(&mut world, id), Outcome::MembersChanged { .. }));
    assert!(can_read_at(&mut world, 4));
}

#[test]
fn sole_voter_with_a_full_disk_keeps_feeding() {
    let mut world = world(2, &[], &[]);
    settle(&mut world);
    fill_disk(&mut world, 1);
    world.run_for(20_000);
    assert!(can_read_at(&mut world, 2));

    world.nodes[&1].disk.set_capacity(None);
    settle(&mut world);
}

#[test]
fn follower_with_a_full_disk_lags_until_it_has_space() {
    let mut world = world(3, &[2, 3], &[]);
    let leader = world.leader().unwrap();
    let full_node = (1..=3).find(|id| *id != leader).unwrap();
    let used = world.nodes[&full_node].disk.used();
    world.nodes[&full_node].disk.set_capacity(Some(used));

    for n in 1..=200 {
        assert!(is_applied(&propose(&mut world, put(n, "k", &format!("{n} {}", "x".repeat(300)), None))));
    }

    let lagging_revision = world.view(full_node).revision();
    assert!(lagging_revision < world.view(leader).revision(), "it lags, and runs");

    world.nodes[&full_node].disk.set_capacity(None);
    settle(&mut world);
}
