//! Replicas that follow in memory because their disks cannot (raft-store/src/replica/volatile.rs): the checker
//! for property A8, and scenarios.

use std::collections::{BTreeMap, BTreeSet};

use raft_store::*;

use crate::scenarios::{is_applied, propose, put, settle, world};
use crate::world::World;

/// The names of the counters that show that random runs get here.
pub const ADVANCED: &str = "entries applied only in memory";
pub const LOST: &str = "restart that lost entries in memory";

#[derive(Default)]
pub struct VolatileChecker {
    /// The pending reads that are served from the newest view.
    newest_reads: BTreeSet<ReadId>,
    /// The highest index that each node has had in memory, across its restarts.
    served: BTreeMap<u64, u64>,
    /// The nodes that have restarted and completed no read since. Their newest view may be older.
    unconfirmed: BTreeSet<u64>,
}

/// Starts a read that may be served from memory, if the node can take it now.
pub fn start_newest_read(world: &mut World, node: u64, id: ReadId) {
    if !world.is_awake(node) {
        return world.input(node, Input::Read { id });
    }

    world.resume(node);
    let now = world.clock(node);
    world.volatile.newest_reads.insert(id);
    world.nodes.get_mut(&node).unwrap().replica.as_mut().unwrap().read_newest(now, id);
    world.wake(node);
}

/// Ends a read, and returns the view that it is served from.
pub fn finish_read(world: &mut World, node: u64, id: ReadId, has_succeeded: bool) -> View {
    if has_succeeded {
        world.volatile.unconfirmed.remove(&node);
        check_newest_view(world, node);
    }

    if world.volatile.newest_reads.remove(&id) { world.newest_view(node) } else { world.view(node) }
}

/// Call it before a process ends.
pub fn forget_process(world: &mut World, node: u64) {
    if world.nodes[&node].replica.as_ref().is_some_and(Replica::is_ahead_of_disk) {
        world.count(LOST);
    }
    world.volatile.unconfirmed.insert(node);
}

/// A8: the newest view is one that another replica has applied durably, and it goes back only between a restart
/// and the next read.
pub fn check_newest_view(world: &mut World, node: u64) {
    let replica = world.nodes[&node].replica.as_ref().unwrap();
    let served = world.volatile.served.get(&node).copied().unwrap_or_default();
    if world.skips_checks || world.expects_divergence || (served == 0 && !replica.is_ahead_of_disk()) {
        return;
    }

    let view = replica.newest_view();
    let (index, _) = view.applied();
    let is_confirmed = !world.volatile.unconfirmed.contains(&node);
    assert!(index >= served || !is_confirmed, "A8: {node} served index {served}, now {index}");

    if replica.is_ahead_of_disk() && index > served {
        world.volatile.served.insert(node, index);
        world.checks.check_volatile_view(NodeId(node), &view);
        world.count(ADVANCED);
    }
}

/// How a disk is blocked.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Full,
    Hung,
}

/// A cluster with three voters and two observers, and its writer.
struct Cluster {
    world: World,
    writes: u64,
}

impl Cluster {
    fn new() -> Cluster {
        let mut cluster = Cluster { world: world(5, &[2, 3], &[]), writes: 0 };
        cluster.write(1);
        settle(&mut cluster.world);
        cluster
    }

    fn write(&mut self, count: u64) {
        for _ in 0..count {
            self.writes += 1;
            let value = format!("{} {}", self.writes, "x".repeat(300));
            let command = put(self.writes, &format!("k{}", self.writes % 20), &value, None);
            assert!(is_applied(&propose(&mut self.world, command)));
        }
    }

    fn follower(&self) -> u64 {
        (1..=3).find(|id| Some(*id) != self.world.leader()).unwrap()
    }

