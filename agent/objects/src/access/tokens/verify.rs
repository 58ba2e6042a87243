//! Decides whether a token is valid in a given state of the store.
//!
//! This runs for every request. A signature is verified once, and an object is read again only after it has
//! changed, so a known token costs a hash lookup and three key lookups.

use std::collections::HashMap;
use std::sync::Arc;

use agent_cluster::keyring::token_key::PublicKey;
use agent_cluster::keyring::{self, Ring};
use agent_cluster::store::read_json;
use api::keys;
use api::kinds::Kind;
use api::typed::{Node, Pod, Secret, ServiceAccount};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use raft_store::{Entry, Revision, View};
use serde::Deserialize;

use super::claims::{self, Claims, ISSUER, Reference};
use crate::access::User;

/// The tolerance for clocks that differ.
const LEEWAY_S: i64 = 60;
/// The cache holds at most twice this many tokens, of at most this length.
const MAX_CACHED_TOKENS: usize = 2048;
const MAX_CACHED_LENGTH: usize = 2048;

/// Why a token is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("this cluster has not issued any tokens")]
    NoKey,
    #[error("the token is malformed or was not signed by this cluster")]
    Signature,
    #[error("the token has expired")]
    Expired,
    #[error("the token's {0} has been deleted or replaced")]
    Gone(&'static str),
    #[error("the token is for another audience")]
    Audience,
    #[error(
        "this node does not know the objects that the token refers to, and no leader confirmed its state; see 'skein cluster status'"
    )]
    Unconfirmed,
}

/// A token with a valid signature.
#[derive(Debug)]
pub struct VerifiedToken {
    pub user: User,
    pub audiences: Vec<String>,
    /// `nbf` is not checked: it is always the time of issue, so it could only reject tokens because of a wrong clock.
    expires_s: i64,
    bindings: Vec<Binding>,
}

/// An object without which a token is invalid.
#[derive(Debug)]
struct Binding {
    kind: &'static str,
    key: String,
    identity: Identity,
    /// The revision that was read last, and until when it keeps the token valid.
    cached: Mutex<Option<(Revision, i64)>>,
}

#[derive(Debug)]
enum Identity {
    Uid(String),
    /// The object is a Secret that holds the token with this digest.
    Digest(String),
}

/// The only fields of a stored object that are decoded.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredObject {
    metadata: Metadata,
    token_digest: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    uid: String,
    deletion_timestamp: Option<String>,
}

impl Binding {
    fn new(kind: &'static Kind, namespace: &str, name: &str, identity: Identity) -> Binding {
        Binding {
            kind: kind.kind,
            key: keys::object(kind, namespace, name),
            identity,
            cached: Mutex::default(),
        }
    }

    fn is_valid(&self, view: &View, now_s: i64) -> bool {
        let Some(entry) = view.get(self.key.as_bytes()) else { return false };
        let mut cached = self.cached.lock();
        let until_s = match *cached {
            Some((revision, until_s)) if revision == entry.mod_revision() => until_s,
            _ => self.valid_until_s(entry).unwrap_or(i64::MIN),
        };
        *cached = Some((entry.mod_revision(), until_s));

        now_s - LEEWAY_S <= until_s
    }

    /// `None` if this is another object. A finalizer does not keep a token valid past the grace period.
    fn valid_until_s(&self, entry: &Entry) -> Option<i64> {
        let stored: StoredObject = read_json(entry)?;
        let is_same = match &self.identity {
            Identity::Uid(uid) => stored.metadata.uid == *uid,
            Identity::Digest(digest) => stored.token_digest.as_ref() == Some(digest),
        };
        let deletion = stored.metadata.deletion_timestamp.and_then(|time| time.parse::<Timestamp>().ok());

        is_same.then(|| deletion.map_or(i64::MAX, Timestamp::as_second))
    }
}

