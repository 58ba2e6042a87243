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
    /// Only with the parameter `recent=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recent: Option<RecentTokens>,
}

/// One provider whose tokens are accepted.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IssuerStatus {
    pub url: String,
    pub audiences: Vec<String>,
    pub username_claim: String,
    /// Those that the provider supports, among the scopes that a client may need besides `openid`.
    pub scopes: Vec<String>,
    /// PEM. Empty if the nodes' own authorities are trusted.
    pub certificate_authority: String,
    /// The IDs of the stored keys. A key without one has an empty string.
    pub keys: Vec<String>,
    /// Why the keys cannot be refreshed.
    pub problem: Option<String>,
}

/// What was wrong with the providers' tokens in the last hour.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RecentTokens {
    /// The newest first.
    pub problems: Vec<TokenProblem>,
    /// The nodes whose requests are not included.
    pub missing_nodes: Vec<String>,
}

/// The requests whose tokens had one problem. Nothing in it comes from a token.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct TokenProblem {
    pub issuer: String,
    pub is_rejected: bool,
    pub message: String,
    pub count: u64,
    /// The age of the last request.
    pub age_seconds: u32,
}
