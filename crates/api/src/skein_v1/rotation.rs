//! Bodies of the routes that replace the cluster's CA, token key and data keys.

use serde::{Deserialize, Serialize};

use super::CredentialInfo;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RotationAction {
    /// Introduce new keys, and keep accepting the old ones.
    Start,
    /// Stop accepting the old keys.
    Finish,
    /// Replace compromised keys and the recovery key at once.
    Replace,
}

/// Request of `POST rotation`.
#[derive(Debug, Serialize, Deserialize)]
pub struct RotationRequest {
    pub action: RotationAction,
}

/// Response of `POST rotation`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RotationAccepted {
    /// The new recovery key, after [`RotationAction::Replace`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recovery_key: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RotationPhase {
    /// The old keys sign, and nodes and pods learn the new ones.
    Publish,
    /// The new keys sign. Certificates and tokens are renewed, and Secrets are encrypted again.
    Renew,
    /// Both sets of keys are accepted, until an operator finishes the rotation.
    Overlap,
    /// Nodes drop the old keys, and what those have signed is revoked.
    Retire,
    Done,
}

/// Response of `GET rotation`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RotationStatus {
    /// Absent if the keys were never rotated.
    pub phase: Option<RotationPhase>,
    /// The old keys were replaced without an overlap.
    pub compromised: bool,
    /// Live nodes that have not confirmed the phase.
    pub pending_nodes: Vec<String>,
    /// Namespaces whose `kube-root-ca.crt` lacks the new CA.
    pub pending_namespaces: Vec<String>,
    /// Nodes that are down or stale, and still have earlier keys. No phase waits for them.
    pub absent_nodes: Vec<String>,
    /// Present during the overlap, and once compromised keys have been replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub predating: Option<Predating>,
}

/// What is older than the new keys. Namespaced objects are listed as `NAMESPACE/NAME`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Predating {
    pub credentials: Vec<CredentialInfo>,
    /// Whether administrator certificates without a record are still accepted.
    pub legacy_credentials: bool,
    /// Pods that have the CA mounted.
    pub pods: Vec<String>,
    /// Secrets that hold a service account token.
    pub token_secrets: Vec<String>,
    /// All other Secrets.
    pub secrets: Vec<String>,
    /// Users with a password for the registry.
    pub password_users: Vec<String>,
    /// The location of the backup repository.
    pub backup_repository: Option<String>,
    /// The receivers of notifications, whose URLs and tokens are credentials.
    pub notification_receivers: Vec<String>,
    /// The scheme and host of the heartbeat's URL.
    pub heartbeat: Option<String>,
}
