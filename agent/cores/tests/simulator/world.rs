//! The machines, their agents and the network between them, all driven by one seed.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use raft_store::NodeId;
use raft_store::sim_disk::MemDisk;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::agent::Agent;
use crate::bug::Bug;
use crate::containers::Containers;
use crate::executor::Executor;
use crate::history::History;
use crate::machine::Machine;
use crate::network::{self, Network};

/// Fencing allows for rates that differ by this much, and for a guard that is this late.
const MAX_DRIFT_PPM: u64 = 1_000;
const MAX_GUARD_DELAY_MS: u64 = 2_000;
/// A connection sends a lost packet again after this time.
const RETRANSMISSION_MS: u64 = 100;

pub struct World {
    pub executor: Executor,
    pub network: RefCell<Network>,
    pub history: RefCell<History>,
    /// The true time at which the network last had a fault.
    pub network_disturbed_at_ms: Cell<u64>,
    bug: Option<Bug>,
    is_logging: bool,
    rng: RefCell<StdRng>,
    machines: RefCell<BTreeMap<NodeId, Rc<Machine>>>,
    agents: RefCell<BTreeMap<NodeId, Rc<Agent>>>,
}

impl World {
    pub fn new(seed: u64, bug: Option<Bug>) -> Rc<World> {
        Rc::new(World {
            executor: Executor::default(),
            network: RefCell::default(),
            history: RefCell::default(),
            network_disturbed_at_ms: Cell::default(),
            bug,
            is_logging: std::env::var_os("SKEIN_SIM_LOG").is_some(),
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
            machines: RefCell::default(),
            agents: RefCell::default(),
        })
    }

    /// Frees the tasks and agents, which refer to the world.
    pub fn shut_down(&self) {
        self.executor.clear();
        self.agents.take();
    }

    pub fn now_ms(&self) -> u64 {
        self.executor.now_ms()
    }

    pub fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    pub fn log(&self, text: impl FnOnce() -> String) {
        if self.is_logging {
            println!("{:>8.3} {}", self.now_ms() as f64 / 1_000.0, text());
        }
    }

    pub fn random(&self, range: Range<u64>) -> u64 {
        range.start + self.rng.borrow_mut().next_u64() % (range.end - range.start)
    }

    pub fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.random(0..choices.len() as u64) as usize].clone()
    }

    pub fn machines(&self) -> Vec<Rc<Machine>> {
        self.machines.borrow().values().cloned().collect()
    }

    pub fn machine(&self, id: NodeId) -> Rc<Machine> {
        self.machines.borrow()[&id].clone()
    }

    pub fn agents(&self) -> Vec<Rc<Agent>> {
        self.agents.borrow().values().cloned().collect()
    }

    pub fn agent(&self, id: NodeId) -> Option<Rc<Agent>> {
        self.agents.borrow().get(&id).cloned()
    }

    /// The first machine creates the cluster. Any other must already be a member.
    pub fn add_machine(self: &Rc<Self>, id: NodeId, initial_members: Vec<NodeId>) {
        let containers =
            Containers { guard_delay_ms: self.random(0..MAX_GUARD_DELAY_MS), ..Containers::default() };
        let machine = Machine {
            id,
            is_on: Cell::new(false),
            boots: Cell::new(0),
            initial_members,
            cpu: Rc::default(),
            disk: MemDisk::new(),
            slow_sync_ms: Cell::new(None),
            monotonic_offset_ms: Cell::new(0),
            drift_ppm: self.random(0..MAX_DRIFT_PPM),
            wall_offset_ms: Cell::new(0),
            containers: RefCell::new(containers),
            disturbed_at_ms: Cell::new(0),
            wake_ups: Cell::new(0),
            sent_packets: Cell::new(0),
        };

        self.machines.borrow_mut().insert(id, Rc::new(machine));
        self.start(id);
    }

    /// Turns the machine on and starts its agent, as far as that is needed.
    pub fn start(self: &Rc<Self>, id: NodeId) {
        let machine = self.machine(id);
        if !machine.is_on.replace(true) {
            machine.monotonic_offset_ms.set(self.random(10_000..100_000_000));
        }

        if self.agent(id).is_none() {
            machine.disturbed_at_ms.set(self.now_ms());
            let agent = Agent::start(self, machine);
            self.agents.borrow_mut().insert(id, agent);
        }
    }

    pub fn kill_agent(&self, id: NodeId) {
        let agent = self.agents.borrow_mut().remove(&id);
        if let Some(agent) = agent {
            self.executor.kill(agent.process);
        }
    }

    pub fn cut_power(&self, id: NodeId) {
        self.kill_agent(id);

        let machine = self.machine(id);
        machine.is_on.set(false);
        machine.disk.crash(self.random(0..u64::MAX));

        let mut containers = machine.containers.borrow_mut();
        containers.sandboxes.clear();
        containers.deadlines.clear();
    }

    pub fn delivers(&self, from: NodeId, to: NodeId) -> bool {
        let network = self.network.borrow();
        network.is_intact() || network.delivers(from, to, self.random(0..100))
    }

    /// Sends a datagram. Returns false if the network drops it.
    pub fn send(
        self: &Rc<Self>,
        from: NodeId,
        to: NodeId,
        receive: impl FnOnce(Rc<Agent>) + 'static,
    ) -> bool {
        self.machine(from).sent_packets.update(|count| count + 1);
        if !self.delivers(from, to) {
            return false;
        }

        let world = self.clone();
        self.executor.call_after(network::latency_us(from, to), move || {
            if let Some(agent) = world.agent(to) {
                receive(agent);
            }
        });
        true
    }

    /// Waits until a connection has carried a message, which needs both directions.
    pub async fn transmit(&self, from: NodeId, to: NodeId) {
        while !(self.delivers(from, to) && self.delivers(to, from)) {
            self.executor.sleep(RETRANSMISSION_MS).await;
        }

        self.executor.sleep_us(network::latency_us(from, to)).await;
    }

    /// Pods can begin to overlap only when one starts or thaws, so this is called then.
    pub fn check_fencing(&self) {
        let mut running = Vec::new();
        for machine in self.machines.borrow().values() {
            let containers = machine.containers.borrow();
            for (_, sandbox) in containers.running(machine.monotonic_ms(self.now_ms())) {
                running.extend(sandbox.fenced_identity.clone().map(|identity| (identity, machine.id)));
            }
        }

        self.history.borrow_mut().check_fenced_pods(running);
    }
}
