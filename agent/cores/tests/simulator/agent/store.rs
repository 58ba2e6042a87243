//! An agent's handle on its replica: local views, linearizable reads, and writes through the leader.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use agent_cores::retry::{Attempt, Retry};
use agent_cores::timing;
use api::Object;
use raft_store::sim_disk::MemDisk;
use raft_store::{
    Command, Epoch, FinishedJob, Input, MemberChange, NodeId, Outcome, Revision, SessionId, Status,
    Transaction, View,
};

use super::{Agent, millis};
use crate::channels::{Mailbox, Signal};
use crate::executor::unless;
use crate::objects;

const MAX_UPDATE_ATTEMPTS: usize = 8;

pub type Reply<T> = Rc<Mailbox<T>>;

pub enum Request {
    Input(Input),
    Propose(Command, Reply<Outcome>),
    ChangeMembers(Vec<MemberChange>, Reply<Outcome>),
    /// The response tells whether a leader has confirmed it.
    Read(ReadSource, Reply<bool>),
    Status(Reply<Status>),
    JobFinished(FinishedJob<MemDisk>),
}

#[derive(Clone, Copy)]
pub enum ReadSource {
    Memory,
    Disk,
}

#[derive(Clone, Copy, Default)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Set while this node leads.
    pub epoch: Option<Epoch>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteError {
    Conflict,
    StaleEpoch,
    Refused,
    Unknown,
}

pub struct Store {
    pub requests: Mailbox<Request>,
    pub leadership: Cell<Leadership>,
    pub leadership_changed: Signal,
    pub durable_index: Cell<u64>,
    pub is_loading_snapshot: Cell<bool>,
    /// A read has succeeded since the agent started.
    pub is_confirmed: Cell<bool>,
    view: RefCell<View>,
    view_changed: Signal,
    has_session: Cell<bool>,
    last_sequence: Cell<u64>,
}

impl Store {
    pub fn new(view: View) -> Store {
        Store {
            requests: Mailbox::default(),
            leadership: Cell::default(),
            leadership_changed: Signal::default(),
            durable_index: Cell::new(view.applied().0),
            is_loading_snapshot: Cell::new(false),
            is_confirmed: Cell::new(false),
            view: RefCell::new(view),
            view_changed: Signal::default(),
            has_session: Cell::new(false),
            last_sequence: Cell::new(0),
        }
    }

    pub fn view(&self) -> View {
        self.view.borrow().clone()
    }

    pub fn publish_if_newer(&self, view: View) {
        if view.applied().0 > self.view.borrow().applied().0 {
            self.view.replace(view);
            self.view_changed.notify();
        }
    }

    /// Waits until the voters, or a key with one of these prefixes, differ from those in `seen`.
    pub async fn changed(&self, seen: &View, prefixes: &[String]) {
        let mut checked_revision = seen.revision();
        let is_relevant = |key: &[u8]| prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()));

        let has_changed = || {
            let view = self.view.borrow();
            let since = std::mem::replace(&mut checked_revision, view.revision());
            let Ok(mut changes) = view.changes(since) else { return true };

            changes.any(|change| is_relevant(change.key())) || view.members().voters != seen.members().voters
        };
        self.view_changed.until(has_changed).await;
    }

    pub async fn reached(&self, revision: Revision) {
        self.view_changed.until(|| self.view.borrow().revision() >= revision).await;
    }

    pub async fn ask<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> T {
        let reply = Reply::default();
        self.requests.push(request(reply.clone()));
        reply.receive().await
    }
}

impl Agent {
    pub async fn read(&self, source: ReadSource) -> Option<View> {
        let read = async {
            while !self.store.ask(|reply| Request::Read(source, reply)).await {
                self.sleep(millis(timing::RETRY_PAUSE)).await;
            }
        };

        unless(self.deadline(), read).await?;
        self.store.is_confirmed.set(true);
        Some(self.store.view())
    }

    /// Repeats a read until it succeeds.
    pub(super) async fn confirmed_view(&self) -> View {
        loop {
            if let Some(view) = self.read(ReadSource::Memory).await {
                return view;
            }
        }
    }

    pub async fn transact(
        &self,
        transaction: Transaction,
        epoch: Option<Epoch>,
    ) -> Result<Revision, WriteError> {
        let store = &self.store;
        let session = SessionId(self.process.0);

        let write = async {
            while !store.has_session.get() {
                let outcome = self.propose_with_retries(Command::OpenSession { session }).await;
                if matches!(outcome, Outcome::Applied { .. }) {
                    store.has_session.set(true);
                }
            }

            let sequence = store.last_sequence.get() + 1;
            store.last_sequence.set(sequence);
            self.propose_with_retries(Command::Transact { session, sequence, epoch, transaction }).await
        };

        match unless(self.deadline(), write).await {
            Some(Outcome::Applied { revision, .. }) => Ok(revision),
            Some(Outcome::CompareFailed { .. }) => Err(WriteError::Conflict),
            Some(Outcome::StaleEpoch { .. }) => Err(WriteError::StaleEpoch),
            Some(Outcome::Refused(_)) => Err(WriteError::Refused),
            _ => Err(WriteError::Unknown),
        }
    }

    /// Changes an object, and tries again after a conflict. `change` returns `None` if there is nothing to write.
    pub async fn update(
        &self,
        key: &str,
        epoch: Option<Epoch>,
        change: impl Fn(Object) -> Option<Object>,
    ) -> Result<(), WriteError> {
        let mut view = self.store.view();

        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let Some(entry) = view.get(key.as_bytes()) else { return Ok(()) };
            let Some(object) = change(objects::decode(entry)) else { return Ok(()) };

            match self.transact(objects::replace(key, entry.mod_revision(), Some(&object)), epoch).await {
                Ok(revision) => {
                    self.timeout(millis(timing::REQUEST_DEADLINE.get()), self.store.reached(revision)).await;
                    return Ok(());
                }
                Err(WriteError::Conflict) => {
                    view = self.read(ReadSource::Memory).await.ok_or(WriteError::Unknown)?;
                }
                Err(error) => return Err(error),
            }
        }

        Err(WriteError::Conflict)
    }

    /// A request that is late although there is a leader is waiting for a slow disk, and gets more time.
    async fn deadline(&self) {
        self.sleep(millis(timing::REQUEST_DEADLINE.get())).await;

        let is_leaderless =
            self.store.leadership_changed.until(|| self.store.leadership.get().leader.is_none());
        self.timeout(millis(timing::SLOW_DISK_GRACE), is_leaderless).await;
    }

    async fn propose_with_retries(&self, command: Command) -> Outcome {
        let mut retry = Retry::default();

        loop {
            if let Some(outcome) = retry.record_attempt(self.propose(command.clone()).await) {
                return outcome;
            }
            self.sleep(millis(timing::RETRY_PAUSE)).await;
        }
    }

    async fn propose(&self, command: Command) -> Attempt {
        let store = &self.store;
        let Leadership { leader: Some(leader), term, .. } = store.leadership.get() else {
            return Attempt::NotSent;
        };
        if leader == self.id {
            return Attempt::Answered(store.ask(|reply| Request::Propose(command, reply)).await);
        }

        let forward = self
            .call(leader, async |remote| remote.store.ask(|reply| Request::Propose(command, reply)).await);
        let is_replaced = || {
            let current = store.leadership.get();
            current.leader.is_some_and(|id| id != leader || current.term != term)
        };

        match unless(store.leadership_changed.until(is_replaced), forward).await {
            Some(Some(outcome)) => Attempt::Answered(outcome),
            Some(None) => Attempt::NotSent,
            None => Attempt::NoAnswer,
        }
    }
}
