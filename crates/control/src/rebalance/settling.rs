//! Tracks which nodes have been healthy for long enough to receive pods. Times are monotonic milliseconds.

use std::collections::BTreeMap;

use api::Object;
use api::typed::Node;
use raft_store::Change;

use crate::conditions;
use crate::health::Health;
use crate::step::Context;

/// A node that dies after less than this many waiting times is flapping, and waits twice as long the next time.
const STABLE_AFTER_WAITS: u64 = 12;
const MAX_DOUBLINGS: u32 = 8;
/// How long a settled node remains a target for Deployments that cannot move yet.
const MAX_DEFERRAL_MS: u64 = 3_600_000;

/// Whether pods may move to or from a node.
pub fn is_usable(node: &Object) -> bool {
    conditions::is_true(node, "Ready")
        && !Node::of(node).spec().unschedulable()
        && !node.is_deleting()
        && !api::members::is_witness(node)
        && api::fitness::start_failure(node).is_none()
}

#[derive(Debug, Default)]
struct Record {
    /// Since when the node has been usable without interruption.
    usable_since: Option<u64>,
    /// The node became unusable after the last update, even if it has recovered since.
    was_interrupted: bool,
    /// The node died after the last update.
    has_died: bool,
    /// When it first became usable after its last death.
    returned_at: Option<u64>,
    /// The number of its deaths in quick succession.
    deaths: u32,
    /// It has received its share since it last became usable.
    is_balanced: bool,
}

impl Record {
    fn wait_ms(&self, delay: u64) -> u64 {
        delay.saturating_mul(1 << self.deaths.saturating_sub(1).min(MAX_DOUBLINGS))
    }

    /// When the node may receive pods, if it is waiting for any.
    fn settled_at(&self, delay: u64) -> Option<u64> {
        Some(self.usable_since.filter(|_| !self.is_balanced)?.saturating_add(self.wait_ms(delay)))
    }
}

#[derive(Debug, Default)]
pub struct Settling(BTreeMap<String, Record>);

impl Settling {
    /// Must observe every change of a Node, so that brief failures count. Returns whether an update is needed.
    pub fn observe(&mut self, change: &Change) -> bool {
        let node = change.after.as_ref().and_then(|entry| Object::from_slice(entry.value()).ok());
        let Some(node) = node else { return true };
        let Some(record) = self.0.get_mut(node.name()) else { return true };

        record.was_interrupted |= !is_usable(&node) && record.usable_since.is_some();
        record.has_died |= Health::of(&node) == Health::Dead && record.returned_at.is_some();
        record.was_interrupted || record.has_died || is_usable(&node) != record.usable_since.is_some()
    }

    /// Starts and stops the nodes' timers.
    pub fn update(&mut self, cx: &Context<'_>) {
        let now = cx.now.millis;
        let delay = super::setting(cx.view).after_seconds.saturating_mul(1_000);
        let mut previous_records = std::mem::take(&mut self.0);
        for (_, node) in cx.cache.of_kind(Node::KIND) {
            let mut record = previous_records.remove(node.name()).unwrap_or_default();
            if std::mem::take(&mut record.has_died) {
                let uptime = record.returned_at.take().map_or(0, |at| now - at);
                let stable_uptime =
                    delay.saturating_mul(STABLE_AFTER_WAITS).max(record.wait_ms(delay).saturating_mul(2));
                record.deaths = if uptime < stable_uptime { record.deaths.saturating_add(1) } else { 1 };
            }

            if std::mem::take(&mut record.was_interrupted) {
                record.usable_since = None;
            }

            if record.usable_since.is_none() && is_usable(node.object()) {
                record.usable_since = Some(now);
                record.is_balanced = false;
                record.returned_at.get_or_insert(now);
            }

            self.0.insert(node.name().into(), record);
        }
    }

    /// Makes every node a target again, once it has settled.
    pub fn reconsider_all(&mut self) {
        for record in self.0.values_mut() {
            record.is_balanced = false;
        }
    }

    /// The nodes that have settled and wait for pods.
    pub fn targets(&self, now: u64, delay: u64) -> Vec<String> {
        let settled =
            self.0.iter().filter(|(_, record)| record.settled_at(delay).is_some_and(|at| at <= now));
        settled.map(|(name, _)| name.clone()).collect()
    }

    /// The nodes that have settled, whether or not they have received their share of pods.
    pub fn settled_nodes(&self, now: u64, delay: u64) -> Vec<String> {
        let has_settled = |record: &Record| {
            record.usable_since.is_some_and(|since| since.saturating_add(record.wait_ms(delay)) <= now)
        };

        self.0.iter().filter(|(_, record)| has_settled(record)).map(|(name, _)| name.clone()).collect()
    }

    /// Records that nothing can move to these targets now. Returns whether some must be tried again.
    pub fn finish(&mut self, targets: &[String], now: u64, delay: u64, is_deferred: bool) -> bool {
        let mut needs_retry = false;
        for (_, record) in self.0.iter_mut().filter(|(name, _)| targets.contains(name)) {
            let is_recent = record.settled_at(delay).is_some_and(|at| now - at < MAX_DEFERRAL_MS);
            record.is_balanced = !(is_deferred && is_recent);
            needs_retry |= !record.is_balanced;
        }

        needs_retry
    }

    /// When the next node becomes a target.
    pub fn next_settled_at(&self, delay: u64) -> Option<u64> {
        self.0.values().filter_map(|record| record.settled_at(delay)).min()
    }
}
