//! Simulated clients that write, delete, compare-and-swap and read at any node, retry uncertain requests
//! elsewhere, and verify that acknowledged writes persist. They include controllers of current and deposed
//! leaders, and clients with closed sessions. The final checks are in `verify`.

mod verify;

use std::collections::BTreeMap;

use raft_store::check::linear::{Action, Operation};
use raft_store::*;
use rand::RngExt;

use crate::world::{Event, World};

/// The kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Intent {
    Open,
    Close,
    /// Writes a unique key and a shared key in one transaction. Every third request deletes the shared key instead.
    Unique,
    Write {
        hot: u64,
        deletes: bool,
    },
    /// A compare-and-swap on the value that some node returned.
    Swap {
        hot: u64,
        expected: u64,
        revision: Option<Revision>,
        deletes: bool,
    },
    /// Writes a key with a TTL of `seconds`, or without one if that is 0.
    Expiring {
        number: u64,
        seconds: u32,
    },
    /// A decision by a controller of this epoch.
    Decide(Epoch),
}

#[derive(Clone, Debug)]
struct Request {
    session: SessionId,
    sequence: u64,
    intent: Intent,
    attempt: u64,
    node: u64,
    sent_at: u64,
    called_at: u64,
    floor: Revision,
    /// The session was closed before this request started, but the client does not know that.
    is_after_close: bool,
    proposal_id: Option<ProposalId>,
}

#[derive(Clone, Copy)]
struct Session {
    id: SessionId,
    phase: Phase,
    sequence: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    New,
    Open,
    Closing,
}

/// An acknowledged transaction: its unique key, its revision, and the minimum number of keys that it changed.
struct Acked {
    key: Key,
    revision: Revision,
    changes: usize,
}

struct PendingRead {
    node: u64,
    floor: Revision,
    hot: u64,
    called: u64,
}

#[derive(Default)]
pub struct Clients {
    next_id: u64,
    /// The last session's ID. IDs are never reused.
    last_session: u64,
    sessions: Vec<Session>,
    /// The revision at which each session was closed.
    closed_at_revision: BTreeMap<SessionId, Revision>,
    open: Vec<Request>,
    by_proposal: BTreeMap<ProposalId, (SessionId, u64)>,
    /// Requests that had no result when their session was closed. They may or may not have taken effect.
    undecided: Vec<Request>,
    acked: Vec<Acked>,
    /// The last acknowledged write of each TTL key: its revision, a lower bound on the key's mod revision, and the TTL.
    expiring: BTreeMap<u64, (Revision, Revision, u32)>,
    newest_revision: Revision,
    reads: BTreeMap<ReadId, PendingRead>,
    hot_histories: BTreeMap<u64, Vec<Operation>>,
    epochs: Vec<Epoch>,
    pub reads_served: u64,
    pub swaps: u64,
    pub deletes: u64,
    pub unknown: u64,
    pub stopping: bool,
}

const SESSIONS: usize = 3;
const HOT_KEYS: u64 = 4;
const EXPIRING_KEYS: u64 = 6;
/// A read that a paused replica serves later than this is checked only by its revision. It would fit almost
/// anywhere in its key's history, which makes the linearizability search expensive.
const LATE_READ_MS: u64 = 5_000;
/// The longest TTL.
const MAX_TTL_SECONDS: u32 = 3;

impl Clients {
    pub fn next_proposal_id(&mut self) -> ProposalId {
        self.next_id += 1;
        ProposalId(self.next_id)
    }

    pub fn acked(&self) -> usize {
        self.acked.len()
    }

    pub fn open(&self) -> usize {
        self.open.len()
    }

    /// The number of closed sessions.
    pub fn closed_count(&self) -> usize {
        self.closed_at_revision.len()
    }

    pub fn epoch_began(&mut self, epoch: Epoch) {
        self.epochs.push(epoch);
    }

    pub fn handle_outcome(&mut self, proposal: ProposalId, outcome: &Outcome, now: u64) {
        let Some((session, sequence)) = self.by_proposal.remove(&proposal) else { return };
        let Some(at) = self.open.iter().position(|r| r.session == session && r.sequence == sequence) else {
            return;
        };

        self.unknown += u64::from(*outcome == Outcome::Lost);

        match (self.open[at].intent, outcome) {
            (_, Outcome::NotLeader { .. } | Outcome::Lost | Outcome::Refused(_)) => {
                self.open[at].proposal_id = None
            }
            (intent, outcome) => {
                let request = self.open.remove(at);
                match outcome {
                    Outcome::UnknownSession => self.handle_unknown_session(request),
                    outcome => self.complete(&request, intent, outcome, now),
                }
            }
        }
    }

