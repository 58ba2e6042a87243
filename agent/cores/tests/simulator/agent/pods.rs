//! Carries out the plan of each of the node's pods on the simulated containers.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use agent_cores::pods::plan::{self, ObservedPod, Step};
use api::typed::Pod;
use api::{Object, keys};
use control::fencing;
use raft_store::{Entry, Revision, View};

use super::{Agent, pod_status};
use crate::bug::Bug;
use crate::containers::{Exit, Process, Sandbox};
use crate::objects;

const SANDBOX_MS: u64 = 40;
const START_MS: u64 = 40;
const RETRY_DELAY_MS: u64 = 200;
const IDLE_MS: u64 = 3_600_000;
const TERMINATED: i32 = 143;

/// Pods by their key and revision.
type Decoded = BTreeMap<(Vec<u8>, Revision), Rc<Object>>;

#[derive(Default)]
struct Worker {
    /// The pods that are bound to this node, by UID.
    pods: RefCell<BTreeMap<String, Rc<Object>>>,
    /// The UIDs that have a task.
    tasks: RefCell<BTreeSet<String>>,
}

/// Starts nothing before a quorum has confirmed the node's state.
pub async fn run(agent: Rc<Agent>) {
    agent.confirmed_view().await;

    let worker = Rc::new(Worker::default());
    let prefixes = [keys::prefix(Pod::KIND, None)];
    let binding = format!("\"nodeName\":\"{}\"", objects::node_name(agent.id));
    let is_local = |entry: &Entry| {
        entry.key().starts_with(prefixes[0].as_bytes())
            && str::from_utf8(entry.value()).unwrap().contains(&binding)
    };
    let mut last_revision = None;
    let mut decoded = Decoded::new();

    loop {
        let view = agent.store.view();
        if last_revision.replace(view.revision()).is_none_or(|since| affects(&view, since, is_local)) {
            let entries = view.prefix(prefixes[0].as_bytes(), None).filter(|entry| is_local(entry));
            decoded = decode_changed(entries, decoded);
            worker.pods.replace(decoded.values().map(|pod| (pod.uid().into(), pod.clone())).collect());
            start_tasks(&agent, &worker);
            agent.pods_changed.notify();
        }

        agent.store.changed(&view, &prefixes).await;
    }
}

fn decode_changed<'a>(entries: impl Iterator<Item = &'a Entry>, mut previous: Decoded) -> Decoded {
    let mut decoded = Decoded::new();
    for entry in entries {
        let version = (entry.key().to_vec(), entry.mod_revision());
        let pod = previous.remove(&version).unwrap_or_else(|| Rc::new(objects::decode(entry)));
        decoded.insert(version, pod);
    }

    decoded
}

fn affects(view: &View, since: Revision, is_local: impl Fn(&Entry) -> bool) -> bool {
    let Ok(changes) = view.changes(since) else { return true };
    changes.flat_map(|change| change.before.iter().chain(&change.after)).any(is_local)
}

fn start_tasks(agent: &Rc<Agent>, worker: &Rc<Worker>) {
    let containers = agent.machine.containers.borrow();

    for uid in worker.pods.borrow().keys().chain(containers.sandboxes.keys()) {
        if worker.tasks.borrow_mut().insert(uid.clone()) {
            agent.spawn(PodTask { agent: agent.clone(), worker: worker.clone(), uid: uid.clone() }.run());
        }
    }
}

struct PodTask {
    agent: Rc<Agent>,
    worker: Rc<Worker>,
    uid: String,
}

impl PodTask {
    async fn run(self) {
        let agent = &self.agent;

        loop {
            let seen_changes = agent.pods_changed.count();
            let pod = self.worker.pods.borrow().get(&self.uid).cloned();
            let clocks = agent.both_clocks();
            let facts =
                agent.machine.containers.borrow().observe(&self.uid, clocks.monotonic_ms, clocks.wall_ms);
            if pod.is_none() && !facts.exists_in_runtime {
                self.worker.tasks.borrow_mut().remove(&self.uid);
                return;
            }

            let next_exit_ms = agent.machine.containers.borrow().next_exit_in(&self.uid, clocks.monotonic_ms);
            if let Some(wait_ms) = self.sync(pod.as_deref(), &facts).await {
                let wait_ms = wait_ms.min(next_exit_ms.unwrap_or(IDLE_MS));
                agent.timeout(wait_ms, agent.pods_changed.after(seen_changes)).await;
            }
        }
    }

