//! One gossip core per node, on a network with a fixed delay and some loss. Measures how fast a death spreads.

use std::collections::{BTreeMap, BTreeSet};

use agent_cores::membership::{Effect, Input, Membership};
use agent_cores::timing::{GOSSIP_MEMBERS_INTERVAL, GOSSIP_PROBE_PERIOD, gossip_exchange_interval};
use raft_store::NodeId;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::leader::cpu_time;

const DELAY_MS: u64 = 1;
const LOSS_RATE: f64 = 0.001;
const DEATH_COUNT: usize = 3;
/// The time before the first death.
const WARM_UP_MS: u64 = 1_000;
/// The time within which every node must know of a death.
const SPREAD_TIMEOUT_MS: u64 = 30_000;

/// What the gossip driver passes to its core.
enum Event {
    Start,
    Input(Input),
    Members,
    Exchange,
}

struct Simulation {
    ids: Vec<u64>,
    /// `None` before its start and after its death.
    cores: Vec<Option<Membership>>,
    suspects: Vec<BTreeSet<NodeId>>,
    /// Every node that any other has ever suspected.
    ever_suspected: BTreeSet<NodeId>,
    events: BTreeMap<u64, Vec<(usize, Event)>>,
    rng: SmallRng,
    now_ms: u64,
    packets: usize,
    bytes: usize,
}

pub fn run(nodes: usize) -> Result<(), String> {
    let mut simulation = Simulation {
        ids: (1..=nodes as u64).collect(),
        cores: (0..nodes).map(|_| None).collect(),
        suspects: vec![BTreeSet::new(); nodes],
        ever_suspected: BTreeSet::new(),
        events: BTreeMap::new(),
        rng: SmallRng::seed_from_u64(1),
        now_ms: 0,
        packets: 0,
        bytes: 0,
    };

    // Every node starts within the first probe period, and its timers at random phases after that.
    let period = GOSSIP_PROBE_PERIOD.as_millis() as u64;
    for node in 0..nodes {
        for (event, interval) in [
            (Event::Start, GOSSIP_PROBE_PERIOD),
            (Event::Members, GOSSIP_MEMBERS_INTERVAL),
            (Event::Exchange, gossip_exchange_interval(nodes)),
        ] {
            let offset = if matches!(event, Event::Start) { 0 } else { period };
            let delay_ms = offset + simulation.rng.random_range(0..interval.as_millis() as u64);
            simulation.schedule(delay_ms, node, event);
        }
    }

    for _ in 0..period {
        simulation.tick();
    }

    let cpu_before = cpu_time();
    let measured_from = simulation.now_ms;
    for _ in 0..WARM_UP_MS {
        simulation.tick();
    }

    let mut times = Vec::new();
    for victim in 0..DEATH_COUNT {
        simulation.cores[victim] = None;
        let id = NodeId(simulation.ids[victim]);
        let start = simulation.now_ms;

        while !simulation.suspects[victim + 1..].iter().all(|suspects| suspects.contains(&id)) {
            if simulation.now_ms - start > SPREAD_TIMEOUT_MS {
                return Err(format!("a death was not known everywhere after {SPREAD_TIMEOUT_MS} ms"));
            }
            simulation.tick();
        }

        times.push(simulation.now_ms - start);
    }

    let node_seconds = (nodes as u64 * (simulation.now_ms - measured_from)) as f64 / 1e3;
    println!("gossip among {nodes} nodes, with {DELAY_MS} ms of delay and {}% loss", LOSS_RATE * 100.0);
    println!(
        "  from a death until every node knows: {times:?} ms; live nodes ever suspected: {}",
        simulation.ever_suspected.len() - DEATH_COUNT
    );

    println!(
        "  per node and second: {:.0} packets and {:.1} kB sent, {:.2} ms of CPU",
        simulation.packets as f64 / node_seconds,
        simulation.bytes as f64 / node_seconds / 1e3,
        (cpu_time() - cpu_before).as_secs_f64() * 1e3 / node_seconds
    );

    Ok(())
}

impl Simulation {
    fn schedule(&mut self, delay_ms: u64, node: usize, event: Event) {
        self.events.entry(self.now_ms + delay_ms).or_default().push((node, event));
    }

    /// Advances by one millisecond.
    fn tick(&mut self) {
        while let Some(due) = self.events.remove(&self.now_ms) {
            for (node, event) in due {
                self.handle(node, event);
            }
        }
        self.now_ms += 1;
    }

    fn handle(&mut self, node: usize, event: Event) {
        let input = match event {
            Event::Start => {
                let (core, effects) = Membership::settled(NodeId(self.ids[node]), &self.ids, node as u64);
                self.cores[node] = Some(core);
                return self.apply_effects(node, effects);
            }
            Event::Input(input) => input,
            Event::Members => {
                self.schedule(GOSSIP_MEMBERS_INTERVAL.as_millis() as u64, node, Event::Members);
                Input::Members(self.ids.clone())
            }
            Event::Exchange => {
                self.schedule(
                    gossip_exchange_interval(self.ids.len()).as_millis() as u64,
                    node,
                    Event::Exchange,
                );
                let peer = (node + self.rng.random_range(1..self.ids.len())) % self.ids.len();
                let (Some(node_core), Some(peer_core)) = (&self.cores[node], &self.cores[peer]) else {
                    return;
                };

                for (to, state) in [(peer, node_core.state()), (node, peer_core.state())] {
                    self.bytes += state.len();
                    self.schedule(DELAY_MS, to, Event::Input(Input::Exchange(state)));
                }

                return;
            }
        };

        let effects = self.cores[node].as_mut().map(|core| core.handle(input));
        self.apply_effects(node, effects.unwrap_or_default());
    }

    fn apply_effects(&mut self, node: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, bytes } => {
                    self.packets += 1;
                    self.bytes += bytes.len();
                    if !self.rng.random_bool(LOSS_RATE) {
                        // Node IDs start at 1, and indexes at 0.
                        self.schedule(DELAY_MS, to.0 as usize - 1, Event::Input(Input::Datagram(bytes)));
                    }
                }
                Effect::Wake { after, timer } => {
                    self.schedule(after.as_millis() as u64, node, Event::Input(Input::Timer(timer)))
                }
                Effect::Suspects(suspects) => {
                    self.ever_suspected.extend(&suspects);
                    self.suspects[node] = suspects;
                }
            }
        }
    }
}
