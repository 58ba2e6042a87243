//! Bodies of the routes below `/notifications`.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Where requests are sent. It has no `Debug`, because its URL and its token are secret.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct WebhookTarget {
    pub url: String,
    /// Sent as a bearer token, unless it is empty.
    pub token: String,
    /// PEM certificates, which replace those that the node trusts.
    pub ca_certificate: String,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum NotificationFormat {
    #[default]
    Json,
    Slack,
    Ntfy,
}

impl NotificationFormat {
    pub fn as_str(self) -> &'static str {
        match self {
            NotificationFormat::Json => "json",
            NotificationFormat::Slack => "slack",
            NotificationFormat::Ntfy => "ntfy",
        }
    }
}

/// `PUT notifications/receivers/NAME`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReceiverRequest {
    pub target: WebhookTarget,
    pub format: NotificationFormat,
    /// Allows changing an existing receiver, which keeps its pending messages.
    pub replace: bool,
}

/// `PUT notifications/heartbeat`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HeartbeatRequest {
    pub target: WebhookTarget,
    pub every_seconds: u64,
}

/// The response of `GET notifications`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NotificationStatus {
    pub receivers: Vec<ReceiverStatus>,
    pub heartbeat: Option<HeartbeatStatus>,
    /// The problems that have been announced and are not resolved, one sentence each.
    pub problems: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReceiverStatus {
    pub name: String,
    pub format: String,
    /// The scheme, host and port of its URL.
    pub origin: String,
    /// The number of messages that it has not accepted yet.
    pub pending: usize,
    /// Absent if the last delivery succeeded.
    pub failure: Option<DeliveryFailure>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryFailure {
    /// The first of the failed attempts.
    pub since: Timestamp,
    /// The error of the last one.
    pub error: String,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct HeartbeatStatus {
    pub origin: String,
    pub every_seconds: u64,
}

/// The response of `POST notifications/receivers/NAME/test` and `POST notifications/heartbeat/test`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TestDelivery {
    /// The node that sent the request.
    pub node: String,
    pub error: Option<String>,
}
