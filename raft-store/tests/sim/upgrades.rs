//! Scenarios with nodes that run different versions.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use raft_store::*;

use crate::world::{Event, World};

/// Three nodes with the oldest binary, whose leaders raise the cluster version as the agent does.
fn three_old_nodes() -> World {
    three_nodes_supporting(version::OLDEST)
}

fn three_nodes_supporting(newest: Version) -> World {
    let binaries = (1..=3).map(|id| (id, newest)).collect::<BTreeMap<u64, Version>>();
    let mut world = World::with_binaries(11, 3, binaries);
    assert!(world.run_until(2_000, |w| w.leader().is_some()));

    world.grow(&[2, 3], &[]);
    world.uses_autopilot = true;
    world.schedule(world.now + 1, Event::Autopilot);

    world
}

/// Restarts the node with the current binary.
fn upgrade(world: &mut World, id: u64) {
    world.crash(id);
    world.binaries.remove(&id);
    world.restart(id);
    let has_caught_up = |w: &World| w.leader().is_some() && w.view(id).applied() == w.view(1).applied();
    assert!(world.run_until(10_000, has_caught_up), "{id} is back");

    world.run_for(2_000);
}

fn versions(world: &World) -> Vec<u32> {
    (1..=3).map(|id| world.view(id).version().0).collect()
}

#[test]
fn version_is_raised_after_the_last_upgrade() {
    let mut world = three_old_nodes();
    world.run_for(3_000);
    assert_eq!(versions(&world), [3, 3, 3]);

    for id in [2, 3] {
        upgrade(&mut world, id);
        assert_eq!(versions(&world), [3, 3, 3], "one is still old");
    }

    upgrade(&mut world, 1);
    assert_eq!(versions(&world), [Supported::OURS.newest.0; 3]);

    // The raised version survives a snapshot and a restart.
    for id in 1..=3 {
        upgrade(&mut world, id);
    }

    assert_eq!(versions(&world), [Supported::OURS.newest.0; 3]);
}

#[test]
fn old_leader_rejects_a_newer_version() {
    let mut world = three_old_nodes();
    world.uses_autopilot = false;

    let leader = world.leader().unwrap();
    let id = world.clients.next_proposal_id();
    let epoch = world.view(leader).epoch();
    let command = Command::SetVersion { version: Version(4), epoch };
    world.input(leader, Input::Propose { id, command });
    world.run_for(1_000);

    let refusal = Outcome::Refused(Refusal::Version);
    assert!(world.outcomes.iter().any(|(_, answered, outcome)| *answered == id && *outcome == refusal));
    assert_eq!(versions(&world), [3, 3, 3]);
}

#[test]
fn old_binary_stops_at_a_newer_version() {
    let old_version = version::OLDEST;
    let new_version = raft_store::Version(4);
    let mut world = three_nodes_supporting(old_version);
    world.uses_autopilot = false;

    // Force a version raise while one node still has the old binary.
    for id in 1..=2 {
        upgrade(&mut world, id);
    }

    world.run_until(5_000, |w| w.leader().is_some());
    let leader = world.leader().unwrap();
    if leader == 3 {
        world.input(leader, Input::TransferLeadership { to: NodeId(1) });
        assert!(world.run_until(5_000, |w| w.leader().is_some_and(|leader| leader != 3)));
    }

    let leader = world.leader().unwrap();
    let id = world.clients.next_proposal_id();
    let epoch = world.view(leader).epoch();
    let command = Command::SetVersion { version: new_version, epoch };
    world.input(leader, Input::Propose { id, command });

    let message = catch_unwind(AssertUnwindSafe(|| world.run_for(3_000))).unwrap_err();
    let message = message.downcast_ref::<String>().cloned().unwrap_or_default();
    let expected = format!(
        "requires cluster version {new_version}, but this binary supports up to {old_version}; upgrade skein on this node"
    );
    assert!(message.contains("node 3") && message.contains(&expected), "{message}");

    let config = world.config(3, 9);
    // A store that was written at the newer version is not opened at all.
    let view = world.view(leader);
    assert_eq!(view.version(), new_version);

    let disk = sim_disk::MemDisk::new();
    let backup = rescue::backup(&view, crate::world::CLUSTER);
    let (rescued, _) = rescue::Rescued::from_backup(&backup).unwrap();
    let current_config = Config { supported: Supported::OURS, ..config.clone() };
    drop(rescued.bootstrap_new_epoch(disk.clone(), current_config, &Transaction::default()).unwrap());

    let error = Replica::open(disk, config).err().map(|error| error.to_string()).unwrap_or_default();
    let expected = format!(
        "belongs to a cluster at version {new_version}, but this binary supports {old_version} to {old_version}"
    );
    assert!(error.contains(&expected), "{error}");
}
