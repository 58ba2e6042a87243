//! Runs [`Control`] while this node is the leader: feeds it changes, proposes its transactions and records
//! its events.
//!
//! Every proposal carries the leader epoch in which it was planned.

pub mod finished_pods;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::comparison::Verdict;
use agent_cluster::clock::{self, spawn, spawn_in_span};
use agent_cluster::cluster::Cluster;
use agent_cluster::events::Report;
use agent_cluster::keyring::trust::{self, Trust};
use agent_cluster::store::{Store, TransactError, TransactionBuilder};
use agent_members::members::clock_check;
use agent_objects::objects::{Objects, WriteOptions};
use control::explanation::Explanation;
use control::{Batch, BatchResult, Control, EventRecord, Now};
use raft_store::{Epoch, Revision, Transaction, View};
use tokio::sync::{mpsc, watch};
use tracing::{Level, debug, debug_span, info, warn};

/// Capacity of the event queue. Further events are deliberately dropped.
const EVENT_QUEUE_LEN: usize = 1_000;
/// Maximum number of events in one write.
const EVENT_BATCH_LEN: usize = 100;
/// The events of every new pod. A write with these adds to the store anyway, so they do not keep it from a full one.
const CREATION_REASONS: [&str; 2] = ["SuccessfulCreate", "Scheduled"];
/// The longest sleep, within which a clock that was set is noticed.
const MAX_SLEEP: Duration = Duration::from_secs(10);

enum BatchOutcome {
    Completed(u64, BatchResult, Vec<EventRecord>),
    /// Not a batch: the webhooks' verdict on an object.
    Admitted(u64, Result<api::Object, String>),
    /// Another node has become the leader.
    Deposed,
}

/// Runs until the process ends.
pub async fn run(cluster: Arc<Cluster>, objects: Objects) {
    let (events, event_receiver) = mpsc::channel(EVENT_QUEUE_LEN);
    spawn(record_events(cluster.clone(), event_receiver));

    let mut leadership = cluster.store.leadership();
    loop {
        let Ok(epoch) =
            leadership.wait_for(|current| current.epoch.is_some()).await.map(|current| current.epoch)
        else {
            return;
        };

        if let Some(epoch) = epoch {
            tokio::select! {
                () = lead(&cluster, &objects, epoch, &events) => {}
                _ = leadership.wait_for(|current| current.epoch != Some(epoch)) => {}
            }
        }
    }
}

/// Runs the controllers until leadership is lost, the accepted CAs change or the store's history no longer reaches back
/// to the last change seen. The next run loads everything again.
async fn lead(cluster: &Cluster, objects: &Objects, epoch: Epoch, events: &mpsc::Sender<EventRecord>) {
    clock_check::prepare_to_lead(cluster).await;

    // A write still in flight from an earlier run compares the revisions that this run starts from, so of two
    // conflicting writes one is rejected.
    let Some(view) = cluster.store.linearizable_view().await else { return };
    info!(epoch = epoch.0, objects = view.len(), "starting the controllers");
    let (sender, outcomes) = mpsc::unbounded_channel();
    let roots = Trust::current(cluster, &view).roots();
    let last_revision = view.revision();
    let Some(control) = load(cluster, view, roots.clone()).await else { return };

    let views = cluster.store.objects();
    let driver = Driver {
        cluster,
        objects,
        epoch,
        control,
        last_revision,
        views,
        outcome_sender: sender,
        outcomes,
        events,
    };

    tokio::select! {
        () = driver.run() => {}
        () = trust::until_roots_change(cluster, &roots) => {}
    }
}

/// Decodes every object, which takes too long for a worker thread.
async fn load(cluster: &Cluster, view: View, roots: String) -> Option<Control> {
    let network = *cluster.network();
    clock::blocking(move || Control::new(&view, clock::random_u64(), &roots, network)).await.ok()
}

struct Driver<'a> {
    cluster: &'a Cluster,
    objects: &'a Objects,
    epoch: Epoch,
    control: Control,
    last_revision: Revision,
    views: watch::Receiver<View>,
    outcome_sender: mpsc::UnboundedSender<BatchOutcome>,
    outcomes: mpsc::UnboundedReceiver<BatchOutcome>,
    events: &'a mpsc::Sender<EventRecord>,
}

