//! Runs the planners against a model of DRBD, under seeded faults.
//!
//! No acknowledged write may be lost, and once the faults end, the volume must become healthy with identical copies.
//! Each safety rule is also removed once, which must lose a write. `SKEIN_SIM_SEEDS` sets the number of seeds.
//!
//! Here the leader makes arbitrary requests, because safety must not depend on it. [`lasting_faults`] has the real one.

mod cluster;
mod drbd;
mod lasting_faults;
mod promotions;
mod sabotage;
mod world;

use api::replication::{Record, ReplicaState, Request};

use crate::replication::{Disk, Link};
use drbd::Files;
use sabotage::Sabotage;
use world::{NODES, Node, World, index_of};

const DEFAULT_SEEDS: u64 = 500;
/// How many seeds may be needed to expose a removed rule.
const MAX_SABOTAGE_SEEDS: u64 = 5_000;
const FAULTY_STEPS: usize = 4_000;
const MAX_RECOVERY_STEPS: usize = 20_000;

#[derive(Debug, Clone, Copy)]
enum Fault {
    PowerCut,
    PowerCutEverywhere,
    AgentCrash,
    Isolation,
    BrokenLink,
    DiskFailure,
    FalseDeath,
    Takeover,
    Handover,
    Replacement,
    Withdrawal,
    Restore,
}

const FAULTS: [Fault; 12] = [
    Fault::PowerCut,
    Fault::PowerCutEverywhere,
    Fault::AgentCrash,
    Fault::Isolation,
    Fault::BrokenLink,
    Fault::DiskFailure,
    Fault::FalseDeath,
    Fault::Takeover,
    Fault::Handover,
    Fault::Replacement,
    Fault::Withdrawal,
    Fault::Restore,
];

#[derive(Debug)]
enum Failure {
    Unsafe(String),
    Stuck,
}

fn inject(world: &mut World, fault: Fault) {
    let node = world.below(3);
    let next = (node + 1) % 3;
    world.log.push(format!("fault: {fault:?} on {}", NODES[node]));

    match fault {
        Fault::PowerCut => cut_power(world, node),
        Fault::PowerCutEverywhere => {
            for node in 0..3 {
                cut_power(world, node);
            }
        }
        Fault::AgentCrash => crash_agent(world, node),
        Fault::Isolation => {
            world.nodes[node].has_no_quorum = true;
            world.drbd.broken_links.extend((0..3).map(|other| (node.min(other), node.max(other))));
        }
        Fault::BrokenLink => {
            world.drbd.broken_links.insert((node.min(next), node.max(next)));
        }
        Fault::DiskFailure => fail_disk(world, node),
        Fault::FalseDeath => world.nodes[node].is_wrongly_dead = true,
        Fault::Takeover => world.request(Some(Request::Takeover)),
        Fault::Handover => {
            world.request(Some(Request::Handover));
            world.nodes[index_of(&world.record().primary.node)].application = None;
        }
        Fault::Replacement => world.request(Some(Request::Replace(NODES[node].into()))),
        Fault::Withdrawal => world.request(None),
        Fault::Restore => restore(world),
    }
}

fn crash_agent(world: &mut World, node: usize) {
    world.nodes[node].is_agent_down = true;
    world.nodes[node].kill_agent();
}

fn cut_power(world: &mut World, node: usize) {
    world.drbd.lose_power(node);

    let is_disk_broken = world.nodes[node].is_disk_broken;
    world.nodes[node] = Node::default();
    world.nodes[node].is_off = true;
    world.nodes[node].is_disk_broken = is_disk_broken;
}

/// DRBD acknowledges a write before the peer has flushed it. Nothing can save that write if the peer loses its cache
/// and the primary its disk at the same moment, so that combination is left out.
fn fail_disk(world: &mut World, node: usize) {
    let Some(own_files) = world.drbd.hosts[node].files.clone() else { return };
    let has_lost_cache = |files: &Files| {
        files.is_same_generation(&own_files) && !files.contents().is_superset(&world.acknowledged)
    };
    if world.drbd.hosts.iter().filter_map(|host| host.files.as_ref()).any(has_lost_cache) {
        return;
    }

    world.nodes[node].is_disk_broken = true;
    world.drbd.detach(node);
    for files in world.drbd.hosts.iter_mut().filter_map(|host| host.files.as_mut()) {
        files.flush();
    }
}

/// Goes back to an earlier record of the same two copies. With other copies, the volume waits for an operator.
fn restore(world: &mut World) {
    let current = world.record().clone();
    let nodes = current.replicas().map(|replica| replica.node.as_str());
    let is_replacing = current.secondary.state == ReplicaState::New;
    if is_replacing || nodes.iter().any(|node| world.drbd.hosts[index_of(node)].files.is_none()) {
        return;
    }

    let has_same_nodes = |record: &&Record| nodes.iter().all(|node| record.replica_on(node).is_some());
    let versions = world.records.iter().rev().take_while(has_same_nodes).count();
    let mut restored = world.records[world.records.len() - 1 - world.below(versions)].clone();
    restored.epoch = current.epoch;

    world.store = world.drbd.next_id().to_string();
    world.delayed_proposals.clear();
    for node in &mut world.nodes {
        node.kill_agent();
    }
    world.apply(restored);
}

