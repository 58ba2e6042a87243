//! The record of a node in a drill. It exists from before its drill takes effect until its node has returned, and expires
//! if the node never does.

use std::time::Duration;

use agent_cluster::clock;
use agent_cluster::store::read_json;
use api::skein_v1::{DRILL_DELAY, Drill};
use netfabric::drill::StopToken;
use raft_store::View;
use serde::{Deserialize, Serialize};

/// Followed by the node's name.
pub const PREFIX: &str = "c/drills/";

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub drill: Drill,
    /// Never sent to clients.
    pub stop_token: StopToken,
}

impl Record {
    /// The drill with its remaining time, by this node's wall clock.
    pub fn current(&self) -> Drill {
        let elapsed =
            Duration::try_from(clock::wall().duration_since(self.drill.started)).unwrap_or_default();
        self.with_remaining(self.duration().saturating_sub(elapsed))
    }

    pub fn is_running(&self) -> bool {
        self.current().remaining_seconds > 0
    }

    pub fn with_remaining(&self, time: Duration) -> Drill {
        let seconds = u64::try_from(time.as_millis().div_ceil(1_000)).unwrap_or(u64::MAX);
        Drill { remaining_seconds: seconds.min(self.drill.seconds), ..self.drill.clone() }
    }

    /// The time from its admission to its end.
    pub fn duration(&self) -> Duration {
        DRILL_DELAY.saturating_add(Duration::from_secs(self.drill.seconds))
    }
}

pub fn key(node: &str) -> String {
    format!("{PREFIX}{node}")
}

pub fn all(view: &View) -> Vec<Record> {
    view.prefix(PREFIX.as_bytes(), None).filter_map(read_json).collect()
}

pub fn of_node(view: &View, node: &str) -> Option<Record> {
    view.get(key(node).as_bytes()).and_then(read_json)
}