impl Driver<'_> {
    async fn run(mut self) {
        while self.plan().is_continue() {
            let delay =
                self.control.next_wake().map(|at| Duration::from_millis(at.saturating_sub(clock::millis())));
            let delay = delay.map_or(MAX_SLEEP, |delay| delay.min(MAX_SLEEP));
            tokio::select! {
                changed = self.views.changed() => if changed.is_err() { return },
                outcome = self.outcomes.recv() => if !self.handle_outcome(outcome) { return },
                () = tokio::time::sleep(delay) => {}
            }

            // Other pending outcomes are handled in the same round.
            while let Ok(outcome) = self.outcomes.try_recv() {
                if !self.handle_outcome(Some(outcome)) {
                    return;
                }
            }
        }
    }

    fn plan(&mut self) -> ControlFlow<()> {
        let view = self.views.borrow_and_update().clone();
        let _pass = debug_span!("controllers", epoch = self.epoch.0, revision = view.revision().0).entered();
        let eviction_paused = agent_members::members::eviction_pause::is_on(&view);
        let now = Now { millis: clock::millis(), wall: clock::agreed() };

        let Ok(changes) = view.changes(self.last_revision) else {
            warn!(
                seen = self.last_revision.0,
                "the history was compacted: controllers are reloading all objects"
            );
            return ControlFlow::Break(());
        };
        for change in changes {
            self.control.observe(change);
        }

        self.last_revision = view.revision().max(self.last_revision);
        self.control.set_clock_trusted(clock::verdict() == Verdict::Trusted);
        self.control.set_explaining(tracing::enabled!(Level::DEBUG));

        let batches = self.control.plan(&view, now, eviction_paused);
        let took_ms = clock::millis() - now.millis;
        agent_cluster::metrics::METRICS.planning_seconds.observe(took_ms as f64 / 1000.0);

        if !batches.is_empty() {
            let writes: usize = batches.iter().map(|batch| batch.transaction.ops.len()).sum();
            let first_op = batches.iter().flat_map(|batch| &batch.transaction.ops).next();
            let first =
                first_op.map(|op| String::from_utf8_lossy(&op.key().0).into_owned()).unwrap_or_default();
            debug!(batches = batches.len(), writes, first, took_ms, "planned");
        }

        for batch in batches {
            self.propose(batch);
        }

        let (requests, events) = self.control.take_admissions();
        for request in requests {
            self.admit(request);
        }

        for event in events {
            log_event(&event);
            self.queue_event(event);
        }

        ControlFlow::Continue(())
    }

    fn queue_event(&self, event: EventRecord) {
        if self.events.try_send(event).is_err() {
            debug!("dropping an event: the queue is full");
        }
    }

    /// The task ends with the webhooks' timeouts at the latest.
    fn admit(&self, request: control::admission::Request) {
        let objects = self.objects.clone();
        let sender = self.outcome_sender.clone();
        let id = request.id;
        spawn_in_span(async move {
            let result = objects.admit_for_controller(request, WriteOptions::default()).await;
            let _ = sender.send(BatchOutcome::Admitted(id, result));
        });
    }

    fn propose(&self, batch: Batch) {
        let store = self.cluster.store.clone();
        let epoch = self.epoch;
        let sender = self.outcome_sender.clone();
        let Batch { id, mut transaction, events, explanations } = batch;
        let has_events = include_events(self.cluster, &mut transaction, &events);

        spawn_in_span(async move {
            let outcome = match store.transact(transaction, Some(epoch)).await {
                Ok(revision) => {
                    log_applied(&explanations, &events);
                    let unwritten_events = if has_events { Vec::new() } else { events };
                    BatchOutcome::Completed(id, BatchResult::Applied(revision), unwritten_events)
                }
                Err(TransactError::CompareFailed { key, .. }) => {
                    debug!(id, key = %String::from_utf8_lossy(&key.0), "controller write conflicted with another write");
                    BatchOutcome::Completed(id, BatchResult::Rejected, Vec::new())
                }
                Err(TransactError::StaleEpoch(_)) => BatchOutcome::Deposed,
                Err(TransactError::Refused(why)) => {
                    // One rejected batch must not block all others.
                    warn!(id, %why, "a controller write was rejected; retrying in one second");
                    tokio::time::sleep(Duration::from_secs(1)).await;
                    BatchOutcome::Completed(id, BatchResult::Rejected, Vec::new())
                }
                Err(error) => {
                    warn!(id, %error, "the outcome of a controller write is unknown; reading its objects again");
                    let Some(revision) = revision_after_write(&store, &sender).await else { return };
                    BatchOutcome::Completed(id, BatchResult::Unknown(revision), Vec::new())
                }
            };

            let _ = sender.send(outcome);
        });
    }

    /// Returns whether to continue.
    fn handle_outcome(&mut self, outcome: Option<BatchOutcome>) -> bool {
        match outcome {
            Some(BatchOutcome::Completed(id, result, events)) => {
                self.control.record_result(id, result);
                for event in events {
                    self.queue_event(event);
                }
                true
            }
            Some(BatchOutcome::Admitted(id, result)) => {
                self.control.record_admission(id, result, clock::millis());
                true
            }
            Some(BatchOutcome::Deposed) | None => false,
        }
    }
}

