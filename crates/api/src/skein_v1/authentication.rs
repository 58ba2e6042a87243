//! Bodies of the routes that configure signing in with OpenID Connect.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Response of the routes on `authentication`. The request of `PUT` is an `AuthenticationConfiguration`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AuthenticationStatus {
    pub issuers: Vec<IssuerStatus>,
    /// Kubernetes' `AuthenticationConfiguration`, as it is in effect.
    pub configuration: Value,
    /// This cluster, as an entry of a kubeconfig's `clusters`.
    pub cluster: Value,
}

/// One provider whose tokens are accepted.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IssuerStatus {
    pub url: String,
    pub audiences: Vec<String>,
    pub username_claim: String,
    /// PEM. Empty if the nodes' own authorities are trusted.
    pub certificate_authority: String,
    /// The IDs of the stored keys. A key without one has an empty string.
    pub keys: Vec<String>,
    /// Why the keys cannot be refreshed.
    pub problem: Option<String>,
}
