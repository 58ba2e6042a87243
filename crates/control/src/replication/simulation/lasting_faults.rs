//! Seeded histories with the real leader, a user's commands, and one fault that is never repaired.
//!
//! Besides that no write is lost without the user's consent, they require that:
//!
//! - A volume whose status is `Healthy` survives the death of either node.
//! - Redundancy returns. The user has to act only if the fault has destroyed the only current copy.

use api::replication::Status;

use super::cluster::{Cluster, Condition};
use super::sabotage::Sabotage;
use super::{Failure, crash_agent, cut_power, fail_disk, repair};

const DEFAULT_SEEDS: u64 = 60;
const MAX_SABOTAGE_SEEDS: u64 = 300;
/// Enough for a failover or a resynchronization.
const SHORT_SECONDS: u64 = 240;
/// Enough for a pod's toleration and the wait for a lost copy.
const LONG_SECONDS: u64 = 2_400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Death,
    DiskFailure,
    StoppedAgent,
    FullStore,
    FailingPodStarts,
    /// Between the two copies.
    BlockedPort,
    /// The secondary's node reboots, and then never acts on the volume although it is ready.
    HungWorker,
    /// The primary's node dies while the volume moves to the third node.
    DeathDuringMove,
}

const FAULTS: [Fault; 8] = [
    Fault::Death,
    Fault::DiskFailure,
    Fault::StoppedAgent,
    Fault::FullStore,
    Fault::FailingPodStarts,
    Fault::BlockedPort,
    Fault::HungWorker,
    Fault::DeathDuringMove,
];

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    LostWrite,
    FalselyHealthy,
    NoRedundancy,
    Unavailable,
}

impl From<Failure> for Violation {
    fn from(failure: Failure) -> Violation {
        match failure {
            Failure::Unsafe(_) => Violation::LostWrite,
            Failure::Stuck => Violation::Unavailable,
        }
    }
}

impl Cluster {
    fn either_copy(&self) -> usize {
        [self.primary(), self.secondary()][self.world.below(2)]
    }

    fn third_node(&self) -> usize {
        (0..3).find(|node| ![self.primary(), self.secondary()].contains(node)).unwrap()
    }

    fn run_up_to(&mut self, seconds: usize) -> Result<(), Failure> {
        self.run_for(self.world.below(seconds) as u64)
    }

    fn kill(&mut self, node: usize) {
        self.world.log.push(format!("death of node {node}"));
        cut_power(&mut self.world, node);
        self.set_condition(node, Condition::Dead);
    }

    /// Unlike a repair, this leaves a port blocked.
    fn boot(&mut self, node: usize) {
        self.world.log.push(format!("boot of node {node}"));
        self.world.nodes[node].is_off = false;
        self.set_condition(node, Condition::Ready);
    }

    fn stop_agent(&mut self, node: usize, condition: Condition) {
        crash_agent(&mut self.world, node);
        self.set_condition(node, condition);
    }

    fn writes_within(&mut self, seconds: u64) -> Result<bool, Failure> {
        let earlier_write = self.world.drbd.next_id();
        self.run_until(seconds, |cluster| cluster.world.acknowledged.last() > Some(&earlier_write))
    }

    fn require_redundancy(&mut self) -> Result<(), Violation> {
        if !self.writes_within(LONG_SECONDS)? {
            return Err(Violation::Unavailable);
        }

        let is_settled = |cluster: &Cluster| {
            let record = cluster.world.record();
            cluster.status() == Status::Healthy && record.request.is_none() && record.destination.is_none()
        };
        if self.run_until(LONG_SECONDS, is_settled)? { Ok(()) } else { Err(Violation::NoRedundancy) }
    }

    /// Something that ends by itself, or that the user repairs.
    fn run_episode(&mut self) -> Result<(), Violation> {
        let node = self.world.below(3);
        match self.world.below(3) {
            0 => self.move_to(node),
            1 => {
                self.kill(node);
                self.run_up_to(60)?;
                self.boot(node);
            }
            _ => self.promote_during_an_outage()?,
        }

        self.run_for(60)?;
        self.require_redundancy()
    }

    /// Both nodes fail in turn, the user promotes the stale copy, and then the nodes are repaired in either order.
    fn promote_during_an_outage(&mut self) -> Result<(), Failure> {
        let primary = self.primary();
        let secondary = self.secondary();
        self.kill(secondary);
        self.writes_within(SHORT_SECONDS)?;

        self.kill(primary);
        self.boot(secondary);
        self.stop_agent(secondary, Condition::AgentDown);
        self.promote(secondary);

        let order = if self.world.below(2) == 0 { [primary, secondary] } else { [secondary, primary] };
        for node in order {
            repair(&mut self.world, node);
            self.boot(node);
            self.run_up_to(90)?;
        }
        Ok(())
    }

