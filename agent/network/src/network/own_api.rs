//! Sends this node's clients of the `kubernetes` Service to its own agent, while that can serve them.
//!
//! The death of another node then breaks none of their watches. The preference expires unless it is renewed, so a dead or
//! frozen agent loses it.

use agent_cluster::clock;
use agent_cluster::store::Store;
use netfabric::preference::{Preference, RENEWAL_INTERVAL};
use tokio::sync::watch;
use tracing::debug;

/// `preferences` has one while this node is a ready endpoint. Runs until the process ends.
pub async fn run(store: Store, preferences: watch::Receiver<Option<Preference>>) {
    loop {
        let preference = *preferences.borrow();

        // Without a quorum, this node cannot tell whether it is still an endpoint.
        if let Some(preference) = preference
            && store.leader().is_some()
            && let Err(error) = preference.renew()
        {
            debug!(%error, "cannot prefer this node's API");
        }

        clock::tick(RENEWAL_INTERVAL).await;
    }
}
