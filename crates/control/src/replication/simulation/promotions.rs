//! A user requests the promotion of a stale copy, whose node cannot act on the request at once.

use api::replication::{ReplicaState, Request};

use super::sabotage::Sabotage;
use super::world::{NODES, Node, World, index_of};
use super::{crash_agent, cut_power, recover, repair, run_until, write_more};
use crate::replication::Role;

/// Each seed orders the nodes' steps differently.
const SEEDS: u64 = 100;
/// Enough for two passes of the storage planner.
const STEPS_TO_MOUNT: usize = 8;

struct Scenario {
    world: World,
    primary: usize,
    stale_node: usize,
}

impl Scenario {
    /// The secondary's node is off, and the primary has continued without it.
    fn new(seed: u64) -> Scenario {
        let mut world = World::new(seed, Sabotage::None);
        run_until(&mut world, World::is_healthy).unwrap();
        let primary = index_of(&world.record().primary.node);
        let stale_node = index_of(&world.record().secondary.node);

        cut_power(&mut world, stale_node);
        run_until(&mut world, |world| world.record().secondary.state == ReplicaState::Stale).unwrap();
        write_more(&mut world).unwrap();

        Scenario { world, primary, stale_node }
    }

    fn request_promotion(&mut self) {
        self.world.request(Some(Request::Promote(NODES[self.stale_node].into())));
    }

    fn run_until_request_is_settled(&mut self) {
        run_until(&mut self.world, |world| world.record().request.is_none()).unwrap();
    }

    /// The stale copy's node returns, and both copies must end up with every write.
    fn assert_no_write_is_lost(mut self) {
        repair(&mut self.world, self.stale_node);
        self.run_until_request_is_settled();

        recover(&mut self.world).unwrap();
    }
}

fn is_running(world: &World, node: usize) -> bool {
    world.drbd.device(node).is_some_and(|device| device.role == Role::Primary)
}

#[test]
fn repaired_primary_withdraws_the_request_before_it_serves() {
    for seed in 0..SEEDS {
        let mut scenario = Scenario::new(seed);
        let primary = scenario.primary;
        cut_power(&mut scenario.world, primary);
        scenario.request_promotion();

        repair(&mut scenario.world, primary);
        run_until(&mut scenario.world, |world| is_running(world, primary)).unwrap();
        assert_eq!(scenario.world.record().request, None, "seed {seed}");

        write_more(&mut scenario.world).unwrap();
        scenario.assert_no_write_is_lost();
    }
}

#[test]
fn volume_is_not_mounted_while_the_request_is_pending() {
    let mut scenario = Scenario::new(0);
    scenario.request_promotion();

    let world = &mut scenario.world;
    world.nodes[scenario.primary] = Node::default();
    for _ in 0..STEPS_TO_MOUNT {
        world.step_storage(scenario.primary);
    }
    assert!(!world.nodes[scenario.primary].is_mounted);

    world.request(None);
    for _ in 0..STEPS_TO_MOUNT {
        world.step_storage(scenario.primary);
    }
    assert!(world.nodes[scenario.primary].is_mounted);
}

/// This is also what an upgraded agent finds if an older one has served with the request pending.
#[test]
fn primary_that_never_stopped_withdraws_the_request() {
    for seed in 0..SEEDS {
        let mut scenario = Scenario::new(seed);
        crash_agent(&mut scenario.world, scenario.primary);
        scenario.request_promotion();
        write_more(&mut scenario.world).unwrap();

        repair(&mut scenario.world, scenario.primary);
        scenario.run_until_request_is_settled();
        scenario.assert_no_write_is_lost();
    }
}

/// The primary's agent does nothing about the request, like that of an older release.
#[test]
fn copy_is_not_promoted_while_the_other_is_usable() {
    for seed in 0..SEEDS {
        let mut scenario = Scenario::new(seed);
        crash_agent(&mut scenario.world, scenario.primary);
        scenario.request_promotion();
        write_more(&mut scenario.world).unwrap();

        scenario.assert_no_write_is_lost();
    }
}

#[test]
fn primary_that_cannot_serve_leaves_the_request() {
    for seed in 0..SEEDS {
        let mut scenario = Scenario::new(seed);
        cut_power(&mut scenario.world, scenario.primary);
        scenario.request_promotion();

        repair(&mut scenario.world, scenario.primary);
        scenario.world.nodes[scenario.primary].is_disk_broken = true;
        run_until(&mut scenario.world, |world| world.record().primary.problem.is_some()).unwrap();

        repair(&mut scenario.world, scenario.stale_node);
        scenario.run_until_request_is_settled();
        assert_eq!(scenario.world.record().primary.node, NODES[scenario.stale_node], "seed {seed}");
    }
}

#[test]
fn either_the_promotion_or_its_withdrawal_takes_effect() {
    let mut promotions = 0;

    for seed in 0..SEEDS {
        let mut scenario = Scenario::new(seed);
        let primary = scenario.primary;
        cut_power(&mut scenario.world, primary);
        scenario.request_promotion();

        // Both nodes return at once, and the cluster still takes the primary for dead.
        repair(&mut scenario.world, primary);
        repair(&mut scenario.world, scenario.stale_node);
        scenario.world.nodes[primary].is_wrongly_dead = true;
        scenario.world.is_store_reliable = false;
        scenario.run_until_request_is_settled();
        assert!(!is_running(&scenario.world, primary), "seed {seed}");

        // The user has accepted the loss of the earlier writes, and of no later one.
        if scenario.world.record().primary.node == NODES[scenario.stale_node] {
            promotions += 1;
            scenario.world.acknowledged.clear();
        }
        scenario.assert_no_write_is_lost();
    }

    assert!((1..SEEDS).contains(&promotions), "only one outcome was exercised: {promotions} promotions");
}