fn repair(world: &mut World, node: usize) {
    world.log.push(format!("repair of {}", NODES[node]));
    world.drbd.broken_links.retain(|(a, b)| *a != node && *b != node);

    let node = &mut world.nodes[node];
    node.is_off = false;
    node.is_agent_down = false;
    node.has_no_quorum = false;
    node.is_disk_broken = false;
    node.is_wrongly_dead = false;
}

/// One step of a random part of a random node.
fn step(world: &mut World) -> Result<(), Failure> {
    world.now_ms += world.step_ms;

    let node = world.below(3);
    if world.nodes[node].is_off {
        return Ok(());
    }

    let has_agent = !world.nodes[node].is_agent_down;
    match world.below(20) {
        0..=9 if has_agent => world.step_roles(node),
        10..=13 if has_agent => world.step_storage(node),
        14 | 15 => {
            let finishes_resync = world.below(2) == 0;
            world.drbd.step(node, finishes_resync);
        }
        16 if world.below(20) == 0 => world.nodes[node].application = None,
        // The leader keeps pods off a primary whose disk has failed. During the faults, it may not get to that.
        16..=18 if world.is_store_reliable && world.record().primary.state != ReplicaState::InSync => {
            world.nodes[node].application = None;
        }
        16..=18 => world.step_application(node).map_err(Failure::Unsafe)?,
        19 if world.below(4) == 0 => world.drbd.flush_peer(node),
        19 => {
            if let Some(proposal) = world.delayed_proposals.pop() {
                world.apply(proposal);
            }
        }
        _ => {}
    }
    Ok(())
}

fn run_until(world: &mut World, is_done: impl Fn(&World) -> bool) -> Result<(), Failure> {
    for _ in 0..MAX_RECOVERY_STEPS {
        if is_done(world) {
            return Ok(());
        }
        step(world)?;
    }
    Err(Failure::Stuck)
}

fn write_more(world: &mut World) -> Result<(), Failure> {
    let goal = world.acknowledged.len() + 3;
    run_until(world, |world| world.acknowledged.len() >= goal)
}

/// Each seed has its own few kinds of fault and its own pace, so that rare combinations are frequent in some.
fn run_with_faults(world: &mut World, kinds: &[Fault]) -> Result<(), Failure> {
    let faults: Vec<Fault> = (0..2 + world.below(5)).map(|_| kinds[world.below(kinds.len())]).collect();
    let fault_interval = 20 << world.below(4);
    let repair_interval = 10 << world.below(4);

    // Most seeds begin with a volume that has data.
    if world.below(10) > 0 {
        run_until(world, World::is_healthy)?;
    }

    // In some seeds, connections time out within a few steps.
    let usual_step_ms = world.step_ms;
    world.step_ms <<= world.below(7);

    world.is_store_reliable = false;
    for _ in 0..FAULTY_STEPS {
        if world.below(fault_interval) == 0 {
            inject(world, faults[world.below(faults.len())]);
        }
        if world.below(repair_interval) == 0 {
            repair(world, world.below(3));
        }
        step(world)?;
    }

    world.step_ms = usual_step_ms;
    Ok(())
}

fn recover(world: &mut World) -> Result<(), Failure> {
    for node in 0..3 {
        repair(world, node);
    }
    world.is_store_reliable = true;
    world.request(None);

    // The writes let faults that were not noticed yet take effect.
    let goal = world.acknowledged.len() + 10;
    run_until(world, |world| world.acknowledged.len() >= goal && world.is_healthy())?;

    for replica in world.record().clone().replicas() {
        let contents = world.drbd.files(index_of(&replica.node)).contents();
        if let Some(lost) = world.acknowledged.difference(&contents).next() {
            return Err(Failure::Unsafe(format!("the copy on {} lacks write {lost}", replica.node)));
        }
    }
    Ok(())
}

fn simulate(seed: u64, sabotage: Sabotage, kinds: &[Fault]) -> (World, Result<(), Failure>) {
    let mut world = World::new(seed, sabotage);
    let result = run_with_faults(&mut world, kinds).and_then(|()| recover(&mut world));
    (world, result)
}

#[test]
fn no_write_is_lost_and_the_volume_recovers() {
    let seeds = std::env::var("SKEIN_SIM_SEEDS").map_or(DEFAULT_SEEDS, |seeds| seeds.parse().unwrap());
    let mut failovers = 0;

    for seed in 0..seeds {
        let (world, result) = simulate(seed, Sabotage::None, &FAULTS);
        if let Err(failure) = result {
            panic!("{}\n{:#?}\nseed {seed}: {failure:?}", world.log.join("\n"), world.drbd);
        }

        failovers +=
            world.records.windows(2).filter(|pair| pair[0].primary.node != pair[1].primary.node).count();
    }

    assert!(failovers as u64 > seeds / 2, "only {failovers} changes of the primary were exercised");
}

