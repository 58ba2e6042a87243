//! Drives the leader's failure detector, and the voters' probes.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;

use agent_cores::liveness::ordering::{Detector, Effect, Input, Write};
use agent_cores::liveness::{self, ProbeResult};
use agent_cores::timing;
use api::typed::Node;
use api::{Object, keys};
use control::health::{self, Health};
use futures_util::future::join;
use raft_store::{Epoch, NodeId, View};
use serde::{Deserialize, Serialize};

use super::{Agent, millis};
use crate::bug::Bug;
use crate::channels::Mailbox;
use crate::cpu::Thread;
use crate::executor::unless;
use crate::objects::{self, MEMBER_PREFIX};

const PAUSE_KEY: &str = "c/brake";
const TICK_MS: u64 = 1_000;

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct EvictionPause {
    pub on: bool,
    since_ms: i64,
}

pub fn eviction_pause(view: &View) -> Option<EvictionPause> {
    view.get(PAUSE_KEY.as_bytes()).map(|entry| serde_json::from_slice(entry.value()).unwrap())
}

pub async fn lead(agent: &Rc<Agent>, epoch: Epoch) {
    let prefixes = [MEMBER_PREFIX.into(), keys::prefix(Node::KIND, None), PAUSE_KEY.into()];
    let reports = Rc::new(Mailbox::default());
    let mut core = Detector::default();
    let mut view = agent.store.view();
    let mut tick_due_ms = 0;
    let mut inputs = vec![stored_state(agent, &view)];

    loop {
        let seen_suspects = agent.suspects_changed.count();
        inputs.push(Input::Liveness(liveness::Input::Suspects(agent.suspects.borrow().clone())));
        inputs.extend(reports.take_all().into_iter().map(Input::Liveness));
        if agent.now_ms() >= tick_due_ms {
            tick_due_ms = agent.now_ms() + TICK_MS;
            inputs.push(Input::Tick { have_voters_changed: false, are_writes_blocked: false });
        }

        for input in inputs.drain(..) {
            handle(agent, epoch, &mut core, input, &reports).await;
        }

        let report_or_suspect = unless(reports.ready(), agent.suspects_changed.after(seen_suspects));
        let other_input = unless(agent.sleep_until(tick_due_ms), report_or_suspect);
        if unless(other_input, agent.store.changed(&view, &prefixes)).await.is_some() {
            view = agent.store.view();
            inputs.push(stored_state(agent, &view));
        }
    }
}

/// An effect may produce a further input, which is handled before any other.
async fn handle(
    agent: &Rc<Agent>,
    epoch: Epoch,
    core: &mut Detector,
    input: Input,
    reports: &Rc<Mailbox<liveness::Input>>,
) {
    let mut next_input = Some(input);

    while let Some(input) = next_input.take() {
        for effect in core.handle(agent.now_ms(), input) {
            match effect {
                Effect::Probe { inquiry, voter, node } => {
                    agent.spawn(request_probe(agent.clone(), inquiry, voter, node, reports.clone()));
                }
                Effect::Deferred(_) => {}
                Effect::Store(write) => {
                    next_input = Some(Input::Stored { succeeded: store(agent, epoch, write).await });
                }
                Effect::Reload => next_input = Some(stored_state(agent, &agent.store.view())),
            }
        }
    }
}

async fn request_probe(
    leader: Rc<Agent>,
    inquiry: u64,
    voter: NodeId,
    node: NodeId,
    reports: Rc<Mailbox<liveness::Input>>,
) {
    let request = leader.call(voter, async move |voter| probe(&voter, node).await);
    let mut result = pin!(leader.timeout(millis(timing::DEATH_REPORT_TIMEOUT.get()), request));

    let found = match leader.timeout(millis(timing::MESH_REQUEST_TIMEOUT.get()), &mut result).await {
        Some(found) => found,
        None => {
            reports.push(liveness::Input::Overdue { inquiry, voter });
            result.await
        }
    };
    reports.push(liveness::Input::Report { inquiry, voter, found: found.flatten() });
}

fn stored_state(agent: &Agent, view: &View) -> Input {
    let now_ms = agent.now_ms();
    let wall_ms = agent.agreed_time().as_millisecond();
    let to_monotonic =
        |written_ms: i64| now_ms.saturating_sub(u64::try_from(wall_ms - written_ms).unwrap_or(0));

    let mut dead = BTreeMap::new();
    let mut away = BTreeSet::new();
    for node in objects::list(view, Node::KIND) {
        let id = objects::node_id(node.name());
        match Health::of(&node) {
            Health::Dead => {
                let since_ms = health::unreachable_since(&node).map_or(wall_ms, |time| time.as_millisecond());
                dead.insert(id, to_monotonic(since_ms));
            }
            Health::AgentDown => {
                away.insert(id);
            }
            Health::Healthy | Health::Stale => {}
        }
    }

    let pause = eviction_pause(view);
    Input::Liveness(liveness::Input::Members {
        members: objects::members(view).into_iter().collect(),
        voters: view.members().voters.iter().copied().collect(),
        dead,
        away,
        upgrading: BTreeMap::new(),
        paused_since: pause.filter(|pause| pause.on).map(|pause| to_monotonic(pause.since_ms)),
        released: pause.filter(|pause| !pause.on).map(|pause| to_monotonic(pause.since_ms)),
    })
}

async fn store(agent: &Agent, epoch: Epoch, write: Write) -> bool {
    let mark = async |node: NodeId, health: Health| {
        let with_health = |node: Object| {
            (Health::of(&node) < health).then(|| health::with_health(&node, health, agent.agreed_time()))
        };
        agent.update(&objects::node_key(node), Some(epoch), with_health).await.is_ok()
    };

    match write {
        Write::Dead(node) => mark(node, Health::Dead).await,
        Write::Away(node) => mark(node, Health::AgentDown).await,
        Write::EvictionPause(on) => {
            let pause = EvictionPause { on, since_ms: agent.agreed_time().as_millisecond() };
            let transaction = objects::put(PAUSE_KEY, serde_json::to_vec(&pause).unwrap());
            agent.transact(transaction, Some(epoch)).await.is_ok()
        }
    }
}

async fn probe(voter: &Agent, node: NodeId) -> ProbeResult {
    if voter.world.has(Bug::SkippedProbe) {
        return ProbeResult::Nothing;
    }

    match join(agent_responds(voter, node), kernel_responds(voter, node)).await {
        (true, _) => ProbeResult::Agent,
        (false, true) => ProbeResult::Kernel,
        (false, false) => ProbeResult::Nothing,
    }
}

async fn agent_responds(voter: &Agent, node: NodeId) -> bool {
    let interval_ms = millis(timing::DEATH_PROBE_INTERVAL);
    let pongs = Rc::new(Mailbox::default());

    for _ in 0..millis(timing::DEATH_SILENCE.get()) / interval_ms {
        let from = voter.id;
        let sender = pongs.clone();
        voter.world.send(from, node, move |remote| {
            let world = remote.world.clone();
            remote.spawn_on(Thread::Mesh, async move {
                world.send(node, from, move |_| sender.push(()));
            });
        });

        if voter.timeout(interval_ms, pongs.ready()).await.is_some() {
            return true;
        }
    }

    false
}

async fn kernel_responds(voter: &Agent, node: NodeId) -> bool {
    let world = &voter.world;

    for _ in 0..2 {
        if world.machine(node).is_on.get() && world.delivers(voter.id, node) && world.delivers(node, voter.id)
        {
            return true;
        }
        voter.sleep(millis(timing::DEATH_SILENCE.get()) / 2).await;
    }

    false
}
