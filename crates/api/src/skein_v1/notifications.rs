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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    /// Something works only in part, or will stop working.
    #[default]
    Warning,
    /// Something does not work.
    Critical,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// Which problems a receiver gets. The default is all of them. `PUT notifications/receivers/NAME/filter`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct AlertFilter {
    /// Unless it is empty, only the problems in these namespaces, and none of the nodes or the cluster.
    pub namespaces: Vec<String>,
    /// The lowest one.
    pub severity: Severity,
}

/// `PUT notifications/receivers/NAME/silence`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct SilenceRequest {
    /// Zero ends a silence.
    pub seconds: u64,
}

/// `PUT notifications/receivers/NAME`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ReceiverRequest {
    pub target: WebhookTarget,
    pub format: NotificationFormat,
    /// Allows changing an existing receiver, which keeps its pending messages.
    pub replace: bool,
    /// If it is absent, an existing receiver keeps its filter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<AlertFilter>,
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
    /// False from an agent that would ignore a filter.
    pub supports_filters: bool,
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
    /// Absent if it was added before 0.4.0, and so gets only the basic alerts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub filter: Option<AlertFilter>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub silenced_until: Option<Timestamp>,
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
