//! Runs the rounds of the real replica, with its disk jobs and its messages.

use std::collections::BTreeMap;
use std::rc::Rc;

use agent_cores::ticks::Ticks;
use raft_store::sim_disk::MemDisk;
use raft_store::{
    Change, ClusterId, Config, Effect, Input, Millis, NodeId, Outcome, ProposalId, ReadId, Replica, Role,
    View,
};

use super::Agent;
use super::store::{Leadership, ReadSource, Reply, Request};
use crate::cpu::Thread;
use crate::machine::Machine;
use crate::world::World;

/// After this long without a fault, a node must not be declared dead. A verdict can wait that long for slow disks.
const UNDISTURBED_MS: u64 = 60_000;

pub fn open(world: &World, machine: &Machine) -> Replica<MemDisk> {
    // Small files, so that snapshots occur and 250 nodes fit into memory.
    let config = Config {
        segment_bytes: 128 << 10,
        snapshot_every_bytes: 512 << 10,
        trailing_bytes: 64 << 10,
        ..Config::new(machine.id, ClusterId([1; 16]), world.random(0..u64::MAX))
    };
    let disk = machine.disk.clone();

    let replica = if machine.boots.get() > 1 {
        Replica::open(disk, config)
    } else if machine.id == NodeId(1) {
        Replica::create_first(disk, config)
    } else {
        Replica::create_joining(disk, config)
    };
    replica.unwrap()
}

struct Driver {
    agent: Rc<Agent>,
    replica: Replica<MemDisk>,
    proposals: BTreeMap<u64, Reply<Outcome>>,
    reads: BTreeMap<u64, Reply<bool>>,
    last_id: u64,
    is_leader: bool,
}

pub async fn run(agent: Rc<Agent>, replica: Replica<MemDisk>) {
    let mut ticks = Ticks::new(agent.now_ms());
    let mut driver = Driver {
        agent: agent.clone(),
        replica,
        proposals: BTreeMap::new(),
        reads: BTreeMap::new(),
        last_id: 0,
        is_leader: false,
    };

    loop {
        driver.run_round();

        let now_ms = agent.now_ms();
        let until_due_ms = driver.replica.due().map_or(u64::MAX, |due| due.0.saturating_sub(now_ms));
        let wait_ms = ticks.millis_until_needed(now_ms, driver.replica.idle_until()).min(until_due_ms);
        ticks.start_waiting(now_ms, wait_ms);
        agent.timeout(wait_ms, agent.store.requests.ready()).await;

        let now_ms = agent.now_ms();
        let requests = agent.store.requests.take_all();
        ticks.stop_waiting(now_ms);
        agent.machine.wake_ups.update(|count| count + 1);
        if !requests.is_empty() {
            driver.tick(ticks.before_input(now_ms));
        }

        let has_message =
            requests.iter().any(|request| matches!(request, Request::Input(Input::Message { .. })));
        for request in requests {
            driver.handle(request);
        }
        driver.tick(ticks.after_input(now_ms, has_message, driver.is_leader));
    }
}

impl Driver {
    fn now(&self) -> Millis {
        Millis(self.agent.now_ms())
    }

    fn tick(&mut self, count: u64) {
        for _ in 0..count {
            self.replica.handle(self.now(), Input::Tick);
        }
    }

    fn handle(&mut self, request: Request) {
        let now = self.now();
        self.last_id += 1;
        let id = self.last_id;

        match request {
            Request::Input(input) => self.replica.handle(now, input),
            Request::Propose(command, reply) => {
                self.proposals.insert(id, reply);
                self.replica.handle(now, Input::Propose { id: ProposalId(id), command });
            }
            Request::ChangeMembers(changes, reply) => {
                self.proposals.insert(id, reply);
                self.replica.handle(now, Input::ChangeMembers { id: ProposalId(id), changes });
            }
            Request::Read(source, reply) => {
                self.reads.insert(id, reply);
                match source {
                    ReadSource::Memory => self.replica.read_newest(now, ReadId(id)),
                    ReadSource::Disk => self.replica.handle(now, Input::Read { id: ReadId(id) }),
                }
            }
            Request::Status(reply) => reply.push(self.replica.status()),
            Request::JobFinished(finished) => self.replica.finish_job(now, finished).unwrap(),
        }
    }

    fn run_round(&mut self) {
        let mut effects = self.replica.outbox(self.now());
        self.start_disk_job();
        effects.extend(self.replica.poll(self.now()).unwrap());
        self.start_disk_job();

        for effect in effects {
            self.perform(effect);
        }

        let store = &self.agent.store;
        store.publish_if_newer(self.replica.newest_view());
        store.is_loading_snapshot.set(self.replica.is_loading_snapshot());
    }

    fn start_disk_job(&mut self) {
        let Some(job) = self.replica.take_job() else { return };
        let agent = self.agent.clone();

        self.agent.spawn_on(Thread::Mesh, async move {
            // A kill can come before the data reaches the disk, or before the replica learns that it has.
            let sync_ms = agent.machine.sync_ms();
            agent.sleep(sync_ms / 2).await;
            let finished = job.run();
            agent.sleep(sync_ms / 2).await;
            agent.store.requests.push(Request::JobFinished(finished));
        });
    }

    fn perform(&mut self, effect: Effect) {
        let store = &self.agent.store;

        match effect {
            Effect::Send { to, bytes, bulk } => self.send(to, bytes, bulk),
            Effect::Answer { id, outcome } => self.proposals.remove(&id.0).unwrap().push(outcome),
            Effect::ReadReady { id, .. } => self.reads.remove(&id.0).unwrap().push(true),
            Effect::ReadFailed { id, .. } => self.reads.remove(&id.0).unwrap().push(false),
            Effect::RoleChanged { term, role, leader } => {
                self.is_leader = role == Role::Leader;

                // The epoch may have started earlier in the same round.
                let epoch = store.leadership.get().epoch.filter(|epoch| self.is_leader && epoch.0 == term);
                store.leadership.set(Leadership { leader, term, epoch });
                store.leadership_changed.notify();
            }
            Effect::EpochBegan { epoch } => {
                store.leadership.set(Leadership { epoch: Some(epoch), ..store.leadership.get() });
                store.leadership_changed.notify();
            }
            Effect::Applied { view } => {
                store.durable_index.set(view.applied().0);
                check_new_changes(&self.agent.world, &view);
            }
        }
    }

    fn send(&self, to: NodeId, bytes: Vec<u8>, is_bulk: bool) {
        let Agent { world, store, id: from, .. } = &*self.agent;
        let message = Request::Input(Input::Message { from: *from, bytes });
        let is_sent = world.send(*from, to, move |remote| remote.store.requests.push(message));

        if is_bulk {
            let is_delivered = is_sent && world.agent(to).is_some();
            store.requests.push(Request::Input(Input::SnapshotSent { peer: to, ok: is_delivered }));
        }
    }
}

fn check_new_changes(world: &World, view: &View) {
    let is_undisturbed = |node| {
        let disturbed_at_ms =
            world.machine(node).disturbed_at_ms.get().max(world.network_disturbed_at_ms.get());
        world.now_ms() - disturbed_at_ms >= UNDISTURBED_MS
    };

    let mut history = world.history.borrow_mut();
    for change in history.advance_to(view) {
        world.log(|| describe(&change));
        history.check_change(&change, is_undisturbed);
    }
}

fn describe(change: &Change) -> String {
    let key = String::from_utf8_lossy(change.key());
    let value =
        change.after.as_ref().map_or("deleted".into(), |entry| String::from_utf8_lossy(entry.value()));

    format!("revision {}: {key} {value}", change.revision)
}
