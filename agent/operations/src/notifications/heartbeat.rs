//! Requests a URL at an interval, so that a service outside the cluster notices when the requests stop. It writes nothing.

use std::time::Duration;

use agent_cluster::keyring::data_keys::KeyAccess;
use agent_cluster::store::subscriptions::Stopped;
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use super::delivery;
use super::settings::{HEARTBEAT_KEY, Heartbeat};

/// Runs on the leader until the store stops.
pub async fn run(keys: &KeyAccess) -> Result<(), Stopped> {
    let mut changes = keys.cluster.store.subscribe().key(HEARTBEAT_KEY);

    loop {
        let heartbeat = Heartbeat::get(&changes.view());

        match heartbeat {
            Some(heartbeat) => tokio::select! {
                changed = changes.changed() => changed?,
                () = repeat(keys, &heartbeat) => {}
            },
            None => changes.changed().await?,
        }
    }
}

async fn repeat(keys: &KeyAccess, heartbeat: &Heartbeat) {
    let mut ticks = tokio::time::interval(Duration::from_secs(heartbeat.every_seconds.max(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut is_failing = false;
    loop {
        ticks.tick().await;

        // A leader that is cut off does not know it at once.
        if keys.cluster.store.linearizable_view().await.is_none() {
            continue;
        }

        let result = delivery::send_heartbeat(keys, heartbeat).await;
        match &result {
            Err(error) if !is_failing => warn!(%error, "cannot send the heartbeat"),
            Ok(()) if is_failing => info!("the heartbeat is accepted again"),
            _ => {}
        }
        is_failing = result.is_err();
    }
}
