//! Decides what is queued for each receiver, and what is sent when. It reads no clock and does no I/O.
//!
//! A change is stored as soon as it is noticed, in the receiver's open group. The group later becomes a message with an
//! ID, which is deleted only once the receiver has accepted it. A new leader loses nothing but timers.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use agent_cluster::store::TransactionBuilder;
use api::skein_v1::DeliveryFailure;
use control::features;
use jiff::Timestamp;
use raft_store::{Transaction, View};
use serde_json::json;

use super::alert::{
    Alert, AlertId, Change, Message, Observation, Observations, Status, one_line, whole_seconds,
};
use super::confirmation::{Confirmation, Confirmed};
use super::queue::{self, MAX_CHANGES, MAX_MESSAGES, Queue};
use super::settings::Receiver;

/// How long changes are collected for one message.
const GROUP_MS: u64 = 10_000;
/// A message that is refused for its content this often in a row is replaced by a short one.
const MAX_REFUSALS: u32 = 3;
/// The delay after a failed delivery. It doubles with each further one.
const FIRST_RETRY_MS: u64 = 1_000;
const MAX_RETRY_MS: u64 = 60_000;
/// The most keys of removed receivers that one write deletes.
const MAX_DELETIONS: usize = 1_000;

#[derive(Debug, Clone, Copy)]
pub struct Now {
    pub monotonic_ms: u64,
    pub wall: Timestamp,
}

#[derive(Default)]
pub struct Plan {
    pub writes: Vec<Transaction>,
    /// The outcome of each must be passed to [`Planner::record`].
    pub deliveries: Vec<Delivery>,
    /// When to plan again, if nothing changes.
    pub wake_ms: Option<u64>,
}

impl Plan {
    /// Whether a time has come. If not, the next plan is due then.
    fn is_due(&mut self, time_ms: u64, now: Now) -> bool {
        if time_ms > now.monotonic_ms {
            self.wake_ms = Some(self.wake_ms.map_or(time_ms, |wake_ms| wake_ms.min(time_ms)));
        }

        time_ms <= now.monotonic_ms
    }
}

pub struct Delivery {
    pub receiver: Receiver,
    /// The message's key in the store.
    pub key: String,
    pub message: Message,
}

pub struct Outcome {
    pub receiver_id: String,
    pub key: String,
    pub error: Option<String>,
    /// The receiver has objected to the message itself.
    pub is_refusal: bool,
}

/// The problems for one receiver. `None` means that an announced problem is neither resolved nor changed.
type Problems<'a> = BTreeMap<&'a AlertId, Option<Alert>>;

/// The timers of one leader.
pub struct Planner {
    confirmation: Confirmation,
    /// By the receiver's ID.
    progress: BTreeMap<String, Progress>,
}

#[derive(Default)]
struct Progress {
    group_since_ms: Option<u64>,
    attempt: Attempt,
    /// The number of failed attempts in a row.
    failures: u32,
    /// How often the oldest message has been refused for its content.
    refusals: u32,
    /// The receiver's sealed target at the last attempt. Every replacement changes it, because of the nonce.
    attempted_target: String,
}

/// The last attempt to deliver the oldest message.
#[derive(Default)]
enum Attempt {
    #[default]
    None,
    InFlight,
    /// It is not sent again while its deletion fails.
    Accepted {
        key: String,
    },
    Failed {
        error: String,
        retry_ms: u64,
    },
}

impl Planner {
    pub fn new(alert_window: Duration) -> Planner {
        Planner { confirmation: Confirmation::new(alert_window), progress: BTreeMap::new() }
    }

