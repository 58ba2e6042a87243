//! Checks property A7, keys with a TTL. A key expires only after the leader has counted the whole TTL on its
//! own clock, starting from the later of the write becoming visible and its election. A key that was
//! rewritten, with or without a TTL, does not expire on the old one.
//!
//! A leader's clock that runs fast or jumps ahead may shorten the TTL by that amount and no more. The check
//! uses views, the leader of each term and the nodes' clocks, never a replica's own timers.

use std::collections::BTreeMap;

use raft_store::*;

use crate::scenarios;
use crate::world::World;

const TTL_KEY_PREFIX: &[u8] = b"brief/";

#[derive(Default)]
pub struct TtlChecker {
    /// Every node's clock when a revision first became visible in a view. The times also apply to earlier
    /// revisions that no view showed separately.
    first_visible: BTreeMap<Revision, BTreeMap<u64, Millis>>,
    /// The leader of each term, and its clock when it was elected.
    elected: BTreeMap<u64, (u64, Millis)>,
    checked_revision: Revision,
    epoch: Epoch,
    /// The number of expired keys.
    pub expired: u64,
}

pub fn key(number: u64) -> Key {
    Key::from(format!("brief/{number}"))
}

/// Writes a key with a TTL of `seconds`, or without one if that is 0. The value is the TTL, so the same value
/// is often rewritten.
pub fn write(number: u64, seconds: u32) -> Op {
    let key = key(number);
    let value = Value::from(seconds.to_string());
    match seconds {
        0 => Op::Put { key, value },
        seconds => Op::PutFor { key, value, seconds },
    }
}

fn seconds(entry: &Entry) -> u64 {
    String::from_utf8_lossy(entry.value()).parse().unwrap()
}

/// The keys with a TTL that have not expired yet.
pub fn unexpired(view: &View) -> Vec<Key> {
    let with_ttl = view.prefix(TTL_KEY_PREFIX, None).filter(|entry| seconds(entry) > 0);
    with_ttl.map(|entry| Key::from(entry.key())).collect()
}

/// Records that a node became the leader.
pub fn record_leader(world: &mut World, id: u64, term: u64) {
    let clock = world.clock(id);
    world.ttls.elected.entry(term).or_insert((id, clock));
}

/// Checks a view that a replica has just applied.
pub fn check_view(world: &mut World, view: &View) {
    // No earlier view had these revisions, so they cannot come from an epoch before the last one seen.
    let epochs = world.ttls.epoch..=view.epoch();
    world.ttls.epoch = world.ttls.epoch.max(view.epoch());

    let checked_revision = world.ttls.checked_revision;
    if view.revision() <= checked_revision {
        return;
    }

    world.ttls.checked_revision = view.revision();
    let clocks: BTreeMap<u64, Millis> = world.nodes.keys().map(|id| (*id, world.clock(*id))).collect();
    world.ttls.first_visible.insert(view.revision(), clocks);

    // Changes that were compacted in the meantime cannot be checked.
    let Ok(changes) = view.changes(checked_revision.max(view.floor())) else { return };

    for change in changes.filter(|change| change.after.is_none() && change.key().starts_with(TTL_KEY_PREFIX))
    {
        let old_entry = change.before.as_ref().unwrap();
        let key = Key::from(change.key());
        let seconds = seconds(old_entry);
        assert!(
            seconds > 0,
            "A7: {key:?} was written without a TTL at {}, and expired",
            old_entry.mod_revision()
        );

        let write_revision = old_entry.mod_revision();
        let terms = epochs.start().0..=epochs.end().0;
        let elapsed: Vec<u64> =
            terms.filter_map(|term| world.ttls.max_elapsed_ms(world, term, write_revision)).collect();
        assert!(
            elapsed.iter().any(|elapsed| *elapsed >= seconds * 1_000),
            "A7: {key:?}, written at {write_revision} for {seconds} s, expired at {}, and its leader counted {elapsed:?} ms",
            change.revision
        );

        world.ttls.expired += 1;
    }
}

impl TtlChecker {
    /// The longest that the leader of `term` can have been counting the TTL of a key written at `revision`.
    fn max_elapsed_ms(&self, world: &World, term: u64, revision: Revision) -> Option<u64> {
        let (leader, elected_at) = self.elected.get(&term)?;
        let (_, clocks) = self.first_visible.range(revision..).next()?;
        let written_at = clocks.get(leader).copied().unwrap_or_default();
        Some(world.clock(*leader).since(written_at.max(*elected_at)))
    }
}

/// Three voters, message delays of up to 100 ms, and a key with a one-second TTL. Also returns the leader's last index.
fn three_voters_and_a_key() -> (World, u64) {
    let mut world = scenarios::world(3, &[2, 3], &[]);
    scenarios::propose(&mut world, transact(1, write(0, 1)));
    scenarios::settle(&mut world);
    world.faults.max_delay_ms = 100;
    let index_before = last_index(&world);
    (world, index_before)
}

fn transact(sequence: u64, op: Op) -> Command {
    let transaction = Transaction { compares: vec![], ops: vec![op] };
    Command::Transact { session: SessionId(1), sequence, epoch: None, transaction }
}

fn last_index(world: &World) -> u64 {
    world.status(world.leader().unwrap()).unwrap().last_index
}

#[test]
pub fn rewrite_wins_over_a_concurrent_expiry() {
    let (mut world, index_before) = three_voters_and_a_key();
    assert!(world.run_until(3_000, |world| last_index(world) > index_before), "its removal is proposed");

    let proposed_at = world.now;
    // Repeat the run, up to shortly before that moment.
    let (mut world, index_before) = three_voters_and_a_key();
    world.run_for(proposed_at - 15 - world.now);

    let leader = world.leader().unwrap();
    let id = world.clients.next_proposal_id();
    world.input(leader, Input::Propose { id, command: transact(2, write(0, 3)) });
    assert!(world.run_until(50, |world| last_index(world) == index_before + 2), "the write and the removal");
    assert_eq!(world.status(leader).unwrap().commit, index_before, "neither is committed");
    assert!(scenarios::is_applied(&scenarios::await_outcome(&mut world, id)));

    scenarios::settle(&mut world);
    let has_key = |world: &World, node| world.view(node).get(&key(0).0).is_some();
    assert!(has_key(&world, leader), "it was written again, and is removed all the same");

    world.run_for(2_500);
    assert!(has_key(&world, leader), "its TTL restarted");
    assert!(world.run_until(3_000, |world| (1..=3).all(|node| !has_key(world, node))), "it finally expires");
}

#[test]
fn slow_sync_of_a_blocking_driver_does_not_shorten_a_ttl() {
    const ATTEMPTS: u64 = 50;
    const SYNC_MS: u64 = 1_500;

    let mut world = World::new(1, 0);
    world.uses_blocking_driver = true;
    world.add(1);
    let mut world = scenarios::grow_and_open_session(world, &[], &[]);

    for attempt in 1..=ATTEMPTS {
        // Only these two writes are slow, because a slow deletion would make up for the lost time.
        let node = world.nodes.get_mut(&1).unwrap();
        node.slow_until = world.now + SYNC_MS + 100;
        node.slow_ms = SYNC_MS;

        // The second waits for the first one's sync, so a check for expired keys is due in its round.
        for (sequence, op) in [(2 * attempt - 1, write(0, 1)), (2 * attempt, write(1, 2))] {
            let id = world.clients.next_proposal_id();
            world.input(1, Input::Propose { id, command: transact(sequence, op) });
            world.run_for(5);
        }

        assert!(world.run_until(10_000, |world| world.ttls.expired == 2 * attempt), "both keys expire");
    }
}
