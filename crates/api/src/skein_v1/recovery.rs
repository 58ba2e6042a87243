//! Bodies of the routes that recover from quorum loss, and that schedule and restore snapshots.

use serde::{Deserialize, Serialize};

use super::ScheduleChange;

/// The header that carries the recovery key in a restore request.
pub const RECOVERY_KEY_HEADER: &str = "skein-recovery-key";

/// A surviving node's report on its store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survivor {
    pub name: String,
    /// The cluster epoch that it belongs to.
    pub epoch: u64,
    /// It is in contact with a leader that a majority has confirmed.
    pub led: bool,
    /// Term and index of the last entry of its log.
    pub last: (u64, u64),
    /// Its commit index.
    pub commit: u64,
    /// The node that it knows to have claimed the next epoch. Itself, if it is about to start that epoch.
    #[serde(default)]
    pub awaits: Option<Claimant>,
    /// When and why its last attempt to start an epoch failed.
    #[serde(default)]
    pub failed: Option<String>,
    /// Its cluster's past recoveries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recoveries: Vec<RecoveryRecord>,
}

/// The node that was told to start the new epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claimant {
    pub name: String,
    /// The epoch that it starts, which is unique to it.
    pub epoch: u64,
}

/// How a cluster epoch started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The number of recoveries, including this one.
    pub number: u64,
    /// The node whose log was used. `last` is the term and index of that log's last entry.
    pub from: String,
    pub last: (u64, u64),
    pub lost: Vec<String>,
}

impl RecoveryRecord {
    /// The voters that could continue the older epoch: those that were not declared lost and did not start
    /// this epoch, if they are a majority. `voters` holds the voter sets known to a node with newer entries,
    /// each of which needs a majority.
    pub fn surviving_majority(&self, voters: &[Vec<String>]) -> Option<Vec<String>> {
        let survives = |name: &&String| **name != self.from && !self.lost.contains(name);
        let survivors = |set: &Vec<String>| set.iter().filter(survives).cloned().collect::<Vec<_>>();
        let has_majority = voters.iter().all(|set| survivors(set).len() * 2 > set.len());
        has_majority.then(|| voters.first().map(survivors)).flatten()
    }
}

/// The recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The survivor whose log is used.
    pub best: Survivor,
    /// The entries at the end of its log that it does not know to be committed. They are kept, which clients
    /// may not expect.
    pub unconfirmed: u64,
    /// All nodes that responded.
    pub survivors: Vec<Survivor>,
    /// The members that are left out of the new epoch.
    pub lost: Vec<String>,
    /// The non-voters that did not respond. They join later, unless they are told to start their own epoch.
    pub silent: Vec<String>,
}

/// How often backups are created, and how many are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule {
    /// Seconds between backups. 0 disables them.
    pub every_s: u64,
    pub keep: usize,
}

impl Default for Schedule {
    fn default() -> Schedule {
        Schedule { every_s: 12 * 3600, keep: 5 }
    }
}

impl Schedule {
    /// Applies a change by an operator. `every` may be `off`, and omitted fields keep their value.
    pub fn with_change(self, change: &ScheduleChange) -> Result<Schedule, String> {
        let mut new = self;
        if let Some(text) = change.every.as_deref() {
            new.every_s = if text == "off" { 0 } else { parse_interval(text)? };
        }
        if let Some(keep) = change.keep {
            new.keep = keep as usize;
        }
        if !(1..=1_000).contains(&new.keep) {
            return Err(format!("cannot keep {} snapshots: use a number from 1 to 1000", new.keep));
        }

        Ok(new)
    }
}

/// Parses an interval, which is one word and a positive number of whole minutes.
fn parse_interval(text: &str) -> Result<u64, String> {
    let invalid = || format!("invalid interval \"{text}\": use a value such as 30m, 6h, 1d or off");
    let interval = crate::duration::parse(text).ok_or_else(invalid)?;

    let is_whole_minutes = interval.as_secs() % 60 == 0 && interval.subsec_nanos() == 0;
    if text.contains(' ') || !interval.is_positive() || !is_whole_minutes {
        return Err(invalid());
    }

    Ok(interval.as_secs().unsigned_abs())
}
