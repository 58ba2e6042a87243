//! Bodies of the routes for users, their credentials, and the built-in registry.

use serde::{Deserialize, Serialize};

/// Request of `POST users`.
#[derive(Serialize, Deserialize)]
pub struct NewUser {
    pub name: String,
    pub password: String,
    #[serde(default)]
    pub administrator: bool,
    /// The user logs in only with certificates. `password` must be empty.
    #[serde(default, rename = "noPassword", skip_serializing_if = "std::ops::Not::not")]
    pub no_password: bool,
}

/// Request of `PUT users/NAME`.
#[derive(Serialize, Deserialize)]
pub struct NewPassword {
    pub password: String,
}

/// Request of `PUT repositories/NAME`, which leaves the access of unnamed users unchanged. The response is the
/// Repository's `spec`, which has the same fields except `without`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Sharing {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public: Option<bool>,
    pub readers: Vec<String>,
    pub writers: Vec<String>,
    /// Users whose access is revoked.
    pub without: Vec<String>,
}

/// Response of `GET registry`.
#[derive(Serialize, Deserialize)]
pub struct RegistryInfo {
    /// The CA certificate in PEM.
    pub ca: String,
    /// This node's registry, then one that other nodes serve while this node's agent is down.
    pub addresses: Vec<String>,
}

/// The ID that stands for all administrator certificates from before cluster version 5.
pub const LEGACY_CREDENTIALS: &str = "legacy";
/// The name of a kubeconfig's cluster extension that holds [`KubeconfigNodes`].
pub const KUBECONFIG_EXTENSION: &str = "skein.dev/nodes";
/// The start of the `Warning` that every response has while the client's credential is about to expire.
pub const EXPIRY_WARNING_PREFIX: &str = "your credential ";
/// A field of the response to a [`NewCredential`] that is renewable. Agents that ignore the request omit it.
pub const RENEWABLE_UNTIL_FIELD: &str = "renewableUntil";

/// The URLs of the nodes other than a kubeconfig's `server`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KubeconfigNodes {
    pub servers: Vec<String>,
}

/// Request of `POST users/NAME/credentials`, and of `POST credentials` for an administrator. The response is a
/// kubeconfig.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NewCredential {
    pub groups: Vec<String>,
    /// One year if absent.
    pub ttl_seconds: Option<u64>,
    /// For how long its holder may keep it valid by renewals. It cannot be renewed if absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub renewable_seconds: Option<u64>,
}

/// An issued client certificate. Times are in Unix seconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CredentialInfo {
    pub id: String,
    pub user: String,
    pub groups: Vec<String>,
    pub issued_by: String,
    pub created: i64,
    pub expires: i64,
    /// The latest expiry that a renewal can have. Absent unless it can be renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewable_until: Option<i64>,
    /// The ID of the issued credential from which renewals have led to this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// The ID of its renewal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub renewed_as: Option<String>,
    /// Whether it was used after its warnings had begun.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub used_near_expiry: bool,
}

/// A credential in use that needs a replacement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiringCredential {
    pub id: String,
    pub expired: bool,
    /// Whose it is, when it expires, and what to do.
    pub note: String,
}

/// Response of `POST credential-renewals`, which renews the certificate of the connection.
#[derive(Serialize, Deserialize)]
pub struct RenewedCredential {
    pub info: CredentialInfo,
    /// PEM.
    pub certificate: String,
    /// PEM.
    pub key: String,
}

/// Response of `DELETE credentials/ID`.
#[derive(Serialize, Deserialize)]
pub struct RevokedCredential {
    pub id: String,
    /// The credentials that were revoked with it, because renewals connect them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub related: Vec<String>,
}

/// Response of `GET credentials`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CredentialList {
    pub items: Vec<CredentialInfo>,
    /// Whether [`LEGACY_CREDENTIALS`] still authenticate.
    pub accepts_legacy: bool,
}
