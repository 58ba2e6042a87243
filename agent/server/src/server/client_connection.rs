//! What one connection holds of its user's share, and when it is closed for the sake of others.

use std::sync::Arc;
use std::time::Duration;

use agent_cluster::client_limits::{self, Backlog, Claim, Refusal, Resource, Share};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::warn;

/// How long a connection outlives its refusal, so that its client learns the reason.
const REFUSAL_GRACE: Duration = Duration::from_secs(3);

/// Each protocol gives a user a share of its own.
#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    Api,
    Registry,
    Docker,
    StoreStream,
}

#[derive(Default)]
pub struct ClientConnection {
    backlog: Arc<Backlog>,
    /// The connection counts for the user of its latest request.
    claim: Mutex<Option<Claim>>,
    /// That of the request that upgraded the connection.
    upgrade_claim: Mutex<Option<Arc<Claim>>>,
    refused: Notify,
}

impl ClientConnection {
    pub fn share_of(&self, protocol: Protocol, user: &str) -> Share {
        let Some(limiter) = client_limits::limiter() else { return Share::default() };
        let protocol = match protocol {
            Protocol::Api => "api",
            Protocol::Registry => "registry",
            Protocol::Docker => "docker",
            Protocol::StoreStream => "store",
        };

        limiter.share(format!("{protocol}/{user}"), self.backlog.clone())
    }

    /// Counts the connection for a user. If that is refused, it is closed soon.
    pub fn count_for(&self, share: &Share) -> Result<(), Refusal> {
        let mut claim = self.claim.lock();
        if claim.as_ref().is_some_and(|claim| claim.share().user() == share.user()) {
            return Ok(());
        }

        *claim = Some(share.claim(Resource::Connections).inspect_err(|_| self.close_soon())?);
        Ok(())
    }

    pub fn close_soon(&self) {
        self.refused.notify_one();
    }

    pub fn keep_after_upgrade(&self, claim: Arc<Claim>) {
        *self.upgrade_claim.lock() = Some(claim);
    }

    /// Returns when the connection must be closed. The claims last as long as this future.
    pub async fn until_evicted(self: Arc<Self>) {
        let Some(limiter) = client_limits::limiter() else { return std::future::pending().await };
        let refused = async {
            self.refused.notified().await;
            tokio::time::sleep(REFUSAL_GRACE).await;
        };

        tokio::select! {
            () = refused => {}
            () = limiter.until_unread(&self.backlog, || self.latest_share().is_short_of_memory()) => {
                let share = self.latest_share();
                warn!(client = share.user(), "closed a connection whose unread responses hold up others");
            }
        }
    }

    fn latest_share(&self) -> Share {
        self.claim.lock().as_ref().map(|claim| claim.share().clone()).unwrap_or_default()
    }
}