    pub fn plan(&mut self, view: &View, observations: &Observations, now: Now) -> Plan {
        let mut plan = Plan::default();
        let confirmed = self.confirmation.confirm(observations, now.monotonic_ms);
        plan.wake_ms = self.confirmation.next_change_ms(now.monotonic_ms);

        let receivers = Receiver::all(view);
        self.progress.retain(|id, _| receivers.iter().any(|receiver| receiver.id == *id));
        plan.writes.extend(delete_orphans(view, &receivers));

        for receiver in &receivers {
            // When the silence ends, the receiver gets the changes since its last message.
            let silence = receiver.silenced_until.map(|end| end.duration_since(now.wall).as_millis());
            let silence_ms = u64::try_from(silence.unwrap_or(0)).unwrap_or(0);
            if !plan.is_due(now.monotonic_ms.saturating_add(silence_ms), now) {
                continue;
            }

            let problems = select(view, receiver, &confirmed, observations);
            let progress = self.progress.entry(receiver.id.clone()).or_default();
            progress.collect(view, receiver, &problems, now, &mut plan);
            progress.deliver(view, receiver, now, &mut plan);
        }

        plan
    }

    pub fn record(&mut self, Outcome { receiver_id, key, error, is_refusal }: Outcome, now_ms: u64) {
        let Some(progress) = self.progress.get_mut(&receiver_id) else { return };
        let Some(error) = error else {
            progress.failures = 0;
            progress.refusals = 0;
            progress.attempt = Attempt::Accepted { key };
            return;
        };

        let delay_ms = (FIRST_RETRY_MS << progress.failures.min(16)).min(MAX_RETRY_MS);
        progress.failures = progress.failures.saturating_add(1);
        progress.refusals = if is_refusal { progress.refusals.saturating_add(1) } else { 0 };
        progress.attempt = Attempt::Failed { error: one_line(&error), retry_ms: now_ms + delay_ms };
    }
}

/// What one receiver should know.
fn select<'a>(
    view: &View,
    receiver: &Receiver,
    confirmed: &'a Confirmed,
    observations: &Observations,
) -> Problems<'a> {
    // An older leader could not read a queue with the newer alerts.
    let is_available = |alert: &&Alert| alert.id.name.is_basic() || view.version() >= features::ALL_ALERTS;
    let select = |alert: Option<&Alert>| receiver.select(alert.filter(is_available)?);
    let is_received = |id: &AlertId| select(observations.get(id).and_then(Observation::alert)).is_some();

    let mut problems = Problems::new();
    for (id, alert) in confirmed {
        let is_explained = match observations.get(id) {
            Some(Observation::Unsteady { explained_by: Some(explanation), .. }) => {
                explanation.is_covered(is_received)
            }
            _ => false,
        };

        problems.insert(id, if is_explained { None } else { select(alert.as_ref()) });
    }

    problems
}

impl Progress {
    /// Adds the changes to the open group, and turns that into a message when it is due.
    ///
    /// A change for which there is no space stays unannounced, and is found again later unless it has been undone.
    fn collect(&mut self, view: &View, receiver: &Receiver, problems: &Problems, now: Now, plan: &mut Plan) {
        let queue = Queue::of(view, &receiver.id);
        let mut group = queue.group();
        if group.is_empty() {
            self.group_since_ms = None;
        }

        let mut changes = changes(&queue.announced(), problems, whole_seconds(now.wall));
        changes.truncate(MAX_CHANGES.saturating_sub(group.len()));
        group.extend(changes.iter().cloned());
        if group.is_empty() {
            return;
        }

        let group_key = queue.group_key();
        let since_ms = *self.group_since_ms.get_or_insert(now.monotonic_ms);
        let is_complete = plan.is_due(since_ms + GROUP_MS, now) && queue.message_count() < MAX_MESSAGES;
        if is_complete {
            update_summaries(&mut group, problems);
        }

        let mut write =
            TransactionBuilder::new().expect_unchanged(&group_key, view.get(group_key.as_bytes()));
        for Change { status, alert, .. } in &changes {
            write = match status {
                Status::Firing => write.put(&queue.alert_key(&alert.id), json!(alert).to_string()),
                Status::Resolved => write.delete(&queue.alert_key(&alert.id)),
            };
        }

        if is_complete {
            let message = Message { id: format!("{}-{}", receiver.id, view.revision().0), alerts: group };
            let key = queue.message_key(view.revision());
            plan.writes.push(write.delete(&group_key).put(&key, json!(message).to_string()).build());
        } else if !changes.is_empty() {
            plan.writes.push(write.put(&group_key, json!(group).to_string()).build());
        }
    }

