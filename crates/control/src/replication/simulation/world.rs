//! Three nodes with an agent and an application each, and the store. Every read, observation and action is a step of
//! its own, and any fault can happen between two steps.

use std::collections::VecDeque;

use api::replication::{Record, Request};

use super::drbd::{Completion, Drbd, Files, Writes};
use super::sabotage::Sabotage;
use crate::replication::connecting::{Attempt, Timer};
use crate::replication::roles::Action;
use crate::replication::{Disk, Facts, Role, roles, storage, watched_peer, with_problem};
use crate::step::Random;

pub const NODES: [&str; 3] = ["a", "b", "c"];

/// The progress of a planner's loop.
#[derive(Debug, Default)]
enum Pass<A> {
    #[default]
    Idle,
    HasRead(Box<Record>),
    Acting {
        actions: VecDeque<A>,
        record: Box<Record>,
    },
}

#[derive(Debug, Default)]
pub struct Node {
    pub is_off: bool,
    pub is_agent_down: bool,
    pub has_no_quorum: bool,
    pub is_disk_broken: bool,
    pub is_wrongly_dead: bool,
    pub is_mounted: bool,
    pub application: Option<Application>,
    /// The real leader has scheduled no pod here.
    pub has_no_pod: bool,
    noted_writes: Option<u64>,
    timer: Timer,
    roles: Pass<Action>,
    storage: Pass<storage::Action>,
}

impl Node {
    pub fn kill_agent(&mut self) {
        self.timer = Timer::default();
        self.roles = Pass::Idle;
        self.storage = Pass::Idle;
    }
}

#[derive(Debug, Default)]
pub struct Application {
    pending: Option<PendingWrite>,
}

#[derive(Debug, Clone, Copy)]
struct PendingWrite {
    id: u64,
    is_local: bool,
}

pub struct World {
    pub random: Random,
    pub drbd: Drbd,
    pub nodes: [Node; 3],
    /// Every version of the record. The last is the current one.
    pub records: Vec<Record>,
    pub store: String,
    /// Proposals whose outcome their nodes did not learn. They may still be applied.
    pub delayed_proposals: Vec<Record>,
    pub is_store_reliable: bool,
    pub acknowledged: Writes,
    pub log: Vec<String>,
    pub now_ms: u64,
    /// How far each step advances the time.
    pub step_ms: u64,
    pub sabotage: Sabotage,
}

impl World {
    pub fn new(seed: u64, sabotage: Sabotage) -> World {
        World {
            random: Random::new(seed),
            drbd: Drbd::default(),
            nodes: Default::default(),
            records: vec![Record::new(0, 1, NODES[0], NODES[1])],
            store: "0".into(),
            delayed_proposals: Vec::new(),
            is_store_reliable: true,
            acknowledged: Writes::new(),
            log: Vec::new(),
            now_ms: 0,
            step_ms: 50,
            sabotage,
        }
    }

    pub fn below(&self, limit: usize) -> usize {
        usize::try_from(self.random.next() % limit as u64).unwrap()
    }

    pub fn record(&self) -> &Record {
        self.records.last().unwrap()
    }

    /// Applies a proposal if the record is still the one that it was made from.
    pub fn apply(&mut self, mut record: Record) -> bool {
        if record.epoch != self.record().epoch {
            return false;
        }

        record.epoch += 1;
        self.log.push(format!("record: {}", record.to_json()));
        self.records.push(record);
        true
    }

    pub fn request(&mut self, request: Option<Request>) {
        if self.record().request != request {
            self.apply(Record { request, ..self.record().clone() });
        }
    }

    fn propose(&mut self, node: usize, record: Record) -> bool {
        if self.nodes[node].has_no_quorum {
            return false;
        }

        // The leader changes, and the node times out.
        if !self.is_store_reliable && self.below(8) == 0 {
            self.delayed_proposals.push(record);
            return false;
        }

        self.apply(record)
    }

    fn read(&self, node: usize) -> Option<Box<Record>> {
        if self.nodes[node].has_no_quorum {
            return None;
        }

        let age = if self.sabotage == Sabotage::StaleReads { self.below(6) } else { 0 };
        Some(Box::new(self.records[self.records.len().saturating_sub(1 + age)].clone()))
    }