    /// Takes one step. Returns how long to wait for a change, or `None` to continue at once.
    async fn sync(&self, pod: Option<&Object>, facts: &ObservedPod) -> Option<u64> {
        let agent = &self.agent;
        let is_frozen = agent.machine.containers.borrow().is_frozen(&self.uid, agent.now_ms());
        if facts.exists_in_runtime && is_frozen {
            if pod.is_some_and(|pod| !fencing::is_force_deleted(pod)) {
                return Some(IDLE_MS);
            }

            agent.world.history.borrow_mut().counts.frozen_pods_replaced += 1;
            self.remove();
            return None;
        }

        let step = plan::next(pod, facts);
        // Before the status is written, which takes long without a quorum.
        if let Step::Stop { grace_seconds, .. } = step {
            let time_ms = agent.now_ms() + agent.world.random(0..grace_seconds as u64 * 1_000 + 1);
            agent.machine.containers.borrow_mut().stop(&self.uid, Exit { time_ms, code: TERMINATED });
        }

        let is_reported = match pod {
            Some(pod) => self.report_status(pod, facts).await,
            None => true,
        };
        let idle_ms = if is_reported { IDLE_MS } else { 0 };

        match step {
            Step::Sandbox if pod_status::is_lost(pod?, facts) => return Some(idle_ms),
            Step::Sandbox | Step::Start { .. } if !self.may_start(pod?) => return Some(idle_ms),
            Step::Sandbox => self.create_sandbox(pod?).await,
            Step::Start { attempt, .. } => self.start(pod?, attempt).await,
            Step::Release => {
                agent.machine.containers.borrow_mut().sandboxes.get_mut(&self.uid)?.is_released = true
            }
            Step::Remove => self.remove(),
            Step::Forget => return Some(self.delete_object(pod?).await.min(idle_ms)),
            Step::Stop { .. } => {
                return agent.machine.containers.borrow().next_exit_in(&self.uid, agent.now_ms());
            }
            Step::Wait { until } => {
                return Some(until.map_or(idle_ms, |until| (until - facts.now).max(0) as u64));
            }
            Step::Create | Step::Pause(_) | Step::Discard { .. } | Step::Detach => {
                panic!("{step:?} is not simulated")
            }
        }
        None
    }

    /// A pod also waits until its predecessor of the same name has left this node.
    fn may_start(&self, pod: &Object) -> bool {
        let agent = &self.agent;
        let containers = agent.machine.containers.borrow();
        let has_predecessor = containers
            .sandboxes
            .iter()
            .any(|(uid, sandbox)| *uid != self.uid && sandbox.pod_name == pod.name());
        let is_admitted = agent.admitted.borrow().contains(&self.uid);

        !has_predecessor && (is_admitted || !fencing::is_exclusive(&agent.store.view(), pod))
    }

    async fn create_sandbox(&self, pod: &Object) {
        let agent = &self.agent;
        agent.sleep(agent.machine.cpu.stretch(SANDBOX_MS)).await;

        let number = agent.world.executor.next_number();
        let sandbox = Sandbox {
            pod_name: pod.name().into(),
            address: std::net::Ipv4Addr::from(0x0a00_0000 | (number as u32 & 0xff_ffff)).to_string(),
            fenced_identity: objects::fenced_identity(&agent.store.view(), pod),
            process: None,
            is_released: false,
        };
        agent.machine.containers.borrow_mut().sandboxes.insert(self.uid.clone(), sandbox);
    }

    /// A Job's process exits after a few seconds, and mostly succeeds.
    async fn start(&self, pod: &Object, attempt: u32) {
        let Agent { world, machine, .. } = &*self.agent;
        self.agent.sleep(machine.cpu.stretch(START_MS)).await;

        let started_ms = self.agent.now_ms();
        let exit = pod.label("job-name").map(|_| Exit {
            time_ms: started_ms + world.random(100..20_000),
            code: i32::from(world.random(0..10) == 0),
        });

        let process = Process { attempt, started_ms, exit };
        machine.containers.borrow_mut().sandboxes.get_mut(&self.uid).unwrap().process = Some(process);
        world.log(|| format!("node{} starts {} ({})", machine.id.0, pod.name(), self.uid));
        world.check_fencing();
    }

    fn remove(&self) {
        self.agent.machine.containers.borrow_mut().sandboxes.remove(&self.uid);
        self.agent.pods_changed.notify();
    }

    /// Returns false if the write has to be repeated.
    async fn report_status(&self, pod: &Object, facts: &ObservedPod) -> bool {
        let agent = &self.agent;
        let key = objects::key(Pod::KIND, pod.name());
        let address =
            agent.machine.containers.borrow().sandboxes.get(&self.uid).map(|sandbox| sandbox.address.clone());
        let with_status = |stored: &Object| {
            if stored.uid() != self.uid {
                return None;
            }
            pod_status::updated(stored, pod.generation(), facts, address.as_deref(), agent.agreed_time())
        };

        let Some(updated) = with_status(pod) else { return true };
        let is_written = if agent.world.has(Bug::BlindStatusWrite) {
            agent.transact(objects::put(&key, updated.to_vec()), None).await.is_ok()
        } else {
            agent.update(&key, None, |stored| with_status(&stored)).await.is_ok()
        };

        if !is_written {
            agent.sleep(RETRY_DELAY_MS).await;
        }
        is_written
    }

    /// Returns how long to wait for a change.
    async fn delete_object(&self, pod: &Object) -> u64 {
        let key = objects::key(Pod::KIND, pod.name());
        let view = self.agent.store.view();
        let Some(entry) = view.get(key.as_bytes()) else { return IDLE_MS };

        let stored = objects::decode(entry);
        if stored.uid() != self.uid || !stored.finalizers().is_empty() {
            return IDLE_MS;
        }

        let result = self.agent.transact(objects::replace(&key, entry.mod_revision(), None), None).await;
        if result.is_ok() { IDLE_MS } else { RETRY_DELAY_MS }
    }
}
