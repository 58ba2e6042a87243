//! The simulated nodes, disks, network and time, driven by the seed and the test.

mod clock;
mod disk_jobs;
mod durable;
mod event_queue;
mod gossip;
mod growth;
mod net;
mod nodes;
mod paused;
mod process;
mod round;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use raft_store::sim_disk::MemDisk;
use raft_store::*;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::checks::Checks;
use crate::clients::Clients;
use crate::ttl::TtlChecker;
use crate::volatile::VolatileChecker;
use crate::watchers::Watchers;
use clock::Clock;
use disk_jobs::Job;
use event_queue::EventQueue;
use nodes::Nodes;
use paused::{QueuedInput, Stall};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
/// The size of the version and cluster ID that precede a message (docs/formats/raft-store.md).
pub const ENVELOPE_BYTES: usize = 17;
/// The envelope version of feed messages. Their names follow, by variant number.
const FEED_VERSION: u8 = 2;
const FEED_KINDS: [&str; 13] = [
    "subscribe",
    "batch",
    "snapshot",
    "ack",
    "rejected",
    "leave",
    "read index request",
    "read index response",
    "chunk",
    "chunk ack",
    "flush",
    "snapshot needed",
    "idle",
];

#[derive(Debug)]
pub enum Event {
    Tick(u64),
    Advance(u64),
    Due(u64),
    Deliver {
        from: u64,
        to: u64,
        bytes: Vec<u8>,
        bulk: bool,
    },
    SnapshotReport {
        peer: u64,
        to: u64,
        ok: bool,
    },
    /// A paused process may resume.
    Resume(u64),
    /// A disk job may have reached its next stage.
    Disk(u64),
    Restart(u64),
    Client,
    Autopilot,
}

#[derive(Clone, Copy, Debug)]
pub struct Faults {
    pub loss: f64,
    pub duplicate: f64,
    pub max_delay_ms: u64,
    /// The fraction of messages that are delayed by up to five seconds.
    pub long_delay: f64,
    /// The fraction of messages that are corrupted in transit. (In production, QUIC's AEAD drops those.)
    pub corruption: f64,
    /// The fraction of messages that are accompanied by a forged one.
    pub forge: f64,
    /// The fraction of snapshots whose connection breaks, or that arrive twice.
    pub snapshot_failure: f64,
    /// The fraction of healthy peers that a node falsely suspects for a few seconds.
    pub false_suspicion: f64,
    /// The fraction of rounds in which power fails between the early messages and the sync.
    pub crash_before_sync: f64,
}

pub const NO_FAULTS: Faults = Faults {
    loss: 0.0,
    duplicate: 0.0,
    max_delay_ms: 2,
    long_delay: 0.0,
    corruption: 0.0,
    forge: 0.0,
    snapshot_failure: 0.0,
    false_suspicion: 0.0,
    crash_before_sync: 0.0,
};

pub struct Node {
    pub disk: MemDisk,
    pub replica: Option<Replica<MemDisk>>,
    pub boots: u64,
    pub advance_due: bool,
    pub paused_until: u64,
    /// The input that arrived while the node was paused.
    pub queued: Vec<QueuedInput>,
    /// A round that waits for its disk.
    pub stall: Option<Stall>,
    /// The disk job that is running beside the replica.
    pub job: Option<Job>,
    /// Until this time, each of the node's syncs takes `slow_ms`.
    pub slow_until: u64,
    pub slow_ms: u64,
    /// The disk is damaged or wiped, so the node is never restarted.
    pub broken: bool,
    /// Until this time the node is starved of CPU: its clock runs, but it handles everything late.
    pub starved_until: u64,
    pub clock: Clock,
    /// When the node's peers were last checked, and the responsive and suspected peers that it was given.
    pub peer_report: Option<(u64, [Vec<NodeId>; 2])>,
    /// The time of the next `advance` that the replica requested, or `u64::MAX` if there is none.
    pub due: u64,
    /// The number of consecutive rounds, with no input in between, after which the replica was due again immediately.
    pub overdue_rounds: u32,
}

