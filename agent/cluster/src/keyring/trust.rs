//! The CAs and token keys that a cluster accepts once it has rotated its keys. They are public, and are stored in the
//! keyring, so that they change in the same write as their private keys.

use raft_store::View;
use serde::{Deserialize, Serialize};

use super::token_key::PublicKey;
use super::{KEYRING_KEY, Ring};
use crate::cluster::Cluster;
use crate::identity::pki;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// Rises with every change. Zero in a cluster that has never rotated its keys.
    pub serial: u64,
    /// The certificate of the CA that signs, in PEM.
    pub authority: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap: Option<Overlap>,
}

/// A second CA (PEM) and token key (hex), which are accepted but do not sign.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Overlap {
    Next {
        authority: String,
        token_key: String,
    },
    Previous {
        authority: String,
        token_key: String,
        /// The current CA's key, certified by the previous CA, for clients that know only that one.
        cross_certificate: String,
    },
}

impl Trust {
    /// The trust of a cluster that still has its first CA.
    pub fn initial(authority: &str) -> Trust {
        Trust { serial: 0, authority: authority.into(), overlap: None }
    }

    /// `None` if the keys were never rotated.
    pub fn stored(view: &View) -> Option<Trust> {
        Ring::from_view(view)?.trust
    }

    pub fn current(cluster: &Cluster, view: &View) -> Trust {
        Trust::stored(view).unwrap_or_else(|| Trust::initial(&cluster.identity.ca_certificate))
    }

    /// The CA that every node's certificate leads to, whether or not the node has renewed it yet.
    pub fn oldest_root(&self) -> &str {
        match &self.overlap {
            Some(Overlap::Previous { authority, .. }) => authority,
            Some(Overlap::Next { .. }) | None => &self.authority,
        }
    }

    /// The accepted CAs as one PEM text, oldest first.
    pub fn roots(&self) -> String {
        match &self.overlap {
            None => self.authority.clone(),
            Some(Overlap::Next { authority, .. }) => format!("{}{authority}", self.authority),
            Some(Overlap::Previous { authority, .. }) => format!("{authority}{}", self.authority),
        }
    }

    /// What follows a node's certificate in its chain, in PEM. Empty unless clients may know only the previous CA.
    pub fn intermediates(&self) -> &str {
        match &self.overlap {
            Some(Overlap::Previous { cross_certificate, .. }) => cross_certificate,
            Some(Overlap::Next { .. }) | None => "",
        }
    }

    pub(super) fn second_token_key(&self) -> Option<PublicKey> {
        let (Overlap::Next { token_key, .. } | Overlap::Previous { token_key, .. }) =
            self.overlap.as_ref()?;
        PublicKey::from_hex(token_key)
    }

    /// Whether a node's certificate chain (PEM) has the issuer and the intermediates that a new one would have.
    pub fn is_current_chain(&self, chain: &str) -> bool {
        let chain = pki::certificates_der(chain);
        let Some((certificate, intermediates)) = chain.split_first() else { return false };

        pki::names_issuer_among(certificate, &self.authority)
            && intermediates == pki::certificates_der(self.intermediates())
    }
}

/// Returns once the accepted CAs are no longer `roots`.
pub async fn until_roots_change(cluster: &Cluster, roots: &str) {
    let mut changes = cluster.store.subscribe().key(KEYRING_KEY);
    if changes.wait_for(|view| Trust::current(cluster, view).roots() != roots).await.is_err() {
        // The store has stopped, so its last state stays in force.
        std::future::pending::<()>().await;
    }
}