    /// Blocks the disk, and writes more than it still takes.
    fn block(&mut self, node: u64, fault: Fault) {
        let state = self.world.nodes.get_mut(&node).unwrap();
        match fault {
            Fault::Full => state.disk.set_capacity(Some(state.disk.used())),
            Fault::Hung => {
                state.slow_until = u64::MAX;
                state.slow_ms = 3_600_000;
            }
        }

        self.write(200);
    }

    /// Waits until the node knows every write, without having stored them.
    fn await_in_memory(&mut self, node: u64) {
        let revision = Revision(self.writes);
        let is_current = self.world.run_until(15_000, |w| w.newest_view(node).revision() == revision);

        assert!(is_current, "{:?} {:?}", self.world.newest_view(node), self.world.status(node));
        assert!(self.world.view(node).revision() < revision, "its disk has them");
    }

    /// Returns whether the read succeeds.
    fn read(&mut self, node: u64, start: fn(&mut World, u64, ReadId)) -> bool {
        let id = ReadId(self.world.clients.next_proposal_id().0);
        start(&mut self.world, node, id);

        let result =
            |w: &World| w.reads.iter().find(|(_, read, _)| *read == id).map(|(.., result)| result.is_ok());
        assert!(self.world.run_until(4_000, |w| result(w).is_some()));
        result(&self.world).unwrap()
    }

    fn heal(&mut self) {
        self.world.heal();
        self.write(1);

        let revision = Revision(self.writes);
        let have_all_stored = |w: &World| w.nodes.keys().all(|id| w.view(*id).revision() == revision);
        assert!(self.world.run_until(20_000, have_all_stored));
        assert!(
            self.world.nodes.values().flat_map(|node| &node.replica).all(|node| !node.is_ahead_of_disk())
        );
    }
}

fn start_durable_read(world: &mut World, node: u64, id: ReadId) {
    world.input(node, Input::Read { id });
}

/// Runs a scenario for each fault, on a voter and on an observer.
fn for_each_blocked_node(scenario: impl Fn(&mut Cluster, u64)) {
    for fault in [Fault::Full, Fault::Hung] {
        for is_voter in [true, false] {
            println!("{fault:?}, voter: {is_voter}");
            let mut cluster = Cluster::new();
            let node = if is_voter { cluster.follower() } else { 4 };
            cluster.block(node, fault);
            cluster.await_in_memory(node);

            scenario(&mut cluster, node);
            cluster.heal();
        }
    }
}

#[test]
pub fn blocked_replica_serves_readers_but_confirms_nothing_durable() {
    for_each_blocked_node(|cluster, node| {
        let stored = cluster.world.status(node).unwrap();
        cluster.write(20);

        assert!(cluster.read(node, start_newest_read));
        assert_eq!(cluster.world.newest_view(node).revision(), Revision(cluster.writes));
        assert!(!cluster.read(node, start_durable_read), "a lease would be renewed");

        let status = cluster.world.status(node).unwrap();
        assert_eq!((status.last_index, status.applied), (stored.last_index, stored.applied));
        assert_eq!(status.feeds, 0, "nobody is fed from memory");
    });
}

#[test]
fn restart_loses_the_volatile_state_and_a_read_restores_it() {
    for_each_blocked_node(|cluster, node| {
        cluster.world.crash(node);
        cluster.world.isolate(node);
        cluster.world.restart(node);

        assert!(!cluster.read(node, start_newest_read));
        assert!(cluster.world.newest_view(node).revision() < Revision(cluster.writes));

        // The feeders' logs no longer reach back, so this takes a snapshot.
        cluster.world.run_for(timing::PEER_RETENTION_MS);
        cluster.write(100);
        cluster.world.cut_links.clear();

        // The simulated disk hangs only in jobs, and so takes the snapshot.
        if cluster.world.nodes[&node].slow_until == 0 {
            cluster.await_in_memory(node);
            assert!(cluster.read(node, start_newest_read));
        }
    });
}