    fn complete(&mut self, request: &Request, intent: Intent, outcome: &Outcome, now: u64) {
        assert!(
            !request.is_after_close,
            "A3: {request:?} was answered {outcome:?} in a session that was closed before"
        );

        let value = request.value();
        let (hot, act) = match (intent, outcome) {
            (Intent::Open, Outcome::Applied { .. }) => return self.handle_opened(request.session),
            (Intent::Close, Outcome::Applied { revision, .. }) => {
                return self.handle_closed(request, *revision, now);
            }
            (Intent::Decide(_), Outcome::Applied { .. } | Outcome::StaleEpoch { .. }) => return,
            (Intent::Unique, Outcome::Applied { revision, changed: true }) => {
                let changes = if request.deletes_shared() { 1 } else { 2 };
                self.acked.push(Acked { key: request.key(), revision: *revision, changes });
                return self.check_revision(request, *revision, true);
            }
            (Intent::Expiring { number, seconds }, Outcome::Applied { revision, changed }) => {
                assert!(*changed || seconds == 0, "setting a TTL is a change");
                let newest = self.expiring.entry(number).or_default();

                // Writing the same value again without a TTL is not a change.
                let min_mod_revision = if *changed { *revision } else { Revision(0) };
                *newest = (*newest).max((*revision, min_mod_revision, seconds));

                return self.check_revision(request, *revision, *changed);
            }
            (Intent::Write { hot, deletes }, Outcome::Applied { revision, changed })
                if *changed || deletes =>
            {
                self.check_revision(request, *revision, *changed);
                self.deletes += u64::from(deletes && *changed);
                (hot, Action::Write(value))
            }
            (Intent::Swap { hot, expected, deletes, .. }, Outcome::Applied { revision, changed })
                if *changed || (deletes && expected == 0) =>
            {
                self.check_revision(request, *revision, *changed);
                self.swaps += 1;
                self.deletes += u64::from(deletes && *changed);
                (hot, Action::Swap(expected, value, true))
            }
            (Intent::Swap { hot, expected, .. }, Outcome::CompareFailed { .. }) => {
                (hot, Action::Swap(expected, value, false))
            }
            (intent, outcome) => {
                panic!("{outcome:?} for {intent:?} of {:?}/{}", request.session, request.sequence)
            }
        };

        let operation = Operation { act, called: request.called_at, returned: now };
        self.hot_histories.entry(hot).or_default().push(operation);
    }

    fn handle_opened(&mut self, id: SessionId) {
        let opened_session = self.sessions.iter_mut().find(|session| session.id == id);
        opened_session.unwrap().phase = Phase::Open;
    }

    /// Moves the client to a new session. It also sends one more request in the closed session, like a task
    /// that has not noticed yet.
    fn handle_closed(&mut self, request: &Request, revision: Revision, now: u64) {
        self.closed_at_revision.insert(request.session, revision);
        let new_session = self.new_session();
        let closed_session = self.sessions.iter_mut().find(|session| session.id == request.session);
        *closed_session.unwrap() = new_session;

        let late_request = Request {
            sequence: request.sequence + 1,
            intent: Intent::Unique,
            called_at: now,
            floor: self.newest_revision,
            is_after_close: true,
            attempt: 0,
            proposal_id: None,
            ..*request
        };

        self.open.push(late_request);
    }

    fn new_session(&mut self) -> Session {
        self.last_session += 1;
        Session { id: SessionId(self.last_session), phase: Phase::New, sequence: 0 }
    }

    /// Checks that a session reported as unknown was really closed. The outcome of earlier attempts remains unknown.
    fn handle_unknown_session(&mut self, request: Request) {
        let is_open = self
            .sessions
            .iter()
            .any(|session| session.id == request.session && session.phase != Phase::Closing);
        let is_session_request = matches!(request.intent, Intent::Open | Intent::Close);
        assert!(!is_open && !is_session_request, "A3: nobody closed the session of {request:?}");

        self.undecided.push(request);
    }

    /// A1, by revision: a write that starts after an acknowledgement gets a later revision.
    fn check_revision(&mut self, request: &Request, revision: Revision, changed: bool) {
        assert!(
            revision > request.floor || (!changed && revision == request.floor),
            "A1: revision {revision} for a write begun after {} was acknowledged or read",
            request.floor
        );

        self.newest_revision = self.newest_revision.max(revision);
    }

    /// Checks that a read sees at least `floor`, the latest revision acknowledged when it started.
    pub fn read(&mut self, read: ReadId, view: Option<&View>, now: u64) {
        let (Some(pending), Some(view)) = (self.reads.remove(&read), view) else { return };
        assert!(
            view.revision() >= pending.floor,
            "A1: a read at {} began after {} was acknowledged or read",
            view.revision(),
            pending.floor
        );

        // Once one client has seen a revision, later requests must see it too.
        self.newest_revision = self.newest_revision.max(view.revision());
        self.reads_served += 1;

        if now > pending.called + LATE_READ_MS {
            return;
        }

        let operation = Operation {
            act: Action::Read(hot_value(view, pending.hot)),
            called: pending.called,
            returned: now,
        };
        self.hot_histories.entry(pending.hot).or_default().push(operation);
    }

