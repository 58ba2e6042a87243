//! Keeps the providers' stored keys current: on the leader periodically, and on any node that sees an unknown key.
//!
//! Anyone can send a token with an unknown key. A node therefore fetches only once it has created a lease in the store,
//! which limits the whole cluster to one fetch per provider and `COOLDOWN`.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::clock::spawn;
use agent_cluster::store::{Store, TransactError, TransactionBuilder, read_json};
use jsonwebtoken::jwk::Jwk;
use raft_store::{Entry, View};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;
use tracing::{debug, info, warn};

use super::configuration::Issuer;
use super::keys::{self, FETCH_TIMEOUT, FetchError};
use super::{KEY, Provider, Settings};

/// The time between the leader's fetches, which notice withdrawn keys, and the same after a failure.
const INTERVAL: Duration = Duration::from_secs(300);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The lifetime of a lease. It starts again when the fetch ends.
const COOLDOWN: Duration = Duration::from_secs(10);
const LEASE_PREFIX: &str = "c/authentication/";
/// The values of a lease.
const FETCHING: &[u8] = b"fetching";
const DONE: &[u8] = b"done";

/// Runs while this node is the leader.
pub async fn lead(store: &Store) {
    loop {
        let mut has_failed = false;
        for issuer_url in Settings::from_view(&store.view()).providers.keys() {
            has_failed |= !refresh(store, issuer_url).await;
        }

        tokio::time::sleep(if has_failed { RETRY_INTERVAL } else { INTERVAL }).await;
    }
}

/// Fetches keys on demand.
pub struct Refresher {
    store: Store,
    /// Lets one request at a time compete for a lease, so that a burst of them causes one write.
    turn: Arc<Mutex<()>>,
}

impl Refresher {
    pub fn new(store: Store) -> Refresher {
        Refresher { store, turn: Arc::default() }
    }

    /// Starts a fetch unless there was one recently, and waits for any that is in flight on any node.
    pub async fn refresh_unless_recent(&self, issuer_url: &str) {
        let lease = lease_key(issuer_url);
        let is_fetching =
            |view: &View| view.get(lease.as_bytes()).is_some_and(|entry| entry.value() == FETCHING);

        let work = async {
            self.start_unless_leased(&lease, issuer_url).await;
            let _ = self.store.subscribe().key(lease.clone()).wait_for(|view| !is_fetching(view)).await;
        };
        let _ = tokio::time::timeout(FETCH_TIMEOUT, work).await;
    }

    /// Returns once this node's state has the lease, whoever has won it.
    async fn start_unless_leased(&self, lease: &str, issuer_url: &str) {
        let turn = self.turn.clone().lock_owned().await;
        if self.store.view().get(lease.as_bytes()).is_some() {
            return;
        }

        // In a task, because a client that disconnects must not be able to use up the lease without a fetch.
        let store = self.store.clone();
        let lease = lease.to_owned();
        let issuer_url = issuer_url.to_owned();
        spawn(async move {
            let has_won =
                write_lease(&store, TransactionBuilder::new().expect_absent(&lease), &lease, FETCHING).await;
            store.linearizable_view().await;
            drop(turn);

            if has_won {
                refresh(&store, &issuer_url).await;
                write_lease(&store, TransactionBuilder::new(), &lease, DONE).await;
            }
        });

        drop(self.turn.lock().await);
    }
}

fn lease_key(issuer_url: &str) -> String {
    format!("{LEASE_PREFIX}{}", hex::encode(Sha256::digest(issuer_url)))
}

async fn write_lease(store: &Store, plan: TransactionBuilder, lease: &str, value: &[u8]) -> bool {
    match store.transact(plan.put_with_ttl(lease, value, COOLDOWN).build(), None).await {
        Ok(_) => true,
        Err(TransactError::CompareFailed { .. }) => false,
        Err(error) => {
            debug!(%error, "cannot write the lease for refreshing a provider's keys");
            false
        }
    }
}

/// Fetches a provider's keys, and stores what has changed. Returns whether both succeeded.
async fn refresh(store: &Store, issuer_url: &str) -> bool {
    let settings = Settings::from_view(&store.view());
    let Some((authenticator, before)) = settings.find(issuer_url) else { return true };

    let outcome = keys::fetch(&authenticator.issuer).await.map(|provider| provider.storable(&store.view()));
    if let Err(error) = &outcome {
        warn!(issuer = issuer_url, %error, "cannot refresh the provider's keys: the stored ones stay in use");
    }

    let change = |entry: Option<&Entry>| {
        let updated = with_outcome(read_json(entry?)?, &authenticator.issuer, &before.keys, &outcome)?;
        serde_json::to_vec(&updated).ok()
    };
    match store.update(KEY, None, change).await {
        Ok(Some(_)) if outcome.is_ok() => info!(issuer = issuer_url, "stored the provider's current keys"),
        Ok(_) => {}
        Err(error) => {
            warn!(issuer = issuer_url, %error, "cannot store the provider's keys");
            return false;
        }
    }

    outcome.is_ok()
}

/// The settings after a fetch that began when the provider had `keys_before`. `None` if they stay as they are.
pub(super) fn with_outcome(
    mut settings: Settings,
    issuer: &Issuer,
    keys_before: &[Jwk],
    outcome: &Result<Provider, FetchError>,
) -> Option<Settings> {
    let (authenticator, stored) = settings.find(&issuer.url)?;

    // A slow fetch must not undo a later one, or a new configuration.
    if !authenticator.issuer.has_same_source(issuer) || stored.keys != keys_before {
        return None;
    }

    let updated = match outcome {
        Ok(provider) => provider.clone(),
        // An outage is written once, however its errors vary.
        Err(_) if stored.problem.is_some() => return None,
        Err(error) => Provider { problem: Some(error.to_string()), ..stored.clone() },
    };
    if updated == *stored {
        return None;
    }

    settings.providers.insert(issuer.url.clone(), updated);
    Some(settings)
}
