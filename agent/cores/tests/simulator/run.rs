//! One run: forms a cluster, mixes faults with a user's changes, heals everything, and requires convergence.

use std::rc::Rc;

use api::typed::{DaemonSet, Deployment, Job, Node, StatefulSet};
use raft_store::{Command, NodeId, Revision, View};

use crate::agent::store::{Reply, Request};
use crate::bug::Bug;
use crate::faults::Fault;
use crate::history::{Check, Counts, Violation};
use crate::user::{self, DAEMON, DATABASE, WEB};
use crate::world::World;
use crate::{convergence, objects};

const STEP_MS: u64 = 250;
const FORMATION_MS: u64 = 120_000;
const CHAOS_MS: u64 = 120_000;
/// A Job's back-off reaches six minutes, and may be needed several times.
const CONVERGENCE_MS: u64 = 1_800_000;
const QUIET_MS: u64 = 60_000;
/// The eviction pause and a node's rebalancing end with writes, minutes after the last fault.
const QUIET_DEADLINE_MS: u64 = 600_000;
const MAX_FAULTS: usize = 3;
const MAX_JOINS: usize = 2;
/// Every node stores every version of the Service's endpoints, all in this one process.
const MAX_REPLICAS: usize = 24;
/// With a full history in every node's memory and snapshots, a larger cluster does not fit into one machine.
const MAX_NODES_WITH_FULL_HISTORY: usize = 20;
const SHORT_HISTORY_REVISIONS: u64 = 100;

/// The same seed must give the same summary.
#[derive(Debug, PartialEq, Eq)]
pub struct Summary {
    pub trace: u64,
    pub state_hash: [u8; 32],
    pub simulated_ms: u64,
    pub counts: Counts,
}

pub struct Run {
    pub world: Rc<World>,
    /// Each with the time at which it is healed.
    faults: Vec<(Fault, u64)>,
    max_nodes: usize,
}

impl Drop for Run {
    fn drop(&mut self) {
        self.world.shut_down();
    }
}

pub fn chaos(seed: u64, nodes: usize, bug: Option<Bug>) -> Result<Summary, Violation> {
    let mut run = Run::form(seed, nodes, bug)?;
    run.disturb()?;
    run.heal_and_converge(CONVERGENCE_MS)?;
    run.require_quiet(QUIET_DEADLINE_MS)?;

    let view = run.view();
    for job in objects::list(&view, Job::KIND) {
        run.world.history.borrow_mut().check_final_count(&job);
    }
    run.advance(0)?;

    let world = &run.world;
    let counts = world.history.borrow().counts;
    Ok(Summary {
        trace: world.executor.trace(),
        state_hash: view.hash(),
        simulated_ms: world.now_ms(),
        counts,
    })
}

impl Run {
    /// A converged cluster with its workloads.
    pub fn form(seed: u64, nodes: usize, bug: Option<Bug>) -> Result<Run, Violation> {
        let mut run = Run::form_empty(seed, nodes, bug)?;
        user::create_workloads(&run.world, nodes.clamp(6, MAX_REPLICAS));
        run.heal_and_converge(FORMATION_MS)?;
        Ok(run)
    }

    pub fn form_empty(seed: u64, nodes: usize, bug: Option<Bug>) -> Result<Run, Violation> {
        let world = World::new(seed, bug);
        let mut run = Run { world: world.clone(), faults: Vec::new(), max_nodes: nodes + MAX_JOINS };
        world.add_machine(NodeId(1), vec![NodeId(1)]);
        user::join(&world, NodeId(1));
        user::create_namespace(&world);
        run.advance(STEP_MS)?;

        // A fifth more at a time.
        while world.machines().len() < nodes {
            let count = world.machines().len();
            for id in count + 1..=nodes.min(count + 1 + count / 5) {
                user::join(&world, NodeId(id as u64));
            }
            run.advance(2 * STEP_MS)?;
        }

        run.heal_and_form(FORMATION_MS)?;
        Ok(run)
    }

    /// For a cluster without workloads.
    pub fn heal_and_form(&mut self, timeout_ms: u64) -> Result<(), Violation> {
        self.end_faults();

        self.until(timeout_ms, |run| {
            convergence::check_nodes(&run.world, &run.view())
                .map_err(|detail| Violation { check: Check::Replicas, detail })
        })
    }

    /// They are healed in the next step.
    fn end_faults(&mut self) {
        for (_, end_ms) in &mut self.faults {
            *end_ms = 0;
        }
    }

    pub fn view(&self) -> View {
        self.world.history.borrow().view.clone().unwrap()
    }

    pub fn inject(&mut self, fault: Fault, duration_ms: u64) {
        self.world.log(|| format!("fault for {duration_ms} ms: {fault:?}"));
        fault.inject(&self.world);
        self.faults.push((fault, self.world.now_ms() + duration_ms));
        self.record_disturbances();
    }