    pub fn node_died(&mut self, node: u64) {
        for request in self.open.iter_mut().filter(|request| request.node == node) {
            if let Some(id) = request.proposal_id.take() {
                self.by_proposal.remove(&id);
            }
        }

        self.reads.retain(|_, read| read.node != node);
    }
}

impl Request {
    fn key(&self) -> Key {
        Key::from(format!("op/{}/{}", self.session.0, self.sequence))
    }

    /// A value that is unique within the run, or 0 for a delete.
    fn value(&self) -> u64 {
        match self.intent {
            Intent::Write { deletes: true, .. } | Intent::Swap { deletes: true, .. } => 0,
            _ => (self.session.0 << 32) | self.sequence,
        }
    }

    fn hot(&self) -> Option<u64> {
        match self.intent {
            Intent::Write { hot, .. } | Intent::Swap { hot, .. } => Some(hot),
            _ => None,
        }
    }

    fn deletes_shared(&self) -> bool {
        self.sequence.is_multiple_of(3)
    }

    /// The request's write to a contended key.
    fn hot_op(&self, hot: u64) -> Op {
        match self.value() {
            0 => Op::Delete { key: hot_key(hot) },
            value => put(hot_key(hot), value.to_string()),
        }
    }

    fn as_unknown(&self) -> Option<Operation> {
        let act = match self.intent {
            Intent::Write { .. } => Action::Write(self.value()),
            Intent::Swap { expected, .. } => Action::Swap(expected, self.value(), true),
            _ => return None,
        };
        Some(Operation { act, called: self.called_at, returned: u64::MAX })
    }

    fn command(&self) -> Command {
        let Request { session, sequence, attempt, .. } = *self;
        let mut epoch = None;
        let mut compares = Vec::new();
        let ops = match self.intent {
            Intent::Open => return Command::OpenSession { session },
            Intent::Close => return Command::CloseSession { session },
            Intent::Unique => {
                let text = format!("{session:?} {sequence} attempt {attempt} {}", "x".repeat(100));
                let shared_key = Key::from(format!("shared/{}", sequence % 5));
                let shared_op = if self.deletes_shared() {
                    Op::Delete { key: shared_key }
                } else {
                    put(shared_key, text.clone())
                };

                vec![put(self.key(), text), shared_op]
            }
            Intent::Write { hot, .. } => vec![self.hot_op(hot)],
            Intent::Swap { hot, revision, .. } => {
                let expect = revision.map_or(Expect::Absent, Expect::ModRevision);
                compares.push(Compare { key: hot_key(hot), expect });
                vec![self.hot_op(hot)]
            }
            Intent::Expiring { number, seconds } => vec![crate::ttl::write(number, seconds)],
            Intent::Decide(decision_epoch) => {
                epoch = Some(decision_epoch);
                vec![put(Key::from("decision"), decision_epoch.0.to_string())]
            }
        };

        Command::Transact { session, sequence, epoch, transaction: Transaction { compares, ops } }
    }
}

fn put(key: Key, text: String) -> Op {
    Op::Put { key, value: Value::from(text) }
}

fn hot_key(hot: u64) -> Key {
    Key::from(format!("hot/{hot}"))
}

/// A contended key's value in a view, or 0 if it is absent.
fn hot_value(view: &View, hot: u64) -> u64 {
    let entry = view.get(&hot_key(hot).0);
    entry.map_or(0, |entry| String::from_utf8_lossy(entry.value()).parse().unwrap_or(0))
}

/// One turn of the clients: start a request, retry, read and watch. It also schedules the next turn.
pub fn step(world: &mut World) {
    let pause = world.rng.random_range(5..60);
    let time = world.now + pause;
    world.schedule(time, Event::Client);

    start_request(world);
    send_pending(world);
    read(world);
    crate::watchers::step(world);
    compact(world);
}