pub struct World {
    pub now: u64,
    pub rng: SmallRng,
    pub nodes: Nodes,
    pub faults: Faults,
    pub cut_links: BTreeSet<(u64, u64)>,
    /// Nodes whose outgoing feed messages are dropped, while their other messages arrive.
    pub muted: BTreeSet<u64>,
    /// The healed nodes. No faults affect them or the links between them, while all other nodes stay faulty.
    pub core: BTreeSet<u64>,
    pub checks: Checks,
    /// Replicas are expected to diverge, so their states are not checked.
    pub expects_divergence: bool,
    /// Disables all checkers, for measurements.
    pub skips_checks: bool,
    /// The number of ticks delivered at once. A real driver delivers three while it is receiving messages
    /// (`agent/cluster/src/store/replica_thread.rs`).
    pub ticks_per_batch: u64,
    /// Uses production's segment and snapshot sizes, instead of small ones that produce many files.
    pub uses_production_sizes: bool,
    /// The drivers block on their disks, with `Replica::advance`. The agent's does not.
    pub uses_blocking_driver: bool,
    pub clients: Clients,
    pub watchers: Watchers,
    pub ttls: TtlChecker,
    pub volatile: VolatileChecker,
    pub trace: u64,
    pub outcomes: Vec<(u64, ProposalId, Outcome)>,
    pub reads: Vec<(u64, ReadId, Result<Revision, ReadFailure>)>,
    pub epochs: Vec<(u64, Epoch)>,
    pub snapshots_sent: u64,
    /// The number of appends sent, with entries or only a commit index.
    pub appends: u64,
    /// The number of feed messages, by kind.
    pub feed_messages: BTreeMap<&'static str, u64>,
    /// The autopilots of leaders, by leader and term.
    pub autopilots: BTreeMap<(u64, u64), raft_store::autopilot::Autopilot>,
    pub uses_autopilot: bool,
    /// The newest cluster version that a node's binary supports, if that is not the current binary.
    pub binaries: BTreeMap<u64, Version>,
    /// Counts of the injected faults and other events, by kind.
    pub counters: BTreeMap<String, u64>,
    queue: EventQueue,
    seed: u64,
}

impl World {
    /// Node 1 creates a cluster. Nodes 2 to `size` wait to be added.
    pub fn new(seed: u64, size: u64) -> World {
        World::with_binaries(seed, size, BTreeMap::new())
    }

    /// Like `new`, with other binaries on some nodes.
    pub fn with_binaries(seed: u64, size: u64, binaries: BTreeMap<u64, Version>) -> World {
        let mut world = World {
            now: 0,
            rng: SmallRng::seed_from_u64(seed),
            nodes: Nodes::default(),
            faults: NO_FAULTS,
            cut_links: BTreeSet::new(),
            muted: BTreeSet::new(),
            core: BTreeSet::new(),
            checks: Checks::default(),
            expects_divergence: false,
            skips_checks: false,
            ticks_per_batch: 1,
            uses_production_sizes: false,
            uses_blocking_driver: seed % 5 == 4,
            clients: Clients::default(),
            watchers: Watchers::default(),
            ttls: TtlChecker::default(),
            volatile: VolatileChecker::default(),
            trace: 0,
            outcomes: Vec::new(),
            reads: Vec::new(),
            epochs: Vec::new(),
            snapshots_sent: 0,
            appends: 0,
            feed_messages: BTreeMap::new(),
            autopilots: BTreeMap::new(),
            uses_autopilot: false,
            binaries,
            counters: BTreeMap::new(),
            queue: EventQueue::new(),
            seed,
        };

        for id in 1..=size {
            world.add(id);
        }

        world
    }