    /// Lets time pass, heals the faults that are due, and starts the machines that have joined.
    pub fn advance(&mut self, ms: u64) -> Result<(), Violation> {
        let world = self.world.clone();
        world.executor.run_for(ms);
        self.record_disturbances();

        for (fault, _) in self.faults.extract_if(.., |(_, end_ms)| *end_ms <= world.now_ms()) {
            world.log(|| format!("healed: {fault:?}"));
            fault.heal(&world);
        }

        let members = objects::members(&self.view());
        if members.len() > world.machines().len() {
            let known: Vec<NodeId> = world.machines().iter().map(|machine| machine.id).collect();
            for id in members.iter().filter(|id| !known.contains(id)) {
                world.add_machine(*id, members.clone());
            }
        }

        if members.len() > MAX_NODES_WITH_FULL_HISTORY {
            self.compact_history();
        }

        world.history.borrow().violation.clone().map_or(Ok(()), Err)
    }

    fn compact_history(&self) {
        let view = self.view();
        let floor = view.revision().0.saturating_sub(SHORT_HISTORY_REVISIONS);
        let is_short = view.changes(Revision(floor.saturating_sub(SHORT_HISTORY_REVISIONS))).is_err();
        if is_short {
            return;
        }

        for agent in self.world.agents() {
            if let Some(epoch) = agent.store.leadership.get().epoch {
                let command = Command::Compact { floor: Revision(floor), epoch };
                agent.store.requests.push(Request::Propose(command, Reply::default()));
            }
        }
    }

    /// Only a machine without power, or a fault of the network, excuses a verdict of death.
    fn record_disturbances(&self) {
        let world = &self.world;
        if !world.network.borrow().is_intact() {
            world.network_disturbed_at_ms.set(world.now_ms());
        }

        for machine in world.machines().iter().filter(|machine| !machine.is_on.get()) {
            machine.disturbed_at_ms.set(world.now_ms());
        }
    }

    fn until(
        &mut self,
        timeout_ms: u64,
        check: impl Fn(&Run) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        let end_ms = self.world.now_ms() + timeout_ms;

        loop {
            self.advance(8 * STEP_MS)?;
            match check(self) {
                Err(_) if self.world.now_ms() < end_ms => {}
                result => return result,
            }
        }
    }

    fn disturb(&mut self) -> Result<(), Violation> {
        let world = self.world.clone();
        user::create_job(&world);

        let end_ms = world.now_ms() + CHAOS_MS;
        while world.now_ms() < end_ms {
            if world.random(0..24) == 0 {
                self.inject_random_fault();
            }
            if world.random(0..32) == 0 {
                self.act_as_user();
            }
            self.advance(world.random(1..2 * STEP_MS))?;
        }

        Ok(())
    }

    fn inject_random_fault(&mut self) {
        let fault = Fault::random(&self.world);
        let duration_ms = self.world.pick(&[300, 1_000, 3_000, 12_000, 20_000, 50_000]);

        // The time of a majority is right by definition.
        let is_clock = |fault: &Fault| matches!(fault, Fault::WrongClock { .. });
        let is_second_clock = is_clock(&fault) && self.faults.iter().any(|(other, _)| is_clock(other));
        if self.faults.len() < MAX_FAULTS && !is_second_clock {
            self.inject(fault, duration_ms);
        }
    }

    fn act_as_user(&self) {
        let world = &self.world;
        let machines = world.machines();
        let node = world.pick(&machines).id;

        match world.random(0..10) {
            0 => user::roll_out(world, Deployment::KIND, WEB),
            1 => user::roll_out(world, StatefulSet::KIND, DATABASE),
            // It replaces one pod at a time, which would take an hour in a large cluster.
            2 if machines.len() < 20 => user::roll_out(world, DaemonSet::KIND, DAEMON),
            3 => user::scale(
                world,
                Deployment::KIND,
                WEB,
                world.random(1..MAX_REPLICAS.min(2 * machines.len()) as u64),
            ),
            4 => user::scale(world, StatefulSet::KIND, DATABASE, world.random(1..5)),
            5 => user::drain(world, node),
            6 => user::set_cordoned(world, node, false),
            7 if machines.len() < self.max_nodes => user::join(world, NodeId(machines.len() as u64 + 1)),
            _ => user::create_job(world),
        }
    }

    pub fn heal_and_converge(&mut self, timeout_ms: u64) -> Result<(), Violation> {
        self.end_faults();

        self.until(timeout_ms, |run| {
            let view = run.view();
            for node in
                objects::list(&view, Node::KIND).iter().filter(|node| node.0["spec"]["unschedulable"] == true)
            {
                user::set_cordoned(&run.world, objects::node_id(node.name()), false);
            }

            convergence::check(&run.world, &view)
        })
    }

    /// An election or a change of the voters counts as a write.
    pub fn require_quiet(&mut self, timeout_ms: u64) -> Result<(), Violation> {
        let state = |view: &View| (view.revision(), view.epoch(), view.members().voters.clone());
        let end_ms = self.world.now_ms() + timeout_ms;

        loop {
            let before = self.view();
            self.advance(QUIET_MS)?;

            let after = self.view();
            if state(&before) == state(&after) {
                return convergence::check(&self.world, &after);
            }

            if self.world.now_ms() >= end_ms {
                let changes = after.changes(before.revision()).into_iter().flatten();
                let keys: Vec<_> =
                    changes.take(5).map(|change| String::from_utf8_lossy(change.key())).collect();
                let detail =
                    format!("it went from {:?} to {:?}, writing {keys:?}", state(&before), state(&after));
                return Err(Violation { check: Check::Quiet, detail });
            }

            // A request from before the healing may have been applied only now.
            self.heal_and_converge(CONVERGENCE_MS)?;
        }
    }
}