    /// Stores the outcome of the last attempt, and starts the next when it is due.
    fn deliver(&mut self, view: &View, receiver: &Receiver, now: Now, plan: &mut Plan) {
        let queue = Queue::of(view, &receiver.id);

        match &self.attempt {
            Attempt::InFlight => return,
            Attempt::Accepted { key } if view.get(key.as_bytes()).is_some() => {
                plan.writes.push(TransactionBuilder::new().delete(key).delete(&queue.failure_key()).build());
                return;
            }
            // The failures say nothing about the new settings.
            Attempt::Failed { .. } if self.attempted_target != receiver.sealed => {
                self.failures = 0;
                self.refusals = 0;
            }
            Attempt::Failed { error, retry_ms } => {
                plan.writes.extend(store_failure(&queue, error, now));
                if !plan.is_due(*retry_ms, now) {
                    return;
                }
            }
            Attempt::None | Attempt::Accepted { .. } => {}
        }

        self.attempt = Attempt::None;
        if let Some((key, message)) = queue.first_message() {
            self.attempt = Attempt::InFlight;
            self.attempted_target.clone_from(&receiver.sealed);

            // While the short form is refused too, the two take turns, in case the receiver is repaired.
            let is_short = self.refusals >= MAX_REFUSALS && (self.refusals - MAX_REFUSALS).is_multiple_of(2);
            let message = if is_short { message.shortened(&receiver.name) } else { message };
            plan.deliveries.push(Delivery { receiver: receiver.clone(), key, message });
        }
    }
}

/// What a problem affects becomes clear while its group is open.
fn update_summaries(group: &mut [Change], problems: &Problems) {
    for Change { alert, .. } in group.iter_mut().filter(|change| change.status == Status::Firing) {
        if let Some(Some(current)) = problems.get(&alert.id)
            && current.reason == alert.reason
        {
            alert.summary.clone_from(&current.summary);
        }
    }
}

/// What a receiver has to be told, the most important first.
fn changes(announced: &BTreeMap<AlertId, Alert>, problems: &Problems, time: Timestamp) -> Vec<Change> {
    let mut changes = Vec::new();

    for alert in problems.values().flatten() {
        let is_worse = |old: &Alert| old.severity.is_some() && alert.severity > old.severity;
        if announced.get(&alert.id).is_none_or(|old| old.reason != alert.reason || is_worse(old)) {
            changes.push(Change { status: Status::Firing, time, alert: alert.clone() });
        }
    }

    for alert in announced.values().filter(|alert| !problems.contains_key(&alert.id)) {
        changes.push(Change { status: Status::Resolved, time, alert: alert.clone() });
    }

    changes.sort_by(|first, second| first.alert.id.cmp(&second.alert.id));
    changes
}

/// The same error is written only once.
fn store_failure(queue: &Queue, error: &str, now: Now) -> Option<Transaction> {
    let stored = queue.failure();
    if stored.as_ref().is_some_and(|stored| stored.error == error) {
        return None;
    }

    let since = stored.map_or(whole_seconds(now.wall), |stored| stored.since);
    let failure = DeliveryFailure { since, error: error.into() };

    Some(TransactionBuilder::new().put(&queue.failure_key(), json!(failure).to_string()).build())
}

/// Deletes the queues of removed receivers.
fn delete_orphans(view: &View, receivers: &[Receiver]) -> Option<Transaction> {
    let queues: Vec<Queue> = receivers.iter().map(|receiver| Queue::of(view, &receiver.id)).collect();
    let entries = view.prefix(queue::PREFIX.as_bytes(), None);
    let orphans = entries.filter(|entry| !queues.iter().any(|queue| queue.owns(entry.key())));

    let mut write = TransactionBuilder::new();
    for entry in orphans.take(MAX_DELETIONS) {
        write = write.delete(&String::from_utf8_lossy(entry.key()));
    }

    let transaction = write.build();
    (!transaction.ops.is_empty()).then_some(transaction)
}