    pub fn add(&mut self, id: u64) {
        let disk = MemDisk::new();
        let config = self.config(id, 0);
        let replica = match id {
            1 => Replica::create_first(disk.clone(), config),
            _ => Replica::create_joining(disk.clone(), config),
        };
        let replica = Some(replica.unwrap());

        let node = Node {
            disk,
            replica,
            boots: 1,
            advance_due: false,
            paused_until: 0,
            queued: Vec::new(),
            stall: None,
            job: None,
            slow_until: 0,
            slow_ms: 300,
            broken: false,
            starved_until: 0,
            clock: Clock::accurate(),
            peer_report: None,
            due: u64::MAX,
            overdue_rounds: 0,
        };

        self.nodes.insert(id, node);
        let first_tick = self.now + 1 + id % 7;
        self.schedule(first_tick, Event::Tick(id));
        self.wake(id);
    }

    pub fn config(&self, id: u64, boots: u64) -> Config {
        let mut config = Config::new(NodeId(id), CLUSTER, self.seed ^ (id << 32) ^ (boots << 48));
        if !self.uses_production_sizes {
            config.snapshot_every_bytes = 48 << 10;

            // Some snapshots take several steps.
            config.snapshot_step_bytes = 16 << 10;

            // Snapshots in feeds take several chunks.
            config.feed_piece_bytes = 8 << 10;
            config.trailing_bytes = 8 << 10;
            config.segment_bytes = 16 << 10;
        }

        // In alternating groups of three seeds, no state is small enough for a single message.
        config.snapshot_message_bytes = [u64::MAX, 0][(self.seed / 3 % 2) as usize];

        // Simulated messages take milliseconds, so with production's value few writes would count as consecutive.
        config.stream_ms = [timing::STREAM_MS, 12, 40][(self.seed % 3) as usize];
        config.supported = self.supported(id);

        config
    }

    pub fn supported(&self, id: u64) -> Supported {
        let newest = self.binaries.get(&id).copied().unwrap_or(Supported::OURS.newest);
        Supported { newest, ..Supported::OURS }
    }

    pub fn count(&mut self, kind: &str) {
        match self.counters.get_mut(kind) {
            Some(count) => *count += 1,
            None => {
                self.counters.insert(kind.to_owned(), 1);
            }
        }
    }

    pub fn schedule(&mut self, time: u64, event: Event) {
        self.queue.add(time, event);
    }

    pub fn run_for(&mut self, milliseconds: u64) {
        let end = self.now + milliseconds;
        while let Some((time, event)) = self.queue.next(end) {
            self.now = time;
            self.dispatch(event);
        }
        self.now = end;
    }