#[test]
fn volatile_entries_neither_commit_nor_win_an_election() {
    for fault in [Fault::Full, Fault::Hung] {
        let mut cluster = Cluster::new();
        let leader = cluster.world.leader().unwrap();
        let blocked = cluster.follower();
        let healthy = 6 - leader - blocked;
        cluster.block(blocked, fault);
        cluster.await_in_memory(blocked);

        // The leader and the blocked voter would be a quorum.
        let world = &mut cluster.world;
        world.crash(healthy);
        let id = world.clients.next_proposal_id();
        world.input(leader, Input::Propose { id, command: put(cluster.writes + 1, "lost", "x", None) });
        world.run_for(5_000);
        assert!(!world.outcomes.iter().any(|(_, answered, outcome)| *answered == id && is_applied(outcome)));

        // It knows as much as the other voter, but would lose that with its power.
        world.crash(leader);
        world.restart(healthy);
        let has_led = world.run_until(10_000, |w| w.status(blocked).unwrap().role == Role::Leader);
        assert!(!has_led, "{fault:?}");
    }
}

#[test]
pub fn replaced_voter_follows_the_next_leader_but_keeps_its_stored_membership() {
    for fault in [Fault::Full, Fault::Hung] {
        let mut cluster = Cluster::new();
        let node = cluster.follower();
        cluster.world.grow(&[], &[4]);
        cluster.block(node, fault);

        // Without the leader's appends, not even a full disk learns of its replacement.
        let leader = cluster.world.leader().unwrap();
        cluster.world.cut_links.insert((leader, node));
        let changes = vec![MemberChange::Remove(NodeId(node)), MemberChange::AddVoter(NodeId(4))];
        cluster.world.change_members_until(changes, |status| status.voters.contains(&NodeId(4)));

        cluster.world.crash(leader);
        cluster.world.cut_links.clear();
        assert!(cluster.world.run_until(5_000, |w| w.leader().is_some()));
        cluster.write(1);
        cluster.await_in_memory(node);

        let status = cluster.world.status(node).unwrap();
        assert_eq!(status.voters, [1, 2, 3].map(NodeId), "{fault:?}");
        assert!(!cluster.world.newest_view(node).members().contains(NodeId(node)));
        assert_eq!(status.leader, cluster.world.leader().map(NodeId), "its writes can be forwarded");
        assert!(cluster.read(node, start_newest_read));

        cluster.heal();
    }
}

#[test]
fn snapshot_that_does_not_fit_is_loaded_into_memory() {
    for is_voter in [true, false] {
        let mut cluster = Cluster::new();
        let node = if is_voter { cluster.follower() } else { 4 };
        cluster.world.isolate(node);
        cluster.world.run_for(timing::PEER_RETENTION_MS);
        cluster.write(400);

        // Enough for the log, which is therefore not full.
        let disk = &cluster.world.nodes[&node].disk;
        disk.set_capacity(Some(disk.used() + (24 << 10)));
        cluster.world.cut_links.clear();
        cluster.await_in_memory(node);
        assert!(!cluster.world.status(node).unwrap().disk_full);

        // It keeps following without another snapshot.
        let chunks = cluster.world.feed_messages["chunk"];
        cluster.world.run_for(30_000);
        cluster.write(5);
        cluster.await_in_memory(node);
        assert_eq!(cluster.world.feed_messages["chunk"], chunks);

        cluster.heal();
    }
}

#[test]
fn observer_whose_every_sync_stalls_still_stores_everything() {
    let mut cluster = Cluster::new();
    let node = cluster.world.nodes.get_mut(&4).unwrap();
    node.slow_until = u64::MAX;
    node.slow_ms = timing::STALLED_DISK_MS + 2_000;

    for _ in 0..30 {
        cluster.write(1);
        cluster.world.run_for(1_000);
    }

    assert!(cluster.world.counters.contains_key(ADVANCED));
    assert!(cluster.world.view(4).revision().0 > 15, "{:?}", cluster.world.view(4));
    assert!(cluster.world.run_until(60_000, |w| w.view(4).revision().0 == 31));
}
