//! The claims of a token, which are Kubernetes', and their encoding as a signed JWT (RFC 7519).

use agent_cluster::keyring::token_key::{ALGORITHM, PublicKey, TokenKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::access::User;

/// The issuer of tokens, which is also the API's audience.
pub const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
/// The field of a stored Secret that holds the [`digest`] of its token, so that nodes can compare it without
/// the data keys.
pub const DIGEST_FIELD: &str = "tokenDigest";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Claims {
    Bound(BoundClaims),
    Secret(SecretClaims),
}

/// A token that expires: that of a TokenRequest or a projected volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BoundClaims {
    pub aud: Vec<String>,
    pub exp: i64,
    pub iat: i64,
    pub iss: String,
    pub jti: String,
    #[serde(rename = "kubernetes.io")]
    pub subject: Box<Subject>,
    pub nbf: i64,
    pub sub: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    pub namespace: String,
    /// Next to a pod, it only tells where the pod runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod: Option<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<Reference>,
    pub serviceaccount: Reference,
    /// When a token with an extended lifetime should have been replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnafter: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reference {
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub uid: String,
}

/// The token of a Secret, which is valid for as long as the Secret holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretClaims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub account_uid: String,
    sub: String,
}

impl Claims {
    pub fn of_secret(secret: &str, account: &api::Object) -> Claims {
        Claims::Secret(SecretClaims {
            iss: "kubernetes/serviceaccount".into(),
            namespace: account.namespace().into(),
            secret: secret.into(),
            account: account.name().into(),
            account_uid: account.uid().into(),
            sub: User::service_account(account.namespace(), account.name()).name,
        })
    }

    pub fn sign(&self, key: &TokenKey) -> Option<String> {
        let header = json!({"alg": ALGORITHM, "kid": key.public().id()}).to_string();
        let payload = serde_json::to_vec(self).ok()?;
        let message = format!("{}.{}", URL_SAFE_NO_PAD.encode(header), URL_SAFE_NO_PAD.encode(payload));
        let signature = URL_SAFE_NO_PAD.encode(key.sign(message.as_bytes())?);
        Some(format!("{message}.{signature}"))
    }

    /// The claims of a token that one of these keys has signed. The token's header has no say in how it is verified.
    pub fn verified(token: &str, keys: &[PublicKey]) -> Option<Claims> {
        let (message, signature) = token.rsplit_once('.')?;
        let signature = URL_SAFE_NO_PAD.decode(signature).ok()?;
        let is_signed = keys.iter().any(|key| key.is_valid_signature(message.as_bytes(), &signature));
        if is_signed { Claims::unverified(token) } else { None }
    }

    /// The claims of a token in this module's format, whoever has signed it.
    pub fn unverified(token: &str) -> Option<Claims> {
        let mut parts = token.split('.').map(|part| URL_SAFE_NO_PAD.decode(part).ok());
        let header: Value = serde_json::from_slice(&parts.next()??).ok()?;
        let claims = serde_json::from_slice(&parts.next()??).ok()?;
        (header["alg"] == ALGORITHM).then_some(claims)
    }

    /// The ID that audit logs show instead of the token.
    pub fn credential_id(&self) -> Option<String> {
        match self {
            Claims::Bound(claims) => Some(format!("JTI={}", claims.jti)),
            Claims::Secret(_) => None,
        }
    }

    pub fn user(&self) -> User {
        let subject = match self {
            Claims::Bound(claims) => &claims.subject,
            Claims::Secret(SecretClaims { namespace, account, account_uid, .. }) => {
                return User { uid: account_uid.clone(), ..User::service_account(namespace, account) };
            }
        };

        let mut facts = vec![("credential-id".to_string(), self.credential_id().unwrap_or_default())];
        for (kind, object) in [("pod", &subject.pod), ("node", &subject.node)] {
            if let Some(Reference { name, uid }) = object.clone() {
                facts.extend([(format!("{kind}-name"), name), (format!("{kind}-uid"), uid)]);
            }
        }

        let facts = facts.into_iter().filter(|(_, value)| !value.is_empty());
        let extra = facts.map(|(key, value)| (format!("authentication.kubernetes.io/{key}"), vec![value]));
        let Reference { name, uid } = &subject.serviceaccount;

        User { uid: uid.clone(), extra: extra.collect(), ..User::service_account(&subject.namespace, name) }
    }
}

pub fn digest(token: &str) -> String {
    hex::encode(Sha256::digest(token))
}
