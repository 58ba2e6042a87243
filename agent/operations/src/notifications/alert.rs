//! Alerts, and the messages that announce their beginning and their end. Their JSON is both stored and sent.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The longest summary, and the longest delivery error.
const MAX_TEXT_BYTES: usize = 600;

/// In the order in which alerts are announced, so that those which tenants can cause never delay the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AlertName {
    NodeDown,
    NodeUnfit,
    BackupFailed,
    VolumeDegraded,
    CredentialExpiring,
    CertificateExpiring,
    VolumeFull,
    VolumeUnverified,
    RolloutFailed,
    /// Sent on request, and never stored.
    Test,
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
    /// A new reason is announced, but a new summary alone is not.
    pub reason: String,
    /// What is wrong, on one line.
    pub summary: String,
}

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
        let alert = Alert {
            id: AlertId { name: AlertName::Test, subject: format!("receiver/{receiver}") },
            reason: "Requested".into(),
            summary: "This is a test from 'skein notifications test'. Nothing is wrong.".into(),
        };

        Message { id, alerts: vec![Change { status: Status::Firing, time: whole_seconds(now), alert }] }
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
