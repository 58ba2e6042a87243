//! The replica's driver: batches the pending inputs, runs the replica and carries out its effects.
//!
//! It runs on the thread that sends and receives Raft messages, and leaves the disk to `disk_thread`. A fatal
//! error exits the process, so that nothing is served after it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Sender;
use std::time::Duration;

use agent_cores::ticks::Ticks;
use raft_store::{
    Config, DiskJob, Effect, Epoch, Fatal, FileDisk, Input, Millis, NodeId, OpenError, Outcome, ProposalId,
    ReadId, Replica, Revision, Role, View,
};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{oneshot, watch};
use tracing::{error, info, warn};

use super::driver_backlog::DriverBacklog;
use super::old_views::OldViews;
use super::own_disk::{JobTimer, OwnDiskFault};
use super::serving::{self, History, Progress, Serving};
use super::subscriptions::{Dispatcher, Subscriptions};
use super::{DurableMarker, OnUntrusted, RaftSender, ReadSource, ReplicaRequest, STREAM_KEYS, disk_thread};
use crate::clock;
use crate::mesh::{Mesh, Timers};

/// The most requests in one round, so that a flood of them cannot delay heartbeats.
const MAX_REQUESTS_PER_ROUND: usize = 2_048;
/// The read that confirms the state after a start. The IDs of requests begin at 1.
const CONFIRMING_READ: ReadId = ReadId(0);

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub leader: Option<NodeId>,
    pub term: u64,
    /// Set if this node is the leader and its epoch has been applied. The controllers may then run with it.
    pub epoch: Option<Epoch>,
}

/// A Raft message to send.
pub struct Outgoing {
    pub to: NodeId,
    pub bytes: Vec<u8>,
    pub bulk: bool,
}

/// The store cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{0}")]
    Disk(String),
    #[error("{0}")]
    Open(#[from] OpenError),
    #[error(
        "this node is a cluster member, but its store is missing from {}. If that is a separate disk, mount \
         it; the agent restarts automatically. If the store is lost, run 'skein node rm NAME' on another \
         node, then run 'skein node reset' here and join again",
        .0.display()
    )]
    Missing(PathBuf),
    #[error(
        "the store was rolled back to an older copy: it was last opened at agent start {there}, but a newer \
         copy was opened at start {last}. It lacks the votes and writes that this node has acknowledged \
         since, so the node will rejoin under a new identity as soon as a leader responds. If the other \
         nodes cannot elect a leader, run 'skein cluster recover' on one of them. If no newer state exists \
         anywhere, remove {} to use this copy", mark.display()
    )]
    Older { there: u64, last: u64, mark: PathBuf },
    /// An earlier run of the agent found that the store lacks what it had acknowledged.
    #[error("{0}")]
    Untrusted(String),
}

/// How a replica is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    /// First member of a new cluster.
    First,
    /// Waits for the leader to send it the state.
    Joining,
    /// Its files must exist: a member that has lost them must not vote under its old ID.
    Existing,
}

/// The handle's ends of the replica thread's channels.
pub struct Running {
    pub requests: UnboundedSender<ReplicaRequest>,
    pub views: watch::Receiver<View>,
    /// Like `views`, but not notified of keys that no driver reads.
    pub objects: watch::Receiver<View>,
    pub old_views: OldViews,
    pub subscriptions: Subscriptions,
    /// Whether local reads are served.
    pub serving: watch::Receiver<Serving>,
    /// The last applied entry that is on disk.
    pub durable_index: Arc<AtomicU64>,
    pub leadership: watch::Receiver<Leadership>,
    /// Whether the disk has no space for new entries.
    pub disk_full: watch::Receiver<bool>,
    pub disk_hangs: watch::Receiver<bool>,
}

