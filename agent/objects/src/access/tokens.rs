//! Service account tokens (docs/security/service-accounts.md).
//!
//! Any voter signs them ([`issue`]), and every node verifies them against its own copy of the store ([`verify`]).
//! Neither needs a leader or a quorum.

pub mod claims;
pub mod issue;
pub mod verify;

use std::sync::Arc;

use agent_cluster::clock;
use agent_cluster::store::Store;

use verify::{Rejection, VerifiedToken, Verifier};

/// Authenticates tokens.
pub struct Tokens {
    store: Store,
    verifier: Verifier,
}

impl Tokens {
    pub fn new(store: Store) -> Tokens {
        Tokens { store, verifier: Verifier::default() }
    }

    /// Checks everything but the audience.
    pub async fn verify(&self, token: &str) -> Result<Arc<VerifiedToken>, Rejection> {
        // A node that has just started may still have a key that the cluster has dropped.
        if self.store.try_local_view().is_none() {
            self.store.local_view().await;
        }

        match self.verifier.verify(token, &self.store.view(), clock::agreed()) {
            // The token may be newer than this node's state.
            Err(Rejection::NoKey | Rejection::Gone(_)) => {
                let view = self.store.linearizable_view().await.ok_or(Rejection::Unconfirmed)?;
                self.verifier.verify(token, &view, clock::agreed())
            }
            result => result,
        }
    }
}

#[cfg(test)]
mod tests;
