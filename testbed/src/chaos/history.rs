//! The recorded requests and responses of a chaos run, which can be saved and checked again. Times are
//! microseconds since the start. Each value written to a key is unique, and 0 means absent.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    pub seed: u64,
    pub hosts: usize,
    /// Watches start after this revision. No key was written before it.
    #[serde(rename = "began")]
    pub start_revision: u64,
    pub calls: Vec<Call>,
    pub lists: Vec<List>,
    pub watches: Vec<Watch>,
    pub faults: Vec<(u64, String)>,
}

/// One request for one key, with its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    pub host: usize,
    pub key: u64,
    #[serde(rename = "ask")]
    pub request: Request,
    #[serde(rename = "told")]
    pub outcome: Outcome,
    pub called: u64,
    pub returned: u64,
}

/// A violation quotes its call with the field names of the history file, where it can be looked up.
impl fmt::Debug for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call")
            .field("host", &self.host)
            .field("key", &self.key)
            .field("ask", &self.request)
            .field("told", &self.outcome)
            .field("called", &self.called)
            .field("returned", &self.returned)
            .finish()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// A linearizable read.
    Read,
    Create(u64),
    /// An unconditional write.
    Write(u64),
    /// A compare-and-swap. Succeeds only if the key is still at the revision at which it had the value `expected`.
    Swap {
        expected: u64,
        new: u64,
    },
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The request succeeded. `revision` is the object's, or 0 if the response had none.
    Done {
        value: u64,
        revision: u64,
    },
    /// 404.
    Absent,
    /// 409.
    Conflict,
    /// The request was never sent, or the agent reported that it had no effect.
    Nothing,
    Unknown,
}

/// A list of all keys at one agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct List {
    pub host: usize,
    /// The request allowed a stale response.
    pub stale: bool,
    /// The minimum revision requested, which is the latest that the client had seen at any agent; 0 for no minimum.
    #[serde(default)]
    pub at_least: u64,
    /// The agent warned that its latest changes may be missing, because no leader had confirmed them since it started
    /// (docs/decisions/0102).
    #[serde(default, rename = "unsure")]
    pub has_warning: bool,
    #[serde(rename = "at")]
    pub revision: u64,
    /// Key, value, revision.
    pub items: Vec<(u64, u64, u64)>,
    pub called: u64,
    pub returned: u64,
}

/// One watch at one agent.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Watch {
    pub host: usize,
    pub from: u64,
    #[serde(rename = "told")]
    pub events: Vec<Event>,
    /// The latest bookmark, if no event followed it.
    pub bookmark: Option<u64>,
    /// The code of the error that ended the watch, and when it was received.
    #[serde(default)]
    pub error: Option<(u64, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    pub revision: u64,
    pub key: u64,
    /// `None` for a deletion.
    pub value: Option<u64>,
    pub time: u64,
}
