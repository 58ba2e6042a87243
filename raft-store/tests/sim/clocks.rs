//! Scenarios with drifting clocks or slow CPUs.

use raft_store::*;

use crate::scenarios::{await_outcome, is_applied, propose, put, settle, world};
use crate::world::World;

/// Much longer than an election timeout.
const STALL_MS: u64 = 5_000;

fn settled_cluster() -> (World, u64, u64) {
    let mut world = world(3, &[2, 3], &[]);
    settle(&mut world);
    let leader = world.leader().unwrap();
    let term = world.status(leader).unwrap().term;
    (world, leader, term)
}

fn stop_clock(world: &mut World, id: u64) {
    let now = world.now;
    world.nodes.get_mut(&id).unwrap().clock.stop(now, STALL_MS);
}

/// With a stopped clock the leader never steps down, and a lease would never expire either.
#[test]
fn isolated_leader_with_a_stopped_clock_serves_nothing() {
    let (mut world, old_leader, _) = settled_cluster();
    stop_clock(&mut world, old_leader);
    world.isolate(old_leader);
    let started_at = world.now;
    assert!(world.run_until(2_000, |w| w.leader().is_some_and(|leader| leader != old_leader)));

    let Outcome::Applied { revision, .. } = propose(&mut world, put(1, "a", "1", None)) else { panic!() };
    world.input(old_leader, Input::Read { id: ReadId(1) });

    let id = world.clients.next_proposal_id();
    world.input(old_leader, Input::Propose { id, command: put(2, "a", "2", None) });
    world.run_for(1_000);
    assert!(world.now < started_at + STALL_MS && world.reads.is_empty(), "{:?}", world.reads);
    assert_eq!(world.status(old_leader).unwrap().role, Role::Leader, "it has not stepped down");

    world.cut_links.clear();
    assert!(world.run_until(STALL_MS + 1_000, |w| !w.reads.is_empty()));
    assert!(world.reads[0].2.is_ok_and(|read_revision| read_revision >= revision), "{:?}", world.reads);
    assert_eq!(await_outcome(&mut world, id), Outcome::Lost);

    settle(&mut world);
}

#[test]
fn follower_with_a_stopped_clock_acknowledges() {
    let (mut world, leader, term) = settled_cluster();
    let stopped = leader % 3 + 1;
    let isolated = (leader + 1) % 3 + 1;
    world.isolate(isolated);
    stop_clock(&mut world, stopped);
    assert!(is_applied(&propose(&mut world, put(1, "a", "1", None))), "the two are a majority");

    world.run_for(STALL_MS + 1_000);
    assert_eq!(world.status(leader).unwrap().term, term, "there was no election");
}

#[test]
fn write_waits_for_a_slow_disk_in_its_quorum() {
    let (mut world, leader, _) = settled_cluster();
    let slow = leader % 3 + 1;
    let isolated = (leader + 1) % 3 + 1;
    world.isolate(isolated);
    world.nodes.get_mut(&slow).unwrap().slow_until = u64::MAX;
    let started = world.now;
    assert!(is_applied(&propose(&mut world, put(1, "a", "1", None))));
    assert!(
        world.now >= started + world.nodes[&slow].slow_ms,
        "acknowledged after {} ms",
        world.now - started
    );
}

#[test]
fn paused_follower_acknowledges_when_it_resumes() {
    let (mut world, leader, _) = settled_cluster();
    let paused = leader % 3 + 1;
    let isolated = (leader + 1) % 3 + 1;
    world.isolate(isolated);
    world.nodes.get_mut(&paused).unwrap().paused_until = world.now + 300;

    let id = world.clients.next_proposal_id();
    world.input(leader, Input::Propose { id, command: put(1, "a", "1", None) });
    world.run_for(100);

    // Cut the link: the follower has already received what it needs.
    world.cut_links.insert((leader, paused));
    world.run_for(190);
    assert!(!world.outcomes.iter().any(|(_, answered, _)| *answered == id));

    world.run_for(30);
    assert!(world.outcomes.iter().any(|(_, answered, outcome)| *answered == id && is_applied(outcome)));
}

#[test]
fn maximum_clock_drift_causes_no_election() {
    for (leader_rate, follower_rate) in [(950, 1_050), (1_050, 950)] {
        let (mut world, leader, term) = settled_cluster();
        let now = world.now;
        for (id, node) in world.nodes.iter_mut() {
            node.clock.set_rate(now, if *id == leader { leader_rate } else { follower_rate });
        }

        for sequence in 1..=60 {
            let outcome = propose(&mut world, put(sequence, "a", &sequence.to_string(), None));
            assert!(is_applied(&outcome), "{outcome:?}");
            world.run_for(1_000);
        }

        assert_eq!((world.leader(), world.status(leader).unwrap().term), (Some(leader), term));
    }
}

#[test]
fn cluster_tolerates_one_cpu_starved_node() {
    for offset in 0..3 {
        let (mut world, leader, _) = settled_cluster();
        let starved = (leader + offset - 1) % 3 + 1;
        world.nodes.get_mut(&starved).unwrap().starved_until = world.now + STALL_MS;
        world.run_for(1_000);
        assert!(world.run_until(3_000, |w| w.leader().is_some()));

        let mut write = |n: u64| propose(&mut world, put(n, "a", &n.to_string(), None));
        let outcomes: Vec<Outcome> = (1..=20).map(&mut write).collect();
        assert!(outcomes.iter().all(is_applied), "node {starved} of leader {leader}: {outcomes:?}");

        world.run_for(STALL_MS);
        settle(&mut world);
    }
}
