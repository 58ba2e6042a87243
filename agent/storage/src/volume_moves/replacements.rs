//! Keeps a move from stopping pods that would not be recreated.

use std::time::Duration;

use api::errors::ApiError;
use api::skein_v1::VolumeMove;
use control::moves::{self, Readiness};
use raft_store::View;

use super::Mover;

/// The interval between checks while another pod of a StatefulSet is starting.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest `timeoutSeconds` that a webhook can have.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the move's pods could be recreated if they were stopped now.
pub async fn check(mover: &Mover, view: &View, record: &VolumeMove) -> Result<Readiness, ApiError> {
    let pods = moves::pods_to_recreate(view, record);
    let obstacles =
        mover.objects.replacement_obstacles(view, *mover.cluster.network(), &pods, WEBHOOK_TIMEOUT).await?;

    Ok(moves::readiness(&pods, &obstacles))
}

/// Returns once the pods may be stopped, or with the reason why the move must fail.
pub async fn until_recreatable(mover: &Mover, record: &VolumeMove) -> Result<(), String> {
    loop {
        let view = mover.cluster.store.view();
        match check(mover, &view, record).await.map_err(|error| error.to_string())? {
            Readiness::Ready => return Ok(()),
            Readiness::Soon => tokio::time::sleep(RECHECK_INTERVAL).await,
            Readiness::Refused(reason) => return Err(reason),
        }
    }
}