/// A revision that shows a write with an unknown outcome, if it has been applied. `None` once the driver has stopped.
async fn revision_after_write(
    store: &Store,
    driver: &mpsc::UnboundedSender<BatchOutcome>,
) -> Option<Revision> {
    while !driver.is_closed() {
        tokio::time::sleep(agent_cores::timing::RETRY_PAUSE).await;

        if let Some(view) = store.linearizable_view().await {
            return Some(view.revision());
        }
    }

    None
}

fn log_applied(explanations: &[Explanation], events: &[EventRecord]) {
    for Explanation { pod, action } in explanations {
        debug!(%pod, "{action}");
    }
    for event in events {
        log_event(event);
    }
}

fn log_event(EventRecord { kind, object, reason, message, .. }: &EventRecord) {
    debug!(kind = %kind.kind, object = %qualified_name(object), %reason, "{message}");
}

/// `NAMESPACE/NAME`, or only the name of an object without a namespace.
fn qualified_name(object: &api::Object) -> String {
    match object.namespace() {
        "" => object.name().into(),
        namespace => format!("{namespace}/{}", object.name()),
    }
}

fn report(event: &EventRecord) -> Report {
    let new_report = if event.warning { Report::warning } else { Report::normal };
    new_report(event.kind, &event.object, event.reason, &event.message).by_controller(event.kind)
}

/// Adds the events to a write that creates or places a few pods, which saves every node a sync. Returns whether it did.
fn include_events(cluster: &Cluster, transaction: &mut Transaction, events: &[EventRecord]) -> bool {
    let is_small = transaction.ops.len() + transaction.compares.len() + events.len() <= EVENT_BATCH_LEN;
    if !is_small || !events.iter().any(|event| CREATION_REASONS.contains(&event.reason)) {
        return false;
    }

    let view = cluster.store.view();
    let reports: Vec<Report> = events.iter().map(report).collect();
    let mut write = TransactionBuilder::new();
    for (index, report) in reports.iter().enumerate() {
        if reports[..index].iter().any(|earlier| earlier.is_same(report)) {
            return false;
        }
        write = report.add_to_transaction(write, &view, cluster.name());
    }

    let write = write.build();
    if transaction.weight() + write.weight() > raft_store::limits::COMMAND_BYTES / 2 {
        return false;
    }

    transaction.compares.extend(write.compares);
    transaction.ops.extend(write.ops);
    true
}

/// Writes events in the background, so that they do not delay the changes that they report.
async fn record_events(cluster: Arc<Cluster>, mut event_receiver: mpsc::Receiver<EventRecord>) {
    let mut events = Vec::new();
    while event_receiver.recv_many(&mut events, EVENT_BATCH_LEN).await > 0 {
        Report::send_all(events.drain(..).map(|event| report(&event)).collect(), &cluster).await;
    }
}