fn start_request(world: &mut World) {
    if world.clients.stopping {
        return;
    }

    let clients = &mut world.clients;
    while clients.sessions.len() < SESSIONS {
        let new_session = clients.new_session();
        clients.sessions.push(new_session);
    }

    let at = world.rng.random_range(0..SESSIONS);
    let Session { id: session, phase, sequence } = world.clients.sessions[at];

    let outstanding = world.clients.open.iter().filter(|r| r.session == session).count();
    let intent = match phase {
        Phase::New if outstanding == 0 => Intent::Open,
        Phase::Open if world.rng.random_bool(0.01) => Intent::Close,
        Phase::Open if outstanding < 8 => intent(world),
        _ => return,
    };

    let sequence = if intent == Intent::Open { 0 } else { sequence + 1 };
    let phase = if intent == Intent::Close { Phase::Closing } else { phase };
    world.clients.sessions[at] = Session { id: session, phase, sequence };

    let request = Request {
        session,
        sequence,
        intent,
        attempt: 0,
        node: 0,
        sent_at: 0,
        called_at: world.now,
        floor: world.clients.newest_revision,
        is_after_close: false,
        proposal_id: None,
    };
    world.clients.open.push(request);
}

fn intent(world: &mut World) -> Intent {
    let hot = world.rng.random_range(0..HOT_KEYS);
    let deletes = world.rng.random_bool(0.4);
    match world.rng.random_range(0..20) {
        0..=6 => Intent::Unique,
        7..=9 => Intent::Write { hot, deletes },
        10..=12 => {
            let epochs = &world.clients.epochs;
            let recent = epochs.len().saturating_sub(3)..epochs.len();
            if recent.is_empty() {
                Intent::Unique
            } else {
                Intent::Decide(world.clients.epochs[world.rng.random_range(recent)])
            }
        }
        13..=15 => {
            let number = world.rng.random_range(0..EXPIRING_KEYS);
            let is_permanent = world.rng.random_bool(0.2);
            let seconds = if is_permanent { 0 } else { world.rng.random_range(1..=MAX_TTL_SECONDS) };
            Intent::Expiring { number, seconds }
        }
        _ => swap_intent(world, hot, deletes),
    }
}

/// A compare-and-swap on the value at a random node.
fn swap_intent(world: &mut World, hot: u64, deletes: bool) -> Intent {
    let awake: Vec<u64> = world.nodes.keys().copied().filter(|id| world.is_awake(*id)).collect();
    if awake.is_empty() {
        return Intent::Write { hot, deletes };
    }

    let node = awake[world.rng.random_range(0..awake.len())];
    let view = world.view(node);
    let revision = view.get(&hot_key(hot).0).map(|entry| entry.mod_revision());

    Intent::Swap { hot, expected: hot_value(&view, hot), revision, deletes }
}

/// Sends each request that is not in flight, or has timed out, to some node.
fn send_pending(world: &mut World) {
    let ids: Vec<u64> = world.nodes.keys().copied().collect();
    let leader = world.leader();
    for at in 0..world.clients.open.len() {
        let request = &world.clients.open[at];
        // A request without a response is sent again after 700 ms.
        if request.proposal_id.is_some() && world.now < request.sent_at + 700 {
            continue;
        }

        let guess = leader.filter(|_| world.rng.random_bool(0.8));
        let node = guess.unwrap_or(ids[world.rng.random_range(0..ids.len())]);
        if !world.is_running(node) {
            continue;
        }

        let id = world.clients.next_proposal_id();
        let now = world.now;
        let request = &mut world.clients.open[at];
        let old_proposal = request.proposal_id.replace(id);
        request.node = node;
        request.sent_at = now;
        request.attempt += 1;

        let command = request.command();
        let request_id = (request.session, request.sequence);

        if let Some(old_proposal) = old_proposal {
            world.clients.by_proposal.remove(&old_proposal);
        }

        world.clients.by_proposal.insert(id, request_id);
        world.input(node, Input::Propose { id, command });
    }
}

fn read(world: &mut World) {
    let ids: Vec<u64> = world.nodes.keys().copied().collect();
    let node = ids[world.rng.random_range(0..ids.len())];
    if !world.is_running(node) || world.rng.random_bool(0.5) {
        return;
    }

    world.clients.next_id += 1;
    let id = ReadId(world.clients.next_id);
    let hot = world.rng.random_range(0..HOT_KEYS);
    let pending = PendingRead { node, floor: world.clients.newest_revision, hot, called: world.now };
    world.clients.reads.insert(id, pending);

    if id.0.is_multiple_of(2) {
        crate::volatile::start_newest_read(world, node, id);
    } else {
        world.input(node, Input::Read { id });
    }
}

/// Occasionally has the leader compact the history, as it would by age.
fn compact(world: &mut World) {
    if world.clients.stopping || !world.rng.random_bool(0.01) {
        return;
    }

    let Some(leader) = world.leader().filter(|leader| world.is_awake(*leader)) else { return };
    let view = world.view(leader);
    let keep = world.rng.random_range(1..60);
    let floor = Revision(view.revision().0.saturating_sub(keep));
    let id = world.clients.next_proposal_id();
    world.input(leader, Input::Propose { id, command: Command::Compact { floor, epoch: view.epoch() } });
}