/// `kinds` are the faults that the removed rule protects against. With all kinds, some rules take hundreds of seeds.
fn assert_loses_a_write(sabotage: Sabotage, kinds: &[Fault]) {
    for seed in 0..MAX_SABOTAGE_SEEDS {
        if let (_, Err(Failure::Unsafe(reason))) = simulate(seed, sabotage, kinds) {
            println!("seed {seed}: {reason}");
            assert!(simulate(seed, Sabotage::None, kinds).1.is_ok(), "seed {seed} also fails with the rule");
            return;
        }
    }

    panic!("no seed loses a write with {sabotage:?}");
}

#[test]
fn resuming_without_a_commit_loses_writes() {
    assert_loses_a_write(Sabotage::ResumeWithoutCommit, &FAULTS);
}

#[test]
fn taking_over_without_a_flush_loses_writes() {
    assert_loses_a_write(Sabotage::NoFlush, &FAULTS);
}

#[test]
fn trusting_a_restarted_copy_loses_writes() {
    assert_loses_a_write(Sabotage::TrustRestartedCopy, &[Fault::DiskFailure, Fault::PowerCutEverywhere]);
}

#[test]
fn sparing_the_processes_of_a_deposed_primary_loses_writes() {
    assert_loses_a_write(Sabotage::NoKill, &FAULTS);
}

#[test]
fn acting_on_a_stale_record_loses_writes() {
    assert_loses_a_write(Sabotage::StaleReads, &[Fault::Isolation, Fault::Takeover, Fault::BrokenLink]);
}

#[test]
fn rejoining_without_confirmation_loses_writes() {
    assert_loses_a_write(Sabotage::NoConfirmation, &FAULTS);
}

#[test]
fn dropping_the_last_good_copy_loses_writes() {
    assert_loses_a_write(Sabotage::DropLastGoodCopy, &FAULTS);
}

#[test]
fn trusting_a_restored_record_loses_writes() {
    assert_loses_a_write(Sabotage::TrustRestoredRecord, &[Fault::Restore, Fault::PowerCut, Fault::Takeover]);
}

/// The primary's disk fails after a resynchronization that no agent has recorded, and then only that node restarts.
/// Random faults take thousands of seeds to line up like this.
fn fail_disk_after_unrecorded_resync(world: &mut World) -> Result<(), Failure> {
    run_until(world, World::is_healthy)?;
    let primary = index_of(&world.record().primary.node);
    let secondary = index_of(&world.record().secondary.node);

    cut_power(world, secondary);
    run_until(world, |world| world.record().secondary.state == ReplicaState::Stale)?;
    write_more(world)?;

    repair(world, secondary);
    run_until(world, |world| {
        let is_connecting =
            world.drbd.device(secondary).is_some_and(|device| device.link != Link::StandAlone);
        is_connecting && world.record().secondary.state == ReplicaState::Joining
    })?;
    crash_agent(world, secondary);
    run_until(world, |world| {
        let peer = world.drbd.device(primary).and_then(|device| device.peer());
        peer.is_some_and(|peer| peer.disk == Disk::UpToDate)
    })?;

    crash_agent(world, primary);
    fail_disk(world, primary);
    write_more(world)?;

    cut_power(world, primary);
    repair(world, primary);
    Ok(())
}

#[test]
fn giving_up_a_join_without_proof_loses_writes() {
    let run = |sabotage| {
        let mut world = World::new(0, sabotage);
        fail_disk_after_unrecorded_resync(&mut world).unwrap();

        // The secondary has noticed the lost connection when its agent returns.
        let secondary = index_of(&world.record().secondary.node);
        world.drbd.step(secondary, false);
        world.nodes[secondary].is_agent_down = false;
        world.drbd.broken_links.extend([(0, 1), (0, 2), (1, 2)]);

        write_more(&mut world)
    };

    assert!(matches!(run(Sabotage::GiveUpWithoutProof), Err(Failure::Unsafe(_))));
    assert!(matches!(run(Sabotage::None), Err(Failure::Stuck)), "the volume must wait for the newest copy");
}

#[test]
fn ignoring_a_joining_copy_loses_writes() {
    let mut sabotaged = World::new(0, Sabotage::IgnoreJoiningCopy);
    let result = fail_disk_after_unrecorded_resync(&mut sabotaged).and_then(|()| write_more(&mut sabotaged));
    assert!(matches!(result, Err(Failure::Unsafe(_))), "{result:?}");

    let mut world = World::new(0, Sabotage::None);
    fail_disk_after_unrecorded_resync(&mut world).unwrap();
    write_more(&mut world).and_then(|()| recover(&mut world)).unwrap();
}
