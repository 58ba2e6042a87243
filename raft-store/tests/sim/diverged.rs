//! Scenarios in which an observer's state has diverged from its feeders'.

use raft_store::consistency::compare;
use raft_store::*;

use crate::scenarios::{SESSION, grow_and_open_session, settle};
use crate::world::World;

const OBSERVER: u64 = 4;
/// More entries than a feeder keeps hashes for.
const MANY_ENTRIES: u64 = 1_200;

/// Three voters and an observer that have all applied one write of this value. Two such worlds differ only in
/// that value.
fn world_with_value(value: &str) -> World {
    let mut world = World::new(42, 0);
    // Use production sizes, so that the entries that the observer will miss are kept.
    world.uses_production_sizes = true;

    for id in 1..=OBSERVER {
        world.add(id);
    }

    let mut world = grow_and_open_session(world, &[2, 3], &[]);
    write(&mut world, 1..=1, value);
    settle(&mut world);
    world.run_for(1_000);

    world
}

fn write(world: &mut World, numbers: std::ops::RangeInclusive<u64>, value: &str) {
    let leader = world.leader().unwrap();
    for sequence in numbers {
        let ops = vec![Op::Put { key: "k".into(), value: value.into() }];
        let transaction = Transaction { compares: vec![], ops };
        let command = Command::Transact { session: SESSION, sequence, epoch: None, transaction };
        let id = world.clients.next_proposal_id();
        world.input(leader, Input::Propose { id, command });
    }

    world.run_for(500);
}

/// Stops the observer and gives it a disk on which a different value was written at the same index.
fn with_diverged_observer() -> World {
    let mut world = world_with_value("one");
    let other_world = world_with_value("two");
    assert_eq!(world.view(OBSERVER).applied(), other_world.view(OBSERVER).applied());
    assert_eq!(world.view(OBSERVER).applied(), world.view(1).applied());
    assert_ne!(world.view(OBSERVER).hash(), other_world.view(OBSERVER).hash());

    // The simulator's own divergence check would fail the run.
    world.expects_divergence = true;
    world.kill(OBSERVER);
    world.nodes.get_mut(&OBSERVER).unwrap().disk = other_world.nodes[&OBSERVER].disk.image();

    world
}

fn subscriptions(world: &World) -> u64 {
    world.feed_messages.get("subscribe").copied().unwrap_or(0)
}

/// The diverged nodes, according to the state hashes of all nodes.
fn diverged_nodes(world: &World) -> Vec<NodeId> {
    let marks = (1..=OBSERVER).filter_map(|id| Some((NodeId(id), world.status(id)?.marks)));
    compare(&marks.collect()).iter().map(|difference| difference.node).collect()
}

/// Checks that the observer reports the divergence, accepts no more entries, and serves no reads based on that feeder.
fn assert_stays_detached(world: &mut World) {
    let status = world.status(OBSERVER).unwrap();
    let (index, _) = world.view(OBSERVER).applied();
    assert!(status.diverged.is_some_and(|(_, at)| at == index), "{status:?}");

    // Every voter that it tries has a different state.
    assert!(world.run_until(10_000, |w| w.status(OBSERVER).unwrap().fed_by.is_none()));

    let voters = 3;
    let subscriptions_before = subscriptions(world);
    world.run_for(timing::FEEDER_BAN_MS - 15_000);
    assert!(
        subscriptions(world) - subscriptions_before <= voters,
        "it subscribed to banned feeders: {} times",
        subscriptions(world) - subscriptions_before
    );

    let status = world.status(OBSERVER).unwrap();
    assert_eq!((status.fed_by, status.leader), (None, None));

    world.input(OBSERVER, Input::Read { id: ReadId(1) });
    world.run_for(timing::READ_DEADLINE_MS + 100);
    let results: Vec<_> =
        world.reads.iter().filter(|(node, ..)| *node == OBSERVER).map(|read| read.2).collect();
    assert_eq!(results, [Err(ReadFailure::Timeout)]);

    write(world, MANY_ENTRIES + 1..=MANY_ENTRIES + 3, "more");
    assert_eq!(world.view(OBSERVER).applied().0, index, "nothing more comes to it");
    assert!(world.view(1).revision() > world.view(OBSERVER).revision());
}

#[test]
fn diverged_observer_is_rejected_on_subscription() {
    let mut world = with_diverged_observer();
    world.restart(OBSERVER);
    let has_diverged = |w: &World| w.status(OBSERVER).is_some_and(|status| status.diverged.is_some());
    assert!(world.run_until(2_000, has_diverged), "{:?}", world.status(OBSERVER));
    assert_eq!(diverged_nodes(&world), [NodeId(OBSERVER)]);

    assert_stays_detached(&mut world);
}

#[test]
fn divergence_is_detected_at_the_first_batch() {
    assert_stays_detached(&mut with_detected_divergence());
}

/// A world in which a diverged observer has received its missing entries and detected the divergence.
pub fn with_detected_divergence() -> World {
    let mut world = with_diverged_observer();
    write(&mut world, 2..=MANY_ENTRIES, "later");
    let (applied_index, _) = world.view(1).applied();
    assert!(applied_index > MANY_ENTRIES);

    let batches = world.feed_messages["batch"];
    let chunks = world.feed_messages.get("chunk").copied();
    world.restart(OBSERVER);
    let has_diverged = |w: &World| w.status(OBSERVER).is_some_and(|status| status.diverged.is_some());
    assert!(world.run_until(2_000, has_diverged), "{:?}", world.status(OBSERVER));
    assert!(
        world.feed_messages["batch"] > batches && world.feed_messages.get("chunk").copied() == chunks,
        "by entries"
    );
    assert_eq!(world.view(OBSERVER).applied().0, applied_index, "it applied them before it compared hashes");
    assert_eq!(diverged_nodes(&world), [NodeId(OBSERVER)]);

    world
}
