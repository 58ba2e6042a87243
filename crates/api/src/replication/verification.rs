//! The part of a record that is about the comparison of the two copies. `control::replication::verification` decides.

use std::collections::BTreeSet;
use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::Record;

/// The current or the last comparison.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verification {
    /// The record's epoch at its start. Nodes take verifications in the order of `started_at`.
    pub id: u64,
    pub started_at: Timestamp,
    /// A user has asked for it, so it precedes the monthly ones.
    pub is_requested: bool,
    pub checked_bytes: u64,
    pub differences: Differences,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<VerificationEnd>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationEnd {
    pub time: Timestamp,
    pub outcome: VerificationOutcome,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum VerificationOutcome {
    Complete,
    Cancelled,
    Failed(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Differences {
    /// Includes what could not be read.
    pub bytes: u64,
    /// The nodes whose disk has reported read errors.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unreadable_on: BTreeSet<String>,
}

/// Lasts until a copy is replaced, or a complete verification finds no difference.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mismatch {
    pub differences: Differences,
    /// The primary's node, once a user has chosen its copy. A change of roles withdraws the choice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
}

impl fmt::Display for Differences {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the copies differ in {} KiB", self.bytes >> 10)?;
        for node in &self.unreadable_on {
            write!(f, ", and the disk of {node} has read errors")?;
        }

        Ok(())
    }
}

impl Verification {
    pub fn percent_of(&self, size: u64) -> u64 {
        (self.checked_bytes.saturating_mul(100) / size.max(1)).min(100)
    }

    pub fn outcome(&self) -> Option<&VerificationOutcome> {
        self.end.as_ref().map(|end| &end.outcome)
    }
}

impl Record {
    pub fn pending_verification(&self) -> Option<&Verification> {
        self.verification.as_ref().filter(|verification| verification.end.is_none())
    }

    /// Whether the copies differ, and a user has chosen the primary.
    pub fn is_primary_chosen(&self) -> bool {
        self.mismatch.as_ref().is_some_and(|mismatch| mismatch.keep.as_ref() == Some(&self.primary.node))
    }
}
