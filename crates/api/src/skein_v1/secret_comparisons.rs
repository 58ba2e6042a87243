//! Bodies of `POST secret-comparisons`, with which `skein cluster apply` finds out whether a secret has changed.

use serde::{Deserialize, Serialize};

use super::backups::BackupCredentials;
use super::notifications::WebhookTarget;

/// The request. It has no `Debug`, so that it cannot be logged.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SecretSetting {
    Receiver { name: String, target: WebhookTarget },
    Heartbeat(WebhookTarget),
    Backups(BackupCredentials),
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SecretComparison {
    pub is_same: bool,
}