    fn inject(&mut self, fault: Fault) -> Result<(), Violation> {
        let node = self.either_copy();
        let primary = self.primary();
        let secondary = self.secondary();
        self.world.log.push(format!("lasting fault: {fault:?}, node {node}"));

        match fault {
            Fault::Death => self.kill(node),
            Fault::DiskFailure => fail_disk(&mut self.world, node),
            Fault::StoppedAgent => self.stop_agent(node, Condition::AgentDown),
            Fault::FullStore => self.stop_agent(node, Condition::StoreFull),
            // On the primary, the running pod would stay, and the volume with it.
            Fault::FailingPodStarts => self.set_condition(secondary, Condition::CannotStartPods),
            Fault::BlockedPort => {
                self.world.drbd.broken_links.insert((primary.min(secondary), primary.max(secondary)));
                self.run_up_to(120)?;
                self.kill(node);
                self.run_up_to(30)?;
                self.boot(node);
            }
            Fault::HungWorker => {
                self.kill(secondary);
                self.boot(secondary);
                self.stop_agent(secondary, Condition::Ready);
            }
            Fault::DeathDuringMove => {
                self.move_to(self.third_node());
                self.run_up_to(60)?;
                self.kill(primary);
                self.promote_if_unavailable()?;
            }
        }

        // Time to notice the fault.
        Ok(self.run_for(60)?)
    }

    fn promote_if_unavailable(&mut self) -> Result<(), Failure> {
        for node in [self.secondary(), self.third_node(), self.primary()] {
            if !self.writes_within(SHORT_SECONDS)? {
                self.promote(node);
            }
        }
        Ok(())
    }

    fn run_history(&mut self, faults: &[Fault]) -> Result<(), Violation> {
        self.require_redundancy()?;
        for _ in 0..self.world.below(3) {
            self.run_episode()?;
        }

        self.inject(faults[self.world.below(faults.len())])?;
        self.require_redundancy()?;

        // This is the first moment at which the status is `Healthy` again.
        self.kill(self.either_copy());
        if self.writes_within(SHORT_SECONDS)? { Ok(()) } else { Err(Violation::FalselyHealthy) }
    }
}

#[test]
fn redundancy_returns_and_a_healthy_volume_survives_a_death() {
    // A seed costs about ten times as much as one without the leader.
    let seeds =
        std::env::var("SKEIN_SIM_SEEDS").map_or(DEFAULT_SEEDS, |seeds| seeds.parse::<u64>().unwrap() / 10);

    for seed in 0..seeds {
        let mut cluster = Cluster::new(seed, Sabotage::None);
        if let Err(violation) = cluster.run_history(&FAULTS) {
            panic!("{}\nseed {seed}: {violation:?}", cluster.world.log.join("\n"));
        }
    }
}

/// `fault` only shortens the search.
fn assert_is_found(sabotage: Sabotage, fault: Fault, expected: &Violation) {
    let run = |seed, sabotage| Cluster::new(seed, sabotage).run_history(&[fault]);
    let seed = (0..MAX_SABOTAGE_SEEDS).find(|seed| run(*seed, sabotage).as_ref() == Err(expected));

    assert_eq!(run(seed.expect("a seed finds it"), Sabotage::None), Ok(()));
}

#[test]
fn keeping_a_promotion_loses_writes() {
    assert_is_found(Sabotage::KeepPromotion, Fault::Death, &Violation::LostWrite);
}

#[test]
fn keeping_the_copy_of_an_impaired_node_loses_redundancy() {
    assert_is_found(Sabotage::KeepImpairedCopy, Fault::StoppedAgent, &Violation::NoRedundancy);
}

#[test]
fn ignoring_an_impaired_node_is_falsely_healthy() {
    assert_is_found(Sabotage::IgnoreImpairment, Fault::FullStore, &Violation::FalselyHealthy);
}

#[test]
fn joining_without_a_timeout_stops_the_volume() {
    assert_is_found(Sabotage::JoinWithoutTimeout, Fault::BlockedPort, &Violation::Unavailable);
}

#[test]
fn forgetting_a_retired_copy_leaves_none() {
    assert_is_found(Sabotage::ForgetRetiredCopy, Fault::DeathDuringMove, &Violation::Unavailable);
}