    fn facts<'a>(&'a self, node: usize, record: &Record) -> Facts<'a> {
        let peer = &self.nodes[index_of(&watched_peer(record, NODES[node]).node)];
        let is_peer_dead = peer.is_off || peer.has_no_quorum || peer.is_wrongly_dead;

        Facts {
            node: NODES[node],
            store: &self.store,
            device: self.drbd.device(node),
            is_mounted: self.nodes[node].is_mounted,
            is_in_use: self.nodes[node].application.is_some(),
            is_peer_dead,
            attempt: Attempt::default(),
            noted_writes: self.nodes[node].noted_writes,
        }
    }

    pub fn step_roles(&mut self, node: usize) {
        self.nodes[node].roles = match std::mem::take(&mut self.nodes[node].roles) {
            Pass::Idle => self.read(node).map_or(Pass::Idle, Pass::HasRead),
            Pass::HasRead(record) => {
                let attempt = self.observe_attempt(node, &record);
                let facts = Facts { attempt, ..self.facts(node, &record) };

                let actions = self.sabotage.plan(&record, facts, roles::plan);
                if actions.is_empty() {
                    self.report_problem(node, &record, attempt.problem());
                    Pass::Idle
                } else {
                    self.log.push(format!("{}: sees {:?}", NODES[node], self.drbd.device(node)));
                    Pass::Acting { actions: actions.into(), record }
                }
            }
            Pass::Acting { mut actions, record } => {
                let action = actions.pop_front().unwrap();
                let has_succeeded = self.perform(node, &record, action);
                if has_succeeded && !actions.is_empty() {
                    Pass::Acting { actions, record }
                } else {
                    Pass::Idle
                }
            }
        };
    }

    fn observe_attempt(&mut self, node: usize, record: &Record) -> Attempt {
        if self.sabotage == Sabotage::JoinWithoutTimeout {
            return Attempt::InTime;
        }

        let mut timer = std::mem::take(&mut self.nodes[node].timer);
        let attempt = timer.observe(self.now_ms, Some(record), &self.facts(node, record));
        self.nodes[node].timer = timer;

        attempt
    }

    fn report_problem(&mut self, node: usize, record: &Record, problem: Option<String>) {
        let next = with_problem(record, NODES[node], problem);
        if next != *record {
            self.propose(node, next);
        }
    }

    fn perform(&mut self, node: usize, record: &Record, action: Action) -> bool {
        if let Action::Commit(next) = action {
            return self.propose(node, *next);
        }

        self.log.push(format!("{}: {action:?}", NODES[node]));
        let needs_disk = matches!(
            action,
            Action::Attach | Action::CreateFiles | Action::CreateMissingFiles | Action::Flush
        );
        if needs_disk && self.nodes[node].is_disk_broken {
            self.report_problem(node, record, Some("the disk has failed".into()));
            return false;
        }

        let is_mounted = self.nodes[node].is_mounted;
        let peer = peer_index(record, node).unwrap_or(node);
        match action {
            Action::Commit(_) => unreachable!("handled above"),
            Action::CreateFiles => self.drbd.hosts[node].files = Some(Files::empty()),
            Action::CreateMissingFiles => {
                self.drbd.hosts[node].files.get_or_insert_with(Files::empty);
            }
            Action::RemoveFiles => self.drbd.hosts[node].files = None,
            Action::Attach => {
                self.nodes[node].noted_writes = None;
                return self.drbd.attach(node);
            }
            Action::NoteWrites(writes) => self.nodes[node].noted_writes = Some(writes),
            Action::Connect => return self.drbd.connect(node, peer, false),
            Action::ConnectDiscarding => return self.drbd.connect(node, peer, true),
            Action::Disconnect => self.drbd.disconnect(node),
            Action::SkipInitialSync => return self.drbd.skip_initial_sync(node),
            Action::Flush if self.drbd.device(node).is_some_and(|device| device.disk == Disk::Diskless) => {
                return false;
            }
            Action::Flush => self.drbd.files(node).flush(),
            Action::Promote => return self.drbd.promote(node, false, false),
            Action::PromoteAlone => return self.drbd.promote(node, true, false),
            Action::PromoteOutdated => return self.drbd.promote(node, true, true),
            Action::Demote | Action::Down if is_mounted => return false,
            Action::Demote => self.drbd.demote(node),
            Action::Down => self.drbd.down(node),
            Action::Resume => self.drbd.resume(node),
            Action::KillUsers => self.nodes[node].application = None,
            Action::Detach => self.drbd.detach(node),
        }
        true
    }

    pub fn step_storage(&mut self, node: usize) {
        self.nodes[node].storage = match std::mem::take(&mut self.nodes[node].storage) {
            Pass::Idle => self.read(node).map_or(Pass::Idle, Pass::HasRead),
            Pass::HasRead(record) => {
                let actions = storage::plan(Some(&record), &self.facts(node, &record));
                Pass::Acting { actions: actions.into(), record }
            }
            Pass::Acting { mut actions, record } => {
                let has_succeeded =
                    actions.pop_front().is_some_and(|action| self.perform_storage(node, action));
                if has_succeeded { Pass::Acting { actions, record } } else { Pass::Idle }
            }
        };
    }

    fn perform_storage(&mut self, node: usize, action: storage::Action) -> bool {
        let device = self.drbd.device(node);
        let is_primary = device.is_some_and(|device| device.role == Role::Primary);

        match action {
            storage::Action::Commit(next) => self.propose(node, *next),
            storage::Action::GrowFiles => true,
            storage::Action::Repair(_) => unreachable!("the model has no file system"),
            _ if !is_primary || self.drbd.is_blocked(node) => false,
            storage::Action::Format | storage::Action::GrowFileSystem => self.drbd.read(node).is_some(),
            storage::Action::Mount => {
                self.nodes[node].is_mounted = self.drbd.read(node).is_some();
                true
            }
            storage::Action::Unmount if self.nodes[node].application.is_some() => false,
            storage::Action::Unmount => {
                self.drbd.finish_writing(node);
                self.nodes[node].is_mounted = false;
                true
            }
        }
    }

    /// Starts the application, or advances its write. It starts on any mount, even one that is being torn down.
    pub fn step_application(&mut self, node: usize) -> Result<(), String> {
        if !self.nodes[node].is_mounted || self.nodes[node].has_no_pod {
            return Ok(());
        }

        let pending = self.nodes[node].application.get_or_insert_default().pending;
        let pending = match pending {
            None if self.drbd.device(node).is_some_and(|device| device.is_suspended) => None,
            None => {
                let id = self.drbd.next_id();
                Some(PendingWrite { id, is_local: self.drbd.write_locally(node, id) })
            }
            Some(write) => match self.drbd.complete_write(node, write.id, write.is_local) {
                Completion::Blocked => Some(write),
                Completion::Failed => None,
                Completion::Succeeded => {
                    self.acknowledge(node, write.id)?;
                    None
                }
            },
        };

        self.nodes[node].application = Some(Application { pending });
        Ok(())
    }

    /// A writer must see every acknowledged write, which also rules out a second writer.
    fn acknowledge(&mut self, node: usize, write: u64) -> Result<(), String> {
        self.log.push(format!("{}: acknowledges write {write}", NODES[node]));
        let visible = self.drbd.read(node);
        if let Some(lost) = visible.and_then(|visible| self.acknowledged.difference(&visible).next().copied())
        {
            return Err(format!("write {lost} is lost: {} continues without it", NODES[node]));
        }

        self.acknowledged.insert(write);
        Ok(())
    }

    /// Whether both copies are in sync in the record and in the kernel, and the volume is mounted.
    pub fn is_healthy(&self) -> bool {
        let record = self.record();
        let is_up_to_date = |name: &str| {
            let device = self.drbd.device(index_of(name));
            device.is_some_and(|device| device.disk == Disk::UpToDate && device.peer().is_some())
        };

        record.is_redundant()
            && record.store == self.store
            && record.retired.is_empty()
            && record.replicas().iter().all(|replica| is_up_to_date(&replica.node))
            && self.nodes[index_of(&record.primary.node)].is_mounted
    }
}

pub fn index_of(name: &str) -> usize {
    NODES.iter().position(|node| *node == name).unwrap()
}

fn peer_index(record: &Record, node: usize) -> Option<usize> {
    record.peer_of(NODES[node]).map(|replica| index_of(&replica.node))
}
