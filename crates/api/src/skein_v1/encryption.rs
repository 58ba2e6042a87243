//! Encryption of the traffic between the nodes' pods.

use serde::{Deserialize, Serialize};

/// Request of `PUT encryption`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct EncryptionRequest {
    pub action: EncryptionAction,
    /// The first of WireGuard's two UDP ports. Only with `on`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EncryptionAction {
    On,
    Off,
    Rotate,
    /// Reverses the change that is in progress.
    Cancel,
}

/// Response of `GET` and `PUT encryption`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EncryptionStatus {
    /// `on`, `off`, `turning on`, `turning off` or `rotating keys`.
    pub state: String,
    /// The phase of a change, 1 to 3. Absent once every node has confirmed the last.
    pub phase: Option<u8>,
    /// Identifies the keys that the cluster uses or is changing to. Absent for clear text.
    pub generation: Option<u64>,
    /// WireGuard's UDP ports. Empty if it is not in use.
    pub ports: Vec<u16>,
    /// The nodes that have not confirmed the current phase, or cannot encrypt.
    pub waits_for: Vec<EncryptionWait>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct EncryptionWait {
    pub node: String,
    /// The cause and the remedy.
    pub reason: String,
    /// Whether the node has reported an error, which waiting does not resolve.
    pub has_failed: bool,
}

/// Response of `DELETE nodes/NAME`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RemovedNode {
    pub removed: String,
    /// The nodes that have not confirmed that they reject its WireGuard key.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub still_trusted_by: Vec<String>,
}