/// Opens the store below `directory` and starts the replica on its thread.
pub fn start(
    directory: &Path,
    config: Config,
    open_mode: OpenMode,
    marker: DurableMarker,
    send_raft: RaftSender,
    on_untrusted: OnUntrusted,
    mesh: &Mesh,
) -> Result<Running, StoreError> {
    let replica = open_replica(directory, config, open_mode)?;
    let checked_revision = replica.view().revision();
    let (requests, receiver) = unbounded_channel();
    let disk_jobs = disk_thread::start(requests.downgrade())
        .map_err(|error| StoreError::Disk(format!("cannot start the store's disk thread: {error}")))?;

    let (view_sender, views) = watch::channel(replica.view());
    let (object_sender, objects) = watch::channel(replica.view());
    let (serving_sender, serving) = watch::channel(Serving::No);
    let (leader_sender, leadership) = watch::channel(Leadership::default());
    let (full_sender, disk_full) = watch::channel(false);
    let (hang_sender, disk_hangs) = watch::channel(false);

    let durable_index = Arc::new(AtomicU64::new(replica.view().applied().0));
    // A new store has served nothing.
    let is_all_in_log = open_mode != OpenMode::Existing || marker.is_set();
    let history = if is_all_in_log { History::InLog } else { History::Unknown };

    let dispatcher = Dispatcher::new(&replica.view());
    let subscriptions = dispatcher.subscriptions(views.clone());
    let old_views = OldViews::default();

    let driver = ReplicaDriver {
        replica,
        disk_jobs,
        views: view_sender,
        objects: object_sender,
        old_views: old_views.clone(),
        dispatcher,
        serving: serving_sender,
        durable_index: durable_index.clone(),
        marker,
        history,
        was_ahead_of_disk: false,
        started_at: clock::millis(),
        leadership: leader_sender,
        disk_full: full_sender,
        disk_hangs: hang_sender,
        job_timer: JobTimer::default(),
        send_raft,
        on_untrusted,
        proposals: HashMap::new(),
        reads: HashMap::new(),
        next_id: 1,
        ticks: Ticks::new(clock::millis()),
        received_message: false,
        is_leader: false,
        checked_revision,
        driver_backlog: DriverBacklog::default(),
    };

    mesh.spawn_replica(|timers| driver.run(receiver, timers));
    Ok(Running {
        requests,
        views,
        objects,
        old_views,
        subscriptions,
        serving,
        durable_index,
        leadership,
        disk_full,
        disk_hangs,
    })
}

fn open_replica(
    directory: &Path,
    config: Config,
    open_mode: OpenMode,
) -> Result<Replica<FileDisk>, StoreError> {
    let disk = || FileDisk::open(directory).map_err(|error| StoreError::Disk(error.to_string()));
    let create = || -> Result<_, StoreError> {
        Ok(match open_mode {
            OpenMode::First => Replica::create_first(disk()?, config.clone()),
            _ => Replica::create_joining(disk()?, config.clone()),
        })
    };

    if open_mode == OpenMode::Existing {
        return Replica::open(disk()?, config).map_err(|error| match error {
            OpenError::Empty => StoreError::Missing(directory.to_owned()),
            error => error.into(),
        });
    }

    match create()? {
        // The node crashed after creating the store, but before recording that it had.
        Err(OpenError::NotEmpty { .. }) => match Replica::open(disk()?, config.clone()) {
            // Or it crashed while creating the store, and the partial files have just been removed.
            Err(OpenError::Empty) => Ok(create()??),
            opened => Ok(opened?),
        },
        created => Ok(created?),
    }
}

struct ReplicaDriver {
    replica: Replica<FileDisk>,
    disk_jobs: Sender<DiskJob<FileDisk>>,
    views: watch::Sender<View>,
    objects: watch::Sender<View>,
    old_views: OldViews,
    dispatcher: Dispatcher,
    serving: watch::Sender<Serving>,
    durable_index: Arc<AtomicU64>,
    marker: DurableMarker,
    history: History,
    was_ahead_of_disk: bool,
    /// When the replica started, in milliseconds of the clock.
    started_at: u64,
    leadership: watch::Sender<Leadership>,
    disk_full: watch::Sender<bool>,
    disk_hangs: watch::Sender<bool>,
    job_timer: JobTimer,
    send_raft: RaftSender,
    on_untrusted: OnUntrusted,
    /// The callers that are waiting for an outcome, each with its deadline (in milliseconds of the clock).
    proposals: HashMap<u64, (u64, oneshot::Sender<Outcome>)>,
    reads: HashMap<u64, oneshot::Sender<Result<(), String>>>,
    next_id: u64,
    ticks: Ticks,
    /// Whether this round's batch contains a message from a member.
    received_message: bool,
    is_leader: bool,
    /// The revision up to which changes have been checked for the drivers.
    checked_revision: Revision,
    /// The changes that the drivers have not been woken for.
    driver_backlog: DriverBacklog,
}