impl VerifiedToken {
    fn new(token: &str, claims: Claims) -> VerifiedToken {
        let user = claims.user();
        match claims {
            Claims::Bound(claims) => {
                let subject = *claims.subject;
                // A pod's token is not bound to the node that it names.
                let node = if subject.pod.is_none() { subject.node } else { None };
                let objects = [
                    (ServiceAccount::KIND, Some(subject.serviceaccount)),
                    (Pod::KIND, subject.pod),
                    (Secret::KIND, subject.secret),
                    (Node::KIND, node),
                ];

                let bindings = objects.into_iter().filter_map(|(kind, object)| {
                    let Reference { name, uid } = object?;
                    Some(Binding::new(kind, &subject.namespace, &name, Identity::Uid(uid)))
                });

                VerifiedToken {
                    user,
                    audiences: claims.aud,
                    expires_s: claims.exp,
                    bindings: bindings.collect(),
                }
            }
            Claims::Secret(secret_claims) => {
                let digest = Identity::Digest(claims::digest(token));
                let bindings = vec![
                    Binding::new(
                        ServiceAccount::KIND,
                        &secret_claims.namespace,
                        &secret_claims.account,
                        Identity::Uid(secret_claims.account_uid),
                    ),
                    Binding::new(Secret::KIND, &secret_claims.namespace, &secret_claims.secret, digest),
                ];

                VerifiedToken { user, audiences: vec![ISSUER.into()], expires_s: i64::MAX, bindings }
            }
        }
    }

    pub fn is_for(&self, audience: &str) -> bool {
        self.audiences.iter().any(|listed| listed == audience)
    }
}

/// Verifies tokens, and remembers those with a valid signature.
#[derive(Default)]
pub struct Verifier(Mutex<Cache>);

#[derive(Default)]
struct Cache {
    /// The keyring's revision when `keys` were read.
    revision: Option<Revision>,
    keys: Vec<PublicKey>,
    /// When `recent` is full, it replaces `older`. A token that is used moves back to `recent`.
    recent: HashMap<String, Arc<VerifiedToken>>,
    older: HashMap<String, Arc<VerifiedToken>>,
}

impl Cache {
    fn follow(&mut self, view: &View) {
        let revision = view.get(keyring::KEYRING_KEY.as_bytes()).map(Entry::mod_revision);
        if std::mem::replace(&mut self.revision, revision) != revision {
            let keys = Ring::from_view(view).map(|ring| ring.accepted_token_keys()).unwrap_or_default();
            if keys != self.keys {
                *self = Cache { revision, keys, ..Cache::default() };
            }
        }
    }

    fn get(&mut self, token: &str) -> Option<Arc<VerifiedToken>> {
        self.recent.get(token).cloned().or_else(|| {
            let verified_token = self.older.remove(token)?;
            self.insert(token, &verified_token);
            Some(verified_token)
        })
    }

    fn insert(&mut self, token: &str, verified_token: &Arc<VerifiedToken>) {
        if self.recent.len() >= MAX_CACHED_TOKENS {
            self.older = std::mem::take(&mut self.recent);
        }
        self.recent.insert(token.into(), verified_token.clone());
    }
}

impl Verifier {
    pub fn verify(&self, token: &str, view: &View, now: Timestamp) -> Result<Arc<VerifiedToken>, Rejection> {
        let verified_token = self.verify_signature(token, view)?;
        let now_s = now.as_second();
        if now_s - LEEWAY_S > verified_token.expires_s {
            return Err(Rejection::Expired);
        }

        match verified_token.bindings.iter().find(|binding| !binding.is_valid(view, now_s)) {
            Some(binding) => Err(Rejection::Gone(binding.kind)),
            None => Ok(verified_token),
        }
    }

    fn verify_signature(&self, token: &str, view: &View) -> Result<Arc<VerifiedToken>, Rejection> {
        let mut cache = self.cache();
        cache.follow(view);

        if let Some(verified_token) = cache.get(token) {
            return Ok(verified_token);
        }

        let keys = cache.keys.clone();
        if keys.is_empty() {
            return Err(Rejection::NoKey);
        }

        // Other requests do not wait for the signature check.
        drop(cache);

        let claims = Claims::verified(token, &keys).ok_or(Rejection::Signature)?;
        let verified_token = Arc::new(VerifiedToken::new(token, claims));

        let mut cache = self.cache();
        if token.len() <= MAX_CACHED_LENGTH && cache.keys == keys {
            cache.insert(token, &verified_token);
        }

        Ok(verified_token)
    }

    fn cache(&self) -> MutexGuard<'_, Cache> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_keeps_the_tokens_in_use() {
        let user = User::default();
        let mut cache = Cache::default();
        let verified_token =
            Arc::new(VerifiedToken { user, audiences: Vec::new(), expires_s: 0, bindings: Vec::new() });
        cache.insert("used", &verified_token);

        for number in 0..5 * MAX_CACHED_TOKENS {
            cache.insert(&number.to_string(), &verified_token);
            assert!(cache.get("used").is_some());
        }

        assert!(cache.recent.len() + cache.older.len() <= 2 * MAX_CACHED_TOKENS && cache.get("0").is_none());
    }
}
