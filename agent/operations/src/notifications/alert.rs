//! Alerts, and the messages that announce their beginning and their end. Their JSON is both stored and sent.

use std::collections::BTreeMap;

use api::skein_v1::Severity;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The longest summary, and the longest delivery error.
const MAX_TEXT_BYTES: usize = 600;

/// In the order in which alerts are announced, so that those which tenants can cause never delay the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlertName {
    /// Begins and ends in the same message.
    QuorumLost,
    NodeDown,
    NodeUnfit,
    ClusterDegraded,
    DiskFilling,
    NodeDegraded,
    BackupFailed,
    VolumeDegraded,
    CredentialExpiring,
    CertificateExpiring,
    VolumeFull,
    VolumeUnverified,
    RolloutFailed,
    WorkloadUnhealthy,
    JobUnhealthy,
    ClaimUnhealthy,
    RouteUnhealthy,
    ObjectUnhealthy,
    /// These three are sent once, and only for a stack with an update policy.
    UpdateAvailable,
    UpdateFailed,
    UpdateSucceeded,
    /// Sent instead of a message that the receiver refuses, and never stored.
    MessageRefused,
    /// Sent on request, and never stored.
    Test,
}

impl AlertName {
    /// Whether every receiver gets it. The others need a filter, and cluster version 7.
    pub fn is_basic(self) -> bool {
        use AlertName::*;

        match self {
            NodeDown | NodeUnfit | BackupFailed | VolumeDegraded | CredentialExpiring
            | CertificateExpiring | VolumeFull | VolumeUnverified | RolloutFailed | UpdateAvailable
            | UpdateFailed | UpdateSucceeded | MessageRefused | Test => true,
            QuorumLost | ClusterDegraded | DiskFilling | NodeDegraded | WorkloadUnhealthy | JobUnhealthy
            | ClaimUnhealthy | RouteUnhealthy | ObjectUnhealthy => false,
        }
    }
}

/// Identifies a problem from its beginning to its end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AlertId {
    pub name: AlertName,
    /// `KIND/NAME` or `KIND/NAMESPACE/NAME`.
    pub subject: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    #[serde(flatten)]
    pub id: AlertId,
    /// A new reason or a higher severity is announced, but a new summary alone is not.
    pub reason: String,
    /// What is wrong, on one line.
    pub summary: String,
    /// `None` for a receiver without a filter, as is the namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
}

impl Alert {
    pub fn new(id: AlertId, reason: &str, summary: &str) -> Alert {
        Alert { id, reason: reason.into(), summary: one_line(summary), severity: None, namespace: None }
    }

    pub fn with_severity(self, severity: Severity) -> Alert {
        Alert { severity: Some(severity), ..self }
    }

    /// The namespace of a cluster-wide subject is empty.
    pub fn in_namespace(self, namespace: &str) -> Alert {
        Alert { namespace: (!namespace.is_empty()).then(|| namespace.into()), ..self }
    }
}

/// For each cause of a problem, the alerts about the objects in its chain, from the root on. A receiver for one namespace
/// gets no alert about a node, but may get that about the workload between the node and a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation(Vec<Vec<AlertId>>);

impl Explanation {
    /// `None` unless every cause has an alert.
    pub fn new(causes: Vec<Vec<AlertId>>) -> Option<Explanation> {
        let is_complete = !causes.is_empty() && !causes.iter().any(Vec::is_empty);
        is_complete.then_some(Explanation(causes))
    }

    pub fn alerts(&self) -> impl Iterator<Item = &AlertId> {
        self.0.iter().flatten()
    }

    /// Whether a receiver learns of every cause, and so needs no alert about their effect.
    pub fn is_covered(&self, is_received: impl Fn(&AlertId) -> bool) -> bool {
        self.0.iter().all(|alerts| alerts.iter().any(&is_received))
    }
}

/// The state of a subject that is not known to be well.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    Problem(Alert),
    /// A state that routine operations pass through. It is a problem only if it lasts.
    Tentative(Alert),
    /// Like `Tentative`, but it may also come and go while the problem lasts, as in a crash loop.
    Unsteady {
        alert: Alert,
        explained_by: Option<Explanation>,
    },
    /// No problem begins with this state, but none has ended yet.
    Undecided,
}

impl Observation {
    pub fn alert(&self) -> Option<&Alert> {
        match self {
            Observation::Problem(alert)
            | Observation::Tentative(alert)
            | Observation::Unsteady { alert, .. } => Some(alert),
            Observation::Undecided => None,
        }
    }

    pub fn alert_mut(&mut self) -> Option<&mut Alert> {
        match self {
            Observation::Problem(alert)
            | Observation::Tentative(alert)
            | Observation::Unsteady { alert, .. } => Some(alert),
            Observation::Undecided => None,
        }
    }
}

pub type Observations = BTreeMap<AlertId, Observation>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Status {
    Firing,
    Resolved,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub status: Status,
    /// When the leader noticed it.
    pub time: Timestamp,
    #[serde(flatten)]
    pub alert: Alert,
}

/// A group of changes, oldest first. It never changes once it has an ID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub id: String,
    pub alerts: Vec<Change>,
}

impl Message {
    pub fn test(id: String, receiver: &str, now: Timestamp) -> Message {
        let alert_id = AlertId { name: AlertName::Test, subject: format!("receiver/{receiver}") };
        let summary = "This is a test from 'skein notifications test'. Nothing is wrong.";
        let alert = Alert::new(alert_id, "Requested", summary);

        Message { id, alerts: vec![Change { status: Status::Firing, time: whole_seconds(now), alert }] }
    }

    pub fn count(&self, status: Status) -> usize {
        self.alerts.iter().filter(|change| change.status == status).count()
    }

    /// A replacement that is short, and has no text that users wrote.
    pub fn shortened(&self, receiver: &str) -> Message {
        let firing_count = self.count(Status::Firing);
        let summary = format!(
            "A message was refused, in which {firing_count} problems began and {} ended. See 'skein why -A'.",
            self.count(Status::Resolved)
        );

        let id = AlertId { name: AlertName::MessageRefused, subject: format!("receiver/{receiver}") };
        let change = Change {
            status: if firing_count > 0 { Status::Firing } else { Status::Resolved },
            time: self.alerts.last().map_or(Timestamp::UNIX_EPOCH, |change| change.time),
            alert: Alert::new(id, "Refused", &summary),
        };
        Message { id: format!("{}-short", self.id), alerts: vec![change] }
    }
}

pub fn whole_seconds(time: Timestamp) -> Timestamp {
    Timestamp::from_second(time.as_second()).unwrap_or(time)
}

/// Shortens a text and replaces its line breaks and other control characters, so that it cannot pass for another alert.
pub fn one_line(text: &str) -> String {
    let is_special = |character: char| character.is_control() || character.is_whitespace();
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].replace(is_special, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_cut_at_a_character_and_has_one_line() {
        assert_eq!(one_line("a\r\nb\x1b\u{2028}c"), "a  b  c");
        assert_eq!(one_line(&format!("a{}", "é".repeat(MAX_TEXT_BYTES))).len(), MAX_TEXT_BYTES - 1);
    }
}
