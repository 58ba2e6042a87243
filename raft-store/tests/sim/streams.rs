//! Tests of consecutive commands: which messages the leader sends, and when.

use raft_store::*;

use crate::scenarios::{await_outcome, grow_and_open_session, propose, put, settle};
use crate::world::World;

/// Three voters in sync, with a `stream_ms` of 40.
fn streaming() -> World {
    let mut world = grow_and_open_session(World::new(2, 3), &[2, 3], &[]);
    settle(&mut world);
    world.run_for(200);
    world
}

/// Makes these writes sequentially, each after the response to the previous one.
fn write_sequentially(world: &mut World, leader: u64, numbers: std::ops::RangeInclusive<u64>) {
    for n in numbers {
        let id = world.clients.next_proposal_id();
        world.input(leader, Input::Propose { id, command: put(n, "k", "v", None) });
        await_outcome(world, id);
    }
}

fn lagging_nodes(world: &World) -> Vec<u64> {
    let leader = world.leader().unwrap();
    (1..=3).filter(|id| world.view(*id).revision() < world.view(leader).revision()).collect()
}

#[test]
fn isolated_write_broadcasts_its_commit_at_once() {
    let mut world = streaming();
    let appends_before = world.appends;
    let leader = world.leader().unwrap();
    propose(&mut world, put(1, "k", "v", None));
    world.run_for(5);
    assert_eq!(lagging_nodes(&world), Vec::<u64>::new(), "before the next tick");
    assert_eq!(world.appends - appends_before, 4, "{leader}: two with the entry, two with the commit");
}

#[test]
fn consecutive_writes_carry_the_commit_index() {
    let mut world = streaming();
    let leader = world.leader().unwrap();
    write_sequentially(&mut world, leader, 1..=2);

    let appends_before = world.appends;
    write_sequentially(&mut world, leader, 3..=62);
    let append_count = world.appends - appends_before;

    // Separate commit notifications would take 120 more messages.
    assert!(
        (120..180).contains(&append_count),
        "sixty to each, plus commit notices on ticks: {append_count}"
    );

    world.run_for(50);
    assert_eq!(lagging_nodes(&world), Vec::<u64>::new());
}

#[test]
fn follower_read_does_not_wait_for_a_delayed_commit() {
    let mut world = streaming();
    let leader = world.leader().unwrap();
    write_sequentially(&mut world, leader, 1..=5);

    for follower in (1..=3).filter(|id| *id != leader) {
        let number = world.view(leader).revision().0;
        write_sequentially(&mut world, leader, number + 1..=number + 5);

        let id = ReadId(1_000 + follower);
        let started_at = world.now;
        world.input(follower, Input::Read { id });
        assert!(world.run_until(1_000, |w| w.reads.iter().any(|(_, read, _)| *read == id)));
        assert!(world.now - started_at <= 20, "{follower}: {} ms", world.now - started_at);
    }
}
