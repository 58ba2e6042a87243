//! Unmounts and removes all of this node's devices, for a shutdown or a reset. The files stay.
//!
//! No worker may be running, and the pods must have been stopped or killed.

use std::io;
use std::path::Path;
use std::time::Duration;

use control::replication::roles::{self, Action};
use control::replication::{Facts, Link};
use futures_util::future::join_all;

use super::engine::Engine;

pub const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);

pub fn is_needed(run: &Path) -> bool {
    !Engine::existing(run).is_empty()
}

/// Returns a message for each volume that could not be released.
pub async fn release_all(run: &Path) -> Vec<String> {
    let releases = Engine::existing(run).into_iter().map(|volume| async move {
        let engine = Engine::new(run, &volume);
        release(&engine)
            .await
            .err()
            .map(|error| format!("the replicated volume {volume} is still in use: {error}"))
    });

    join_all(releases).await.into_iter().flatten().collect()
}

async fn release(engine: &Engine) -> io::Result<()> {
    let mut last_error = io::Error::other("it does not respond");

    let remove_device = async {
        loop {
            match step(engine).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => last_error = error,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };

    // An unmount blocks if the peer is lost meanwhile, until the other loop has resumed the I/O.
    let unmount = async {
        while engine.is_mounted().unwrap_or(false) && engine.unmount().await.is_err() {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    };

    let result = tokio::time::timeout(TIMEOUT, async { tokio::join!(remove_device, unmount) }).await;
    result.map(drop).map_err(|_| last_error)
}

/// Returns whether the device is gone.
async fn step(engine: &Engine) -> io::Result<bool> {
    let Some(device) = engine.observe().await? else { return engine.clean_up().await.map(|()| true) };
    let facts = Facts { device: Some(device), is_mounted: engine.is_mounted()?, ..Facts::default() };

    for action in roles::plan_shutdown(&facts) {
        match action {
            Action::Disconnect if device.link != Link::StandAlone => engine.disconnect().await?,
            Action::Detach => engine.detach().await?,
            Action::Resume => engine.resume().await?,
            Action::Down => engine.down().await?,
            _ => {}
        }
    }

    Ok(false)
}
