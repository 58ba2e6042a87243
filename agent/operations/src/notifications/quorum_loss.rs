//! Tells the receivers of a lost quorum once it has returned. No leader has seen that problem, so it is on no list.

use agent_cluster::store::TransactionBuilder;
use api::skein_v1::{ClusterPart, Severity};
use control::features;
use jiff::Timestamp;
use raft_store::View;

use super::alert::{Alert, AlertId, AlertName, Change, Status, whole_seconds};
use super::notices;

/// A time without a leader, as one voter has seen it.
pub struct QuorumLoss {
    pub started_at: Timestamp,
    pub ended_at: Timestamp,
    pub missing_voters: Vec<String>,
}

impl QuorumLoss {
    /// Adds its beginning and its end to each receiver's open group. The transaction then fails if one of those has
    /// changed since `view`.
    pub fn announce(&self, transaction: TransactionBuilder, view: &View) -> TransactionBuilder {
        if view.version() < features::ALL_ALERTS {
            return transaction;
        }

        let changes = [(Status::Firing, self.started_at), (Status::Resolved, self.ended_at)]
            .map(|(status, time)| Change { status, time: whole_seconds(time), alert: self.alert() });
        notices::announce(transaction, view, &changes, self.ended_at)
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