/// Lets this thread's connections deliver what has arrived: one yield reads it, and the next passes it here.
async fn yield_twice() {
    for _ in 0..2 {
        tokio::task::yield_now().await;
    }
}

impl ReplicaDriver {
    async fn run(mut self, mut requests: UnboundedReceiver<ReplicaRequest>, timers: Timers) {
        let mut alarm = timers.after(Duration::ZERO);
        if self.history == History::Unknown {
            self.replica.read_newest(Millis(clock::millis()), CONFIRMING_READ);
        }

        // A sole voter elects itself in its first round.
        self.run_round().await;

        loop {
            let now = clock::millis();
            let wait = Duration::from_millis(self.ticks.millis_until_needed(now, self.replica.idle_until()));
            let due = self.replica.due().map(|due| Duration::from_millis(due.0.saturating_sub(now)));
            let wait = due.map_or(wait, |due| wait.min(due));
            self.ticks.start_waiting(now, wait.as_millis() as u64);

            if due.is_some_and(|due| due.is_zero()) && requests.is_empty() {
                // No timer, because even the shortest takes a millisecond or two.
                self.poll_connections(&requests).await;
            } else {
                alarm.set_after(wait);
                let request = tokio::select! {
                    biased;
                    request = requests.recv() => Some(request),
                    () = &mut alarm => None,
                };

                match request {
                    // A stop was requested, or every handle is gone.
                    Some(Some(ReplicaRequest::Stop) | None) => return,
                    Some(Some(request)) => {
                        if self.ticks.stop_waiting(clock::millis()) {
                            yield_twice().await;
                        }

                        self.apply_silent_ticks();
                        self.handle_request(request);
                    }
                    None => self.poll_connections(&requests).await,
                }
            }

            // Batches the requests that are already waiting. The first may have been handled above.
            for _ in 1..MAX_REQUESTS_PER_ROUND {
                match requests.try_recv() {
                    Ok(ReplicaRequest::Stop) => return,
                    Ok(request) => self.handle_request(request),
                    Err(_) => break,
                }
            }

            let now = clock::millis();
            let received_message = std::mem::take(&mut self.received_message);
            let elapsed_ticks = self.ticks.after_input(now, received_message, self.is_leader);
            self.tick(now, elapsed_ticks);
            self.run_round().await;

            // Send outgoing messages and read incoming ones before the next round.
            if !requests.is_empty() {
                tokio::task::yield_now().await;
            }
        }
    }

    /// A timer is due and no request is pending, so first let the connections deliver what has arrived.
    async fn poll_connections(&mut self, requests: &UnboundedReceiver<ReplicaRequest>) {
        self.ticks.stop_waiting(clock::millis());
        yield_twice().await;
        if !requests.is_empty() {
            self.apply_silent_ticks();
        }
    }

    /// Applies the ticks of the silence that preceded a new input.
    fn apply_silent_ticks(&mut self) {
        let now = clock::millis();
        let silent_ticks = self.ticks.before_input(now);
        self.tick(now, silent_ticks);
    }

    fn tick(&mut self, now: u64, count: u64) {
        self.replica.set_timeout_factor(agent_cores::timing::factor());
        for _ in 0..count {
            self.replica.handle(Millis(now), Input::Tick);
        }

        // If too few voters can write, an outcome may never come. Callers past their deadline learn that
        // there is none yet.
        if count > 0 {
            self.proposals.retain(|_, (deadline, _)| *deadline > now);
        }
    }

    async fn run_round(&mut self) {
        // Peers and the disk start their work before this thread applies entries.
        let messages = self.replica.outbox(Millis(clock::millis()));
        self.start_disk_job();
        if !messages.is_empty() {
            for message in messages {
                self.perform(message);
            }
            tokio::task::yield_now().await;
        }

        let effects =
            self.replica.poll(Millis(clock::millis())).unwrap_or_else(|fatal| self.exit_with(&fatal));
        self.start_disk_job();
        for effect in effects {
            self.perform(effect);
        }

        self.follow_volatile_state();

        let now = clock::millis();
        let is_full = self.replica.is_disk_full();
        self.disk_full.send_if_modified(|current| std::mem::replace(current, is_full) != is_full);
        self.report_hanging_disk(now);
        self.update_serving(now);
        self.notify_overdue_drivers(now);
    }

