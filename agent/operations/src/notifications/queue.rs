//! What the store holds for one receiver: the alerts that are announced to it, and the messages that it has yet to accept.
//!
//! Only the leader writes these keys, except for [notices](super::notices).
//! A restore of the cluster drops them, so the problems of that time are announced again.

use std::collections::BTreeMap;

use agent_cluster::store::{get_json, read_json};
use api::skein_v1::DeliveryFailure;
use raft_store::{Revision, View};

use super::alert::{Alert, AlertId, Change, Message};
use super::settings::Receiver;

/// A receiver's ID follows.
pub const PREFIX: &str = "c/notifications/";
/// The most complete messages that wait for a receiver.
pub const MAX_MESSAGES: usize = 100;
/// The most changes in a message.
pub const MAX_CHANGES: usize = 50;

/// The receivers whose last delivery has failed, by name.
pub fn failures(view: &View) -> Vec<(String, DeliveryFailure)> {
    let failure = |receiver: Receiver| Some((receiver.name, Queue::of(view, &receiver.id).failure()?));
    Receiver::all(view).into_iter().filter_map(failure).collect()
}

pub struct Queue<'a> {
    view: &'a View,
    prefix: String,
}

impl<'a> Queue<'a> {
    pub fn of(view: &'a View, receiver_id: &str) -> Queue<'a> {
        Queue { view, prefix: format!("{PREFIX}{receiver_id}/") }
    }

    pub fn owns(&self, key: &[u8]) -> bool {
        key.starts_with(self.prefix.as_bytes())
    }

    pub fn alert_key(&self, AlertId { name, subject }: &AlertId) -> String {
        format!("{}alerts/{name:?}/{subject}", self.prefix)
    }

    pub fn group_key(&self) -> String {
        format!("{}group", self.prefix)
    }

    /// Messages sort by the revision at which they were completed.
    pub fn message_key(&self, revision: Revision) -> String {
        format!("{}{:020}", self.message_prefix(), revision.0)
    }

    pub fn failure_key(&self) -> String {
        format!("{}failure", self.prefix)
    }

    fn message_prefix(&self) -> String {
        format!("{}messages/", self.prefix)
    }

    /// The alerts that are firing once the receiver has accepted all that is queued.
    pub fn announced(&self) -> BTreeMap<AlertId, Alert> {
        let prefix = format!("{}alerts/", self.prefix);
        let alerts = self.view.prefix(prefix.as_bytes(), None).filter_map(read_json::<Alert>);
        alerts.map(|alert| (alert.id.clone(), alert)).collect()
    }

    /// The changes that are being collected for the next message.
    pub fn group(&self) -> Vec<Change> {
        get_json(self.view, &self.group_key()).unwrap_or_default()
    }

    pub fn message_count(&self) -> usize {
        let prefix = self.message_prefix();
        self.view.prefix(prefix.as_bytes(), None).count()
    }

    /// The number of messages, including the one that is being collected.
    pub fn pending(&self) -> usize {
        self.message_count() + usize::from(!self.group().is_empty())
    }

    /// The oldest message, with its key.
    pub fn first_message(&self) -> Option<(String, Message)> {
        let prefix = self.message_prefix();
        let mut entries = self.view.prefix(prefix.as_bytes(), None);
        entries.find_map(|entry| Some((String::from_utf8_lossy(entry.key()).into_owned(), read_json(entry)?)))
    }

    pub fn failure(&self) -> Option<DeliveryFailure> {
        get_json(self.view, &self.failure_key())
    }
}
