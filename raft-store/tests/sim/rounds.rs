//! Tests of the steps of a round: which messages are sent after each step, and what is durable by then.

use raft_store::*;

use crate::scenarios::{put, settle, world};
use crate::world::World;

/// Takes the leader's and a follower's replica from an idle three-node cluster, and returns them with the
/// follower's ID.
fn take_leader_and_follower(
    world: &mut World,
) -> (Replica<sim_disk::MemDisk>, Replica<sim_disk::MemDisk>, u64) {
    settle(world);
    world.run_for(500);
    let leader = world.leader().unwrap();
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let mut take = |id: &u64| world.nodes.get_mut(id).unwrap().replica.take().unwrap();
    (take(&leader), take(&follower), follower)
}

/// The messages for one node, in order.
fn messages_to(effects: &[Effect], member: u64) -> Vec<Vec<u8>> {
    let bytes = |effect: &Effect| match effect {
        Effect::Send { to, bytes, .. } if to.0 == member => Some(bytes.clone()),
        _ => None,
    };
    effects.iter().filter_map(bytes).collect()
}

fn answered_ids(effects: &[Effect]) -> Vec<u64> {
    let id = |effect: &Effect| match effect {
        Effect::Answer { id, .. } => Some(id.0),
        _ => None,
    };
    effects.iter().filter_map(id).collect()
}

fn deliver(replica: &mut Replica<sim_disk::MemDisk>, now: Millis, from: u64, messages: Vec<Vec<u8>>) {
    let input = |bytes| Input::Message { from: NodeId(from), bytes };
    for message in messages.into_iter().map(input) {
        replica.handle(now, message);
    }
}

#[test]
fn follower_acknowledges_between_sync_and_apply() {
    let mut world = world(3, &[2, 3], &[]);
    let leader_id = world.leader().unwrap();
    let (mut leader, mut follower, follower_id) = take_leader_and_follower(&mut world);
    let now = Millis(world.now + 1);

    // Consecutive writes: each append carries the commit index of the previous write.
    for n in 1..=3u64 {
        leader.handle(now, Input::Propose { id: ProposalId(n), command: put(n, "k", &n.to_string(), None) });
        let appends = messages_to(&leader.outbox(now), follower_id);
        assert_eq!(appends.len(), 1, "entries leave before the leader's own disk has them");

        let effects = leader.persist(now).unwrap();
        assert_eq!(answered_ids(&effects), [], "nobody else has it");

        leader.advance(now).unwrap();

        deliver(&mut follower, now, leader_id, appends);
        assert_eq!(
            messages_to(&follower.outbox(now), leader_id).len(),
            0,
            "nothing is promised before the sync"
        );

        let old_revision = follower.view().revision();
        let acknowledgements = messages_to(&follower.persist(now).unwrap(), leader_id);
        assert_eq!(acknowledgements.len(), 1);
        assert_eq!(follower.view().revision(), old_revision, "nothing is applied yet");

        // Input that arrives mid-round is queued, and no step is repeated.
        follower.handle(now, Input::Tick);
        assert!(follower.outbox(now).is_empty() && follower.persist(now).unwrap().is_empty());

        follower.advance(now).unwrap();
        assert_eq!(
            follower.view().revision().0,
            old_revision.0 + u64::from(n > 1),
            "the one before it has applied"
        );

        deliver(&mut leader, now, follower_id, acknowledgements);
        leader.outbox(now);
        let effects = leader.persist(now).unwrap();
        assert_eq!(answered_ids(&effects), [n]);

        let view = leader.view();
        assert_eq!(
            view.get(b"k").map(|entry| entry.value()),
            Some(n.to_string().as_bytes()),
            "its write is read"
        );

        leader.advance(now).unwrap();
    }
}

#[test]
fn acknowledged_entries_survive_a_power_cut() {
    let mut world = world(3, &[2, 3], &[]);
    let leader_id = world.leader().unwrap();
    let (mut leader, mut follower, follower_id) = take_leader_and_follower(&mut world);
    let now = Millis(world.now + 1);
    leader.handle(now, Input::Propose { id: ProposalId(1), command: put(1, "k", "v", None) });

    let appends = messages_to(&leader.outbox(now), follower_id);
    deliver(&mut follower, now, leader_id, appends);
    follower.outbox(now);
    assert_eq!(messages_to(&follower.persist(now).unwrap(), leader_id).len(), 1);

    let promised_index = leader.status().last_index;
    drop(follower);

    let disk = world.nodes[&follower_id].disk.clone();
    disk.lose_unsynced();
    let follower = Replica::open(disk, world.config(follower_id, 9)).unwrap();
    assert_eq!(follower.status().last_index, promised_index);
}

#[test]
fn failed_replica_acknowledges_nothing() {
    let mut world = world(3, &[2, 3], &[]);
    let leader_id = world.leader().unwrap();
    let (mut leader, mut follower, follower_id) = take_leader_and_follower(&mut world);
    let now = Millis(world.now + 1);
    leader.handle(now, Input::Propose { id: ProposalId(1), command: put(1, "k", "v", None) });

    let appends = messages_to(&leader.outbox(now), follower_id);
    deliver(&mut follower, now, leader_id, appends);
    follower.outbox(now);
    world.nodes[&follower_id].disk.fail_sync(Some(0));
    assert!(matches!(follower.persist(now), Err(Fatal::Log(_))));
    assert!(follower.persist(now).unwrap().is_empty());
    assert!(matches!(follower.advance(now), Err(Fatal::Stopped)));
}