    /// Runs until `is_done` is true or the time is up, and returns whether it is true.
    pub fn run_until(&mut self, milliseconds: u64, is_done: impl Fn(&World) -> bool) -> bool {
        let end = self.now + milliseconds;
        while self.now < end && !is_done(self) {
            self.run_for(5);
        }
        is_done(self)
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Tick(id) => self.tick(id),
            Event::Advance(id) => self.advance(id),
            Event::Due(id) => {
                if let Some(node) = self.nodes.get_mut(&id).filter(|node| node.due <= self.now) {
                    node.due = u64::MAX;
                }
                self.wake(id);
            }
            Event::Deliver { from, to, bytes, bulk } => self.deliver(from, to, bytes, bulk),
            Event::SnapshotReport { peer, to, ok } => {
                self.input(to, Input::SnapshotSent { peer: NodeId(peer), ok })
            }
            Event::Resume(id) => self.resume(id),
            Event::Disk(id) => self.continue_job(id),
            Event::Restart(id) => self.restart(id),
            Event::Client => crate::clients::step(self),
            Event::Autopilot => {
                if self.uses_autopilot {
                    crate::faults::step_autopilots(self);
                    self.schedule(self.now + 250, Event::Autopilot);
                }
            }
        }
    }

    fn tick(&mut self, id: u64) {
        let clock = &self.nodes[&id].clock;
        let ticks = self.ticks_per_batch;

        // A driver's timers use the node's clock too.
        if let Some(until) = clock.stopped_until(self.now) {
            return self.schedule(until, Event::Tick(id));
        }

        let next_tick = self.now + clock.true_duration(ticks * timing::TICK_MS) + self.scheduling_delay(id);
        self.schedule(next_tick, Event::Tick(id));
        self.report_peers(id);

        for _ in 0..ticks {
            self.input(id, Input::Tick);
        }
    }

    /// A random scheduling delay for a node that is starved of CPU, and zero otherwise.
    fn scheduling_delay(&mut self, id: u64) -> u64 {
        if self.nodes[&id].starved_until <= self.now {
            return 0;
        }

        self.count("scheduling delay");
        self.rng.random_range(10..400)
    }

    /// Whether the node's process is running or paused.
    pub fn is_running(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.replica.is_some())
    }

    pub fn is_awake(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.replica.is_some() && node.paused_until <= self.now)
    }

    /// A node's own clock.
    pub fn clock(&self, id: u64) -> Millis {
        // A node that no longer exists has no clock, so its terms as leader are checked against true time.
        self.nodes.get(&id).map_or(Millis(self.now), |node| node.clock.read(self.now))
    }

    /// Passes an input to a node. A paused node gets it when it resumes.
    pub fn input(&mut self, id: u64, input: Input) {
        let Some(node) = self.nodes.get(&id).filter(|node| node.replica.is_some()) else { return };
        if node.paused_until > self.now {
            return self.enqueue_input(id, input);
        }
        if node.has_backlog() {
            self.resume(id);
        }

        let node = self.nodes.get_mut(&id).unwrap();
        node.overdue_rounds = 0;

        if let Some(replica) = &mut node.replica {
            replica.handle(node.clock.read(self.now), input);
        }

        self.wake(id);
    }

    pub fn wake(&mut self, id: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        if !node.advance_due {
            node.advance_due = true;
            let delay = self.rng.random_range(0..2) + self.scheduling_delay(id);
            self.schedule(self.now + delay, Event::Advance(id));
        }
    }

    pub fn status(&self, id: u64) -> Option<Status> {
        self.nodes.get(&id)?.replica.as_ref().map(Replica::status)
    }

    pub fn view(&self, id: u64) -> View {
        self.nodes[&id].replica.as_ref().unwrap().view()
    }

    pub fn newest_view(&self, id: u64) -> View {
        self.nodes[&id].replica.as_ref().unwrap().newest_view()
    }

    /// The established leader of the newest term.
    pub fn leader(&self) -> Option<u64> {
        let term_and_id =
            |(id, node): (&u64, &Node)| node.replica.as_ref()?.established_term().map(|term| (term, *id));
        self.nodes.iter().filter_map(term_and_id).max().map(|(_, id)| id)
    }

    /// The membership at the highest index that any node has applied.
    pub fn members(&self) -> Members {
        self.checks.members.clone()
    }

    pub fn isolate(&mut self, id: u64) {
        let others: Vec<u64> = self.nodes.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            self.cut_links.extend([(id, other), (other, id)]);
        }
    }

    fn add_to_trace(&mut self, id: u64, effect: &Effect) {
        let digest = match effect {
            Effect::Send { to, bytes, .. } => to.0 ^ hash(bytes),
            Effect::Applied { view } => view.applied().0 ^ hash(&view.hash()),
            other => {
                let mut writer = HashWriter(0);
                let _ = write!(writer, "{other:?}");
                writer.0
            }
        };

        let numbers = [self.trace, self.now, id, digest];
        self.trace = numbers.iter().fold(0xcbf2_9ce4_8422_2325, |sum, number| {
            (sum ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)
        });
    }
}

/// A `fmt::Write` sink that hashes its input.
struct HashWriter(u64);

impl std::fmt::Write for HashWriter {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        self.0 = self.0.rotate_left(5).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ hash(text.as_bytes());
        Ok(())
    }
}

fn hash(bytes: &[u8]) -> u64 {
    u64::from(crc32c::crc32c(bytes)) | ((bytes.len() as u64) << 32)
}