    /// Publishes the entries that are only in memory, for which the replica returns no effect.
    fn follow_volatile_state(&mut self) {
        let is_ahead = self.replica.is_ahead_of_disk();
        if is_ahead {
            self.publish_if_newer();
        } else if self.history != History::Unknown {
            self.marker.set();
        }

        match (std::mem::replace(&mut self.was_ahead_of_disk, is_ahead), is_ahead) {
            (false, true) => warn!("the store's disk is full or hangs: following the cluster in memory"),
            (true, false) => info!("the store's disk has caught up"),
            _ => {}
        }
    }

    fn start_disk_job(&mut self) {
        let Some(job) = self.replica.take_job() else { return };

        crate::metrics::METRICS.disk_jobs.inc();
        self.job_timer.start(clock::millis());
        if self.disk_jobs.send(job).is_err() {
            self.exit_with(&Fatal::Stopped);
        }
    }

    fn report_hanging_disk(&self, now: u64) {
        let hangs = self.job_timer.is_hanging(now);
        if hangs == *self.disk_hangs.borrow() {
            return;
        }

        self.disk_hangs.send_replace(hangs);
        if hangs {
            warn!("{}", OwnDiskFault::Hangs);
        } else {
            info!("this node's disk responds again");
        }
    }

    fn update_serving(&self, now: u64) {
        let current = *self.serving.borrow();
        if current == Serving::All {
            return;
        }

        let status = self.replica.status();
        let applied = status.applied;
        let commit = status.commit;
        let progress = Progress {
            caught_up: status.caught_up,
            history: self.history,
            applied,
            commit,
            has_leader: status.leader.is_some(),
        };
        let next = serving::next_level(current, now.saturating_sub(self.started_at), progress);
        self.serving.send_if_modified(|serving| std::mem::replace(serving, next) != next);
    }

    fn exit_with(&self, fatal: &Fatal) -> ! {
        error!(%fatal, "the store has failed; the agent is exiting to avoid serving wrong data");
        if let Fatal::RolledBack { .. } = fatal {
            (self.on_untrusted)(&fatal.to_string());
        }
        // 70 is EX_SOFTWARE.
        std::process::exit(70);
    }

    fn handle_request(&mut self, request: ReplicaRequest) {
        let now = Millis(clock::millis());
        let id = self.next_id;
        self.next_id += 1;

        match request {
            ReplicaRequest::Input(input) => {
                self.received_message |= matches!(input, Input::Message { .. });
                self.replica.handle(now, input);
            }
            ReplicaRequest::Propose(command, deadline, reply) => {
                self.proposals.insert(id, (deadline, reply));
                self.replica.handle(now, Input::Propose { id: ProposalId(id), command });
            }
            ReplicaRequest::ChangeMembers(changes, reply) => {
                self.proposals.insert(id, (u64::MAX, reply));
                self.replica.handle(now, Input::ChangeMembers { id: ProposalId(id), changes });
            }
            ReplicaRequest::ReadIndex(source, reply) => {
                self.reads.insert(id, reply);
                match source {
                    ReadSource::Memory => self.replica.read_newest(now, ReadId(id)),
                    ReadSource::Disk => self.replica.handle(now, Input::Read { id: ReadId(id) }),
                }
            }
            ReplicaRequest::Status(reply) => {
                let _ = reply.send(self.replica.status());
            }
            ReplicaRequest::IsLoadingSnapshot(reply) => {
                let _ = reply.send(self.replica.is_loading_snapshot());
            }
            ReplicaRequest::JobFinished(finished) => {
                self.job_timer.finish(now.0);
                if let Err(fatal) = self.replica.finish_job(now, finished) {
                    self.exit_with(&fatal);
                }
            }
            ReplicaRequest::Stop => {}
        }
    }

