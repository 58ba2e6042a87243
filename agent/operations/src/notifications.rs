//! Notifications: the leader tells webhooks when a problem of the cluster begins and ends (docs/operate/notifications.md).
//!
//! [`sources`] finds the problems, and [`planner`] decides what is queued and sent. This module drives them. All that a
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
pub mod delivery;
mod formats;
mod heartbeat;
mod planner;
pub mod queue;
pub mod settings;
mod sources;

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::subscriptions::Stopped;
use agent_cluster::store::{PrefixChanges, Subscription};
use agent_cores::timing;
use agent_objects::objects::Objects;
use api::typed::Secret;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use raft_store::{Epoch, Transaction, View};
use tracing::{debug, info, warn};

use planner::{Delivery, Now, Outcome, Planner};
use sources::Sources;

/// The shortest time between two plans that changes of objects cause, so that a burst of them costs one.
const MIN_INTERVAL_MS: u64 = 250;
/// The longest time between two plans. Certificates expire and backups become overdue without any write.
const MAX_INTERVAL_MS: u64 = 60_000;
const WRITE_RETRY_MS: u64 = 1_000;

/// Runs on the leader until the store stops.
pub async fn lead(objects: &Objects, epoch: Epoch) {
    tokio::select! {
        _ = notify(objects, epoch) => {}
        _ = heartbeat::run(&objects.keys) => {}
    }
}

/// Follows no object while there is no receiver.
async fn notify(objects: &Objects, epoch: Epoch) -> Result<(), Stopped> {
    loop {
        subscribe(objects).wait_for(has_work).await?;
        Driver::new(objects, epoch).run().await?;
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
    sources: Sources,
    planner: Planner,
    /// At most one for each receiver.
    deliveries: FuturesUnordered<BoxFuture<'a, Outcome>>,
}

impl<'a> Driver<'a> {
    fn new(objects: &'a Objects, epoch: Epoch) -> Driver<'a> {
        Driver {
            objects,
            epoch,
            sources: Sources::new(),
            planner: Planner::default(),
            deliveries: FuturesUnordered::new(),
        }
    }

    /// Returns once there is no work left.
    async fn run(mut self) -> Result<(), Stopped> {
        let mut changes = Sources::subscribe(subscribe(self.objects));
        let mut own_keys = PrefixChanges::watching([settings::RECEIVER_PREFIX, queue::PREFIX]);
        let mut planned_ms = 0;
        let mut due_ms = 0;

        loop {
            let view = changes.view();
            if !has_work(&view) {
                return Ok(());
            }

            let have_sources_changed = self.sources.advance_to(&view);
            if own_keys.poll_changed(&view) || have_sources_changed {
                due_ms = due_ms.min(planned_ms + MIN_INTERVAL_MS);
            }

            if clock::millis() >= due_ms {
                planned_ms = clock::millis();
                due_ms = self.step(&view).await.min(planned_ms + MAX_INTERVAL_MS);
            }

            let pause = Duration::from_millis(due_ms.saturating_sub(clock::millis()));
            tokio::select! {
                changed = changes.changed() => changed?,
                Some(outcome) = self.deliveries.next() => {
                    self.planner.record(outcome, clock::millis());
                    due_ms = 0;
                }
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Makes a plan and carries it out. Returns when the next one is due.
    async fn step(&mut self, view: &View) -> u64 {
        self.read_certificates(view).await;

        let now = Now { monotonic_ms: clock::millis(), wall: clock::agreed() };
        let plan = self.planner.plan(view, &self.sources.observe(view, now.wall), now);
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

    /// Without the keys, the other problems are still reported.
    async fn read_certificates(&mut self, view: &View) {
        if !self.sources.has_unread_certificates() {
            return;
        }

        let cipher = tokio::time::timeout(timing::REQUEST_DEADLINE.get(), self.objects.cipher(Secret::KIND));
        if let Ok(Ok(cipher)) = cipher.await {
            self.sources.read_certificates(view, &cipher);
        }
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

    Outcome { receiver_id: receiver.id, key, error: result.err().map(|error| error.to_string()) }
}
