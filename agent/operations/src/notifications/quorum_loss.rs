//! Tells the receivers of a lost quorum once it has returned. No leader has seen that problem, so it is on no list.

use agent_cluster::store::TransactionBuilder;
use api::skein_v1::{ClusterPart, Severity};
use control::features;
use jiff::Timestamp;
use raft_store::View;
use serde_json::json;

use super::alert::{Alert, AlertId, AlertName, Change, Status, whole_seconds};
use super::queue::{MAX_CHANGES, Queue};
use super::settings::Receiver;

/// A time without a leader, as one voter has seen it.
pub struct QuorumLoss {
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub missing_voters: Vec<String>,
}

impl QuorumLoss {
    /// Adds its beginning and its end to each receiver's open group. The transaction then fails if one of those has
    /// changed since `view`.
    pub fn announce(&self, mut transaction: TransactionBuilder, view: &View) -> TransactionBuilder {
        if view.version() < features::ALL_ALERTS {
            return transaction;
        }

        for receiver in Receiver::all(view) {
            let Some(alert) = receiver.select(&self.alert()) else { continue };
            let is_silenced = receiver.silenced_until.is_some_and(|end| end > self.ended_at);

            let queue = Queue::of(view, &receiver.id);
            let mut group = queue.group();
            group.push(Change {
                status: Status::Firing,
                time: whole_seconds(self.started_at),
                alert: alert.clone(),
            });
            group.push(Change { status: Status::Resolved, time: whole_seconds(self.ended_at), alert });
            if is_silenced || group.len() > MAX_CHANGES {
                continue;
            }

            let key = queue.group_key();
            transaction = transaction
                .expect_unchanged(&key, view.get(key.as_bytes()))
                .put(&key, json!(group).to_string());
        }

        transaction
    }

    fn alert(&self) -> Alert {
        let id = AlertId { name: AlertName::QuorumLost, subject: ClusterPart::Quorum.reference().path() };
        let summary = format!(
            "The cluster had no quorum, so it accepted no changes and replaced no pods. Unreachable voters: {}.",
            self.missing_voters.join(", ")
        );

        Alert::new(id, "NoQuorum", &summary).with_severity(Severity::Critical)
    }
}
