//! One run of a node's agent. Each module drives real cores in the same order as the agent's driver of that name.

mod clock_check;
mod controllers;
mod failure_detector;
mod fencing;
mod fitness;
mod gossip;
mod node;
mod obstacles;
mod pod_status;
mod pods;
mod replica;
pub mod store;
mod voters;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use agent_cores::clock_comparison::Comparison;
use agent_cores::timing;
use futures_util::future::join5;
use raft_store::NodeId;

use crate::channels::{Mailbox, Signal};
use crate::cpu::Thread;
use crate::executor::{ProcessId, unless};
use crate::machine::Machine;
use crate::world::World;
use store::Store;

pub struct Agent {
    pub id: NodeId,
    pub process: ProcessId,
    pub store: Store,
    pub suspects: RefCell<BTreeSet<NodeId>>,
    world: Rc<World>,
    machine: Rc<Machine>,
    members: RefCell<Vec<NodeId>>,
    suspects_changed: Signal,
    gossip: Mailbox<gossip::Message>,
    clocks: RefCell<Comparison>,
    /// The UIDs of the fenced pods that may start.
    admitted: RefCell<BTreeSet<String>>,
    /// A pod of this node, its lease or its sandbox has changed.
    pods_changed: Signal,
}

pub fn millis(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

impl Agent {
    pub fn start(world: &Rc<World>, machine: Rc<Machine>) -> Rc<Agent> {
        machine.boots.set(machine.boots.get() + 1);
        let replica = replica::open(world, &machine);

        let agent = Rc::new(Agent {
            id: machine.id,
            process: ProcessId(world.executor.next_number()),
            store: Store::new(replica.view()),
            suspects: RefCell::default(),
            world: world.clone(),
            members: RefCell::new(machine.initial_members.clone()),
            suspects_changed: Signal::default(),
            gossip: Mailbox::default(),
            clocks: RefCell::new(Comparison::new(machine.id, None)),
            admitted: RefCell::default(),
            pods_changed: Signal::default(),
            machine,
        });

        agent.spawn_on(Thread::Mesh, replica::run(agent.clone(), replica));
        agent.spawn_on(Thread::Mesh, gossip::run(agent.clone()));
        agent.spawn(gossip::report_peers(agent.clone()));
        agent.spawn(clock_check::run(agent.clone()));
        agent.spawn(node::run(agent.clone()));
        agent.spawn(fencing::run(agent.clone()));
        agent.spawn(pods::run(agent.clone()));
        agent.spawn(lead(agent.clone()));
        agent
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawn_on(Thread::Worker, task);
    }

    fn spawn_on(&self, thread: Thread, task: impl Future<Output = ()> + 'static) {
        self.world.executor.spawn(self.process, self.machine.cpu.clone(), thread, task);
    }

    /// Milliseconds of the machine's monotonic clock.
    fn now_ms(&self) -> u64 {
        self.machine.monotonic_ms(self.world.now_ms())
    }

    async fn sleep(&self, ms: u64) {
        self.world.executor.sleep(ms).await;
    }

    async fn sleep_until(&self, time_ms: u64) {
        self.sleep(time_ms.saturating_sub(self.now_ms())).await;
    }

    async fn timeout<T>(&self, ms: u64, work: impl Future<Output = T>) -> Option<T> {
        self.world.executor.timeout(ms, work).await
    }

    fn other_members(&self) -> Vec<NodeId> {
        self.members.borrow().iter().copied().filter(|member| *member != self.id).collect()
    }

    /// A request over the mesh, with the usual timeout.
    async fn request<T: 'static>(
        &self,
        to: NodeId,
        handler: impl AsyncFnOnce(Rc<Agent>) -> T + 'static,
    ) -> Option<T> {
        self.timeout(millis(timing::MESH_REQUEST_TIMEOUT.get()), self.call(to, handler)).await?
    }

    /// Runs the handler on another node's workers. `None` if no agent listens there. It never ends if that agent dies meanwhile.
    async fn call<T: 'static>(
        &self,
        to: NodeId,
        handler: impl AsyncFnOnce(Rc<Agent>) -> T + 'static,
    ) -> Option<T> {
        self.world.transmit(self.id, to).await;
        let Some(remote) = self.world.agent(to) else {
            self.sleep(millis(timing::DIAL_TIMEOUT.get())).await;
            return None;
        };

        let responses = Rc::new(Mailbox::default());
        let sender = responses.clone();
        let receiver = remote.clone();
        remote.spawn(async move { sender.push(handler(receiver).await) });

        let response = responses.receive().await;
        self.world.transmit(to, self.id).await;
        Some(response)
    }
}

/// Runs the leader's drivers during each of this node's epochs.
async fn lead(agent: Rc<Agent>) {
    let store = &agent.store;

    loop {
        store.leadership_changed.until(|| store.leadership.get().epoch.is_some()).await;
        let epoch = store.leadership.get().epoch.unwrap();
        agent.world.log(|| format!("node{} leads in epoch {}", agent.id.0, epoch.0));

        let drivers = join5(
            failure_detector::lead(&agent, epoch),
            fitness::lead(&agent, epoch),
            voters::lead(&agent),
            clock_check::lead(&agent),
            controllers::lead(&agent, epoch),
        );
        unless(store.leadership_changed.until(|| store.leadership.get().epoch != Some(epoch)), drivers).await;
    }
}
