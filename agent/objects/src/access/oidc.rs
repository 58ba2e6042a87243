//! Authenticates people by the ID tokens of their own OpenID Connect provider (docs/security/signing-in.md).
//!
//! The store holds the [`configuration`] and each provider's public keys, so every node can [`verify`] a token by itself,
//! also while the provider is down. [`refresh`] keeps the keys current.
//!
//! - The configuration is not an API object: whoever chooses the provider can act as its users, so changing
//!   it requires every permission.
//! - A node that sees an unknown key fetches under a lease in the store. Anyone can send such a token, and a
//!   limit per node would grow with the cluster.
//! - Stored keys never expire, or a long outage of the provider would lock everyone out. A thief of a signing
//!   key who can also block the nodes' requests keeps access until the provider is removed.
//! - A prefix with a colon is required, so no check of the claims for `system:` names is needed.
//! - ring verifies signatures for `jsonwebtoken`, which avoids a second crypto library. Times are checked
//!   here, because that crate reads the machine's clock.

pub mod configuration;
mod crypto;
pub mod keys;
pub mod recent;
pub mod refresh;
pub mod verify;

use std::collections::BTreeMap;
use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::{Store, read_json};
use api::skein_v1::TokenProblem;
use control::features;
use jsonwebtoken::jwk::Jwk;
use parking_lot::Mutex;
use raft_store::{Revision, View};
use serde::{Deserialize, Serialize};

use super::User;
use configuration::{Authenticator, Configuration};
use refresh::Refresher;
use verify::{Rejection, Token};

/// The store key of the [`Settings`]. It is not an API object, so no role can write it.
pub const KEY: &str = "s/authentication";

/// What is stored, as JSON.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Settings {
    pub configuration: Configuration,
    /// By the issuer's URL.
    pub providers: BTreeMap<String, Provider>,
}

/// What is known of a provider.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Provider {
    pub keys: Vec<Jwk>,
    /// Those of its `scopes_supported` that a client may need.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub scopes: Vec<String>,
    /// Why the keys cannot be refreshed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl Provider {
    /// Without what an older node would drop when it refreshes the keys.
    pub fn storable(mut self, view: &View) -> Provider {
        if view.version() < features::PROVIDER_SCOPES {
            self.scopes.clear();
        }

        self
    }
}

impl Settings {
    pub fn from_view(view: &View) -> Settings {
        view.get(KEY.as_bytes()).and_then(read_json).unwrap_or_default()
    }

    pub fn find(&self, issuer_url: &str) -> Option<(&Authenticator, &Provider)> {
        let authenticator = self.configuration.jwt.iter().find(|entry| entry.issuer.url == issuer_url)?;
        Some((authenticator, self.providers.get(issuer_url)?))
    }

    /// `None` if the token names none of the issuers.
    fn verify(&self, token: &Token<'_>) -> Option<Result<User, Rejection>> {
        let (authenticator, provider) = self.find(token.issuer())?;
        Some(token.verify(authenticator, &provider.keys, clock::agreed().as_second()))
    }
}

/// Authenticates ID tokens.
pub struct Oidc {
    store: Store,
    refresher: Refresher,
    /// The settings that were decoded last.
    cached: Mutex<Option<(Revision, Arc<Settings>)>>,
}

impl Oidc {
    pub fn new(store: Store) -> Oidc {
        Oidc { refresher: Refresher::new(store.clone()), store, cached: Mutex::default() }
    }

    /// `None` if the token does not claim to come from a configured provider.
    pub async fn verify(&self, text: &str) -> Option<Result<User, Rejection>> {
        let settings = self.settings(&self.store.view())?;
        let token = Token::read(text)?;
        let (authenticator, _) = settings.find(token.issuer())?;
        let result = self.verify_with_current_keys(&token, &settings).await?;

        let message = match &result {
            Ok(_) => token.lost_groups(authenticator).map(|loss| loss.to_string()),
            Err(rejection) => Some(rejection.with_advice()),
        };
        if let Some(message) = message {
            let issuer = authenticator.issuer.url.clone();
            recent::record(TokenProblem {
                issuer,
                is_rejected: result.is_err(),
                message,
                count: 1,
                age_seconds: 0,
            });
        }

        Some(result)
    }

    async fn verify_with_current_keys(
        &self,
        token: &Token<'_>,
        settings: &Settings,
    ) -> Option<Result<User, Rejection>> {
        let result = settings.verify(token)?;
        if result != Err(Rejection::Signature) {
            return Some(result);
        }

        // The provider may have a new key, which another node may have stored already.
        let Some(view) = self.store.linearizable_view().await else {
            return Some(Err(Rejection::Unconfirmed));
        };
        let result = self.settings(&view)?.verify(token)?;
        if result != Err(Rejection::Signature) {
            return Some(result);
        }

        self.refresher.refresh_unless_recent(token.issuer()).await;
        self.settings(&self.store.view())?.verify(token)
    }

    fn settings(&self, view: &View) -> Option<Arc<Settings>> {
        let entry = view.get(KEY.as_bytes())?;

        let mut cached = self.cached.lock();
        if cached.as_ref().is_none_or(|(revision, _)| *revision != entry.mod_revision()) {
            *cached = Some((entry.mod_revision(), Arc::new(read_json(entry)?)));
        }

        cached.as_ref().map(|(_, settings)| settings.clone())
    }
}

#[cfg(test)]
mod tests;
