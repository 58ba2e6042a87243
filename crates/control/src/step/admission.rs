//! The admission state that a reconciliation reads ([`Tickets`]) and returns ([`Notes`]).

use std::collections::BTreeMap;
use std::fmt;

use api::Object;
use api::kinds::Kind;

use super::EventRecord;

pub type Fingerprint = [u8; 32];

/// An object to send to the webhooks. The agent returns the result with [`crate::Control::record_admission`].
#[derive(Debug)]
pub struct Request {
    pub id: u64,
    /// The kind of the object whose controller creates it.
    pub owner: &'static Kind,
    pub kind: &'static Kind,
    pub object: Object,
}

/// Why a pod's replacement cannot be created now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// A webhook has not answered yet, or the controller has not got to this pod.
    Undecided,
    /// Admission rejects it.
    Refused(String),
    /// Its StatefulSet waits for a lower ordinal, which is expected to become available soon.
    Starting(String),
    /// Its StatefulSet waits for a lower ordinal, with no end in sight.
    Blocked(String),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::Undecided => f.write_str("it has not been admitted yet"),
            Obstacle::Refused(why) | Obstacle::Starting(why) | Obstacle::Blocked(why) => f.write_str(why),
        }
    }
}

/// What admission did in one step.
#[derive(Debug, Default)]
pub struct Notes {
    pub refusal: Option<String>,
    /// The step waits for a webhook's response, or for a change of the namespace's limits.
    pub is_waiting: bool,
    /// No further object can be admitted in this step.
    pub is_stalled: bool,
    pub event: Option<EventRecord>,
    /// The tickets that are used up if the step is applied.
    pub redeemed: Vec<u64>,
    /// The tickets that the step has matched to an object.
    pub matched: Vec<u64>,
    /// The tickets that have approved a replacement, which the step may still create.
    pub reserved: Vec<u64>,
    pub requests: Vec<(Ticket, Request)>,
    /// The namespace whose limits or policy caused the refusal.
    pub limited_by: Option<String>,
}

impl Notes {
    pub fn is_held_back(&self) -> bool {
        self.is_waiting || self.refusal.is_some()
    }

    /// Why the last object was not admitted.
    pub fn obstacle(&self) -> Obstacle {
        self.refusal.clone().map_or(Obstacle::Undecided, Obstacle::Refused)
    }

    /// Waits for a change of the namespace's limits, without reporting a refusal.
    pub fn wait_for_limits(&mut self, namespace: &str) {
        self.is_waiting = true;
        self.limited_by = Some(namespace.into());
        self.is_stalled = true;
    }

    pub fn refuse(&mut self, namespace: &str, message: String) {
        self.refusal = Some(message);
        self.limited_by = Some(namespace.into());
        self.is_stalled = true;
    }
}

#[derive(Debug)]
pub struct Ticket {
    pub fingerprint: Fingerprint,
    pub owner: OwnerVersion,
    /// The object as the webhooks returned it, and until when it may be used.
    pub admitted: Option<(Object, u64)>,
}

/// An owner's UID and generation. A rejection applies only to that version of the template.
type OwnerVersion = (String, i64);

#[derive(Debug)]
pub struct Refusal {
    pub message: String,
    pub backoff_ms: u64,
    pub retry_at: u64,
}

/// The state of one work item.
#[derive(Debug, Default)]
pub struct Tickets {
    pub by_id: BTreeMap<u64, Ticket>,
    /// A node's work item admits the pods of several owners.
    pub refusals: BTreeMap<OwnerVersion, Refusal>,
    /// The message of the last event.
    pub last_event_message: Option<String>,
}

impl Tickets {
    pub const NONE: &Tickets =
        &Tickets { by_id: BTreeMap::new(), refusals: BTreeMap::new(), last_event_message: None };
}