    fn perform(&mut self, effect: Effect) {
        match effect {
            Effect::Send { to, bytes, bulk } => {
                (self.send_raft)(Outgoing { to, bytes, bulk });
            }
            Effect::Answer { id, outcome } => {
                if let Some((_, reply)) = self.proposals.remove(&id.0) {
                    // The view is published before the response, so that the caller reads its own write.
                    self.publish_if_newer();
                    let _ = reply.send(outcome);
                }
            }
            Effect::ReadFailed { id: CONFIRMING_READ, .. } if self.history == History::Unknown => {
                self.replica.read_newest(Millis(clock::millis()), CONFIRMING_READ);
            }
            Effect::ReadReady { id, .. } => {
                // Any read was started by this process, and so includes all that was committed before.
                self.history = History::Read;
                self.publish_if_newer();

                if let Some(reply) = self.reads.remove(&id.0) {
                    let _ = reply.send(Ok(()));
                }
            }
            Effect::ReadFailed { id, reason } => {
                if let Some(reply) = self.reads.remove(&id.0) {
                    let _ = reply.send(Err(reason.to_string()));
                }
            }
            Effect::RoleChanged { term, role, leader } => {
                info!(term, ?role, leader = leader.map(|id| id.to_string()), "Raft role changed");
                self.is_leader = role == Role::Leader;

                // The epoch may have started earlier in the same round.
                self.leadership.send_modify(|current| {
                    let epoch = current.epoch.filter(|epoch| role == Role::Leader && epoch.0 == term);
                    *current = Leadership { leader, term, epoch };
                });
            }
            Effect::EpochBegan { epoch } => {
                info!(epoch = epoch.0, "became the leader");
                self.leadership.send_modify(|current| current.epoch = Some(epoch));
            }
            Effect::Applied { view } => {
                self.durable_index.store(view.applied().0, Ordering::Relaxed);
                self.publish_view(self.replica.newest_view());
            }
        }
    }

    /// Wakes the drivers for all keys except those of store streams. Occasionally wakes them for those too,
    /// so that none falls behind the history.
    fn notify_drivers(&mut self, view: &View) {
        let now = clock::millis();
        // Checks only new changes, because the drivers' own view may be thousands of changes behind.
        let mut has_object_changed = true;
        if let Ok(changes) = view.changes(self.checked_revision) {
            has_object_changed = false;
            for change in changes {
                has_object_changed |= !change.key().starts_with(STREAM_KEYS);
                self.driver_backlog.add(change, now);
            }
        }

        self.checked_revision = view.revision();
        let drivers_view = self.objects.borrow();
        let has_membership_changed =
            view.members() != drivers_view.members() || view.epoch() != drivers_view.epoch();
        drop(drivers_view);

        if has_object_changed || has_membership_changed || self.driver_backlog.is_overdue(now) {
            self.replace_drivers_view(view.clone());
        }
    }

    fn replace_drivers_view(&mut self, view: View) {
        self.driver_backlog = DriverBacklog::default();

        let old_view = self.objects.send_replace(view);
        if old_view.applied() < self.views.borrow().applied() {
            self.old_views.add(&old_view, clock::millis());
        }
    }

    /// The history advances even when no changes arrive.
    fn notify_overdue_drivers(&mut self, now: u64) {
        self.dispatcher.tick(now);
        if self.driver_backlog.is_overdue(now) {
            self.publish_if_newer();
            self.replace_drivers_view(self.replica.newest_view());
        }
    }

    fn publish_if_newer(&mut self) {
        let view = self.replica.newest_view();
        if view.applied() > self.views.borrow().applied() {
            self.publish_view(view);
        }
    }

    /// Publishes the view before waking the drivers, so that each sees at least the state that woke it.
    fn publish_view(&mut self, view: View) {
        if self.replica.is_ahead_of_disk() {
            self.marker.clear();
        }

        let old_view = self.views.send_replace(view.clone());
        // The drivers' view counts as old only once it is replaced too.
        if old_view.applied() > self.objects.borrow().applied() {
            self.old_views.add(&old_view, clock::millis());
        }

        self.dispatcher.dispatch(&view, clock::millis());
        self.notify_drivers(&view);
    }
}
