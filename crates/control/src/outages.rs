//! Tracks how long the current leader has seen each node unreachable.

use std::cell::RefCell;
use std::collections::BTreeMap;

use api::Object;
use api::typed::Node;
use raft_store::Change;

use crate::health::Health;
use crate::key::ObjectKey;

/// Since when this leader has seen each node unreachable without interruption, in monotonic milliseconds. A new leader starts from zero.
#[derive(Debug, Default)]
pub struct Outages(RefCell<BTreeMap<String, u64>>);

impl Outages {
    /// Must observe every change, because a node can renew its leases even if it is healthy only briefly.
    pub fn observe(&mut self, change: &Change) {
        let start_times = self.0.get_mut();
        if !start_times.is_empty()
            && ObjectKey::parse(change.key()).is_some_and(|(_, kind)| kind == Node::KIND)
            && let Some(node) = change.after.as_ref().and_then(|entry| Object::from_slice(entry.value()).ok())
            && Health::of(&node) == Health::Healthy
        {
            start_times.remove(node.name());
        }
    }

    /// How long a node has been unreachable. The first call starts the timer.
    pub fn elapsed_millis(&self, node: &str, now: u64) -> u64 {
        now.saturating_sub(*self.0.borrow_mut().entry(node.into()).or_insert(now))
    }
}
