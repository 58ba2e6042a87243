//! Notifications: the leader tells webhooks when a problem of the cluster begins and ends (docs/operate/notifications.md).
//!
//! [`observations`] turns the list of problems into alerts, and [`planner`] decides what is queued and sent. This module drives them. All that a
//! receiver has been or is still to be told is in the store ([`queue`]), so the next leader continues from there.
//!
//! - Problems are compared with those announced. Events would expire, and say nothing when a problem ends. A
//!   message gets its ID when its group closes, so a receiver can discard repetitions.
//! - Each receiver has its own announced set and queue, so a new one learns of current problems without a
//!   special case.
//! - A full queue takes no more changes. Dropping the oldest could lose the only notice of a problem, whereas
//!   an unannounced change is found again.
//! - Receivers are store keys, because a role that may read everything must not read their URLs. So they
//!   cannot be applied from a manifest.
//! - A failed heartbeat is only logged, or an idle cluster would write.

pub mod alert;
mod basic_alerts;
mod confirmation;
pub mod delivery;
mod explanations;
mod formats;
mod heartbeat;
pub mod notices;
mod observations;
mod planner;
pub mod queue;
pub mod quorum_loss;
pub mod settings;

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::config::short_timers::Timer;
use agent_cluster::store::Subscription;
use agent_cluster::store::subscriptions::Stopped;
use agent_objects::objects::Objects;
use api::skein_v1::{Diagnosis, Health};
use diagnosis::Source;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raft_store::{Epoch, Transaction, View};
use tokio::sync::watch;
use tracing::{debug, info, warn};

use crate::problems::{Audience, Inspector, Reuse};
use planner::{Delivery, Now, Outcome, Planner};

/// The shortest time between two lists, so that a burst of changes costs one.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a list, as a multiple of the time that it has taken.
const PAUSE_FACTOR: u32 = 20;
/// The longest time between two lists, while there are problems and while there are none. Certificates expire and
/// requests fail without any write.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(10);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
const WRITE_RETRY_MS: u64 = 1_000;

/// `None` until this leader has made its first list.
type List = Option<Arc<Vec<Diagnosis>>>;

/// Runs on the leader until the store stops.
pub async fn lead(inspector: &Arc<Inspector>, epoch: Epoch) {
    tokio::select! {
        _ = notify(inspector, epoch) => {}
        _ = heartbeat::run(&inspector.objects.keys) => {}
    }
}

/// Lists no problems while there is no receiver.
async fn notify(inspector: &Arc<Inspector>, epoch: Epoch) -> Result<(), Stopped> {
    let objects = &inspector.objects;

    loop {
        subscribe(objects).wait_for(has_work).await?;

        let (sender, lists) = watch::channel(None);
        tokio::select! {
            () = keep_listing(inspector, sender) => {}
            result = Driver::new(objects, epoch).run(lists) => result?,
        }
    }
}

/// Never returns.
async fn keep_listing(inspector: &Arc<Inspector>, lists: watch::Sender<List>) {
    let mut changes = inspector.objects.store.objects();
    let core = |source: &dyn Source, now| diagnosis::survey(source, now, None);
    let mut is_failing = false;

    loop {
        changes.mark_unchanged();
        let mut pause = MIN_INTERVAL;
        let mut interval = MIN_INTERVAL;

        let result = inspector.run(Audience::Receivers, Reuse::Recent, core).await;
        if let Err(error) = &result
            && !is_failing
        {
            warn!(%error, "cannot list the problems for notifications; will retry");
        }
        is_failing = result.is_err();

        if let Ok(inspection) = result
            && !inspection.is_stale
        {
            let has_problems = inspection.result.iter().any(|entry| entry.health != Health::Unknown);
            interval = if has_problems { PROBLEM_INTERVAL } else { IDLE_INTERVAL };
            pause = (inspection.cost * PAUSE_FACTOR).clamp(MIN_INTERVAL, IDLE_INTERVAL);
            lists.send_replace(Some(Arc::new(inspection.result)));
        }

        tokio::time::sleep(pause).await;
        let _ = tokio::time::timeout(interval.saturating_sub(pause), changes.changed()).await;
    }
}

fn subscribe(objects: &Objects) -> Subscription {
    objects.store.subscribe().prefix(settings::RECEIVER_PREFIX).prefix(queue::PREFIX)
}

/// Whether there is a receiver, or the queue of a removed one.
fn has_work(view: &View) -> bool {
    let prefixes = [settings::RECEIVER_PREFIX, queue::PREFIX];
    prefixes.iter().any(|prefix| view.prefix(prefix.as_bytes(), None).next().is_some())
}

struct Driver<'a> {
    objects: &'a Objects,
    epoch: Epoch,
    planner: Planner,
    /// At most one for each receiver.
    deliveries: FuturesUnordered<BoxFuture<'a, Outcome>>,
}

impl<'a> Driver<'a> {
    fn new(objects: &'a Objects, epoch: Epoch) -> Driver<'a> {
        let planner = Planner::new(Timer::AlertWindow.get());
        Driver { objects, epoch, planner, deliveries: FuturesUnordered::new() }
    }

    /// Returns once there is no work left.
    async fn run(mut self, mut lists: watch::Receiver<List>) -> Result<(), Stopped> {
        let mut changes = subscribe(self.objects);

        loop {
            let view = changes.view();
            if !has_work(&view) {
                return Ok(());
            }

            let list = lists.borrow_and_update().clone();
            let due_ms = match list {
                Some(list) => self.step(&view, &list).await,
                None => u64::MAX,
            };
            drop(view);

            let pause = Duration::from_millis(due_ms.saturating_sub(clock::millis())).min(IDLE_INTERVAL);
            tokio::select! {
                changed = changes.changed() => changed?,
                Ok(()) = lists.changed() => {}
                Some(outcome) = self.deliveries.next() => self.planner.record(outcome, clock::millis()),
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Makes a plan and carries it out. Returns when the next one is due.
    async fn step(&mut self, view: &View, list: &[Diagnosis]) -> u64 {
        let now = Now { monotonic_ms: clock::millis(), wall: clock::agreed() };
        let plan = self.planner.plan(view, &observations::of(view, list, now.wall), now);
        for delivery in plan.deliveries {
            self.deliveries.push(deliver(self.objects, delivery).boxed());
        }

        let mut due_ms = plan.wake_ms.unwrap_or(u64::MAX);
        for transaction in plan.writes {
            if !write(self.objects, self.epoch, transaction).await {
                due_ms = due_ms.min(clock::millis() + WRITE_RETRY_MS);
            }
        }

        due_ms
    }
}

/// Returns whether the write was applied, and is in the local state.
async fn write(objects: &Objects, epoch: Epoch, transaction: Transaction) -> bool {
    match objects.store.transact(transaction, Some(epoch)).await {
        Ok(revision) => objects.store.view_at_least(revision).await.is_some(),
        Err(error) => {
            debug!(%error, "cannot update the queue of notifications");
            false
        }
    }
}

async fn deliver(objects: &Objects, Delivery { receiver, key, message }: Delivery) -> Outcome {
    let result = delivery::send_message(&objects.keys, &receiver, &message).await;
    match &result {
        Ok(()) => info!(receiver = receiver.name, id = message.id, "notification delivered"),
        Err(error) => warn!(receiver = receiver.name, %error, "cannot deliver a notification; will retry"),
    }

    let error = result.err();
    let is_refusal = error.as_ref().is_some_and(delivery::DeliveryError::is_about_content);

    Outcome { receiver_id: receiver.id, key, error: error.map(|error| error.to_string()), is_refusal }
}
