//! The stored record of the eviction pause, which lets the pause survive a change of leader.
//!
//! `agent_cores::liveness` decides when the pause starts and ends. The record is written only then.

use agent_cluster::clock;
use agent_cluster::store::{self, TransactionBuilder};
use raft_store::{Transaction, View};
use serde::{Deserialize, Serialize};

/// The record's key. It does not exist before the first pause.
pub const KEY: &str = "c/brake";

/// Stored in JSON.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictionPause {
    pub on: bool,
    /// The time of the last change, in Unix milliseconds. Failures before the end of a pause no longer count.
    pub since_ms: i64,
}

/// The stored record. `None` if evictions were never paused.
pub fn read_pause(view: &View) -> Option<EvictionPause> {
    store::get_json(view, KEY)
}

/// Whether the replacement of pods on dead nodes is paused.
pub fn is_on(view: &View) -> bool {
    read_pause(view).is_some_and(|pause| pause.on)
}

/// The stored form of a decision that is made now.
pub fn record(on: bool) -> Vec<u8> {
    serde_json::to_vec(&EvictionPause { on, since_ms: clock::agreed().as_millisecond() }).unwrap_or_default()
}

/// The transaction that stores the leader's decision.
pub fn decision_transaction(on: bool) -> Transaction {
    TransactionBuilder::new().put(KEY, record(on)).build()
}
